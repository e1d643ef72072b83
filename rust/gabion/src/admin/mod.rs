//! The admin API, independent of any HTTP server. An adapter checks [`Access`], then passes a POST
//! to [`write()`] and every other request to [`read`].

mod access;
pub mod commands;
mod console;
mod explain;
mod keys;
pub(crate) mod known;
mod manual;
mod query;
pub(crate) mod reader;
mod reset;
mod target;
mod unmask;
mod usage;
mod writes;

use gabion_rule::{KeyHasher, RuleIdx};
use serde_core::Serialize;
use serde_json::{json, Value};

pub use access::{Access, Exposure, CHALLENGE};
pub use keys::KEYS_SHOWN;
pub use query::{parse_descriptor, Descriptor};
pub use writes::write;

use crate::instance::{Instance, State};
use crate::internal::survey::{Question, Survey};
use crate::metrics::{Format, Scrape};
use crate::status;
use keys::Listing;
use reader::Reader;

/// Carries the token where a proxy's password takes up `Authorization`.
pub(crate) const TOKEN_HEADER: &str = "gabion-token";

/// The list of routes.
pub const INDEX: &str = "\
GET  /ui/       the console, for a browser
GET  /healthz   200 while the process serves
GET  /readyz    200 while ready for traffic
GET  /metrics   counters for Prometheus
GET  /snapshot  its state as JSON
GET  /rules     its rules with their counts as JSON; ?domain=D&rule=NAME for some of them
GET  /keys      the cluster's busiest and denied keys as JSON; ?rule=NAME, &domain=D, &top=N
GET  /keys?scope=member    the same, with the busiest keys of this member only
GET  /denied    the keys that any member has denied lately; the same parameters
GET  /bans      the banned keys; the same parameters
GET  /exemptions    the keys that are exempted by hand; the same parameters
GET  /usage     used, limit and reset time; ?rule=NAME&entry=KEY=VALUE or ?lookup=NAME, &format=csv
GET  /explain   what would happen to a request; ?domain=D&descriptor=key=value,key=value&hits=N
GET  /flags     the declared flags as JSON; /flags/NAME for one
POST /flags/NAME?value=on|off|25%|default    sets a flag
POST /reset?limiter=NAME    resets its counters; &domain=D, &entry=KEY=VALUE
POST /ban?limiter=NAME&entry=KEY=VALUE&for=1h    bans a key; for=0 lifts that
POST /exempt?limiter=NAME&entry=KEY=VALUE&for=1h    exempts a key; for=0 lifts that
";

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
        crate::sampling::text::unescape(value)
    }
}

/// A request to the API.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The method, in capitals.
    pub method: String,
    /// The decoded path below the API's prefix.
    pub path: String,
    /// The query string as it was sent.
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

