//! Keeps credentials out of what nginx appends to the module's log lines.
//!
//! nginx ends each line about a request with the request line and the referrer of the main request.
//! It adds the URI of the subrequest that it is running, if any, and the URI of the upstream. Any
//! of these can hold a credential, so they are masked or removed while a line is written.

use std::{mem, ptr};

use gabion_observe::masking::masked_value;
use gabion_observe::sampling::text::Formatter;
use ngx::ffi::ngx_http_log_ctx_t;

use super::handle::Handle;
use super::log::Log;
use super::pool::ngx_str;
use super::request::Request;
use super::subject::Subject as _;
use crate::request::lines::masked_request_line;

/// Calls `write` with the log of `r`, which adds no credential to a line meanwhile.
pub(super) fn with<'r>(r: Request<'r>, formatter: &Formatter, write: impl FnOnce(Log<'r>)) {
    let masked = |text: &[u8]| masked_value(formatter, (b"", text));
    let main = r.main_request();
    let line = main.get().request_line;
    let referrer = main.get().headers_in.referer;
    let uri = r.get().uri;

    let masked_line = masked_request_line(line.as_bytes(), formatter);
    if let Some(masked_line) = &masked_line {
        main.edit(|main| main.request_line = ngx_str(masked_line.as_bytes()));
    }
    if main.header("referer").and_then(masked).is_some() {
        main.edit(|main| main.headers_in.referer = ptr::null_mut());
    }
    let masked_uri = if r.is_main() {
        None
    } else {
        masked(uri.as_bytes())
    };
    if let Some(masked_uri) = &masked_uri {
        r.edit(|r| r.uri = ngx_str(masked_uri.as_bytes()));
    }
    // A rewrite can move the request's credential to where it no longer looks like one.
    let mut upstream_uri = None;
    if let Some(upstream) = r.latest_upstream()
        && (masked_line.is_some() || masked(upstream.get().uri.as_bytes()).is_some())
    {
        upstream_uri =
            Some(upstream.edit(|upstream| mem::replace(&mut upstream.uri, ngx_str(b""))));
    }
    // SAFETY: the log of an HTTP connection has this context, which lasts as long as it does.
    let context = unsafe {
        let log = r.connection().error_log();
        Handle::new(log.get().data.cast::<ngx_http_log_ctx_t>())
    };
    // The log may still describe another subrequest, which is not masked.
    let mut described = ptr::null_mut();
    if let Some(context) = context {
        described = context.edit(|context| mem::replace(&mut context.current_request, r.as_ptr()));
    }

    // Even a panic must not leave the request with a pointer into this frame.
    super::caught((), || write(r.log()));

    if let Some(context) = context {
        context.edit(|context| context.current_request = described);
    }
    if let (Some(upstream), Some(uri)) = (r.latest_upstream(), upstream_uri) {
        upstream.edit(|upstream| upstream.uri = uri);
    }
    r.edit(|r| r.uri = uri);
    main.edit(|main| {
        main.request_line = line;
        main.headers_in.referer = referrer;
    });
}
