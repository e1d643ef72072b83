//! What operators see of exact rules. spec: exa-14

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

/// The state of a member's exact rules.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ExactStatus {
    /// By the limiter's name on the wire.
    pub rules: BTreeMap<u64, RuleStatus>,
    /// The members that own keys.
    pub owners: Vec<Owner>,
    /// The gauges of peers that there was no memory for.
    pub dropped_gauges: u64,
    /// How often a peer fell silent, so that its keys may have had two owners.
    pub peer_timeouts: u64,
    pub(crate) waiters: BTreeMap<u64, u64>,
    pub(crate) has_unfair_peer: bool,
}

/// The state of one exact rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RuleStatus {
    /// Why it may admit more than its limit at present.
    pub inexact: Option<Inexact>,
}

/// Why a rule is not exact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Inexact {
    /// This member does not have its peers' counts yet.
    Starting,
    /// A peer does not answer, and may be admitting requests.
    PeerUnreachable,
    /// The members do not agree on the owners.
    OwnersChanging,
    /// A peer enforces the rule without asking: it is of an earlier release, or has another pace.
    PeerNotExact,
}

impl Inexact {
    /// Its stable name.
    pub fn name(self) -> &'static str {
        match self {
            Inexact::Starting => "starting",
            Inexact::PeerUnreachable => "peer_unreachable",
            Inexact::OwnersChanging => "owners_changing",
            Inexact::PeerNotExact => "peer_not_exact",
        }
    }
}

/// A member that owns keys.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Owner {
    /// Its member id.
    pub member: u64,
    /// Its node id.
    pub node: u64,
    /// Its gossip address; `None` for this member.
    pub addr: Option<SocketAddr>,
    /// Its exact limiters.
    pub rules: Arc<BTreeSet<u64>>,
}
