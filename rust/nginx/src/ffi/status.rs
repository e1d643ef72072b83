//! `gabion_status`: a location that answers with the module's state.

use ngx::ffi::ngx_int_t;

use super::parser::Conf;
use super::request::Request;
use super::{caught, guard};
use crate::error::ConfError;
use crate::report::View;

/// How it answers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Json,
    Prometheus,
    Ready,
}

const METHOD_NOT_ALLOWED: ngx_int_t = 405;
const INTERNAL_ERROR: ngx_int_t = 500;

/// `gabion_status [json|prometheus|ready]`.
pub(super) fn directive(cf: &mut Conf<'_>, args: &[&str]) -> Result<(), ConfError> {
    cf.loc_mut().report = Some(match args {
        [] | ["json"] => Form::Json,
        ["prometheus"] => Form::Prometheus,
        ["ready"] => Form::Ready,
        _ => {
            let why = "expected json, prometheus or ready";
            return Err(ConfError::new("gabion_status", args.join(" "), why));
        }
    });
    cf.set_content_handler(handler);
    Ok(())
}

extern "C" fn handler(r: Request<'_>) -> ngx_int_t {
    caught(INTERNAL_ERROR, || {
        let form = r.loc().and_then(|loc| loc.report).unwrap_or(Form::Json);
        let Some(ready) = r.ready() else {
            return INTERNAL_ERROR;
        };
        if !matches!(r.method(), b"GET" | b"HEAD") {
            return METHOD_NOT_ALLOWED;
        }
        let view = View {
            settings: &ready.settings,
            catalog: &ready.catalog,
            zones: ready.zones.iter().map(|zone| zone.get().cloned()).collect(),
            built_for: guard::built_for(),
            pid: std::process::id(),
            now_mono_ns: gabion_driver::monotonic_ns(),
        };
        let (status, text, kind) = match form {
            Form::Json => (200, view.json(), "application/json"),
            Form::Prometheus => (200, view.prometheus(), "text/plain; version=0.0.4"),
            Form::Ready if view.is_ready() => (200, "ready\n".to_owned(), "text/plain"),
            Form::Ready => (503, "starting\n".to_owned(), "text/plain"),
        };
        r.send(status, kind, text.as_bytes())
    })
}
