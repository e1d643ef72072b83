//! The values that an adapter and the gossip thread exchange under `pace: exact`, and for queues
//! and concurrency limits. The protocol between members is in `docs/spec/exact.md`.
//!
//! The adapter suspends a request and submits a [`Claim`] for each counter. The gossip thread asks
//! the key's owner and returns a [`Ruling`]. After a grant, the adapter reports an [`Ending`].

use gabion_rule::{ClusterTime, Key};

use crate::{Reading, Verdict};

/// A counter that all members can name: the limiter's name on the wire, and a key.
pub type Counter = (u64, Key);

/// One request's need for quota on one counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Claim {
    /// The counter.
    pub counter: Counter,
    /// The cost.
    pub hits: u32,
    /// The limit or burst that the asking member enforces for this request.
    pub limit: u32,
    /// How long a grant is held.
    pub hold: Hold,
}

/// How long a grant keeps its hits from other requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Hold {
    /// Until the request is decided.
    Decision = 0,
    /// Until any member reports a response for the counter, or the grant expires. This is for a
    /// rule that charges after the response in gabiond, whose caller may report the response to
    /// another member.
    Report = 1,
    /// Until this member knows the response, and so what the request has cost.
    Response = 2,
    /// Until the request has its slot. Slots in use count against the claim. spec: slt-7
    Slot = 3,
    /// As [`Hold::Slot`], but for a rule without owners whose request is about to be denied. The
    /// peers' slots may have been freed meanwhile, so the asking member has them confirmed, and
    /// then judges the claim itself. spec: slt-6
    Confirm = 4,
}

impl Hold {
    /// All values, in the order of their discriminants.
    pub const ALL: [Hold; 5] = [
        Hold::Decision,
        Hold::Report,
        Hold::Response,
        Hold::Slot,
        Hold::Confirm,
    ];

    /// Whether the claim is for a slot.
    pub fn is_for_slot(self) -> bool {
        matches!(self, Hold::Slot | Hold::Confirm)
    }

    /// Whether the grant lasts while the request runs.
    pub fn outlasts_decision(self) -> bool {
        matches!(self, Hold::Report | Hold::Response)
    }
}

/// The answer to a [`Claim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Ruling {
    /// The hits fit. The reading includes earlier grants, but not this one.
    Granted(Reading),
    /// The hits do not fit.
    Denied(Verdict),
    /// There is no answer, so the member decides from its own counts, as under `pace: fast`.
    Local(Lapse),
    /// The owner was not asked, because another claim was denied.
    Unasked,
}

/// Why a claim was decided without its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lapse {
    /// The owner did not answer in time.
    Timeout,
    /// No member is ready to own the key, or gossip is not running.
    NoOwner,
    /// Too many requests are already suspended.
    Overloaded,
}

/// What became of a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Ending {
    /// Its hits were not charged.
    Unused,
    /// They were charged to the local table at this time.
    Charged(ClusterTime),
    /// As [`Ending::Charged`], for a reservation whose real cost was this many hits.
    Settled(ClusterTime, u32),
    /// The request was admitted under [`Hold::Report`], so its grant stays until the report.
    Running,
}

/// The range in which the wait for an owner follows the round-trip time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Timeout {
    /// The wait at a round trip of zero, in nanoseconds.
    pub min_ns: u64,
    /// The longest wait of a request, in nanoseconds. It takes precedence over `min_ns`.
    pub max_ns: u64,
}

impl Default for Timeout {
    fn default() -> Self {
        Timeout {
            min_ns: 50_000_000,
            max_ns: 500_000_000,
        }
    }
}

impl Timeout {
    /// The highest ceiling: an hour.
    pub const LONGEST_NS: u64 = 3_600_000_000_000;

    /// A range, in nanoseconds.
    pub fn new(min_ns: u64, max_ns: u64) -> Timeout {
        let max_ns = max_ns.min(Self::LONGEST_NS);
        Timeout { min_ns, max_ns }
    }

    /// How long an adapter waits for a gossip thread that is paused or stalled. The gossip thread
    /// normally ends the wait itself, so this is twice the longest wait that it allows. A claim for
    /// a slot can wait for `max_ns`, whatever the round trip.
    pub fn backstop_ns(&self, claims: &[Claim], round_trip_ns: u64) -> u64 {
        if claims.iter().any(|claim| claim.hold.is_for_slot()) {
            2 * self.max_ns
        } else {
            2 * self.for_claims(claims.len(), round_trip_ns)
        }
    }

    /// The longest wait of a request for this many claims. A contended claim takes two round trips:
    /// its own, and that of the grants ahead of it. The rest allows for a retransmission.
    // spec: exa-9
    pub fn for_claims(&self, claims: usize, round_trip_ns: u64) -> u64 {
        let trips_ns = round_trip_ns.saturating_mul(4 * claims as u64);
        self.min_ns.saturating_add(trips_ns).min(self.max_ns)
    }
}
