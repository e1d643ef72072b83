//! Implements [`Books`], which gives the owner of an exact key the usage that it judges claims by.
//!
//! A member that returns a grant *reports* the hits that it has charged. Gossip brings the same
//! hits only later, and until then the owner would grant their quota again. So the owner keeps the
//! reports in [`Recent`], and raises its row by them:
//!
//! - For a window, a report is the member's absolute count. The row's remote total is raised by the
//!   amount that this is ahead of the count which gossip has brought.
//! - For a token bucket, a report is the time and size of a charge. The owner applies it to the
//!   debt that the bucket had when it began granting.
//!
//! Reports go into the table only, so each replicated count keeps one writer. Every value written
//! is a lower bound that the table merges by maximum, so no hit counts twice. spec: exa-8

use std::collections::{BTreeMap, VecDeque};

use gabion_admit::exact::{Claim, Counter};
use gabion_admit::queue::accrual_ns;
use gabion_admit::{GcraPlan, Outcome, Verdict};
use gabion_node::Renumbering;
use gabion_node::ownership::{Books, Settled};
use gabion_rule::{ClusterTime, Key, Monotonic, RuleIdx};
use gabion_table::Publish;
use gabion_table::in_flight::{SlotTable, Slots as _};
use gabion_wire::Origin;

use super::Pump;
use super::resets::export;
use crate::buckets::Member;
use crate::counters::Counters;

/// The time within which gossip normally brings the hits of a report.
const GOSSIP_NS: u64 = 1_000_000_000;
/// How long reports are kept.
const KEPT_NS: u64 = 5 * GOSSIP_NS;
/// The most keys whose reports are kept.
const KEYS_MAX: usize = 1 << 16;
/// The most charges of a token bucket that are kept for reordering.
const CHARGES_MAX: usize = 64;

/// The reports on recently granted keys.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    /// The reports, by rule and key.
    keys: BTreeMap<(RuleIdx, Key), Reports>,
    /// Each key once, with the time at which to look at it again.
    queue: VecDeque<(Monotonic, (RuleIdx, Key))>,
}

/// What members have reported on one key.
#[derive(Debug, Default)]
struct Reports {
    /// Until when the reports are kept.
    until: Monotonic,
    /// A window's counts by epoch and origin, where they may be ahead of the node's.
    counts: BTreeMap<(u64, Origin), u32>,
    /// Set while a token bucket has grants.
    debt: Option<Debt>,
}

/// A token bucket's exact history since its first open grant. The replicated history dates all hits
/// of an interval at the first one. It thus assumes too much refill, and would let a burst overdraw
/// the bucket.
#[derive(Debug)]
struct Debt {
    /// When the bucket would be full again without `charges` (GCRA's theoretical arrival time), in
    /// the bucket's ticks.
    tat: u64,
    /// In order of time.
    charges: VecDeque<Charge>,
    /// [`Counters::rebuilds`] at the start. A key reset raises it, and may have voided `tat`.
    rebuilds: u64,
    /// Whether any of the charges is a peer's. If none is, the row needs no raising: it has this
    /// member's own charges already, less their refunds.
    has_remote: bool,
}

/// Hits that a member has charged to a token bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Charge {
    tick: u64,
    hits: u32,
}

impl Debt {
    /// Adds a charge, and returns the new theoretical arrival time. Reports arrive out of order, so
    /// the latest charges are kept sorted and applied again each time.
    fn add(&mut self, plan: &GcraPlan, charge: Charge) -> u64 {
        let position = self.charges.partition_point(|earlier| *earlier < charge);
        self.charges.insert(position, charge);
        // The oldest charges beyond the bound are applied to `tat` for good.
        let excess = self.charges.len().saturating_sub(CHARGES_MAX);
        for old in self.charges.drain(..excess) {
            self.tat = tat_after(plan, self.tat, old);
        }
        self.charges
            .iter()
            .fold(self.tat, |tat, charge| tat_after(plan, tat, *charge))
    }
}

/// The theoretical arrival time after one more charge.
fn tat_after(plan: &GcraPlan, tat: u64, charge: Charge) -> u64 {
    tat.max(charge.tick)
        .saturating_add(u64::from(charge.hits) << plan.tick_shift())
}

