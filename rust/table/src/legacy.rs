//! Compatibility with release 0.1: its table layout, and its way of counting token buckets.
//!
//! Today a token bucket is *replayed*: members replicate the times of their hits, and compute from
//! them the bucket's *debt*, the tokens that are spent and not yet refilled.
//!
//! Members of release 0.1 hash a bucket's keys differently and replicate totals per epoch. To share
//! a bucket with them during a rolling upgrade, each replayed bucket has a hidden *twin* rule that
//! counts their way, under their keys. spec: bkt-9
//!
//! While such a member is in the cluster, the caller brackets each decision.
//! [`Table::import_legacy`] first raises the bucket's debt to that of the twin, which has the old
//! members' hits. [`Table::export_legacy`] then charges the twin too, so that the old members learn
//! of this member's hits.
//!
//! `legacy_key` is the hash of a request's key as release 0.1 computes it. A `Sub` describes the
//! rows of one rule, and the *driver* is the gossip thread. Debts are in *ticks*, the unit of a
//! bucket's clock: a row stores the time at which it is full again (TAT), and owes the ticks until
//! then.
//!
//! The twin's totals have no timestamps or refunds, so sharing is inexact in these ways:
//!
//! - Hits that arrive by snapshot, repair or state file are dated to the start of their epoch,
//!   which can forgive them. Other hits are dated at their arrival, so a full bucket can refill
//!   late by the replication delay.
//! - The twin lacks the hits that a member admitted before it first heard from such a peer.
//! - A key's refunds are subtracted from the twin's debt, and refill like hits. A refund can thus
//!   be undone at the rule's rate while the twin owes more, and a member's own refunds can be
//!   subtracted twice.

mod layout;
mod totals;

use crate::Table;
use crate::charge::{Act, RowOp};
use crate::layout::{AT_LEGACY, AT_REFUNDS, Sub};
use crate::mem::Mem;
use crate::probe::Lookup;
use crate::types::SubSpec;
use crate::word::{NARROW, TAT_MASK, tat_ahead};
use gabion_rule::{Key, RuleIdx};

impl Sub {
    /// Appends the twin of the replayed bucket `rule`; `None` when no rule index is left.
    pub(crate) fn push_twin(subs: &mut Vec<Sub>, rule: RuleIdx, spec: &SubSpec) -> Option<RuleIdx> {
        let index = RuleIdx::try_from(subs.len()).ok()?;
        // The same bucket, but not replayed. The caller links the bucket to its twin in return.
        let mut twin = Sub::new(index, &spec.clone().replayed(None));
        twin.twin = Some(rule);
        subs.push(twin);
        Some(index)
    }
}

impl<M: Mem> Table<M> {
    /// Records whether members of release 0.1 are in the cluster. Called by the driver.
    pub fn set_legacy_peers(&self, present: bool) {
        self.mem.swap(AT_LEGACY, u64::from(present));
    }

    /// Whether a decision on `rule` needs [`Table::import_legacy`] and [`Table::export_legacy`].
    /// That lasts beyond the departure of the last old member, while the twin's rows may still have
    /// debt.
    #[inline(always)]
    pub fn needs_legacy_key(&self, rule: RuleIdx) -> bool {
        let has_twin = self.sub(rule).is_some_and(|sub| sub.twin.is_some());
        has_twin && (self.has_legacy_peers() || self.has_legacy_rows(rule))
    }

    /// Whether the twin of `rule` has any rows.
    #[inline(always)]
    pub fn has_legacy_rows(&self, rule: RuleIdx) -> bool {
        let at = self.sub(rule).and_then(|sub| sub.held_at_of(sub.twin?));
        // The word counts the twin's rows. It can briefly fall below 0, when a row is freed before
        // its creation was counted.
        at.is_some_and(|at| self.mem.load(at).cast_signed() > 0)
    }

    /// Whether any rule has refunds, or members of release 0.1 are in the cluster. If neither is
    /// so, a decision can skip [`Table::has_refunds`], and needs a legacy key only if
    /// [`Table::has_legacy_rows`].
    #[inline(always)]
    pub fn has_exceptions(&self) -> bool {
        self.has_legacy_peers() || self.mem.load(AT_REFUNDS) != 0
    }

    /// Before a decision: raises the debt of `key` to what is owed under `legacy_key`, less its
    /// refunds, which that release does not count.
    pub fn import_legacy(&self, rule: RuleIdx, key: Key, legacy_key: Key, now_ns: u64) {
        if let Some(debt) = self.legacy_debt(rule, legacy_key, now_ns) {
            // A key's refunds are recorded in a row of their own, under `key.refunds()`.
            // `merge_level` raises a row's debt to at least the given one, so with 0 it only reads.
            let replayed = self.merge_level(rule, key.refunds(), 0, now_ns);
            let debt = debt.saturating_sub(replayed.map_or(0, |level| level.debt_ticks));
            // This subtracts the local refunds that the driver has not replayed yet. Only the
            // driver knows which those are, so the closure says that it has replayed none.
            self.merge_net_level(rule, key, debt, &|_, _| 0, now_ns);
        }
    }

    /// The ticks that `legacy_key` owes in the twin of `rule`, if it has a live row there.
    fn legacy_debt(&self, rule: RuleIdx, legacy_key: Key, now_ns: u64) -> Option<u64> {
        let twin = self.twin(self.sub(rule)?)?;
        let plan = twin.gcra()?;
        let lookup = Lookup::of(twin, legacy_key);
        let spot = self.find_or_inherit(twin, NARROW, &lookup, legacy_key, now_ns)?;
        let ahead = tat_ahead(spot.head & TAT_MASK, plan.ticks(now_ns));
        NARROW.is_live(spot.head).then(|| plan.debt(ahead))
    }

    /// After a decision that recorded `hits`: counts them for members of release 0.1 as well.
    pub fn export_legacy(&self, rule: RuleIdx, legacy_key: Key, hits: u32, now_ns: u64) {
        let Some(twin) = self.sub(rule).and_then(|sub| self.twin(sub)) else {
            return;
        };
        // Without old members, nobody needs these hits, and the twin's rows are left to expire.
        if self.has_legacy_peers() {
            // The hits are already admitted, so they are charged even past the twin's limit.
            let op = RowOp::of(hits, None, Act::Saturate);
            self.charge(twin, legacy_key, op, None, now_ns);
        }
    }

    /// [`Table::forget`] for what is owed under `legacy_key`.
    pub fn forget_legacy(&self, rule: RuleIdx, legacy_key: Key) {
        if let Some(twin) = self.sub(rule).and_then(|sub| self.twin(sub)) {
            self.forget_in(twin, legacy_key);
        }
    }

    #[inline]
    pub(crate) fn twin(&self, sub: &Sub) -> Option<&Sub> {
        self.layout.any(sub.twin?)
    }

    #[inline]
    pub(crate) fn has_legacy_peers(&self) -> bool {
        self.mem.load(AT_LEGACY) != 0
    }
}
