//! A safe handle to an HTTP request.

use std::cell::Cell;
use std::ffi::c_void;
use std::marker::PhantomData;
use std::ptr;
use std::{iter, mem};

use ngx::ffi::{
    ngx_http_complex_value_t, ngx_http_request_t, ngx_http_send_response, ngx_int_t,
    ngx_pool_cleanup_t, ngx_worker,
};
use ngx::http::{HttpModuleLocationConf, HttpModuleMainConf, NgxHttpCoreModule};

use super::code;
use super::conf::{LocConf, Ready};
use super::log::Log;
use super::pool::{ngx_str, Pool};
use super::tables::Module;
use crate::evaluate::State;

/// A request during one callback. It has the ABI of `ngx_http_request_t *`, so handlers take it
/// directly. `'r` is invariant: what lives for `'r` outlives the request.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(super) struct Request<'r>(*mut ngx_http_request_t, PhantomData<Cell<&'r ()>>);

/// A phase handler, content handler, filter or event handler.
pub(super) type Handler<T = ngx_int_t> = extern "C" fn(Request<'_>) -> T;
type RawHandler<T> = unsafe extern "C" fn(*mut ngx_http_request_t) -> T;

/// A handler with the type that nginx declares.
pub(super) fn raw_handler<T>(handler: Handler<T>) -> Option<RawHandler<T>> {
    // SAFETY: a `Request` is ABI-compatible with the pointer, and nginx passes valid requests.
    Some(unsafe { mem::transmute::<Handler<T>, RawHandler<T>>(handler) })
}

/// The ordinal of this worker process.
pub(super) fn worker() -> usize {
    // SAFETY: nginx sets it once, before the worker serves.
    unsafe { ngx_worker }
}

/// Monotonic time from the C library, which is where nginx's timers get theirs.
pub(super) fn monotonic_ns() -> u64 {
    // SAFETY: all zeros is a valid `timespec`, and the call only writes to it.
    let time = unsafe {
        let mut time = mem::zeroed();
        libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut time);
        time
    };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Identifies the pool cleanup that holds a [`State`].
static STATE_MARKER: unsafe extern "C" fn(*mut c_void) = {
    extern "C" fn marker(_: *mut c_void) {}
    marker
};

impl<'r> Request<'r> {
    /// # Safety
    /// `r` is the request of the current callback, and the result goes to code that is generic
    /// over `'r`.
    pub(super) unsafe fn new(r: *mut ngx_http_request_t) -> Self {
        Request(r, PhantomData)
    }

    pub(super) fn as_ptr(self) -> *mut ngx_http_request_t {
        self.0
    }

    fn inner(self) -> &'r ngx::http::Request {
        // SAFETY: ngx's type is a transparent wrapper. Callers read a field and drop the reference
        // before nginx runs again.
        unsafe { &*self.0.cast() }
    }

    pub(super) fn pool(self) -> Pool<'r> {
        // SAFETY: the pool is destroyed with the main request.
        unsafe { Pool::new(self.inner().pool()) }
    }

    pub(super) fn log(self) -> Log<'r> {
        // SAFETY: a connection's log outlives its requests.
        unsafe { Log::new(self.inner().log()) }
    }

    pub(super) fn ready(self) -> Option<&'r Ready> {
        Module::main_conf(self.inner())?.ready.as_deref()
    }

    pub(super) fn loc(self) -> Option<&'r LocConf> {
        Module::location_conf(self.inner())
    }

    pub(super) fn is_main(self) -> bool {
        self.inner().is_main()
    }

    pub(super) fn has_upstream(self) -> bool {
        self.inner().upstream().is_some()
    }

    /// The client's address as text, after realip.
    pub(super) fn client(self) -> &'r [u8] {
        // SAFETY: a connection outlives its requests, and the text is in its pool.
        unsafe { (*self.inner().connection()).addr_text.as_bytes() }
    }

    pub(super) fn method(self) -> &'r [u8] {
        self.inner().as_ref().method_name.as_bytes()
    }

    /// The decoded, normalised path.
    pub(super) fn path(self) -> &'r [u8] {
        self.inner().as_ref().uri.as_bytes()
    }

    /// The raw query string.
    pub(super) fn args(self) -> &'r [u8] {
        self.inner().as_ref().args.as_bytes()
    }

    /// The prefix or pattern of the current location.
    pub(super) fn location(self) -> &'r [u8] {
        NgxHttpCoreModule::location_conf(self.inner()).map_or(&[], |core| core.name.as_bytes())
    }

    /// The first request header called `name`.
    pub(super) fn header(self, name: &str) -> Option<&'r [u8]> {
        let mut headers = self.inner().headers_in_iterator();
        let found = headers.find(|(key, _)| key.as_bytes().eq_ignore_ascii_case(name.as_bytes()));
        found.map(|(_, value)| value.as_bytes())
    }

    /// The module's state, which subrequests share. It hangs off a pool cleanup because internal
    /// redirects clear module contexts.
    pub(super) fn state(self) -> Option<&'r State<'r>> {
        let first = self.inner().pool().as_ref().cleanup;
        // SAFETY: the cleanups form a valid list, and only `state_with` uses the marker.
        unsafe {
            iter::successors(first.as_ref(), |entry| entry.next.as_ref())
                .find(|entry| {
                    entry
                        .handler
                        .is_some_and(|h| ptr::fn_addr_eq(h, STATE_MARKER))
                })
                .and_then(|entry| entry.data.cast::<State<'r>>().as_ref())
        }
    }

    /// Moves `value` into the pool, and creates the state if needed; `None` when out of memory.
    #[inline(always)]
    pub(super) fn state_with<T>(self, value: T) -> Option<(&'r State<'r>, &'r T)> {
        if let Some(state) = self.state() {
            return Some((state, self.pool().store(value)?));
        }
        // As `ngx_pool_cleanup_add`, with one allocation for the entry and its data.
        let mut pool = self.inner().pool();
        let entry = ngx_pool_cleanup_t {
            handler: Some(STATE_MARKER),
            data: ptr::null_mut(),
            next: pool.as_ref().cleanup,
        };
        let (entry, state, value) = self.pool().store((entry, State::default(), value))?;
        entry.data = ptr::from_ref(state).cast_mut().cast();
        pool.as_mut().cleanup = entry;
        Some((state, value))
    }

    pub(super) fn state_or_default(self) -> Option<&'r State<'r>> {
        self.state_with(()).map(|(state, _)| state)
    }

    /// Sends a whole response. A content handler returns the result.
    pub(super) fn send(self, status: u16, content_type: &str, body: &[u8]) -> ngx_int_t {
        let copy = |bytes| self.pool().copy(bytes).map(ngx_str);
        let (Some(mut content_type), Some(value)) = (copy(content_type.as_bytes()), copy(body))
        else {
            return code::ERROR;
        };
        // SAFETY: both strings are in the pool. A zeroed complex value evaluates to its text.
        unsafe {
            // The body is discarded, so the client gets no 100 Continue.
            (*self.0).headers_in.expect = ptr::null_mut();
            let mut body = ngx_http_complex_value_t {
                value,
                ..mem::zeroed()
            };
            ngx_http_send_response(self.as_ptr(), status.into(), &mut content_type, &mut body)
        }
    }

    /// Sends a response from a phase handler, which returns the result.
    pub(super) fn finish(self, status: u16, content_type: &str, body: &[u8]) -> ngx_int_t {
        // Finalizing here could free the request under its handles. The phase checker finalizes
        // with any other code than these, and treats 200 like `NGX_OK`.
        match self.send(status, content_type, body) {
            code::OK | code::AGAIN | code::DONE => code::SENT,
            error => error,
        }
    }
}
