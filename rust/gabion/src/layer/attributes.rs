//! The attributes that the layer reads from every request.

use std::net::{IpAddr, SocketAddr};

use http::header::{HeaderValue, HOST};
use http::request::Parts;
use http::uri::{Authority, Uri};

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
    let header = || Authority::try_from(parts.headers.get(HOST)?.as_bytes()).ok();
    let authority = parts.uri.authority().cloned().or_else(header);
    let host = authority
        .as_ref()
        .map_or("", Authority::host)
        .trim_end_matches('.');
    let forwarded = parts
        .headers
        .get_all("x-forwarded-for")
        .iter()
        .map(HeaderValue::as_bytes);
    let peer = peer_ip(parts).map(|ip| ("peer", ip.to_string().into()));
    let always = [
        ("method", parts.method.as_str().into()),
        ("path", decoded(full_uri(parts).path().as_bytes())),
        ("host", host.to_ascii_lowercase().into()),
        ("forwarded", Vec::from_iter(forwarded).join(&b',')),
    ];
    always.into_iter().chain(peer)
}

/// The URI as the client sent it. A nested axum router removes its prefix from `parts.uri`.
fn full_uri(parts: &Parts) -> &Uri {
    #[cfg(feature = "axum")]
    if let Some(original) = parts.extensions.get::<axum::extract::OriginalUri>() {
        return original;
    }
    &parts.uri
}

/// Decodes percent-escapes, so that respelling a path does not evade a rule. Delimiters stay
/// encoded, because routers do not split on them.
fn decoded(mut path: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(path.len());
    while let [first, rest @ ..] = path {
        let digit = |at: usize| char::from(*rest.get(at)?).to_digit(16);
        let escaped = || u8::try_from(digit(0)? * 16 + digit(1)?).ok();
        let byte = (*first == b'%').then(escaped).flatten();
        match byte {
            Some(b'/' | b'?' | b'#') => out.extend(path[..3].to_ascii_uppercase()),
            byte => out.push(byte.unwrap_or(*first)),
        }
        path = if byte.is_some() { &rest[2..] } else { rest };
    }
    out
}
