//! Removes this member's own addresses from a peer set.
//!
//! Discovery usually lists every member of the cluster, including the one that asks, and a member
//! must not gossip with itself.
//!
//! Only addresses that certainly belong to this member are removed. A false positive would cut off
//! a peer, while a false negative is cheap, because `gabion-node` drops frames with its own node
//! id.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::task::{Poll, ready};

use futures_util::stream;

use crate::{Directory, Health, PeerDiscovery, PeerSet, PeerStream, canonical, usable};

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

/// Wraps a source, normalizing its addresses and removing unusable ones and this member's own.
pub struct WithoutSelf<D> {
    source: D,
    me: SelfAddress,
}

impl<D: PeerDiscovery> WithoutSelf<D> {
    /// Removes `me` from the sets of `source`.
    pub fn new(source: D, me: SelfAddress) -> Self {
        WithoutSelf { source, me }
    }
}

impl<D: PeerDiscovery + 'static> PeerDiscovery for WithoutSelf<D> {
    fn peers(self: Box<Self>) -> PeerStream {
        let WithoutSelf { source, me } = *self;
        let mut last: Option<PeerSet> = None;
        let mut sets = Box::new(source).peers();
        Box::pin(stream::poll_fn(move |cx| {
            loop {
                let Some(set) = ready!(sets.as_mut().poll_next(cx)) else {
                    return Poll::Ready(None);
                };
                let others: PeerSet = set
                    .into_iter()
                    .map(canonical)
                    .filter(|addr| usable(addr) && !me.is_self(*addr))
                    .collect();
                if last.as_ref() != Some(&others) {
                    last = Some(others.clone());
                    return Poll::Ready(Some(others));
                }
            }
        }))
    }

    fn health(&self) -> Vec<Health> {
        self.source.health()
    }

    fn directories(&self) -> Vec<Directory> {
        self.source.directories()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;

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

    #[tokio::test]
    async fn self_repetitions_and_unusable_addresses_are_left_out() {
        let list = [
            "10.0.0.1:1",
            "[::ffff:10.0.0.1]:1",
            "10.0.0.2:1",
            "10.0.0.3:0",
            "0.0.0.0:1",
            "224.0.0.1:1",
            "255.255.255.255:1",
        ];
        let source = Raw(list.map(addr).into_iter().collect());
        let me = SelfAddress::new(addr("10.0.0.2:1"), None);
        let mut sets = Box::new(WithoutSelf::new(source, me)).peers();
        assert_eq!(sets.next().await, Some(PeerSet::from([addr("10.0.0.1:1")])));
    }

    /// A source that yields its set unfiltered.
    struct Raw(PeerSet);

    impl PeerDiscovery for Raw {
        fn peers(self: Box<Self>) -> PeerStream {
            Box::pin(futures_util::stream::iter([self.0]))
        }
    }
}
