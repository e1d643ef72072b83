//! Reads the standard attributes, such as `method` and `path`, from an `http` request for the tower
//! layer. The caller lists the fields that it needs, so a request does not pay for the others.

use std::borrow::Cow;

use gabion_rule::network::AddressText;
use http::header::{HOST, HeaderName};
use http::request::Parts;
use http::uri::{Authority, Uri};

use crate::http_request::{Field, Router, peer_ip};
use gabion_pipeline::Entry;

/// The fields that the layer supplies, in the order of its attributes.
pub(super) const FIELDS: [Field; 5] = [
    Field::Method,
    Field::Path,
    Field::Host,
    Field::Forwarded,
    Field::Peer,
];

static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The fields that have been read from a request. A value borrows from the request unless
/// normalization has had to copy it.
#[derive(Default)]
pub(super) struct Standard<'p> {
    method: Option<&'p [u8]>,
    path: Option<&'p [u8]>,
    host: Option<Cow<'p, [u8]>>,
    forwarded: Option<Cow<'p, [u8]>>,
    peer: Option<AddressText>,
}

impl<'p> Standard<'p> {
    pub(super) fn read(&mut self, parts: &'p Parts, fields: &[Field]) {
        for field in fields {
            match field {
                Field::Method => self.method = Some(parts.method.as_str().as_bytes()),
                Field::Path => self.path = Some(full_uri(parts).path().as_bytes()),
                Field::Host => self.host = Some(host(parts)),
                Field::Forwarded => self.forwarded = Some(forwarded(parts)),
                Field::Peer => self.peer = peer_ip(parts).map(AddressText::of),
                // Only a proxy has this field. The layer gives the connection's address as `peer`.
                Field::RemoteAddress => {}
            }
        }
    }

    /// Calls `add` with each field that has been read.
    #[inline]
    pub(super) fn each<'s>(&'s self, mut add: impl FnMut(Entry<'s>)) {
        for (name, value) in [
            ("method", self.method),
            ("path", self.path),
            ("host", self.host.as_deref()),
            ("forwarded", self.forwarded.as_deref()),
            ("peer", self.peer.as_ref().map(AddressText::bytes)),
        ] {
            if let Some(value) = value {
                add((name.as_bytes(), value));
            }
        }
    }
}

/// The normalized host without its port, from the URI if that has one, as in HTTP/2, or else from
/// the `Host` header. It is empty if there is neither.
fn host(parts: &Parts) -> Cow<'_, [u8]> {
    if let Some(authority) = parts.uri.authority() {
        return Field::Host.value(authority.host().as_bytes(), Router::Library);
    }
    let authority = host_header(parts);
    let host = authority.as_ref().map_or("", Authority::host);
    let value = Field::Host.value(host.as_bytes(), Router::Library);
    value.into_owned().into()
}

/// All lines of `X-Forwarded-For`, as one list.
fn forwarded(parts: &Parts) -> Cow<'_, [u8]> {
    let mut lines = parts.headers.get_all(&FORWARDED_FOR).iter();
    let mut list = Cow::from(lines.next().map_or(&[][..], |line| line.as_bytes()));
    for line in lines {
        list.to_mut().push(b',');
        list.to_mut().extend_from_slice(line.as_bytes());
    }
    list
}

fn host_header(parts: &Parts) -> Option<Authority> {
    Authority::try_from(parts.headers.get(HOST)?.as_bytes()).ok()
}

/// The URI as the client sent it. A nested axum router removes its prefix from `parts.uri`.
fn full_uri(parts: &Parts) -> &Uri {
    #[cfg(feature = "axum")]
    if let Some(original) = parts.extensions.get::<axum::extract::OriginalUri>() {
        return original;
    }
    &parts.uri
}
