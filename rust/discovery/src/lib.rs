//! Peer discovery from a static list, DNS, a watched file or Kubernetes.
//!
//! The members of a Gabion cluster exchange their counts over UDP, and each must know the others'
//! addresses. The gossip thread gets them from this crate, as a stream of peer sets.
//!
//! Every source implements [`PeerDiscovery`]. The built-in sources never end, and keep their last
//! good peer set while lookups fail. Addresses are in canonical form, so that equal addresses
//! compare equal, and [`SelfAddress`] recognises this member's own. Sources do not contact peers;
//! `gabion-node` decides which are alive.
//!
//! The `kubernetes` feature adds the EndpointSlice watcher.

#![forbid(unsafe_code)]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::pin::Pin;

use futures_core::Stream;
use futures_util::stream::{self, BoxStream, StreamExt};

mod address;
mod directory;
mod dns;
mod error;
mod file;
mod health;
#[cfg(feature = "kubernetes")]
pub mod kubernetes;
#[cfg_attr(not(feature = "kubernetes"), allow(dead_code))]
mod limits;
mod listed;
mod merged;
mod own;
mod resolve;

pub use address::PeerAddress;
pub use directory::Directory;
pub use dns::DnsPeers;
pub use error::{DiscoveryError, Report};
pub use file::FilePeers;
pub use health::{Health, HealthView};
#[cfg(feature = "kubernetes")]
pub use kubernetes::KubernetesPeers;
pub use listed::ListedPeers;
pub use merged::MergedPeers;
pub use own::SelfAddress;
pub use resolve::Resolver;

/// The gossip addresses of all peers, sorted and without duplicates.
pub type PeerSet = BTreeSet<SocketAddr>;

/// A stream of peer sets. Each item is a whole set that replaces the one before.
pub type PeerStream = Pin<Box<dyn Stream<Item = PeerSet> + Send>>;

/// A source of peer addresses. Custom sources need only implement [`PeerDiscovery::peers`].
///
/// The stream yields the first set as soon as it is known and another whenever the peers change. It
/// is polled inside a tokio runtime. Until its first item, the member has no peers and enforces
/// limits locally. Sets may include the member itself: the gossip thread leaves it out. If the
/// stream ends, its last set is kept.
pub trait PeerDiscovery: Send {
    /// Starts discovery.
    fn peers(self: Box<Self>) -> PeerStream;

    /// Handles to the source's statistics, for status pages and metrics. Called before
    /// [`PeerDiscovery::peers`]. The default is none.
    fn health(&self) -> Vec<Health> {
        Vec::new()
    }

    /// A handle for each outside directory that the source follows. If there is one, a starting
    /// member waits up to a minute for its peers. Called before [`PeerDiscovery::peers`].
    fn directories(&self) -> Vec<Directory> {
        Vec::new()
    }
}

impl PeerDiscovery for Box<dyn PeerDiscovery> {
    fn peers(self: Box<Self>) -> PeerStream {
        (*self).peers()
    }

    fn health(&self) -> Vec<Health> {
        (**self).health()
    }

    fn directories(&self) -> Vec<Directory> {
        (**self).directories()
    }
}

/// Yields `item` and then stays pending, since the built-in sources never end.
pub(crate) fn constant<T: Send + 'static>(item: T) -> BoxStream<'static, T> {
    stream::iter([item]).chain(stream::pending()).boxed()
}

/// Normalizes an address: an IPv4-mapped address (`::ffff:10.0.0.7`) becomes IPv4, and the IPv6
/// flow label is cleared.
pub(crate) fn canonical(addr: SocketAddr) -> SocketAddr {
    let ip = addr.ip().to_canonical();
    match (addr, ip) {
        (SocketAddr::V6(v6), std::net::IpAddr::V6(ip)) => {
            std::net::SocketAddrV6::new(ip, v6.port(), 0, v6.scope_id()).into()
        }
        _ => SocketAddr::new(ip, addr.port()),
    }
}

/// Whether the address is a valid unicast destination.
pub(crate) fn usable(addr: &SocketAddr) -> bool {
    let broadcast = matches!(addr.ip(), std::net::IpAddr::V4(ip) if ip.is_broadcast());
    addr.port() != 0 && !addr.ip().is_unspecified() && !addr.ip().is_multicast() && !broadcast
}
