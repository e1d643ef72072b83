//! The attributes that the layer reads from every request.

use std::net::{IpAddr, SocketAddr};

use http::header::{HeaderValue, HOST};
use http::request::Parts;
use http::uri::{Authority, Uri};

use crate::internal::http::{Field, Router};

/// The client's address, from axum's `ConnectInfo`, tonic's connection, or a `SocketAddr` in the
/// request's extensions. Forwarded headers are not read.
pub fn peer_ip(parts: &Parts) -> Option<IpAddr> {
    let peer = parts.extensions.get::<SocketAddr>().copied();
    #[cfg(feature = "axum")]
    let peer = peer.or_else(|| Some(parts.extensions.get::<axum::extract::ConnectInfo<_>>()?.0));
    #[cfg(feature = "tonic-server")]
    let peer = peer.or_else(|| {
        let connection = parts
            .extensions
            .get::<tonic::transport::server::TcpConnectInfo>();
        connection?.remote_addr
    });
    peer.map(|peer| peer.ip().to_canonical())
}

pub(super) fn standard(parts: &Parts) -> impl Iterator<Item = (&'static str, Vec<u8>)> {
    let authority = parts
        .uri
        .authority()
        .cloned()
        .or_else(|| host_header(parts));
    let host = authority.as_ref().map_or("", Authority::host);
    let forwarded = parts.headers.get_all("x-forwarded-for").iter();
    let forwarded = Vec::from_iter(forwarded.map(HeaderValue::as_bytes)).join(&b',');
    let peer = peer_ip(parts).map(|ip| ("peer", ip.to_string().into()));
    let always = [
        ("method", value(Field::Method, parts.method.as_str())),
        ("path", value(Field::Path, full_uri(parts).path())),
        ("host", value(Field::Host, host)),
        ("forwarded", forwarded),
    ];
    always.into_iter().chain(peer)
}

fn host_header(parts: &Parts) -> Option<Authority> {
    Authority::try_from(parts.headers.get(HOST)?.as_bytes()).ok()
}

fn value(field: Field, text: &str) -> Vec<u8> {
    field.value(text.as_bytes(), Router::Library).into()
}

/// The URI as the client sent it. A nested axum router removes its prefix from `parts.uri`.
fn full_uri(parts: &Parts) -> &Uri {
    #[cfg(feature = "axum")]
    if let Some(original) = parts.extensions.get::<axum::extract::OriginalUri>() {
        return original;
    }
    &parts.uri
}
