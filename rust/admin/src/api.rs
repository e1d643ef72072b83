//! The admin API, independent of any HTTP server. An adapter checks [`Access`], then passes a POST
//! to [`write()`] and every other request to [`read`].

pub(crate) mod access;
mod addresses;
pub(crate) mod clients;
pub mod commands;
mod concerns;
mod console;
mod counterparts;
mod decree;
mod derived;
mod effect;
pub(crate) mod error;
mod explain;
pub(crate) mod history;
pub mod inquiry;
mod keys;
pub(crate) mod known;
mod manual;
pub(crate) mod networks;
pub(crate) mod query;
mod quota;
mod reset;
pub mod routes;
mod shared_key;
pub(crate) mod spelling;
mod target;
mod unmask;
mod usage;
mod writes;

use gabion_pipeline::clients::ADDRESS_NAMES;
use gabion_rule::network::Network;
use gabion_rule::{KeyHasher, RuleIdx, RuleTable};
use gabion_support::heap;
use serde::Serialize;
use serde_json::Value;

use crate::instance::{Instance, State};
use crate::metrics::{Format, Scrape};
use crate::reader::Reader;
use crate::status;
use crate::survey::{Asked, Survey};
pub use access::{Access, CHALLENGE, Exposure};
use error::ErrorCode;
use inquiry::{Inquiry, NO_KEYS};
pub use keys::KEYS_SHOWN;
use keys::Listing;
pub use query::{Descriptor, parse_descriptor};
pub use routes::INDEX;
use routes::{Method, Route};
use spelling::KeyForm;
pub use writes::write;

/// Carries the token where a proxy's password takes up `Authorization`.
pub(crate) const TOKEN_HEADER: &str = "gabion-token";

/// What the admin API needs from an adapter.
pub trait Admin: Instance {
    /// All metrics, including the adapter's own.
    fn scrape(&self) -> Scrape;

    /// An object with the adapter's own fields of the snapshot.
    fn snapshot_fields(&self) -> Value;

    /// How a request would be decided. Charges nothing.
    fn explain(&self, domain: &str, descriptors: &[Descriptor], hits: u32) -> Value;

    /// The hasher of a rule's keys, and the rule's index in the driver.
    fn locate(&self, rule: usize) -> Option<(KeyHasher, RuleIdx)>;

    /// The bytes that a rule counts for a value as `keys` shows it.
    fn decode(&self, _rule: usize, _key: &[u8], value: &[u8]) -> Vec<u8> {
        gabion_observe::sampling::text::unescape(value)
    }

    /// Unstable. Whether a rule's only entry holds a credential, although its name does not say so.
    #[doc(hidden)]
    fn has_secret_key(&self, _rule: usize) -> bool {
        false
    }

    /// Unstable. What requests have as an entry of a rule's key, if its name does not say that.
    #[doc(hidden)]
    fn key_form(&self, _rule: usize, _key: &[u8]) -> Option<KeyForm> {
        None
    }

    /// Unstable. Whether a location has `limit` in place of its rule's, as with an nginx zone.
    #[doc(hidden)]
    fn is_limit_of_location(&self, _rule: usize, _limit: u32) -> bool {
        false
    }

    /// Unstable. The proxies that the adapter itself trusts to name their clients.
    #[doc(hidden)]
    fn trusted_proxies(&self) -> &[Network] {
        &[]
    }

    /// Why its configuration keeps a command about a network from some requests, if it does.
    ///
    /// Unstable.
    #[doc(hidden)]
    fn why_clients_are_missed(&self) -> Option<String> {
        None
    }

    /// Unstable. Whether it remembers the denials of all rules.
    #[doc(hidden)]
    fn records_denials(&self) -> bool {
        self.samples().is_some_and(|all| all.keys.is_some())
    }

    /// Unstable. Whether an address in a rule's key is the one that bans of clients are about.
    #[doc(hidden)]
    fn counts_by_client(&self, rule: usize) -> bool {
        has_client_in_key(self.rules(), rule)
    }
}

/// Whether a rule's key has the attribute that names the client.
fn has_client_in_key(rules: &RuleTable, rule: usize) -> bool {
    let Some(rule) = rules.rules().get(rule) else {
        return false;
    };
    let names = match rules.scope(rule).client_name() {
        Some(name) => &[name][..],
        None => &ADDRESS_NAMES,
    };
    let mut parts = rule.descriptors.iter();
    parts.any(|part| names.iter().any(|name| name.as_bytes() == part.key))
}

