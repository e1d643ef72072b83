//! Reads and charges the extra rows of a key whose own limit does not suit its window's unit: a row
//! for each [`Tally`], and a *loose* row that is not replicated. Reading them costs time, so
//! members do it only for rules that have the mark of refunds, which these rows set too.
//! spec: bud-3, bud-4

use gabion_admit::limits::CLOSED_BUCKETS_MAX;
use gabion_rule::own_limits::rows::{REMAINDERS_MAX, Rows, Tally, WHOLE_MAX, loose_key};
use gabion_rule::{ClusterTime, Key, RuleIdx};

use super::{Remainder, unit_of};
use crate::Table;
use crate::charge::{Act, RowOp};
use crate::layout::{NARROW_LIMIT, Sub};
use crate::mem::Mem;
use crate::row::remote_index;
use crate::types::FailOpen;
use crate::word::NARROW;

/// The rows of one rule at one time. The arithmetic that adds up a key's rows is in `gabion_rule`,
/// and reads the table through this.
struct RowsAt<'t, M: Mem> {
    table: &'t Table<M>,
    rule: RuleIdx,
    now: ClusterTime,
}

impl<M: Mem> Rows for RowsAt<'_, M> {
    fn count(&self, row: Key) -> u64 {
        self.table.read(self.rule, row, self.now).used
    }

    fn refunded(&self, row: Key) -> u64 {
        self.table.refunded(self.rule, row, self.now)
    }

    fn remainder(&self, row: Key) -> u64 {
        self.table.remainder(self.rule, row, self.now).into()
    }
}

