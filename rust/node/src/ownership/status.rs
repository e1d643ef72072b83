//! What operators see of the rules with `pace: exact`: who owns their keys, and whether each rule
//! is exact at present.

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
    /// How many of the peers' reports of their slots in use were dropped for lack of memory.
    pub dropped_gauges: u64,
    /// How often a peer fell silent, so that its keys may have had two owners.
    pub peer_timeouts: u64,
    /// The number of queued requests, by the wire name of their limiter.
    pub(crate) waiters: BTreeMap<u64, u64>,
}

/// The state of one exact rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RuleStatus {
    /// Why it may admit more than its limit at present.
    pub inexact: Option<Inexact>,
}

/// Why a rule is not exact. A rule is reported as exact unless one of these holds.
///
/// A rule's reported bound on over-admission stays that of `pace: fast`, and applies whenever the
/// rule is not exact.
// defines: exa-14
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Inexact {
    /// This member knows no owner for the rule, as when it does not have its peers' counts yet.
    Starting,
    /// A peer may be admitting requests without asking: it has another counter secret, or fell
    /// silent in the last 10 s. So may any peer while this member reaches fewer than half of the
    /// listed members. A peer that has announced its leave does not count.
    PeerUnreachable,
    /// The members still disagree on the owners a second after any member's list of owners last
    /// changed.
    OwnersChanging,
    /// A peer whose link has been up for a second enforces the rule without asking, because it has
    /// another pace.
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
    /// Its member id, which changes with each run of the member.
    pub member: u64,
    /// Its node id.
    pub node: u64,
    /// Its gossip address; `None` for this member.
    pub addr: Option<SocketAddr>,
    /// The wire names of its exact limiters.
    pub rules: Arc<BTreeSet<u64>>,
}
