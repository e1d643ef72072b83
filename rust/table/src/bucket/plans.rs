//! Keeps the rows of a key under a token bucket with tiers, as [`gabion_rule::own_limits::buckets`]
//! describes them. Markers and seeds are ordinary rows, so they drain, migrate, replicate and are
//! saved in step with the debt that they describe. spec: bkt-15 to bkt-17

use gabion_rule::own_limits::buckets::{KeyPlan, SEED_HITS, family, seed_of};
use gabion_rule::{ClusterTime, Key, RuleIdx};

use super::owed_ticks;
use crate::Table;
use crate::charge::{Act, RowOp};
use crate::layout::Sub;
use crate::mem::Mem;
use crate::pool::Row;
use crate::probe::Lookup;

impl<M: Mem> Table<M> {
    /// Visits the plans that a key has had lately, each with the parts that its marker owes. During
    /// a migration it can visit one twice.
    pub fn each_plan(
        &self,
        rule: RuleIdx,
        key: Key,
        now: ClusterTime,
        visit: &mut dyn FnMut(KeyPlan, u64),
    ) {
        let Some(sub) = self.sub(rule) else { return };
        // During a reload, a marker may still be only in the table that this one replaces.
        if let (Some(old), Some(from)) = (self.unfinished_predecessor(), sub.inherits_from)
            && let Some(old_sub) = old.sub(from)
        {
            old.each_marker(old_sub, key, now, visit);
        }
        self.each_marker(sub, key, now, visit);
    }

    /// Visits the markers of a key in this table alone. They all have the fingerprint of one key,
    /// their *family*, so every row with that fingerprint is a candidate.
    fn each_marker(
        &self,
        sub: &Sub,
        key: Key,
        now: ClusterTime,
        visit: &mut dyn FnMut(KeyPlan, u64),
    ) {
        let Some(bucket) = sub.gcra() else { return };
        let lookup = Lookup::of(sub, family(key));
        for &set in lookup.all() {
            for way in self.tagged_ways(&sub.pool, set, lookup.fp_twice) {
                let row = self.live_row(&sub.pool, sub.pool.line_index(set, way));
                let Some(Row {
                    key: marker, spot, ..
                }) = row.filter(|row| row.sub.rule == sub.rule)
                else {
                    continue;
                };
                let parts = owed_ticks(spot, bucket.ticks(now)) >> bucket.tick_shift();
                // A fingerprint can match by chance, and a marker without debt has lapsed.
                if let Some(plan) = KeyPlan::of_marker(key, marker)
                    && parts > 0
                {
                    visit(plan, parts);
                }
            }
        }
    }

    /// Gives the row of a later plan at least this debt, and has the driver replicate that.
    pub fn seed_plan(&self, rule: RuleIdx, row: Key, parts: u64, now: ClusterTime) {
        // `SEED_HITS` is not a real count: by it the driver recognises a written seed. The plan's
        // own row records no hits, since the seed already replicates this debt.
        self.raise_and_record(rule, seed_of(row), parts, SEED_HITS, now);
        self.raise_and_record(rule, row, parts, 0, now);
    }

    /// Makes a marker that owes `marked` parts outlast a debt of `owed` parts. Returns the parts
    /// that the marker then owes.
    ///
    /// The marker is raised well past the debt, so that few requests have to write it. With a burst
    /// of 3,200 and 1,000 owed, a marker of up to 1,025 is raised to 1,000 + 500 + 100 = 1,600.
    pub fn keep_marker(
        &self,
        rule: RuleIdx,
        marker: Key,
        marked: u64,
        owed: u64,
        now: ClusterTime,
    ) -> u64 {
        let Some(burst) = self.plan(rule).map(|plan| u64::from(plan.limit())) else {
            return marked;
        };
        if marked > owed + burst / 128 {
            return marked;
        }
        let parts = owed + owed / 2 + burst.div_ceil(32);
        self.raise_marker(rule, marker, marked, parts, now);
        parts
    }

    /// Makes a marker that owes `marked` parts owe `parts`.
    pub fn raise_marker(
        &self,
        rule: RuleIdx,
        marker: Key,
        marked: u64,
        parts: u64,
        now: ClusterTime,
    ) {
        let added = u32::try_from(parts.saturating_sub(marked)).unwrap_or(u32::MAX);
        self.raise_and_record(rule, marker, parts, added, now);
    }

    /// Charges the row of one plan for hits that were admitted under another, but no further than
    /// to an empty bucket. A key that alternates between plans thus gains nothing. Returns the
    /// parts that the row then owes.
    pub fn mirror(&self, rule: RuleIdx, row: Key, parts: u64, now: ClusterTime) -> u64 {
        let Some(sub) = self.sub(rule) else { return 0 };
        let before = self.read(rule, row, now);
        let parts = u32::try_from(parts).unwrap_or(u32::MAX);
        // `Saturate` charges without refusing, even if a concurrent request has taken the rest.
        let op = RowOp::of(parts.min(before.remaining), None, Act::Saturate);
        if op.hits == 0 {
            return before.used;
        }
        let spot = self.live_or_claimed(sub, row, now).ok();
        let (verdict, _) = self.charge(sub, row, op, spot.into(), now);
        verdict.reading.used
    }

    /// Raises a row's debt to `parts`, and adds `recorded` to the hits that are replicated.
    fn raise_and_record(
        &self,
        rule: RuleIdx,
        row: Key,
        parts: u64,
        recorded: u32,
        now: ClusterTime,
    ) {
        let Some(sub) = self.sub(rule) else { return };
        let Some(bucket) = sub.gcra() else { return };
        if parts == 0 || self.live_or_claimed(sub, row, now).is_err() {
            return;
        }
        self.merge_level(rule, row, parts << bucket.tick_shift(), now);
        if recorded == 0 {
            return;
        }
        if let Some(line_index) = self.record_local(sub, bucket, row, recorded, now) {
            self.mark_reserved(line_index);
        }
    }
}