impl Recent {
    /// Follows a reload. A debt is in the ticks of its bucket, so it is dropped if its rule is
    /// among the sorted `has_changed`.
    pub(crate) fn renumber(&mut self, renumbering: &Renumbering, has_changed: &[RuleIdx]) {
        renumbering.map(&mut self.keys, |(rule, _)| rule);
        self.queue
            .retain_mut(|(_, (rule, _))| renumbering.apply(rule));
        for ((rule, _), reports) in &mut self.keys {
            if has_changed.binary_search(rule).is_ok() {
                reports.debt = None;
            }
        }
    }

    /// The reports of a key, which are now kept for another [`KEPT_NS`].
    fn touch(&mut self, rule: RuleIdx, key: Key, now: Monotonic) -> &mut Reports {
        let counter = (rule, key);
        let until = now + KEPT_NS;
        let reports = self.keys.entry(counter).or_insert_with(|| {
            self.queue.push_back((until, counter));
            Reports::default()
        });
        reports.until = until;
        reports
    }
}

/// The view of the table, the node and the slots that the protocol gets for one turn.
pub(crate) struct TableBooks<'b, T: ?Sized> {
    pub(crate) pump: &'b mut Pump,
    pub(crate) recent: &'b mut Recent,
    /// The concurrency slots, if this member shares any.
    pub(crate) slots: Option<&'b SlotTable>,
    /// The counter table, the gossip node and the time.
    pub(crate) m: Member<'b, T>,
    /// Whether requests have begun to wait for a slot.
    pub(crate) has_watched: bool,
}

impl<T: Counters + ?Sized> TableBooks<'_, T> {
    /// The rule and key of a counter, which peers name by its limiter. `None` if this member lacks
    /// the rule, or does not share it.
    fn locate(&self, counter: Counter) -> Option<(RuleIdx, Key)> {
        let (name, key) = counter;
        let rule = self.m.node.limiter_named(name)?;
        let plan = self.pump.rules.get(usize::from(rule))?;
        (!plan.is_local()).then_some((rule, key))
    }

    /// The rule's parameters if it is a token bucket; `None` for a window.
    fn bucket(&self, rule: RuleIdx) -> Option<GcraPlan> {
        let rule = self.pump.rules.get(usize::from(rule))?;
        rule.plan.as_bucket().copied()
    }

    /// Passes a key's local hits to the node. Returns whether the key has a row.
    fn absorb(&mut self, rule: RuleIdx, key: Key) -> bool {
        let (used, rows) = export(&self.m, rule, key);
        self.pump.absorb_all(&mut self.m, &rows);
        used.is_some()
    }

    /// Writes all that is known of a key into its row, and gives it one if it has any hits.
    fn refresh(&mut self, rule: RuleIdx, key: Key) {
        let has_row = self.absorb(rule, key);
        // The pump replays a bucket whenever its history changes, and `settle` writes reports
        // straight into its row. So only a key without a row needs a replay here.
        if self.bucket(rule).is_some() {
            if !has_row {
                self.pump.buckets.replay(&mut self.m, rule, key, false);
            }
            return;
        }
        if !has_row {
            // The owner judges by the row, so the key may evict another however few hits it has.
            self.pump.claim_as(&mut self.m, rule, key, true);
        }
        let Member { table, now, .. } = self.m;
        let node = &*self.m.node;
        let Some(reports) = self.recent.keys.get_mut(&(rule, key)) else {
            return;
        };
        // By epoch, the reported hits that gossip has yet to bring. Other reports are dropped.
        let mut ahead = BTreeMap::<u64, u64>::new();
        reports.counts.retain(|&(epoch, origin), count| {
            let lead = count.saturating_sub(node.count_of(origin, rule, key, epoch));
            *ahead.entry(epoch).or_default() += u64::from(lead);
            lead > 0
        });
        for (epoch, lead) in ahead.into_iter().filter(|(_, lead)| *lead > 0) {
            // A row's remote total also has this member's hits from evicted rows (the base), and
            // leaves out the hits that a reset has forgiven.
            let base = u64::from(self.pump.bases.get(rule, epoch, key));
            let total = (node.remote_total(rule, key, epoch) + lead + base)
                .saturating_sub(node.forgiven(rule, key, epoch));
            // The row refuses an epoch that it does not hold, so those reports are of no use.
            if table.publish_remote_or_claim(rule, key, epoch, total, now.cluster) == Publish::Stale
            {
                reports.counts.retain(|(other, _), _| *other != epoch);
            }
        }
    }

    /// Replicates the part of a token bucket's debt that its history does not show, as a
    /// checkpoint. A row that awaits a reset or a clock correction is skipped, since its debt is
    /// wrong. spec: bkt-6
    fn checkpoint(&mut self, rule: RuleIdx, key: Key) {
        let is_stale = self.pump.rewind.is_running() || self.pump.resets.contains(&(rule, key));
        if self.bucket(rule).is_none() || is_stale {
            return;
        }
        let has_row = self.absorb(rule, key);
        if has_row {
            // `true` lets the replay replicate whatever the row owes beyond its history.
            self.pump.buckets.replay(&mut self.m, rule, key, true);
        }
    }

    /// Writes checkpoints for the recently granted keys, so that whichever member owns them next
    /// knows their debts.
    pub(crate) fn checkpoint_all(&mut self) {
        for (rule, key) in Vec::from_iter(self.recent.keys.keys().copied()) {
            self.checkpoint(rule, key);
        }
    }

    /// Drops the reports that gossip has had time to replace, and the oldest ones while there are
    /// more than [`KEYS_MAX`] keys. A bucket gets a checkpoint as its reports go, so that the debt
    /// which they have added to its row is replicated.
    pub(crate) fn expire(&mut self) {
        let now = self.m.now.mono;
        while let Some(&(due, counter @ (rule, key))) = self.recent.queue.front() {
            let is_full = self.recent.keys.len() > KEYS_MAX;
            if due > now && !is_full {
                break;
            }
            self.recent.queue.pop_front();
            let reports = &self.recent.keys[&counter];
            // A key that was touched again, or that still has grants, goes to the back of the
            // queue.
            if !is_full && (reports.until > now || reports.debt.is_some()) {
                self.recent.queue.push_back((now + KEPT_NS, counter));
            } else {
                self.recent.keys.remove(&counter);
                self.checkpoint(rule, key);
            }
        }
    }
}

