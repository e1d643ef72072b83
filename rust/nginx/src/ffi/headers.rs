//! Response headers: adding the module's own, and hiding an upstream's of the same names.

use std::{iter, ptr};

use ngx::ffi::{
    ngx_http_output_header_filter_pt, ngx_http_top_header_filter, ngx_int_t, ngx_list_push,
    ngx_table_elt_t, ngx_uint_t,
};

use super::code;
use super::parser::Conf;
use super::pool::ngx_str;
use super::request::{raw_handler, Request};

/// The `hash` that marks this module's headers. nginx sends every header whose hash is not 0.
const OURS: ngx_uint_t = 0x6761_6269;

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

    /// For each name that the module has set, hides all headers but the one it set last.
    pub(super) fn deduplicate_headers(self) {
        // SAFETY: each part of the list holds `nelts` entries, and those with a hash have a name.
        unsafe {
            let first = &(*self.as_ptr()).headers_out.headers.part;
            let parts = iter::successors(Some(first), |part| part.next.as_ref());
            let entries = parts.flat_map(|part| {
                (0..part.nelts).map(move |at| part.elts.cast::<ngx_table_elt_t>().add(at))
            });
            let entries = entries.enumerate();
            for (position, ours) in entries.clone().filter(|(_, entry)| (**entry).hash == OURS) {
                let name = (*ours).key.as_bytes();
                for (at, other) in entries.clone() {
                    let loses = (*other).hash != 0 && ((*other).hash != OURS || at < position);
                    if loses && (*other).key.as_bytes().eq_ignore_ascii_case(name) {
                        (*other).hash = 0;
                    }
                }
            }
        }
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
    if r.has_upstream() {
        r.deduplicate_headers();
    }
    // SAFETY: this is nginx's main thread, and the next filter takes the same request.
    unsafe { NEXT_FILTER.map_or(code::ERROR, |next| next(r.as_ptr())) }
}
