//! Recognises this member's own addresses in a peer set.
//!
//! Discovery usually lists every member of the cluster, including the one that asks, and a member
//! must not gossip with itself.
//!
//! Only addresses that certainly belong to this member count. A false positive would cut off
//! a peer, while a false negative is cheap, because `gabion-node` drops frames with its own node
//! id.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use crate::canonical;

/// The addresses under which peers reach this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SelfAddress {
    bind: SocketAddr,
    advertised: Option<SocketAddr>,
}

impl SelfAddress {
    /// `bind` is the bound address, with its actual port. `advertised` (the setting `self_addr`) is
    /// the address that peers use when NAT is in between.
    pub fn new(bind: SocketAddr, advertised: Option<SocketAddr>) -> Self {
        SelfAddress {
            bind: canonical(bind),
            advertised: advertised.map(canonical),
        }
    }

    /// Whether `addr` is this member. A wildcard bind (`0.0.0.0`, `[::]`) matches every local
    /// address with the bound port.
    pub fn is_self(&self, addr: SocketAddr) -> bool {
        let addr = canonical(addr);
        if addr == self.bind || Some(addr) == self.advertised {
            return true;
        }
        addr.port() == self.bind.port() && self.bind.ip().is_unspecified() && is_local(addr)
    }
}

/// Whether `addr` belongs to this host, in which case the kernel picks it as the source address for
/// reaching it. Connecting a UDP socket sends nothing. Testing with `bind` would give false
/// positives where `ip_nonlocal_bind` is set.
fn is_local(addr: SocketAddr) -> bool {
    if addr.ip().is_loopback() {
        return true;
    }
    source_for(addr).is_ok_and(|source| source.ip() == addr.ip())
}

/// The local address from which the kernel would send to `addr`.
fn source_for(addr: SocketAddr) -> std::io::Result<SocketAddr> {
    let any: IpAddr = match addr.ip() {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(addr)?;
    socket.local_addr()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn equal_addresses_are_self_in_any_form() {
        let me = SelfAddress::new(addr("127.0.0.1:7946"), Some(addr("203.0.113.9:9000")));
        for own in [
            "127.0.0.1:7946",
            "[::ffff:127.0.0.1]:7946",
            "203.0.113.9:9000",
        ] {
            assert!(me.is_self(addr(own)), "{own}");
        }
        for other in [
            "127.0.0.1:7947",
            "127.0.0.2:7946",
            "203.0.113.9:7946",
            "[::1]:7946",
        ] {
            assert!(!me.is_self(addr(other)), "{other}");
        }
    }

    #[test]
    fn an_unspecified_bind_is_every_local_address_with_its_port() {
        for bind in ["0.0.0.0:7946", "[::]:7946"] {
            let me = SelfAddress::new(addr(bind), None);
            assert!(me.is_self(addr("127.0.0.1:7946")), "{bind}");
            assert!(!me.is_self(addr("127.0.0.1:7947")), "{bind}");
            // A documentation address (RFC 5737) is never local.
            assert!(!me.is_self(addr("198.51.100.77:7946")), "{bind}");
        }
    }
}
