//! What members tell each other about per-key limits and lookups. spec: rep-26, lkp-7, rule-37

use std::net::SocketAddr;

use gabion_rule::{Key, RuleIdx};
use gabion_wire::internal::LookupDigest;

use crate::limits::EARLIER_PEER_MEMORY_NS;
use crate::node::Node;

impl Node {
    /// Sets the limit under which a key was last charged here; `None` if that is not known.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn set_key_limit(&mut self, limiter: RuleIdx, key: Key, limit: Option<u32>) {
        self.cx.key_limits.set(limiter, key, limit);
    }

    /// By a limiter's name, the largest limit of a key, which is the one that its bound is for.
    /// Only limiters with a key above their own limit are listed.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn largest_limits(&self) -> impl Iterator<Item = (u64, u32)> + '_ {
        let limiters = self.cx.limiters.iter().zip(0..=RuleIdx::MAX);
        limiters.filter_map(|(spec, limiter)| {
            let largest = self.cx.key_limits.largest(limiter);
            (largest > spec.limit).then_some((spec.short, largest))
        })
    }

    /// Sets the digests that peers are told.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn set_lookups(&mut self, digests: Vec<LookupDigest>) {
        if self.lookups != digests {
            self.lookups = digests;
            self.membership.announce_status(&mut self.cx);
        }
    }

    /// The digests of the peers that are up.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn lookups_of_peers(&self) -> impl Iterator<Item = (SocketAddr, LookupDigest)> + '_ {
        let links = self.membership.links().iter();
        let up = links.filter(|link| link.is_up() && !link.is_alias());
        up.flat_map(|link| {
            link.status()
                .lookups
                .iter()
                .map(|digest| (link.addr(), *digest))
        })
    }

    /// Whether a member of release 0.2 or before was heard lately, and has not left.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn has_earlier_peer(&self) -> bool {
        let since_ns = self.cx.now.mono_ns.saturating_sub(EARLIER_PEER_MEMORY_NS);
        let links = self.membership.links().iter();
        let mut recent = links.filter(|link| !link.has_left() && link.last_in_ns() >= since_ns);
        self.has_legacy_peer()
            || recent.any(|link| link.status().peer().is_some_and(|peer| peer.release() == 0))
    }
}
