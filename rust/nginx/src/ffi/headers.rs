//! Response headers: adding and restoring the module's own, and hiding
//! an upstream's of the same names.

use std::{iter, ptr};

use gabion::admit::headers::full_headers;
use ngx::ffi::{
    ngx_http_output_header_filter_pt, ngx_http_top_header_filter, ngx_int_t, ngx_list_part_t,
    ngx_list_push, ngx_table_elt_t, ngx_uint_t,
};

use super::code;
use super::parser::Conf;
use super::pool::ngx_str;
use super::request::{raw_handler, Request};
use super::subject::Subject as _;
use crate::evaluate::{Sent, Stage};

/// The `hash` that marks this module's headers. nginx sends every header whose hash is not 0.
const OURS: ngx_uint_t = 0x6761_6269;

const HAS_EARLY_HINTS: bool = ngx::ffi::nginx_version >= 1_029_000;

static mut NEXT_FILTER: ngx_http_output_header_filter_pt = None;

impl<'r> Request<'r> {
    /// Adds a response header. Fails when nginx is out of memory.
    pub(super) fn add_header(self, name: &'r str, value: &[u8]) -> Result<(), ()> {
        let value = self.pool().copy(value).ok_or(())?;
        // SAFETY: the list returns room for one entry. It is zeroed because newer versions of
        // nginx have an extra field.
        unsafe {
            let entry =
                ngx_list_push(&mut (*self.as_ptr()).headers_out.headers).cast::<ngx_table_elt_t>();
            if entry.is_null() {
                return Err(());
            }
            ptr::write_bytes(entry, 0, 1);
            (*entry).key = ngx_str(name.as_bytes());
            (*entry).value = ngx_str(value);
            (*entry).hash = OURS;
        }
        Ok(())
    }

    /// The entries of the list of response headers, including hidden ones.
    fn entries(self) -> impl Iterator<Item = *mut ngx_table_elt_t> + Clone + 'r {
        // SAFETY: each part of the list holds `nelts` entries.
        unsafe {
            let first = &raw const (*self.as_ptr()).headers_out.headers.part;
            let next = |part: &*const ngx_list_part_t| Some(ptr::from_ref((**part).next.as_ref()?));
            iter::successors(Some(first), next).flat_map(|part| {
                (0..(*part).nelts).map(move |at| (*part).elts.cast::<ngx_table_elt_t>().add(at))
            })
        }
    }

    /// For each name that the module has set, hides all headers but the one it set last. Returns
    /// whether there are any.
    pub(super) fn deduplicate_headers(self) -> bool {
        let (entries, mut any) = (self.entries().enumerate(), false);
        // SAFETY: the entries are valid, and those with a hash have a name.
        unsafe {
            for (position, ours) in entries.clone().filter(|(_, entry)| (**entry).hash == OURS) {
                any = true;
                let name = (*ours).key.as_bytes();
                for (at, other) in entries.clone() {
                    let loses = (*other).hash != 0 && ((*other).hash != OURS || at < position);
                    if loses && (*other).key.as_bytes().eq_ignore_ascii_case(name) {
                        (*other).hash = 0;
                    }
                }
            }
        }
        any
    }

    /// Whether a filter may have replaced the response: by a 412, or by an error of the image or
    /// XSLT filter. nginx has a bit for this, but the bindings misplace it in newer versions.
    #[inline(always)]
    fn may_be_replaced(self) -> bool {
        // SAFETY: the request is valid, and the reference ends here.
        let r = unsafe { &*self.as_ptr() };
        let conditions = r.headers_in.if_match.addr() | r.headers_in.if_unmodified_since.addr();
        conditions != 0 || matches!(r.err_status, 415 | 500)
    }

    /// Adds the module's headers again after nginx has emptied the list. A header that another
    /// module has hidden is still in the list, and stays hidden.
    #[cold]
    fn restore_headers(self) -> Option<()> {
        let state = self.state().filter(|_| self.is_main())?;
        let add = |name: &'r str, value: &[u8]| {
            // SAFETY: the entries are valid. A hidden one keeps its name, or has an empty one.
            let is_hidden = |entry: *mut ngx_table_elt_t| unsafe {
                (*entry).hash == 0 && (*entry).key.as_bytes() == name.as_bytes()
            };
            match self.entries().any(is_hidden) {
                true => Ok(()),
                false => self.add_header(name, value),
            }
        };
        if let Some(Sent {
            families,
            rule,
            shown,
            limit,
        }) = state.in_headers.get()
        {
            full_headers(families, rule, (&shown, limit), &mut |name, value| {
                add(name, value)
            })
            .ok()?;
        }
        if state.is_rejected() {
            let (rule, _) = state.report(&Stage::ALL)?.1?;
            let denial = &self
                .ready()?
                .catalog
                .rules
                .get(usize::from(rule))?
                .rule
                .denial;
            for (name, value) in denial.iter().flat_map(|denial| &denial.headers) {
                add(name, value.as_bytes()).ok()?;
            }
        }
        self.deduplicate_headers();
        Some(())
    }
}

/// Puts the module's filter at the head of nginx's chain of header filters.
/// Called once for each configuration, from postconfiguration.
pub(super) fn install_filter(_: &mut Conf<'_>) {
    // SAFETY: only nginx's main thread, which has the parser, uses these two variables.
    unsafe {
        NEXT_FILTER = ngx_http_top_header_filter;
        ngx_http_top_header_filter = raw_handler(filter);
    }
}

extern "C" fn filter(r: Request<'_>) -> ngx_int_t {
    // nginx empties the list after an upstream's 103, and when a filter replaces the response.
    let is_empty = match r.has_upstream() {
        true => !r.deduplicate_headers() && (HAS_EARLY_HINTS || r.may_be_replaced()),
        false => r.may_be_replaced() && !r.deduplicate_headers(),
    };
    if is_empty {
        r.restore_headers();
    }
    // SAFETY: this is nginx's main thread, and the next filter takes the same request.
    unsafe { NEXT_FILTER.map_or(code::ERROR, |next| next(r.as_ptr())) }
}
