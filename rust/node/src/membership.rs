//! Membership: the links to peers, their handshake, acknowledgements and liveness.

pub(crate) mod acks;
pub(crate) mod differences;
pub(crate) mod due;
pub(crate) mod flood;
pub(crate) mod link;
mod links;
pub(crate) mod peers;
pub(crate) mod relay;
pub(crate) mod standing;
pub(crate) mod status;

use std::net::SocketAddr;

pub(crate) use links::Links;

/// An IPv4 address in IPv6 clothes is the IPv4 address.
fn plain(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}
