//! What a request in flight owes to its rules when it ends.
//!
//! Under a rule with `concurrency`, `reserve` or a deferred charge, a request has something to
//! release or to pay at its end. A [`Part`] records that for one rule, and a [`Report`] says how
//! the request ended. Rules are identified by the hashes that name their counters on the wire, and
//! not by index, so these records outlive a reload, and a [`Transfer`] can move them to another
//! member.

use super::own_limits::Plan;
use super::price::Amount;
use crate::key::Key;

/// What one request has to release or to pay under one rule when it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// The name of the rule's counters on the wire.
    pub name: u64,
    /// The counter.
    pub key: Key,
    /// The hits that the request was admitted with: its estimate, or else 1.
    pub hits: u64,
    /// The limit of the request's tier.
    pub limit: Option<u32>,
    /// The tier or rate that the request had, if the rule is a token bucket with tiers. It is kept
    /// in a form that stays valid if a reload changes the rule.
    pub plan: Option<Plan>,
}

/// How a request ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Its real cost, if that is known.
    pub cost: Option<u64>,
    /// The status of its response, if that is known.
    pub status: Option<u16>,
    /// Whether the proxy refused or failed it before any upstream received it. Such a request has
    /// used nothing, so it is not charged its estimate.
    pub is_unserved: bool,
    /// Costs that override `cost`, each with an id: a [`Part::name`] for a whole rule,
    /// [`Report::name_of`] for one counter, or [`Report::name_of_total`] for a *batch*, which is a
    /// request that holds several reservations on one counter. At most [`Transfer::PARTS_MAX`].
    ///
    /// An `Amount` is exact, or only a lower bound if an input of the cost was missing. A lower
    /// bound is charged only if it exceeds the estimate, which is what `Amount::over` tests.
    pub costs: Vec<(u64, Amount)>,
}

impl Report {
    /// The id in `costs` of one counter of the rule with this name. Keys are hashes, so half of the
    /// key is enough to tell counters apart.
    pub fn name_of(name: u64, key: Key) -> u64 {
        name ^ key.a
    }

    /// The id in `costs` of the total of a batch whose `items` share one counter. The total leaves
    /// out the `unreported` items, which gave no cost. Both numbers are mixed into the id, since an
    /// entry has no other field for them. The inversion keeps the id apart from the counter's own.
    pub fn name_of_total(name: u64, key: Key, items: usize, unreported: usize) -> u64 {
        !Self::name_of(name, key) ^ ((items as u64) << 32) ^ unreported as u64
    }

    /// What the `items` reservations on a counter pay together; `None` unless the report has a
    /// total for that many.
    ///
    /// `estimate` is the sum of their estimates, of which each unreported item pays an equal share.
    /// With 4 items, an estimate of 400 and a reported total of 90 for 3 of them, they pay 190. The
    /// number of unreported items is known only through the id, so each possible number is tried.
    pub fn total_of(&self, name: u64, key: Key, items: usize, estimate: u64) -> Option<u64> {
        (0..items).find_map(|unreported| {
            let name = Self::name_of_total(name, key, items, unreported);
            let (_, reported) = self.costs.iter().find(|(id, _)| *id == name)?;
            let assumed = estimate / items as u64 * unreported as u64;
            let rest = estimate - assumed;
            Some(reported.over(rest).unwrap_or(rest).saturating_add(assumed))
        })
    }

    /// The cost of a key under the rule with this name; `None` if the request pays its estimate.
    ///
    /// The counter's own entry in `costs` comes first, then the rule's, and then `cost`.
    pub fn cost_of(&self, name: u64, key: Key, estimate: u64) -> Option<u64> {
        let find = |name| self.costs.iter().find(|(id, _)| *id == name);
        match find(Self::name_of(name, key)).or_else(|| find(name)) {
            Some((_, amount)) => amount.over(estimate),
            None => self.cost,
        }
    }

    /// A report that has only a cost. With `None`, the request pays its estimate.
    pub fn costing(cost: Option<u64>) -> Self {
        Report {
            cost,
            ..Report::default()
        }
    }
}

/// A lease on its way from a member that stops to one that stays. A *lease* is what one request
/// holds in gabiond, under an id that the caller later releases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// The lease's random number.
    pub lease: u64,
    /// When its slots are freed and its estimates charged, by the clock that the members share. Its
    /// cost can still be reported for a while after that. It is 0 if the lease only awaits a cost.
    pub expiry_ns: u64,
    /// Whether it has paid its estimates, at `expiry_ns`, so that a cost only corrects them.
    pub is_paid: bool,
    /// At most [`Transfer::PARTS_MAX`].
    pub parts: Vec<Part>,
}

impl Transfer {
    /// The most parts in a transfer, chosen so that it always fits one frame of the protocol
    /// between members.
    pub const PARTS_MAX: usize = 24;
}
