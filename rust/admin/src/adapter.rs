//! The parts of the admin API that only Gabion's own adapters call.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;

use super::survey::{Asked, Survey};
use crate::api as admin;
use crate::api::{Admin, Request, Response};
use crate::instance::Instance;

pub use crate::api::clients::CONFIRM_HINT;
pub use crate::api::error::ErrorCode;
pub use crate::api::inquiry::respond;
pub use crate::api::query::{QUERY_HEADER, QUERY_IN_HEADER};
pub use crate::api::routes::{Method, ROUTES, Route, RouteSpec};
pub use crate::api::spelling::KeyForm;
pub use crate::reader::{OWN_HOST_HEADER, Reader, is_private_host};

/// The replies that the server and the commands share.
pub mod reply {
    pub use crate::api::history::{Past, PastGap, Spell};
    pub use crate::api::networks::{BusyNetwork, NetworkList};
    pub use crate::reply::*;
}

/// The header that carries the token where a proxy's password takes up `Authorization`.
pub const TOKEN_HEADER: &str = admin::TOKEN_HEADER;

/// The `Authorization` header for a proxy that asks for `user:password`.
pub fn basic_authorization(user_and_password: &[u8]) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(user_and_password))
}

/// What the peers must be asked before a request is answered, if anything.
pub fn question(admin: &impl Admin, request: &Request) -> Option<Asked> {
    admin::question(admin, request)
}

/// Whether answering a request can mean a wait for the peers, or a scan of the table.
pub fn is_slow(request: &Request) -> bool {
    request
        .read_route()
        .is_some_and(|route| route.spec().is_slow)
}

/// As [`admin::read`], with the peers' answers to the [`question`].
pub fn read(admin: &impl Admin, request: &Request, survey: &Survey, reader: Reader) -> Response {
    admin::read_surveyed(admin, request, survey, reader)
}

/// As [`crate::status::rule`], with what this reader may see.
pub fn rule_status(instance: &impl Instance, index: usize, reader: Reader) -> Option<Value> {
    crate::status::rule_for(instance, index, reader)
}

/// The headers of a response, besides its content type.
pub fn headers(request: &Request, response: &Response) -> Vec<(&'static str, &'static str)> {
    admin::headers(request, response)
}
