//! Adds the rate-limit headers to a response, and keeps them there.
//!
//! Headers are added when a request is decided, long before the response exists. A header filter
//! later corrects two things: it hides an upstream's headers of the same names, and it adds the
//! module's headers again if nginx has emptied the list meanwhile. nginx *hides* a header by
//! setting its `hash` to 0.

use std::hint::cold_path;
use std::iter;
use std::ptr::NonNull;

use gabion_admit::headers::full_headers;
use ngx::ffi::{
    ngx_http_output_header_filter_pt, ngx_http_top_header_filter, ngx_int_t, ngx_list_push,
    ngx_list_t, ngx_table_elt_t, ngx_uint_t,
};

use super::conf::Plan;
use super::handle::{Handle, Zeroed as _, raw};
use super::parser::Conf;
use super::pool::ngx_str;
use super::rejections;
use super::request::{Handler, Request};
use super::subject::Subject as _;
use super::{code, outcome};
use crate::request::evaluate::{Sent, Stage};

/// The `hash` that marks this module's headers, which is "gabi" in ASCII. nginx sends every header
/// whose hash is not 0.
const OURS: ngx_uint_t = 0x6761_6269;

/// Enough for the values of all rate-limit headers, unless the rule has a long name.
const USUAL_VALUE_BYTES: usize = 128;

/// Whether nginx passes on an upstream's 103 response.
const HAS_EARLY_HINTS: bool = ngx::ffi::nginx_version >= 1_029_000;

/// The filter that follows this module's in nginx's chain.
static mut NEXT_FILTER: ngx_http_output_header_filter_pt = None;

type Header<'r> = Handle<'r, ngx_table_elt_t>;

/// The entries of a request's list of headers, including hidden ones.
pub(super) fn entries<'r>(list: &'r ngx_list_t) -> impl Iterator<Item = Header<'r>> + Clone {
    // SAFETY: each part of the list holds `nelts` entries, in the request's pool.
    unsafe {
        let parts = iter::successors(Some(&list.part), |part| part.next.as_ref());
        parts.flat_map(|part| {
            let all = part.elts.cast::<ngx_table_elt_t>();
            (0..part.nelts).filter_map(move |at| Handle::new(all.add(at)))
        })
    }
}

/// The value of the first header called `name` that is not hidden.
pub(super) fn find<'r>(list: &'r ngx_list_t, name: &str) -> Option<&'r [u8]> {
    let mut shown = entries(list)
        .map(Header::get)
        .filter(|entry| entry.hash != 0);
    let found = shown.find(|entry| entry.key.as_bytes().eq_ignore_ascii_case(name.as_bytes()));
    found.map(|entry| entry.value.as_bytes())
}

impl<'r> Request<'r> {
    /// Adds a response header. Fails when nginx is out of memory.
    pub(super) fn add_header(self, name: &'r str, value: &[u8]) -> Result<(), ()> {
        self.push_header(name, self.pool().copy(value).ok_or(())?)
    }

    /// Adds a decision's rate-limit headers, whose values mostly share one allocation.
    ///
    /// `sent` has the rule, its counter's figures, and the *families* (groups of headers, such as
    /// `X-RateLimit-*`) to send. A value that no longer fits `room` gets its own allocation.
    #[inline(always)]
    pub(super) fn add_limit_headers(self, sent: &Sent<'_>) -> Result<(), ()> {
        let mut room = self.pool().reserve::<u8>(USUAL_VALUE_BYTES).ok_or(())?;
        full_headers(
            sent.families,
            sent.rule,
            &sent.shown,
            sent.limit,
            &mut |name, value| match room.split_off_mut(..value.len()) {
                Some(part) => self.push_header(name, part.write_copy_of_slice(value)),
                None => {
                    cold_path();
                    self.add_header(name, value)
                }
            },
        )
    }

    #[inline(always)]
    fn push_header(self, name: &'r str, value: &'r [u8]) -> Result<(), ()> {
        // Newer versions of nginx have an extra field, which the zeroed base covers.
        let header = ngx_table_elt_t {
            key: ngx_str(name.as_bytes()),
            value: ngx_str(value),
            hash: OURS,
            ..ngx_table_elt_t::zeroed()
        };
        // SAFETY: the list returns room for one entry, or null.
        unsafe {
            let room = ngx_list_push(&raw mut (*self.as_ptr()).headers_out.headers);
            NonNull::new(room).ok_or(())?.cast().write(header);
        }
        Ok(())
    }