/// A request to the API.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The method, in capitals.
    pub method: String,
    /// The decoded path below the API's prefix.
    pub path: String,
    /// The query string as it was sent, in the URL and in the `Gabion-Query` header.
    pub query: String,
    /// The `Accept` header.
    pub accept: Option<String>,
    /// The `Authorization` header. `Gabion-Token` takes its place, as a scheme of that name.
    pub authorization: Option<String>,
    /// The `Host` header.
    pub host: Option<String>,
    /// The `Origin` header.
    pub origin: Option<String>,
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(feature = "http")]
impl Request {
    /// The request with this head.
    pub fn from_http(head: &http::request::Parts) -> Self {
        Request::new(
            head.method.as_str().as_bytes(),
            &Vec::from_iter(percent_encoding::percent_decode_str(head.uri.path())),
            head.uri.query().unwrap_or_default().as_bytes(),
            |name| Some(head.headers.get(name)?.as_bytes()),
        )
    }
}

impl Request {
    /// A request whose headers `header` looks up by their lowercase names.
    pub fn new<'h>(
        method: &[u8],
        path: &[u8],
        query: &[u8],
        header: impl Fn(&str) -> Option<&'h [u8]>,
    ) -> Self {
        let token = header(TOKEN_HEADER).map(|token| format!("{TOKEN_HEADER} {}", text(token)));
        let mut request = Self {
            method: text(method),
            path: text(path),
            query: query::joined(&text(query), header(query::QUERY_HEADER).map(text)),
            accept: header("accept").map(text),
            authorization: token.or_else(|| header("authorization").map(text)),
            host: header("host").map(text),
            origin: header("origin").map(text),
        };
        request.note_proxies(header);
        request
    }

    /// Whether it goes to [`write()`].
    pub fn is_write(&self) -> bool {
        self.method == "POST"
    }

    /// The methods that its path allows, as in an `Allow` header; `None` for an unknown path.
    pub fn allowed_methods(&self) -> Option<&'static str> {
        match (self.route(Method::Get), self.route(Method::Post)) {
            (Some(_), Some(_)) => Some("GET,HEAD,POST"),
            (Some(_), None) => Some("GET,HEAD"),
            (None, Some(_)) => Some("POST"),
            (None, None) => None,
        }
    }

    /// The route that its path has for `method`.
    fn route(&self, method: Method) -> Option<Route> {
        Route::find(method, &self.path)
    }

    /// Its route, if it is a GET or a HEAD.
    pub(crate) fn read_route(&self) -> Option<Route> {
        match &*self.method {
            "GET" | "HEAD" => self.route(Method::Get),
            _ => None,
        }
    }

    /// The first segment of the path, and the rest.
    fn split_path(&self) -> (&str, &str) {
        let path = self.path.trim_matches('/');
        path.split_once('/').unwrap_or((path, ""))
    }

    /// The name that follows the path of its route.
    fn name(&self) -> &str {
        let (_, name) = self.split_path();
        name
    }

    fn unrouted(&self) -> Response {
        match self.allowed_methods() {
            Some(methods) => Response::error(405, format!("this page allows {methods}")),
            None => Response::error(404, "no such page; GET / lists all"),
        }
    }
}

/// A response of the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The HTTP status.
    pub status: u16,
    /// The body's media type.
    pub content_type: &'static str,
    /// The body.
    pub body: String,
}

impl Response {
    /// A JSON response.
    pub fn json(status: u16, body: &impl Serialize) -> Self {
        Self {
            status,
            content_type: "application/json",
            body: serde_json::to_string(body).unwrap_or_default(),
        }
    }

    fn reply(reply: impl Serialize) -> Self {
        // This sorts the fields by name.
        Self::json(200, &serde_json::json!(reply))
    }

    /// An error with its message, and the code that its status implies.
    pub fn error(status: u16, message: impl AsRef<str>) -> Self {
        Self::coded(status, ErrorCode::of_status(status), message.as_ref())
    }

    /// The answer to a readiness probe.
    pub fn readiness(state: State) -> Self {
        let status = if state == State::Ready { 200 } else { 503 };
        Self::text(status, format!("{}\n", state.word()))
    }

    /// A plain-text response.
    pub fn text(status: u16, body: String) -> Self {
        Self {
            status,
            content_type: "text/plain; charset=utf-8",
            body,
        }
    }

    /// The header that its status calls for.
    pub fn header(&self, request: &Request) -> Option<(&'static str, &'static str)> {
        match self.status {
            401 => Some(("WWW-Authenticate", CHALLENGE)),
            405 => Some(("Allow", request.allowed_methods()?)),
            _ => None,
        }
    }
}

