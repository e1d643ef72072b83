//! Response headers: adding the module's own, and hiding an upstream's of the same names.

use std::{iter, ptr};

use nginx_sys::{
    ngx_http_output_header_filter_pt, ngx_http_request_t, ngx_http_top_header_filter, ngx_int_t,
    ngx_list_push, ngx_table_elt_t, ngx_uint_t,
};

use super::{code, pool};

/// The `hash` that marks this module's headers. nginx sends every header whose hash is not 0.
const OURS: ngx_uint_t = 0x6761_6269;

static mut NEXT_FILTER: ngx_http_output_header_filter_pt = None;

/// Adds a response header. Fails when nginx is out of memory.
///
/// # Safety
/// `r` is a valid request, and `name` outlives it.
pub(super) unsafe fn add(r: *mut ngx_http_request_t, name: &str, value: &[u8]) -> Result<(), ()> {
    // SAFETY: the list returns room for one entry. It is zeroed because newer versions of nginx
    // have an extra field, and so that it stays hidden if the copy fails.
    unsafe {
        let entry = ngx_list_push(&mut (*r).headers_out.headers).cast::<ngx_table_elt_t>();
        if entry.is_null() {
            return Err(());
        }
        ptr::write_bytes(entry, 0, 1);
        (*entry).key = pool::lasting(name);
        (*entry).value = pool::copied((*r).pool, value).ok_or(())?;
        (*entry).hash = OURS;
    }
    Ok(())
}

/// For each name that the module has set, hides all headers but the one it set last.
///
/// # Safety
/// `r` is a valid request.
pub(super) unsafe fn deduplicate(r: *mut ngx_http_request_t) {
    // SAFETY: each part of the list holds `nelts` entries, and those with a hash have a name.
    unsafe {
        let first = &(*r).headers_out.headers.part;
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

/// Puts the module's filter at the head of nginx's chain of header filters.
///
/// # Safety
/// Must be called from `postconfiguration`, while nginx rebuilds the chain.
pub(super) unsafe fn install_filter() {
    // SAFETY: only nginx's main thread uses these two variables.
    unsafe {
        NEXT_FILTER = ngx_http_top_header_filter;
        ngx_http_top_header_filter = Some(filter);
    }
}

unsafe extern "C" fn filter(r: *mut ngx_http_request_t) -> ngx_int_t {
    // SAFETY: nginx passes a valid request, on its main thread. Nothing here can panic.
    unsafe {
        if !(*r).upstream.is_null() {
            deduplicate(r);
        }
        NEXT_FILTER.map_or(code::ERROR, |next| next(r))
    }
}
