//! `gabion_admin`: serves the admin API below a location's prefix.
//!
//! The handler runs before the content phase, so that it can wait on a timer for another worker,
//! and so that it also covers the location's `limit_except` and `if` blocks.
//!
//! The library implements the API. This file translates the nginx request, checks the token and the
//! host, and sends the library's response. The worker must never block, so a write or a slow page
//! suspends the request, and the handler polls for the result every 10 ms.

use std::task::Poll;

use gabion::admin::{self, Access, Exposure, Response};
use gabion::files::{self, AdminToken};
use gabion_admin::adapter::{OWN_HOST_HEADER, Reader, headers, is_private_host, is_slow};
use ngx::ffi::{ngx_http_server_name_t, ngx_int_t};
use ngx::http::{HttpModuleServerConf as _, NgxHttpCoreModule};

use super::parser::Conf;
use super::request::Request;
use super::subject::Subject as _;
use super::{background, caught, code};
use crate::error::ConfError;

/// How often a request checks for its result.
const POLL_MS: u64 = 10;

/// The settings of one `gabion_admin`.
#[derive(Clone)]
pub(super) struct Endpoint {
    /// The prefix or pattern of the location that has the directive.
    location: Vec<u8>,
    /// The token of `token_file=`, which takes precedence over `gabion_admin_token_file`.
    token: Option<AdminToken>,
    /// The arguments of its server's `server_name`, in lower case.
    server_names: Vec<String>,
}

impl Endpoint {
    /// Copies the server's names. Call it when configurations are merged, since nginx's list is
    /// complete then, and is freed afterwards.
    pub(super) fn learn_server_names(&mut self, cf: &Conf<'_>) {
        let Some(server) = NgxHttpCoreModule::server_conf(cf.raw()) else {
            return;
        };
        // SAFETY: nginx declares the array with this element type.
        let names = unsafe { server.server_names.as_slice::<ngx_http_server_name_t>() };
        let names = names
            .iter()
            .map(|server| String::from_utf8_lossy(server.name.as_bytes()));
        self.server_names = names.map(|name| name.to_ascii_lowercase()).collect();
    }

    /// Whether a request's host is a name that no foreign web page can have. Such a page could
    /// otherwise point its own name at this server and read the API through the operator's browser
    /// (DNS rebinding). The host must be checked here because nginx gives requests for unknown
    /// names to the default server.
    ///
    /// A request under any other name sees only the ids of keys. A client can also vouch for the
    /// name with `OWN_HOST_HEADER`, which browsers let no page set.
    fn is_own_host(&self, r: Request<'_>) -> bool {
        // nginx has put it in lower case, and removed the port.
        let host = String::from_utf8_lossy(r.get().headers_in.server.as_bytes());
        is_private_host(&host)
            || self.server_names.iter().any(|name| covers(name, &host))
            || r.header(OWN_HOST_HEADER).is_some()
    }
}

/// Whether a server name is this host, or a wildcard over its domain. A wildcard at the end does
/// not count, since anyone can register a name that matches `www.*`.
fn covers(server_name: &str, host: &str) -> bool {
    if let Some(domain) = server_name.strip_prefix('*') {
        host.ends_with(domain)
    } else if let Some(domain) = server_name.strip_prefix('.') {
        host == domain || host.ends_with(server_name)
    } else {
        host == server_name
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
        server_names: Vec::new(),
    };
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
    let site = r.ready()?.site();
    let mut request = translate(r);
    // The API asks for confirmation before an operator bans their own address.
    if let Some(address) = r.peer_address() {
        request.note_operator(address);
    }
    let access = Access {
        exposure: Exposure::Network,
        token: endpoint
            .token
            .as_ref()
            .or(site.settings.admin_token.as_ref()),
        setting: "gabion_admin_token_file",
    };
    // The reader decides whether keys appear whole, with credentials masked, or only as ids.
    let reader = Reader::of(&access, &request, endpoint.is_own_host(r));
    let response: Response = match access.refusal(&request) {
        Some(refusal) => refusal,
        // Writes go to the worker that runs gossip, and this worker polls for the answer.
        None if request.is_write() && r.is_main() => {
            match site.write(&request, &r.state_or_default()?.admin_write) {
                Poll::Ready(response) => response,
                Poll::Pending => return Some(r.delay(POLL_MS)),
            }
        }
        // A slow page may scan the counters or wait for the peers' answers (a survey), so a thread
        // prepares it.
        None if is_slow(&request) && r.is_main() => {
            let asked = request.clone();
            let read = move || site.read_surveyed(&asked, reader);
            match background::poll(&r.state_or_default()?.admin_read, read) {
                Poll::Ready(response) => response,
                Poll::Pending => return Some(r.delay(POLL_MS)),
            }
        }
        None => site.read_as(&request, reader),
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
