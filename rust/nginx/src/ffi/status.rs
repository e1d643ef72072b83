//! `gabion_status`: a location that serves the status as JSON, the metrics or a readiness check.
//!
//! Any worker can answer, since all three are read from shared memory.

use gabion_admin::api::routes::Route;
use ngx::ffi::ngx_int_t;

use super::parser::Conf;
use super::request::Request;
use super::subject::Subject as _;
use super::{caught, code};
use crate::config::error::ConfError;

/// What the location answers with.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Json,
    Prometheus,
    Ready,
}

const METHOD_NOT_ALLOWED: ngx_int_t = 405;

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
    // Metrics need a further zone of shared memory, which is declared only if this is set.
    cf.draft().settings.serves_metrics |= args == ["prometheus"];
    cf.set_content_handler(handler);
    Ok(())
}

/// Whether the level that is being merged has another content handler, as from `proxy_pass`.
pub(super) fn has_other_handler(cf: &Conf<'_>) -> bool {
    cf.has_content_handler_besides(handler)
}

extern "C" fn handler(r: Request<'_>) -> ngx_int_t {
    caught(code::INTERNAL_SERVER_ERROR, || {
        let form = r.loc().and_then(|loc| loc.report).unwrap_or(Form::Json);
        let Some(ready) = r.ready() else {
            return code::INTERNAL_SERVER_ERROR;
        };
        if !matches!(r.method(), b"GET" | b"HEAD") {
            return METHOD_NOT_ALLOWED;
        }
        super::upkeep::count_exclusions(ready);
        let site = ready.site();
        let route = match form {
            Form::Json => return r.send(200, "application/json", site.view().json().as_bytes()),
            Form::Prometheus => Route::Metrics,
            Form::Ready => Route::Ready,
        };
        let path = route.spec().path.as_bytes();
        let page = site.read(&gabion_admin::api::Request::new(b"GET", path, b"", |_| {
            None
        }));
        r.send(page.status, page.content_type, page.body.as_bytes())
    })
}