impl Request {
    /// A request whose headers `header` looks up by their lowercase names.
    pub fn new<'h>(
        method: &[u8],
        path: &[u8],
        query: &[u8],
        header: impl Fn(&str) -> Option<&'h [u8]>,
    ) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let token = header(TOKEN_HEADER).map(|token| format!("{TOKEN_HEADER} {}", text(token)));
        Self {
            method: text(method),
            path: text(path),
            query: text(query),
            accept: header("accept").map(text),
            authorization: token.or_else(|| header("authorization").map(text)),
            host: header("host").map(text),
            origin: header("origin").map(text),
        }
    }

    /// Whether it goes to [`write()`].
    pub fn is_write(&self) -> bool {
        self.method == "POST"
    }

    /// The methods that its path allows, as in an `Allow` header; `None` for an unknown path.
    pub fn allowed_methods(&self) -> Option<&'static str> {
        match self.route() {
            ("flags", Some(_)) => Some("GET,HEAD,POST"),
            ("reset" | "ban" | "exempt", None) => Some("POST"),
            ("" | "healthz" | "readyz" | "metrics" | "snapshot", None) => Some("GET,HEAD"),
            ("rules" | "explain" | "flags", None) => Some("GET,HEAD"),
            ("keys" | "denied" | "bans" | "exemptions" | "usage", None) => Some("GET,HEAD"),
            ("ui", part) if console::has(part) => Some("GET,HEAD"),
            _ => None,
        }
    }

    fn is_read(&self) -> bool {
        ["GET", "HEAD"].contains(&&*self.method)
    }

    /// The first segment of the path, and the rest.
    fn route(&self) -> (&str, Option<&str>) {
        let path = self.path.trim_matches('/');
        path.split_once('/')
            .map_or((path, None), |(page, rest)| (page, Some(rest)))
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

    /// An error with its message.
    pub fn error(status: u16, message: impl AsRef<str>) -> Self {
        Self::json(status, &json!({ "error": message.as_ref() }))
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
pub(crate) fn headers(request: &Request, response: &Response) -> Vec<(&'static str, &'static str)> {
    // A cache does not know that `Gabion-Token` changes the response.
    let mut all = vec![
        ("X-Content-Type-Options", "nosniff"),
        ("Cache-Control", "no-store"),
    ];
    all.extend(response.header(request));
    if request.route().0 == "ui" {
        all.extend(console::headers());
    }
    all
}

pub(crate) fn is_slow(request: &Request) -> bool {
    request.is_read() && matches!(request.route(), ("keys", None) | ("ui", Some(_)))
}

pub(crate) fn question(admin: &impl Admin, request: &Request) -> Option<Question> {
    let shown = match request.route() {
        ("keys", None) if request.is_read() => KEYS_SHOWN,
        ("ui", Some("state")) if request.is_read() => console::BUSIEST_SHOWN.into(),
        _ => return None,
    };
    keys::question(admin, request, shown)
}

/// Answers a request that changes nothing. The time it takes grows with the number of rules. It
/// asks no peers, so the busiest keys are those of this member. Credentials are masked, as for a
/// reader without the token.
pub fn read(admin: &impl Admin, request: &Request) -> Response {
    read_surveyed(admin, request, &Survey::default(), Reader::Anonymous)
}

pub(crate) fn read_surveyed(
    admin: &impl Admin,
    request: &Request,
    survey: &Survey,
    reader: Reader,
) -> Response {
    let reader = reader.at(admin);
    let page = match request.route() {
        _ if !request.is_read() => Err(request.unrouted()),
        ("", None) => Ok(Response::text(200, INDEX.to_owned())),
        ("healthz", None) => Ok(Response::text(200, "ok\n".to_owned())),
        ("readyz", None) => Ok(Response::readiness(admin.summary().state)),
        ("metrics", None) => {
            let format = Format::accepted_by(request.accept.as_deref().unwrap_or_default());
            Ok(Response {
                status: 200,
                content_type: format.content_type(),
                body: admin.scrape().render(format),
            })
        }
        ("snapshot", None) => {
            let snapshot = status::snapshot(admin, admin.snapshot_fields());
            Ok(Response::json(200, &snapshot))
        }
        ("rules", None) => keys::rules(admin, request),
        ("keys", None) => keys::keys(admin, request, Listing::Busiest, survey, reader),
        ("denied", None) => keys::keys(admin, request, Listing::Denied, survey, reader),
        ("bans", None) => keys::keys(admin, request, Listing::Banned, survey, reader),
        ("exemptions", None) => keys::keys(admin, request, Listing::Exempt, survey, reader),
        ("usage", None) => usage::page(admin, request, reader),
        ("explain", None) => explain::page(admin, request, reader),
        ("ui", part) => console::page(admin, request, part, survey, reader),
        ("flags", name) => Ok(flags(admin, name)),
        _ => Err(request.unrouted()),
    };
    page.unwrap_or_else(|error| error)
}

fn flags(instance: &impl Instance, name: Option<&str>) -> Response {
    let flags = instance.summary().flags;
    let Some(name) = name else {
        return Response::json(200, &Value::from_iter(flags.iter().map(status::flag)));
    };
    match flags.iter().find(|flag| flag.name == name) {
        Some(flag) => Response::json(200, &status::flag(flag)),
        None => Response::error(404, format!("flag {name} is not declared; see GET /flags")),
    }
}
