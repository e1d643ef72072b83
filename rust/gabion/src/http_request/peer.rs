//! Finds the address of a request's connection, wherever its server has put it.
//!
//! The `http` crate has no field for that address, so each server stores it in the request's
//! extensions under a type of its own. The tower layer uses the address as a key to count by. An
//! IPv4-mapped IPv6 address is turned into plain IPv4, so that a client has only one key.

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