impl<T: Counters + ?Sized> Books for TableBooks<'_, T> {
    /// The verdict on a claim by all hits that this member knows of, without charging it.
    fn peek(&mut self, claim: &Claim) -> Option<Verdict> {
        let (rule, key) = self.locate(claim.counter)?;
        self.refresh(rule, key);
        let now = self.m.now.cluster;
        let verdict = self.m.table.peek(rule, key, claim.hits, claim.limit, now)?;
        if verdict.outcome == Outcome::Denied {
            // The checkpoint gives the other members this debt, so that they can deny without
            // asking.
            self.checkpoint(rule, key);
        }
        Some(verdict)
    }

    /// This member's counts of a window in the epoch of `at` and in the next. They are 0 for a
    /// token bucket, whose report is its charge.
    fn own_counts(&mut self, counter: Counter, at: ClusterTime) -> [u32; 2] {
        let Some((rule, key)) = self.locate(counter) else {
            return [0; 2];
        };
        self.absorb(rule, key);
        let plan = self.pump.rules[usize::from(rule)].plan;
        if plan.as_window().is_none() {
            return [0; 2];
        }
        let epoch = plan.epoch_of(at);
        // These counts are this member's report. `settle` reads them as consecutive epochs.
        [epoch, epoch + 1].map(|epoch| self.m.node.own_count(rule, key, epoch))
    }

    /// Called before a key's first open grant, and with `false` after its last has ended. A token
    /// bucket keeps a [`Debt`] in between, which starts from the row's debt.
    fn set_granting(&mut self, counter: Counter, is_granting: bool) {
        let Some((rule, key)) = self.locate(counter) else {
            return;
        };
        let Some(plan) = self.bucket(rule) else {
            return;
        };
        let Member { table, now, .. } = self.m;
        let debt = if is_granting {
            // Merging a debt of 0 changes nothing, and returns the row's debt.
            let level = table.merge_level(rule, key, 0, now.cluster);
            Some(Debt {
                tat: plan.ticks(now.cluster) + level.map_or(0, |level| level.debt_ticks),
                charges: VecDeque::new(),
                rebuilds: table.rebuilds(),
                has_remote: false,
            })
        } else {
            None
        };
        self.recent.touch(rule, key, now.mono).debt = debt;
    }

    /// Takes a member's report, and raises the key's row by it.
    fn settle(&mut self, counter: Counter, settled: Settled) {
        let Some((rule, key)) = self.locate(counter) else {
            return;
        };
        let Member { table, now, .. } = self.m;
        // The reporter's clock may be ahead, but the hits have happened.
        let at = settled.at.min(now.cluster);
        if let Some(plan) = self.bucket(rule) {
            let debt = &mut self.recent.touch(rule, key, now.mono).debt;
            // A key reset or a clock step makes the remembered debt meaningless.
            debt.take_if(|debt| debt.rebuilds != table.rebuilds() || self.pump.rewind.is_running());
            if settled.hits == 0 {
                return;
            }
            if let Some(debt) = debt {
                let charge = Charge {
                    tick: plan.ticks(at),
                    hits: settled.hits,
                };
                let tat = debt.add(&plan, charge);
                debt.has_remote |= settled.member != self.m.node.member_id();
                if !debt.has_remote {
                    return;
                }
                let ticks = tat.saturating_sub(plan.ticks(now.cluster));
                table.merge_level(rule, key, ticks, now.cluster);
                // That debt ignores refunds. A replay takes them off once gossip has brought the
                // hits, in 1 to 2 s. The time is a whole second, so a busy key gets few timers.
                if table.has_refunds(rule) {
                    let period = now.cluster.as_nanos() / GOSSIP_NS;
                    let due = ClusterTime::from_nanos((period + 2) * GOSSIP_NS);
                    self.pump.buckets.wake(due, rule, key);
                }
            }
        } else if let Some(origin) = self.m.node.origin_of(settled.member) {
            // A window's report is compared with gossip's count of the same origin, so it is
            // ignored if the node knows no origin for that member.
            let plan = self.pump.rules[usize::from(rule)].plan;
            let counts = &mut self.recent.touch(rule, key, now.mono).counts;
            for (epoch, count) in (plan.epoch_of(settled.at)..u64::MAX).zip(settled.counts) {
                let known = counts.entry((epoch, origin)).or_default();
                *known = count.max(*known);
            }
            self.refresh(rule, key);
        }
    }

    fn is_bucket(&self, counter: Counter) -> bool {
        self.locate(counter)
            .is_some_and(|(rule, _)| self.bucket(rule).is_some())
    }

    /// The least time until the claim's counter has admitted this many more hits.
    fn accrual_ns(&mut self, claim: &Claim, hits: u64) -> u64 {
        let Some((rule, key)) = self.locate(claim.counter) else {
            return 0;
        };
        let Member { table, now, .. } = self.m;
        let peek = |hits| table.peek(rule, key, hits, claim.limit, now.cluster);
        let Some(verdict) = peek(claim.hits) else {
            return 0;
        };
        let plan = &self.pump.rules[usize::from(rule)].plan;
        accrual_ns(plan, &verdict.reading, hits, now.cluster, |hits| {
            peek(hits).map_or(0, |verdict| verdict.retry_after_ns)
        })
    }

    fn has_slots(&self) -> bool {
        self.slots.is_some()
    }

    fn own_slots(&self, id: u64) -> u64 {
        self.slots.map_or(0, |slots| slots.read(id).own)
    }

    /// This member's weight, if it differs from what peers were last sent. The caller sends it.
    fn publish(&mut self, id: u64) -> Option<u32> {
        self.slots?.publish(id)
    }

    /// Whether peers were last sent a weight above 0.
    fn is_published(&self, id: u64) -> bool {
        self.slots.is_some_and(|slots| slots.is_published(id))
    }

    fn published(&self) -> Vec<(u64, u32)> {
        let ids = self.slots.into_iter().flat_map(SlotTable::published_ids);
        ids.map(|id| (id, u32::try_from(self.own_slots(id)).unwrap_or(u32::MAX)))
            .collect()
    }

    /// Stores the peers' weight. False if the slot table has no room for it.
    fn set_remote(&mut self, id: u64, weight: u64) -> bool {
        match self.slots {
            Some(slots) => slots.set_remote(id, weight),
            None => true,
        }
    }

    /// Asks to be told of the next change of this member's weight. False without a slot table.
    fn watch(&mut self, id: u64) -> bool {
        self.has_watched = true;
        let Some(slots) = self.slots else {
            return false;
        };
        slots.watch(id);
        true
    }

    fn remote_ids(&self) -> Vec<u64> {
        self.slots.map_or_else(Vec::new, SlotTable::remote_ids)
    }
}