    fn entries(self) -> impl Iterator<Item = Header<'r>> + Clone {
        entries(&self.get().headers_out.headers)
    }

    /// Empties the request's `Authorization`, so that a rejected request's error page cannot reveal
    /// whether its password was right.
    pub(super) fn discard_credentials(self) {
        for header in entries(&self.get().headers_in.headers) {
            let name = header.get().key;
            if name.as_bytes().eq_ignore_ascii_case(b"authorization") {
                header.edit(|header| header.value.len = 0);
            }
        }
    }

    /// For each name that the module has set, hides all headers but the one it set last. Returns
    /// whether there are any.
    pub(super) fn deduplicate_headers(self) -> bool {
        let entries = self.entries().enumerate();
        let mut any = false;
        for (position, ours) in entries.clone() {
            if ours.get().hash != OURS {
                continue;
            }
            any = true;
            let name = ours.get().key;
            for (at, other) in entries.clone() {
                let ngx_table_elt_t { hash, key, .. } = *other.get();
                // A visible header loses if it is another module's, or an earlier one of ours.
                let loses = hash != 0 && (hash != OURS || at < position);
                if loses && key.as_bytes().eq_ignore_ascii_case(name.as_bytes()) {
                    other.edit(|other| other.hash = 0);
                }
            }
        }
        any
    }

    /// Whether a filter may have replaced the response: by a 412, or by an error of the image or
    /// XSLT filter. nginx has a bit for this, but the bindings misplace it in newer versions. So
    /// this tests for the request headers that can cause a 412, and for the statuses of those
    /// errors.
    #[inline(always)]
    fn may_be_replaced(self) -> bool {
        let r = self.get();
        let conditions = r.headers_in.if_match.addr() | r.headers_in.if_unmodified_since.addr();
        conditions != 0 || matches!(r.err_status, 415 | 500)
    }

    /// Adds a header, unless another module has hidden one of that name.
    fn restore_header(self, name: &'r str, value: &[u8]) -> Result<(), ()> {
        // A hidden entry keeps its name, or has an empty one. Only the first kind can be
        // recognised.
        let mut entries = self.entries().map(Header::get);
        if entries.any(|entry| entry.hash == 0 && entry.key.as_bytes() == name.as_bytes()) {
            return Ok(());
        }
        self.add_header(name, value)
    }

    /// Adds the module's headers again after nginx has emptied the list. A header that another
    /// module has hidden is still in the list, and stays hidden.
    ///
    /// The request's state still has the limit that the headers described. A rejection also gets
    /// the custom headers of its rule again. The caller ignores the result.
    #[cold]
    fn restore_headers(self) -> Option<()> {
        // Nobody sees the headers of a subrequest.
        if !self.is_main() {
            return None;
        }
        let state = self.state()?;
        if let Some(sent) = state.in_headers.get() {
            full_headers(
                sent.families,
                sent.rule,
                &sent.shown,
                sent.limit,
                &mut |name, value| self.restore_header(name, value),
            )
            .ok()?;
        }
        if state.is_rejected() {
            let (rule, _) = state.report(&Stage::ALL)?.shown?;
            let bound = self.ready()?.catalog.rules.get(usize::from(rule))?;
            for (name, value) in bound.rule.denial.iter().flat_map(|denial| &denial.headers) {
                self.restore_header(name, value.as_bytes()).ok()?;
            }
        }
        self.deduplicate_headers();
        Some(())
    }
}

/// Puts the module's filter at the head of nginx's chain of header filters.
/// Called once for each configuration, from postconfiguration.
pub(super) fn install_filter(cf: &mut Conf<'_>) {
    let draft = &*cf.draft();
    let charges =
        |plan: &Plan| plan.charges_status || rejections::are_possible(draft, &plan.catalog);
    let filter: Handler = if draft.plan.as_ref().is_some_and(charges) {
        charging_filter
    } else {
        filter
    };
    // SAFETY: only nginx's main thread, which has the parser, uses these two variables.
    unsafe {
        NEXT_FILTER = ngx_http_top_header_filter;
        ngx_http_top_header_filter = raw(filter);
    }
}

/// The filter for configurations in which a response changes counts. It charges after the other
/// filters, which can still change the status, for example to 304. A refund comes before them, so
/// that the client's next request finds it.
extern "C" fn charging_filter(r: Request<'_>) -> ngx_int_t {
    if r.is_main() {
        rejections::settle(r);
    }
    let result = filter(r);
    if r.is_main() && result != code::ERROR {
        outcome::on_head(r);
    }
    result
}

extern "C" fn filter(r: Request<'_>) -> ngx_int_t {
    // Only an upstream brings duplicates. nginx empties the list after an upstream's 103, and when
    // a filter replaces the response. Other responses skip the scan.
    if r.has_upstream() || r.may_be_replaced() {
        let has_own_headers = r.deduplicate_headers();
        if !has_own_headers && (HAS_EARLY_HINTS || r.may_be_replaced()) {
            r.restore_headers();
        }
    }
    // SAFETY: this is nginx's main thread, and the next filter takes the same request.
    unsafe { NEXT_FILTER.map_or(code::ERROR, |next| next(r.as_ptr())) }
}
