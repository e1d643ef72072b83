//! Describes an HTTP request and its outcome to the rules, for the tower layer, the Envoy module
//! and gabiond. nginx's rules read nginx's variables instead.
//!
//! Counter keys are hashed from the values of the standard attributes, so the normalization of each
//! [`Field`] is defined here, in one place.

mod needs;
#[cfg(feature = "tower")]
mod peer;

use std::borrow::Cow;

use gabion_rule::normal_form;

pub use needs::{Needs, descriptors};
#[cfg(feature = "tower")]
pub use peer::peer_ip;

/// The status of a request whose client hung up, as nginx logs it.
pub const CLIENT_CLOSED: u16 = 499;
/// From this status on, a response that no upstream produced is a redirect or a refusal.
///
/// A request that ends with such a status, or a hang-up, before any upstream received it is
/// *unserved*. It has used nothing, so its reservations are not charged their estimates. Each
/// adapter finds out in its own way whether an upstream received the request:
///
/// - nginx goes by `$upstream_bytes_sent`, and counts a location's own content as an upstream. It
///   treats a status that `error_page` has set like any other. It leaves out the upstream of an
///   `error_page` with a fixed status of 400 or more, unless the client hangs up or the rule first
///   applies there.
/// - The Envoy module goes by whether the request got a connection.
/// - gabiond reads the entries `status` and `upstream` beside `gabion_slot`. An empty `upstream`,
///   or `-`, means none.
///
/// A *reservation* is an estimated cost that a rule holds until the real cost is known. A check
/// with 0 hits and no estimate pays nothing either. It only reads, and takes no concurrency slot
/// and no grant of exact quota. If it thus skips a `concurrency` rule while another check of the
/// request reserves or has hits, the member logs a warning, since the request then runs without
/// that limit.
// defines: slt-13
pub const UNSERVED_STATUS_MIN: u16 = 300;

/// The HTTP status that corresponds to each gRPC status code, indexed by that code.
const OF_GRPC: [u16; 17] = [
    200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401,
];

/// A standard attribute, which an adapter reads from a request without being told where.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    /// The address at the other end of the connection, without its port.
    Peer,
    /// The address that the proxy takes for the client's, without its port.
    RemoteAddress,
    /// `X-Forwarded-For`.
    Forwarded,
    /// The method.
    Method,
    /// The authority.
    Host,
    /// The request target.
    Path,
}

/// What routes the request to its handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Router {
    /// Envoy.
    Envoy,
    /// A Rust framework.
    Library,
    /// A server behind a proxy.
    Unknown,
}

impl Field {
    /// All fields, with the names of their attributes.
    pub const ALL: [(Field, &'static str); 6] = [
        (Field::Peer, "peer"),
        (Field::RemoteAddress, "remote_address"),
        (Field::Forwarded, "forwarded"),
        (Field::Method, "method"),
        (Field::Host, "host"),
        (Field::Path, "path"),
    ];

    /// The field of an attribute.
    #[inline]
    pub fn named(name: &str) -> Option<Field> {
        let found = Field::ALL.iter().find(|(_, known)| *known == name);
        found.map(|(field, _)| *field)
    }

    /// The attribute's value for the text that the request has. Counter keys depend on it.
    ///
    /// A host is put in lower case, and loses any dot at its end. Behind a proxy it also loses its
    /// port and the brackets of an IPv6 address. The tower layer removes the port itself, and its
    /// keys keep the brackets. A method is put in upper case only if the router is unknown. A path
    /// stays as it was sent, since rules examine it themselves.
    #[inline]
    pub fn value(self, text: &[u8], router: Router) -> Cow<'_, [u8]> {
        match (self, router) {
            (Field::Host, Router::Library) => {
                let dots = text.iter().rev().take_while(|byte| **byte == b'.').count();
                text[..text.len() - dots].to_ascii_lowercase().into()
            }
            (Field::Host, _) => normal_form::host(text).into(),
            (Field::Method, Router::Unknown) => text.to_ascii_uppercase().into(),
            _ => text.into(),
        }
    }
}

/// Whether a request or response with this content type belongs to gRPC or gRPC-Web.
pub fn is_grpc(content_type: &[u8]) -> bool {
    content_type.starts_with(b"application/grpc")
}

/// Whether the call's status comes in HTTP trailers. That holds for gRPC, but gRPC-Web, whose
/// content type continues with `-web`, has its trailers in the body.
fn has_trailers(content_type: &[u8]) -> bool {
    is_grpc(content_type) && !content_type.starts_with(b"application/grpc-")
}

/// The status that rules see for a response with this status and these headers. `None` if its
/// trailers will tell: see [`outcome_in_trailers`]. spec: pol-22
///
/// A failed gRPC call has status 200. Envoy also answers that way if a filter refuses a request
/// that claims to be gRPC, which must not hide a failed login.
pub fn outcome<'h>(status: u16, header: impl Fn(&str) -> Option<&'h [u8]>) -> Option<u16> {
    match (status, header("grpc-status")) {
        (200, code @ Some(_)) => Some(outcome_in_trailers(code)),
        (200, None) if header("content-type").is_some_and(has_trailers) => None,
        _ => Some(status),
    }
}

/// The status that rules see for a gRPC call that ended with this `grpc-status`. A missing or
/// unknown code gives 200, which is the status of the response itself.
pub fn outcome_in_trailers(code: Option<&[u8]>) -> u16 {
    let code = code.and_then(|code| std::str::from_utf8(code.trim_ascii()).ok()?.parse().ok());
    let status = code.and_then(|code: usize| OF_GRPC.get(code));
    status.copied().unwrap_or(200)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_router_keeps_the_spelling_that_its_keys_have() {
        for (field, text, [envoy, library, unknown]) in [
            (Field::Host, "Shop.Example.", ["shop.example"; 3]),
            (
                Field::Host,
                "[2001:DB8::1]",
                ["2001:db8::1", "[2001:db8::1]", "2001:db8::1"],
            ),
            (Field::Method, "get", ["get", "get", "GET"]),
            // Rules normalize a path themselves, because they also need it as it was sent.
            (Field::Path, "//%61%2fb/..", ["//%61%2fb/.."; 3]),
        ] {
            let all = [Router::Envoy, Router::Library, Router::Unknown];
            let values = all.map(|router| field.value(text.as_bytes(), router).into_owned());
            assert_eq!(values, [envoy, library, unknown].map(Vec::from), "{text}");
        }
        assert_eq!(&*Field::Host.value(b"A.b.:8443", Router::Unknown), b"a.b");
    }

    #[test]
    fn a_failed_grpc_call_is_no_success() {
        for (status, kind, code, expected) in [
            (200, "text/html", None, Some(200)),
            (401, "application/grpc", Some("0"), Some(401)),
            (200, "application/grpc", Some("16"), Some(401)),
            (200, "application/grpc-web", Some(" 7"), Some(403)),
            (200, "application/grpc", Some("x"), Some(200)),
            (200, "application/grpc+proto", None, None),
            (200, "application/grpc-web+proto", None, Some(200)),
        ] {
            let header = |name: &str| match name {
                "content-type" => Some(kind.as_bytes()),
                _ => code.map(str::as_bytes),
            };
            assert_eq!(outcome(status, header), expected, "{kind} {code:?}");
        }
    }
}
