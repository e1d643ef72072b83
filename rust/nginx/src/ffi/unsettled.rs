//! Keeps a list of the worker's requests that have yet to be charged, and charges them when a fast
//! stop cuts them off. spec: slt-14
//!
//! On `nginx -s stop` or SIGTERM, a worker exits without ending its requests: nginx runs no log
//! phase and frees no pool. nginx has no list of its requests either, since the streams of HTTP/2
//! and HTTP/3 are not among its connections. The list's links live in the requests' pools, so
//! joining and leaving it takes a few stores.

use std::cell::Cell;
use std::ptr;
use std::sync::atomic::AtomicPtr;
use std::sync::atomic::Ordering::Relaxed;

use super::handle::Handle;
use super::outcome;
use super::request::Request;

/// The newest link. Only the worker's main thread uses the list, so it needs no ordering.
static FIRST: AtomicPtr<Link> = AtomicPtr::new(ptr::null_mut());

/// A request's place in the list. Dropping it takes the request off the list.
#[derive(Default)]
pub(super) struct Link {
    next: AtomicPtr<Link>,
    /// The pointer that leads to this link: [`FIRST`], or another link's `next`. Null while the
    /// link is not on the list.
    inbound: Cell<*const AtomicPtr<Link>>,
    /// The address of the request or stream session.
    subject: Cell<usize>,
    is_stream: Cell<bool>,
}

impl Link {
    /// Puts a request or stream session on the list.
    ///
    /// # Safety
    /// The link is not on the list, and stays in the subject's pool until that drops it.
    #[inline]
    pub(super) unsafe fn insert(&self, subject: usize, is_stream: bool) {
        self.subject.set(subject);
        self.is_stream.set(is_stream);
        let next = FIRST.load(Relaxed);
        // SAFETY: a link leaves the list before it is freed.
        if let Some(next) = unsafe { next.as_ref() } {
            next.inbound.set(&raw const self.next);
        }
        self.next.store(next, Relaxed);
        self.inbound.set(&raw const FIRST);
        FIRST.store(ptr::from_ref(self).cast_mut(), Relaxed);
    }
}

impl Drop for Link {
    #[inline]
    fn drop(&mut self) {
        let next = self.next.load(Relaxed);
        // SAFETY: both neighbours are on the list, and so have not been freed.
        unsafe {
            let Some(inbound) = self.inbound.get().as_ref() else {
                return;
            };
            inbound.store(next, Relaxed);
            if let Some(next) = next.as_ref() {
                next.inbound.set(inbound);
            }
        }
    }
}

/// Charges each request on the list as if its client had hung up now.
pub(super) fn charge_all() {
    let mut next = FIRST.load(Relaxed);
    // SAFETY: a link leaves the list before it is freed, and charging frees no request.
    while let Some(link) = unsafe { next.as_ref() } {
        let subject = ptr::with_exposed_provenance_mut::<()>(link.subject.get());
        // SAFETY: the subject outlives its pool, and `is_stream` says which type it has.
        unsafe {
            if link.is_stream.get() {
                #[cfg(ngx_stream)]
                if let Some(session) = Handle::<ngx::ffi::ngx_stream_session_t>::new(subject.cast())
                {
                    outcome::on_close(session);
                }
            } else if let Some(r) = Request::new(subject.cast()) {
                // A subrequest is settled with its main request, whose pool it shares.
                charge(Handle::new(r.get().main).unwrap_or(r));
            }
        }
        next = link.next.load(Relaxed);
    }
}

fn charge(r: Request<'_>) {
    // `$upstream_bytes_sent` tells whether the request was served, but nginx only sets it when it
    // leaves the upstream.
    if let Some(upstream) = r.latest_upstream() {
        let upstream = upstream.get();
        // SAFETY: both pointers are null or valid while the request runs, and nginx is not running.
        unsafe {
            if let Some(connection) = upstream.peer.connection.as_ref()
                && let Some(state) = upstream.state.as_mut()
            {
                state.bytes_sent = connection.sent;
            }
        }
    }
    outcome::on_end(r);
}
