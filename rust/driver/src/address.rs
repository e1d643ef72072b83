//! Converts socket addresses for the gossip socket, which may be bound to a wildcard address or
//! serve both IPv4 and IPv6.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The address at which a socket that is bound to `addr` is reached from this host. A wildcard such
/// as `0.0.0.0` names no destination, so it becomes the loopback address.
pub(crate) fn on_this_host(addr: SocketAddr) -> SocketAddr {
    let ip = match addr.ip() {
        ip if !ip.is_unspecified() => ip,
        IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
    };
    SocketAddr::new(ip, addr.port())
}

/// Converts `addr` to the address family of a socket bound to `local`.
///
/// An IPv6 socket reaches the IPv4 peer `10.0.0.7` as `::ffff:10.0.0.7`.
pub(crate) fn for_family(addr: SocketAddr, local: SocketAddr) -> SocketAddr {
    match (addr.ip(), local.ip()) {
        (IpAddr::V4(v4), IpAddr::V6(_)) => {
            SocketAddr::new(IpAddr::V6(v4.to_ipv6_mapped()), addr.port())
        }
        _ => addr,
    }
}

/// Whether a socket bound to `local` can send to `addr`. Only `[::]` serves both address families.
pub(crate) fn can_reach(addr: SocketAddr, local: SocketAddr) -> bool {
    addr.is_ipv4() == local.ip().to_canonical().is_ipv4() || local.ip() == Ipv6Addr::UNSPECIFIED
}
