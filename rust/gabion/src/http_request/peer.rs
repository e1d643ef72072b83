//! Finds the address of a request's connection, wherever its server has put it.

use std::net::{IpAddr, SocketAddr};

use http::request::Parts;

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
