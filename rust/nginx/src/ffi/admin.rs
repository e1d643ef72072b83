//! `gabion_admin`: serves the admin API below a location's prefix.
//!
//! The handler runs before the content phase, so that it can wait on a timer for another worker,
//! and so that it also covers the location's `limit_except` and `if` blocks. The worker must never
//! block, so a write or a slow page suspends the request, and the handler polls for the result.

use std::sync::{LazyLock, OnceLock};
use std::task::Poll;

use gabion_admin::api as admin;
use gabion_admin::api::{Access, Response, headers, is_slow};
use gabion_support::admin_token::GeneratedFile;
use gabion_support::files::{self, AdminToken};
use ngx::ffi::ngx_int_t;

use super::conf::Draft;
use super::cycle::Process;
use super::parser::Conf;
use super::request::Request;
use super::subject::Subject as _;
use super::{background, caught, code, log};
use crate::config::error::ConfError;

/// How often a request checks for its result.
const POLL_MS: u64 = 10;
const SETTING: &str = "gabion_admin_token_file";

/// The settings of one `gabion_admin`.
#[derive(Clone)]
pub(super) struct Endpoint {
    /// The prefix or pattern of the location that has the directive.
    location: Vec<u8>,
    /// The token of `token_file=`, which takes precedence over `gabion_admin_token_file`.
    token: Option<AdminToken>,
}

/// The token of the locations that have no token file.
pub(super) struct GeneratedToken {
    is_needed: bool,
    token: OnceLock<AdminToken>,
}

impl GeneratedToken {
    pub(super) fn of(draft: &Draft) -> Self {
        Self {
            is_needed: draft.has_admin_without_token && draft.settings.admin_token.is_none(),
            token: OnceLock::new(),
        }
    }

    /// Reads or generates the token. The master calls this for each new configuration, so the file
    /// is the master's, and the workers inherit the token in memory.
    pub(super) fn load(&self) {
        // With `master_process off`, nginx has cleared its environment by the time of a reload.
        static FILE: LazyLock<GeneratedFile> = LazyLock::new(GeneratedFile::of_this_user);
        let file = LazyLock::force(&FILE);
        // `nginx -t` often runs while an image is built, whose containers would share one token.
        if !self.is_needed || Process::now().is_testing {
            return;
        }
        match file.read_or_generate(SETTING) {
            Ok(token) => {
                self.token.get_or_init(|| token);
            }
            Err(error) => log::say(log::ERROR, &error, "admin_token_unavailable"),
        }
    }
}

/// `gabion_admin [token_file=PATH]`.
pub(super) fn directive(cf: &mut Conf<'_>, args: &[&str]) -> Result<(), ConfError> {
    let error = |why: String| ConfError::new("gabion_admin", args.join(" "), why);
    let token = args.first().map(|arg| {
        let path = arg.strip_prefix("token_file=");
        files::admin_token(&cf.path(path.ok_or("expected token_file=PATH")?))
    });
    let endpoint = Endpoint {
        location: cf.location().to_vec(),
        token: token.transpose().map_err(error)?,
    };
    cf.draft().has_admin_without_token |= endpoint.token.is_none();
    let settings = &mut cf.draft().settings;
    settings.serves_admin = true;
    settings.serves_metrics = true;
    match cf.loc_mut().admin.replace(endpoint) {
        Some(_) => Err(error("it was given already; keep one of the two".into())),
        None => Ok(()),
    }
}

/// The precontent handler. It declines in every location but the one with `gabion_admin`.
pub(super) extern "C" fn handler(r: Request<'_>) -> ngx_int_t {
    // Nested locations inherit the endpoint too, but have other names.
    let endpoint = r.loc().and_then(|loc| loc.admin.as_ref());
    let Some(endpoint) = endpoint.filter(|endpoint| endpoint.location == r.location()) else {
        return code::DECLINED;
    };
    caught(None, || serve(r, endpoint)).unwrap_or(code::INTERNAL_SERVER_ERROR)
}

/// Answers an admin request, or delays it until its result is ready, after which nginx calls the
/// handler again. `None` is an internal error.
///
/// The *site* is the configuration with its shared memory, on which the library's API runs. A
/// subrequest is never delayed here: it goes straight to `read_as`.
fn serve(r: Request<'_>, endpoint: &Endpoint) -> Option<ngx_int_t> {
    let ready = r.ready()?;
    super::upkeep::count_exclusions(ready);
    let site = ready.site();
    let mut request = translate(r);
    // The API asks for confirmation before an operator bans their own address.
    if let Some(address) = r.peer_address() {
        request.note_operator(address);
    }
    let configured = endpoint
        .token
        .as_ref()
        .or(site.settings.admin_token.as_ref());
    let access = Access {
        token: configured.or(ready.generated_token.token.get()),
        setting: SETTING,
    };
    let response: Response = match access.admit(&request) {
        Err(response) => response,
        // Writes go to the worker that runs gossip, and this worker polls for the answer.
        Ok(_) if request.is_write() && r.is_main() => {
            match site.write(&request, &r.state_or_default()?.admin_write) {
                Poll::Ready(response) => response,
                Poll::Pending => return Some(r.delay(POLL_MS)),
            }
        }
        // A slow page may scan the counters or wait for the peers' answers (a survey), so a thread
        // prepares it.
        Ok(reader) if is_slow(&request) && r.is_main() => {
            let asked = request.clone();
            let read = move || site.read_surveyed(&asked, reader);
            match background::poll(&r.state_or_default()?.admin_read, read) {
                Poll::Ready(response) => response,
                Poll::Pending => return Some(r.delay(POLL_MS)),
            }
        }
        Ok(reader) => site.read_as(&request, reader),
    };
    for (name, value) in headers(&request, &response) {
        r.add_header(name, value.as_bytes()).ok()?;
    }
    let Response { status, body, .. } = &response;
    Some(r.finish(*status, response.content_type, body.as_bytes()))
}

/// Converts an nginx request to the library's, whose path is relative to the location.
fn translate(r: Request<'_>) -> admin::Request {
    let path = r.path();
    let below = path.strip_prefix(r.location());
    if let Some(below @ [_, ..]) = below {
        return with_path(r, below);
    }
    // An exact or regular-expression location has no prefix: the route is the longest end of the
    // path that the API knows. Only a known route has allowed methods.
    for slash in (0..path.len()).filter(|index| path[*index] == b'/') {
        let request = with_path(r, &path[slash..]);
        if request.allowed_methods().is_some() {
            return request;
        }
    }
    with_path(r, below.unwrap_or(path))
}

fn with_path(r: Request<'_>, path: &[u8]) -> admin::Request {
    admin::Request::new(r.method(), path, r.args(), |name| r.header(name))
}
