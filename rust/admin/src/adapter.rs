//! The parts of the admin API that only Gabion's own adapters call.
//!
//! An adapter joins Gabion to a host, such as nginx or gabiond, and serves the admin API with that
//! host's HTTP server. The module `api` is the released interface for that job. This module gathers
//! what our adapters and command-line clients need beyond that interface, mostly by re-exporting
//! items of private modules: asking and answering peers, deciding what a caller may see, and the
//! table of routes.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;

use crate::exact::ExactReport;
use crate::instance::Instance;
use crate::service::Request;

pub use crate::api::inquiry::respond;
pub use crate::api::{headers, question, read_surveyed as read};
pub use crate::reader::Reader;
pub use crate::service::KeyForm;
pub use crate::service::error::ErrorCode;
pub use crate::service::query::{QUERY_HEADER, QUERY_IN_HEADER};
pub use crate::service::routes::{Method, ROUTES, Route, RouteSpec};
pub use crate::writes::client::CONFIRM_HINT;

/// The replies that the server and the commands share.
pub mod reply {
    pub use crate::pages::history::{Past, PastGap, Spell};
    pub use crate::peers::networks::{BusyNetwork, NetworkList};
    pub use crate::reply::*;
}

/// The header that carries the token where a proxy's password takes up `Authorization`.
pub const TOKEN_HEADER: &str = crate::service::TOKEN_HEADER;

/// The `Authorization` header for a proxy that asks for `user:password`.
pub fn basic_authorization(user_and_password: &[u8]) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(user_and_password))
}

/// Whether answering a request can mean a wait for the peers, or a scan of the counter table.
pub fn is_slow(request: &Request) -> bool {
    request
        .read_route()
        .is_some_and(|route| route.spec().is_slow)
}

/// Returns a function that gives the status of the rule at an index, masked for `reader`.
///
/// The status is that of [`crate::status::rule`]. The state of the rules with `pace: exact` has to
/// be parsed from JSON, so it is read once here, and not once for each rule.
pub fn rule_statuses(instance: &impl Instance, reader: Reader) -> impl Fn(usize) -> Option<Value> {
    let exact = ExactReport::of(instance);
    move |index| crate::status::rule_for(instance, exact.as_ref(), index, reader)
}