impl<M: Mem> Table<M> {
    /// Reads a rule's rows at this time.
    pub fn rows_at(&self, rule: RuleIdx, now: ClusterTime) -> impl Rows + '_ {
        RowsAt {
            table: self,
            rule,
            now,
        }
    }

    /// The key itself and the others under which it is counted, without those of their refunds.
    ///
    /// A window has a row for each [`Tally`], and the loose row. A token bucket with tiers instead
    /// has a row for each *plan* (the rate of a tier) that the key has had lately, and the first
    /// plan uses the key itself.
    pub fn keys_of(&self, rule: RuleIdx, key: Key, now: ClusterTime) -> Vec<Key> {
        let mut keys = vec![key];
        if self
            .plan(rule)
            .is_some_and(|plan| plan.as_bucket().is_some())
        {
            self.each_plan(rule, key, now, &mut |plan, _| {
                if !plan.is_first {
                    keys.push(plan.row(key));
                }
            });
        } else if self.has_refunds(rule) {
            keys.extend([Tally::Fine.key(key), Tally::Coarse.key(key), loose_key(key)]);
        }
        keys
    }

    /// Chooses the row for `hits` of a key whose usage may pass what its ordinary row holds. It
    /// also empties the ordinary row's head if that is about to saturate.
    pub fn tally_for(&self, rule: RuleIdx, key: Key, hits: u64, now: ClusterTime) -> Tally {
        let Some((sub, plan)) = self.window(rule) else {
            return Tally::Ordinary;
        };
        self.spill(sub, plan, key, now);
        let units = hits / u64::from(unit_of(sub));
        let coarse = Tally::Coarse.key(key);
        // Once the window counts anything in the coarse row, all later charges go there too.
        let has_begun = self.has_refunds(rule) && self.read(rule, coarse, now).used > 0;
        // A narrow head has 24 bits, and `spill` has left it below 2^23, so it can take as much
        // again.
        let fits_head = sub.format != NARROW || units < NARROW_LIMIT.into();
        let count = self.read(rule, key, now).used;
        // `WHOLE_MAX` is 2^31, which leaves the upper half of the ordinary row for remainders.
        if has_begun || !fits_head || count.saturating_add(units) > WHOLE_MAX {
            Tally::Coarse
        } else {
            Tally::Ordinary
        }
    }

    /// Prepares a fine or coarse row for a charge under `limit`, which is in that row's units. It
    /// sets the mark of refunds, so that every member reads such rows, and records the limit for
    /// the gossip thread. spec: bud-6
    pub fn open_row(&self, rule: RuleIdx, row: Key, limit: u32, now: ClusterTime) {
        let Some((sub, plan)) = self.window(rule) else {
            return;
        };
        self.expect_refunds(rule);
        // One hit in the current epoch (time bucket), by any member, is enough to replicate the
        // mark.
        if self.history(sub, plan, Key::REFUND_MARK, now)[0] == 0 {
            self.add_units(sub, Key::REFUND_MARK, 1, now);
        }
        // The list of denied keys also has the memory in which such limits are recorded.
        if let Some(keys) = self.denied_keys() {
            keys.note_limit(row, limit);
        }
    }

    /// Charges the `hits` that make no coarse unit. Returns why they were not counted, if they were
    /// not.
    ///
    /// Whole units of the rule go to the ordinary row until that holds `REMAINDERS_MAX` (3 * 2^30),
    /// and then to the loose row. What is left of a unit stays in the ordinary row's remainder
    /// word.
    pub fn add_coarse_remainder(
        &self,
        rule: RuleIdx,
        key: Key,
        hits: u32,
        now: ClusterTime,
    ) -> Option<FailOpen> {
        let sub = self.sub(rule)?;
        let units = hits / unit_of(sub);
        let lost = if units == 0 {
            None
        } else if self.read(rule, key, now).used < REMAINDERS_MAX {
            self.add_units(sub, key, units, now)
        } else {
            self.add_loose(sub, key, units, now)
        };
        lost.or(self.add_remainder(rule, key, hits % unit_of(sub), now))
    }

    /// The time until `hits` fit under `limit`, counting all rows of a key.
    pub fn joint_wait_ns(
        &self,
        rule: RuleIdx,
        key: Key,
        hits: u64,
        limit: u64,
        now: ClusterTime,
    ) -> Option<u64> {
        let (sub, plan) = self.window(rule)?;
        let mut by_age = [0u64; CLOSED_BUCKETS_MAX + 1];
        for tally in Tally::ALL {
            let (_, net) = self.net_history(sub, plan, tally.key(key), now);
            let unit = u64::from(tally.unit(unit_of(sub)));
            for (sum, units) in by_age.iter_mut().zip(net) {
                *sum = sum.saturating_add(units.saturating_mul(unit));
            }
        }
        // The plan's limit has 32 bits, so everything is scaled down by one divisor. Usage is
        // rounded up and the limit down, so that the scaling does not shorten the wait.
        let divisor = (limit >> 31) + 1;
        let by_age = by_age.map(|hits| hits.div_ceil(divisor));
        let plan = plan.with_limit(u32::try_from(limit / divisor).ok()?);
        let hits = u32::try_from(hits.div_ceil(divisor)).unwrap_or(u32::MAX);
        let (_, into_ns) = plan.split(now);
        Some(plan.wait_ns(&by_age, into_ns, hits))
    }

    /// Charges a row whatever the limit. Returns why the units were not counted, if they were not.
    fn add_units(&self, sub: &Sub, row: Key, units: u32, now: ClusterTime) -> Option<FailOpen> {
        let spot = self.live_or_claimed(sub, row, now).ok();
        let op = RowOp::of(units, None, Act::Saturate);
        let (_, fail_open) = self.charge(sub, row, op, spot.into(), now);
        fail_open
    }

    /// Adds to the loose row, and charges the coarse unit that this may complete. The count must
    /// fall when a unit is carried out, but replicated counts only grow. So it is kept in the row's
    /// word for the peers' total, which is never replicated and which no peer writes for this key.
    fn add_loose(&self, sub: &Sub, key: Key, units: u32, now: ClusterTime) -> Option<FailOpen> {
        let spot = match self.live_or_claimed(sub, loose_key(key), now) {
            Ok(spot) => spot,
            Err(why) => return Some(why),
        };
        let epoch = sub.plan.epoch_of(now);
        let word = Remainder::in_word(sub, spot, sub.remote_at + remote_index(sub, epoch), epoch);
        let factor = Tally::Coarse.unit(unit_of(sub)) / unit_of(sub);
        match self.add_with_carry(sub, spot, word, units, factor) {
            None => Some(FailOpen::TableFull),
            Some(0) => None,
            Some(whole) => self.add_units(sub, Tally::Coarse.key(key), whole, now),
        }
    }
}
