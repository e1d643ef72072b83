//! The parts of the admin API that only Gabion's own adapters call.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;

use crate::exact::ExactReport;
use crate::instance::Instance;
use crate::service::Request;

pub use crate::api::inquiry::respond;
pub use crate::api::{headers, question, read_surveyed as read};
pub use crate::reader::{OWN_HOST_HEADER, Reader, is_private_host};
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

/// Whether answering a request can mean a wait for the peers, or a scan of the table.
pub fn is_slow(request: &Request) -> bool {
    request
        .read_route()
        .is_some_and(|route| route.spec().is_slow)
}

/// As [`crate::status::rule`], with what this reader may see. The result takes a rule's index, so
/// that the state of the exact rules is read only once for all rules.
pub fn rule_statuses(instance: &impl Instance, reader: Reader) -> impl Fn(usize) -> Option<Value> {
    let exact = ExactReport::of(instance);
    move |index| crate::status::rule_for(instance, exact.as_ref(), index, reader)
}