/// The headers of a response, besides its content type.
pub fn headers(request: &Request, response: &Response) -> Vec<(&'static str, &'static str)> {
    // A cache does not know that `Gabion-Token` changes the response.
    let mut all = vec![
        ("X-Content-Type-Options", "nosniff"),
        ("Cache-Control", "no-store"),
    ];
    all.extend(response.header(request));
    if let ("ui", _) = request.split_path() {
        all.extend(console::headers());
    }
    all
}

pub fn question(admin: &impl Admin, request: &Request) -> Option<Asked> {
    let (question, inquiry) = match request.read_route()? {
        Route::Keys => (
            keys::question(admin, request, KEYS_SHOWN)?,
            Inquiry::Networks,
        ),
        Route::ConsoleState => {
            let question = keys::question(admin, request, console::BUSIEST_SHOWN.into());
            (question?, Inquiry::State)
        }
        Route::History => (NO_KEYS, history::inquiry(admin, request)?),
        _ => return None,
    };
    let inquiry = inquiry.sealed(admin);
    Some(Asked { question, inquiry })
}

/// Answers a request that changes nothing. The time it takes grows with the number of rules. It
/// asks no peers, so the busiest keys are those of this member. Credentials are masked, as for a
/// reader without the token.
pub fn read(admin: &impl Admin, request: &Request) -> Response {
    read_surveyed(admin, request, &Survey::default(), Reader::Anonymous)
}

pub fn read_surveyed(
    admin: &impl Admin,
    request: &Request,
    survey: &Survey,
    reader: Reader,
) -> Response {
    heap::trim_after(|| page(admin, request, survey, reader))
}

fn page(admin: &impl Admin, request: &Request, survey: &Survey, reader: Reader) -> Response {
    let reader = reader.at(admin);
    let Some(route) = request.read_route() else {
        return request.unrouted();
    };
    let page = match route {
        Route::Index => Ok(Response::text(200, INDEX.to_owned())),
        Route::Health => Ok(Response::text(200, "ok\n".to_owned())),
        Route::Ready => Ok(Response::readiness(admin.summary().state)),
        Route::Metrics => Ok(metrics(admin, request)),
        Route::Snapshot => {
            let snapshot = status::snapshot_for(admin, admin.snapshot_fields(), reader);
            Ok(Response::json(200, &snapshot))
        }
        Route::Rules => keys::rules(admin, request, reader),
        Route::Keys => keys::keys(admin, request, Listing::Busiest, survey, reader),
        Route::Denied => keys::keys(admin, request, Listing::Denied, survey, reader),
        Route::Bans => keys::keys(admin, request, Listing::Banned, survey, reader),
        Route::Exemptions => keys::keys(admin, request, Listing::Exempt, survey, reader),
        Route::History => history::page(admin, request, survey, reader),
        Route::Usage => usage::page(admin, request, reader),
        Route::Explain => explain::page(admin, request, reader),
        Route::Console => Ok(console::page()),
        Route::ConsoleState => console::state::page(admin, request, survey, reader),
        Route::ConsoleSearch => console::search::page(admin, request, reader),
        Route::ConsoleShares => console::shares::page(admin, request),
        Route::Flags => Ok(flags(admin)),
        Route::Flag => flag(admin, request.name()),
        Route::SetFlag | Route::Reset | Route::Ban | Route::Exempt | Route::Reload => {
            Err(request.unrouted())
        }
    };
    match page {
        Ok(page) => reader.annotated(page),
        Err(error) => error,
    }
}

fn metrics(admin: &impl Admin, request: &Request) -> Response {
    let format = Format::accepted_by(request.accept.as_deref().unwrap_or_default());
    Response {
        status: 200,
        content_type: format.content_type(),
        body: admin.scrape().render(format),
    }
}

fn flags(instance: &impl Instance) -> Response {
    let flags = instance.summary().flags;
    Response::json(200, &Value::from_iter(flags.iter().map(status::flag)))
}

fn flag(instance: &impl Instance, name: &str) -> Result<Response, Response> {
    let flags = instance.summary().flags;
    let Some(flag) = flags.iter().find(|flag| flag.name == name) else {
        let error = format!("flag {name} is not declared; see GET /flags");
        return Err(Response::coded(404, ErrorCode::UnknownFlag, error));
    };
    Ok(Response::json(200, &status::flag(flag)))
}
