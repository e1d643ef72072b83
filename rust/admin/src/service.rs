//! The types on which every handler of the admin API is built: what an adapter provides, and HTTP
//! messages that belong to no particular server.
//!
//! Several methods of `Admin` tell the handlers how an adapter's keys relate to its clients, so
//! that they can warn of a command that would have no effect.

pub(crate) mod access;
pub(crate) mod error;
pub(crate) mod query;
pub mod routes;

use std::net::IpAddr;

use gabion_pipeline::clients::ADDRESS_NAMES;
use gabion_rule::network::{Network, Prefixes, hops_in};
use gabion_rule::{KeyHasher, RuleIdx, RuleTable};
use serde::Serialize;
use serde_json::Value;

use crate::instance::{Instance, State};
use crate::metrics::Scrape;
use access::CHALLENGE;
use error::ErrorCode;
use query::Descriptor;
use routes::{Method, Route};

/// The headers in which a proxy in front of the admin API passes on the operator's address.
const FORWARDED: [&str; 6] = [
    "x-forwarded-for",
    "x-real-ip",
    "forwarded",
    "cf-connecting-ip",
    "true-client-ip",
    "x-envoy-external-address",
];

/// The most addresses that are taken from one of those headers.
const HOPS_MAX: usize = 4;

/// Carries the token where a proxy's password takes up `Authorization`.
pub const TOKEN_HEADER: &str = "gabion-token";

/// What the admin API needs from an adapter.
///
/// The pages take it as `dyn Admin`. Generic pages would be compiled in the adapter, which nginx
/// optimises for speed, and would enlarge the module.
pub trait Admin: Instance + Sync {
    /// All metrics, including the adapter's own.
    fn scrape(&self) -> Scrape;

    /// An object with the adapter's own fields of the snapshot.
    fn snapshot_fields(&self) -> Value;

    /// How a request would be decided. Charges nothing.
    fn explain(&self, domain: &str, descriptors: &[Descriptor], hits: u32) -> Value;

    /// The hasher of a rule's keys, and the rule's index in the driver (the thread that runs
    /// gossip). That index can differ from `rule`, as in nginx, which has a table for each zone.
    fn locate(&self, rule: usize) -> Option<(KeyHasher, RuleIdx)>;

    /// The bytes that a rule counts for a value as the `/keys` page shows it. The default undoes
    /// the page's escapes.
    fn decode(&self, _rule: usize, _key: &[u8], value: &[u8]) -> Vec<u8> {
        gabion_observe::sampling::text::unescape(value)
    }

    /// What the console calls this kind of member, such as `nginx`.
    fn program(&self) -> &'static str {
        "Gabion"
    }

    /// Whether a rule's only entry holds a credential, although its name does not say so.
    fn has_secret_key(&self, _rule: usize) -> bool {
        false
    }

    /// What requests have as an entry of a rule's key, if its name does not say that.
    fn key_form(&self, _rule: usize, _key: &[u8]) -> Option<KeyForm> {
        None
    }

    /// Whether some location applies the rule with `limit` in place of the rule's own
    /// limit. In nginx, each location can give a zone another burst or number of connections.
    fn is_limit_of_location(&self, _rule: usize, _limit: u32) -> bool {
        false
    }

    /// The proxies that the adapter itself trusts to name their clients.
    fn trusted_proxies(&self) -> &[Network] {
        &[]
    }

    /// Why its configuration keeps a command about a network from some requests, if it does.
    fn why_clients_are_missed(&self) -> Option<String> {
        None
    }

    /// Whether it remembers the denials of all rules. By default it does so only if it
    /// samples keys.
    fn records_denials(&self) -> bool {
        self.samples().is_some_and(|all| all.keys.is_some())
    }

    /// Whether an address in a rule's key is the client's address, so that a ban of that
    /// client stops the key's requests.
    fn counts_by_client(&self, rule: usize) -> bool {
        has_client_in_key(self.rules(), rule)
    }
}

/// Whether a rule's key has the attribute that names the client: the policy's `client_address`
/// attribute, or else one of the entries in which proxies send the address.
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
    /// The `Authorization` header. A `Gabion-Token` header takes precedence, and is stored here as
    /// `gabion-token TOKEN`.
    pub authorization: Option<String>,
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
        };
        request.note_proxies(header);
        request
    }

    /// Whether it is a command about a client, rather than about a key.
    pub(crate) fn names_client(&self) -> bool {
        let mut pairs = self.query.split('&');
        pairs.any(|pair| pair.starts_with("client="))
    }

    /// Notes the addresses that proxies have forwarded as the operator's. The headers are not
    /// verified, because a forged address can only make the API ask for a confirmation.
    fn note_proxies<'h>(&mut self, header: impl Fn(&str) -> Option<&'h [u8]>) {
        for list in FORWARDED.into_iter().filter_map(header) {
            for hop in hops_in(list).take(HOPS_MAX) {
                self.note_operator(hop.first());
            }
        }
    }

    /// Notes an address that the request came from, so that the operator must confirm a ban which
    /// covers that address. It is appended to the query, where the handler of such commands reads
    /// it.
    pub fn note_operator(&mut self, address: IpAddr) {
        if self.is_write() && self.names_client() {
            self.query += &format!("&operator={address}");
        }
    }

    /// Whether it goes to [`crate::api::write()`].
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
    pub(crate) fn route(&self, method: Method) -> Option<Route> {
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
    pub(crate) fn split_path(&self) -> (&str, &str) {
        let path = self.path.trim_matches('/');
        path.split_once('/').unwrap_or((path, ""))
    }

    /// The name that follows the path of its route, such as `beta` in `/flags/beta`.
    pub(crate) fn name(&self) -> &str {
        let (_, name) = self.split_path();
        name
    }

    /// The error for a request that has no route: 405 if its path has other methods, or else 404.
    pub(crate) fn unrouted(&self) -> Response {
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

    /// A 200 response with this JSON.
    pub(crate) fn reply(reply: impl Serialize) -> Self {
        // Converting to a `Value` first sorts the fields by name.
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

/// The form that one entry of a rule's key has in real requests, if the adapter knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyForm {
    /// The client's address, or its network.
    Address {
        /// The prefix lengths to which IPv4 and IPv6 addresses are cut.
        prefixes: Prefixes,
        /// Whether the entry is an address in every request.
        is_always: bool,
    },
    /// A host name, in lower case.
    Host,
    /// A method, in capitals.
    Method,
    /// A constant, or an address with more text.
    NoAddress,
    /// Nothing is known.
    Any,
}
