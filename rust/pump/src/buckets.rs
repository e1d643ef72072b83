//! Moves token buckets between the counter table and the gossip node.
//!
//! A plain total cannot give a bucket's debt, which depends on when the hits came. So members
//! replicate a *history*: each member's hits per key and interval, with the time of the first.
//! Intervals expire, so a *checkpoint* records a lower bound on the debt at the end of an interval.
//! spec: bkt-3, bkt-4, bkt-5
//!
//! Replicated counts only grow, so refunds are counted under a derived key, and a replay subtracts
//! them.

mod carried;
mod history;
mod lone;

use std::collections::{BTreeMap, BTreeSet};

use gabion_admit::GcraPlan;
use gabion_node::{Interval, Node, Now, Record, Renumbering};
use gabion_rule::{ClusterTime, Key, RuleIdx};
use gabion_table::{DirtyRow, SubSpec};

use crate::bases::Bases;
use crate::counters::{Counters, LOCAL};
use crate::limits::Tunables;
use crate::phase::Phase;
use crate::rates::{Rates, is_marker};
use crate::replay::{Entry, Refill, Replay, rate_code};
use carried::Carried;
use lone::Raised;

/// The table, node and time that one step works on.
pub(crate) struct Member<'m, T: ?Sized> {
    pub(crate) table: &'m T,
    pub(crate) node: &'m mut Node,
    pub(crate) now: Now,
}

/// The settings of one token bucket rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Bucket {
    /// The bucket's rate and burst, and the conversion between time and ticks.
    plan: GcraPlan,
    /// The width and rate of the intervals that this member writes.
    series: Interval,
    /// Wider intervals for checkpoints, if a debt can outlast the intervals of `series`.
    /// spec: bkt-11
    long: Option<Interval>,
}

impl Bucket {
    /// `None` unless the rule is a token bucket that members share.
    fn of(spec: &SubSpec) -> Option<Bucket> {
        let plan = *spec.plan.as_bucket()?;
        if spec.identity == LOCAL {
            return None;
        }
        // `series` is only a pattern. `series.at(time)` gives the actual interval around a time.
        let series = Interval {
            start: ClusterTime::ZERO,
            width_ns: plan.in_intervals().epoch_ns(),
            rate: rate_code(&plan),
        };
        let long = plan
            .long_interval_ns()
            .map(|width_ns| Interval { width_ns, ..series });
        Some(Bucket { plan, series, long })
    }

    /// This member's rate, in the widest intervals that it writes.
    fn widest(&self) -> Interval {
        self.long.unwrap_or(self.series)
    }

    /// By how much a row may differ from its history before it gets a checkpoint: 1% of the burst,
    /// and at least an eighth of a hit. spec: bkt-6
    fn tolerance_ticks(&self) -> u64 {
        let plan = &self.plan;
        // The *depth* is the burst in ticks. A request can bring a lower burst than the rule's, and
        // the plan's `epoch_ns` is then the refill time of the smallest such burst.
        let least_depth = plan.depth_ticks().min(plan.ticks_in(plan.epoch_ns()));
        (least_depth / 100).max((1 << plan.tick_shift()) / 8)
    }

    /// Prepares a replay at `now`. `refill` says which rate applied at each earlier time.
    fn replay<'p>(&'p self, refill: &'p Refill, now: ClusterTime) -> Replay<'p> {
        Replay {
            plan: &self.plan,
            series: self.series,
            refill,
            now,
        }
    }
}

/// Says which replays must wait while a starting member has only part of the history.
///
/// Part of a history can show too much debt, because it lacks a reset, a refund or the marker of a
/// faster rate. nginx's saved state can also be older than its table. For example, under `rate:
/// 1r/s, burst: 100`, a key spends 80 tokens, a member saves its state, and the key is reset. If
/// that member restarts 10 s later, its file alone shows a debt of 70, although the bucket is full.
/// So it replays the key only after its peers have sent the reset.
///
/// - While the member waits for its peers' first answers, it leaves alone the rows of a table that
///   it has inherited from an earlier pump. They lack peers' new hits meanwhile.
/// - Up to 65,536 keys without a row, and the checkpoints that renew old debts, wait until the
///   member is *warm*: it has its peers' counts, or has waited long enough.
///
/// All are replayed afterwards. If a marker arrives late, the rows whose debt came from a replay
/// without it are lowered.
///
/// On a member without saved state, a key that gets hits while counts are arriving can still owe
/// too much until it has refilled, by at most what the missing rates added. Suppose that the rate
/// above rises to `4r/s` right after the 80 hits, so that the key owes 40 after 10 s. A member that
/// has the hits but not yet the marker could compute up to 70, and the difference is (4 - 1) x 10.
// defines: bkt-13
#[derive(Debug, Default)]
struct CatchUp {
    /// How far the member has come: `Meeting` while it waits for its peers' first answers,
    /// `Transferring` while counts arrive, and then `Warm`.
    phase: Phase,
    /// The table has rows from an earlier pump, which can be newer than the saved state.
    has_inherited: bool,
    /// An earlier pump may have freed rows for a reset that the saved state lacks.
    had_resets: bool,
}

impl CatchUp {
    fn new<T: Counters + ?Sized>(table: &T) -> Self {
        CatchUp {
            phase: Phase::default(),
            has_inherited: table.has_rows(),
            // The table records the number of its last rebuild of reset keys, and 0 before any.
            had_resets: table.rebuilds() > 0,
        }
    }

    /// Whether the member still waits for the counts in its state file.
    fn is_loading(&self, node: &Node) -> bool {
        self.phase < Phase::Warm && node.is_restoring()
    }

    /// Whether existing rows must be left alone. They wait only until the peers have answered, and
    /// not for a long transfer of all counts. They would lack peers' new hits for all that time,
    /// and peers send their resets ahead of the counts.
    fn holds_rows(&self, node: &Node) -> bool {
        self.is_loading(node) || self.has_inherited && self.phase == Phase::Meeting
    }

    /// Whether keys without a row should wait. They wait only if more of their history can come,
    /// from the state file or from a peer, or if the state file may lack a reset.
    fn holds_keys(&self, node: &Node) -> bool {
        let may_lack_some = node.is_restoring() || self.had_resets || node.stats().peers_up > 0;
        self.phase < Phase::Warm && may_lack_some
    }
}

/// The pump's state for all token buckets.
#[derive(Debug)]
pub(crate) struct Buckets {
    /// The token buckets that members share.
    rules: BTreeMap<RuleIdx, Bucket>,
    /// Local hits of a key's earlier rows, by the start of their interval.
    bases: Bases<ClusterTime>,
    /// Keys to replay again, each at its time. Keys that do not fit are left to the scrub.
    timers: BTreeSet<(ClusterTime, RuleIdx, Key)>,
    /// The most entries in `timers`, and also in `waiting`.
    timers_max: usize,
    /// Keys without a row that wait for their whole history; at most `timers_max`.
    waiting: BTreeSet<(RuleIdx, Key)>,
    catch_up: CatchUp,
    /// When each rule's rate changed, according to the markers.
    rates: Rates,
    /// The records of the key being replayed. The buffer is reused between keys.
    history: Vec<Entry>,
    /// That key's refunds, which have already been subtracted from `history`.
    refunds: Vec<Entry>,
    /// The debts that would expire too early after a change to a lower rate.
    carried: Carried,
    /// The keys whose rows a replay has raised lately, so that their next local hit needs a replay.
    raised: Raised,
    /// The rules, of any algorithm, that have refunds.
    refunded: BTreeSet<RuleIdx>,
    /// Whether rows may differ from their history until a *rescan* has replayed all of them.
    needs_rescan: bool,
    /// Whether the rescan must also write checkpoints, which waited for the whole history.
    pub(crate) owes_checkpoints: bool,
    /// Whether this run of the pump has met a key, of any algorithm, that has used half of its
    /// limit. The pump then keeps its pauses short.
    pub(crate) saw_half_used: bool,
}

impl Buckets {
    pub(crate) fn new(specs: &[SubSpec], tunables: &Tunables) -> Self {
        Buckets {
            rules: (0..=RuleIdx::MAX)
                .zip(specs)
                .filter_map(|(rule, spec)| Some((rule, Bucket::of(spec)?)))
                .collect(),
            bases: Bases::new(tunables.bases_max),
            timers: BTreeSet::new(),
            timers_max: tunables.early_max,
            waiting: BTreeSet::new(),
            history: Vec::new(),
            refunds: Vec::new(),
            carried: Carried::new(tunables.early_max),
            raised: Raised::NONE,
            refunded: BTreeSet::new(),
            needs_rescan: false,
            owes_checkpoints: false,
            catch_up: CatchUp::default(),
            saw_half_used: false,
            rates: Rates::default(),
        }
    }

    /// Notes what the table already holds, and the time, at the pump's first turn.
    pub(crate) fn start<T: Counters + ?Sized>(&mut self, table: &T, now: Now) {
        self.catch_up = CatchUp::new(table);
        self.rates.start(now);
    }

    /// The time of the pump's first turn.
    pub(crate) fn started_at(&self, now: Now) -> ClusterTime {
        self.rates.started_at(now)
    }

    /// Drops all bases, when the member continues under a new incarnation. Its earlier hits then
    /// count as a peer's hits.
    pub(crate) fn forget_bases(&mut self, tunables: &Tunables) {
        self.bases = Bases::new(tunables.bases_max);
    }

    /// Drops what a key has carried over a change of rate, after a reset or a clock step.
    pub(crate) fn forget_carried(&mut self, rule: RuleIdx, key: Key) {
        self.carried.remove(rule, key);
    }

    pub(crate) fn set_phase(&mut self, phase: Phase) {
        self.catch_up.phase = phase;
    }

    /// The arguments of [`Node::name_bucket`] for each rule: its index, its lineage, which names
    /// its history on the wire, and the width and rate of its intervals.
    pub(crate) fn names(&self) -> impl Iterator<Item = (RuleIdx, u64, Interval)> + '_ {
        let all = self.rules.iter();
        all.map(|(rule, bucket)| (*rule, bucket.plan.lineage(), bucket.series))
    }

    /// Takes the rules and capacities of `new`. A carried debt is in its bucket's ticks, so it
    /// stays only if the bucket is unchanged. A base belongs to an interval, so it stays if the
    /// width and rate of the intervals are unchanged.
    pub(crate) fn reload(&mut self, new: Buckets, renumbering: &Renumbering, now: Now) {
        let mut old = std::mem::replace(&mut self.rules, new.rules);
        renumbering.map(&mut old, |rule| rule);
        let mut changed = Vec::new();
        let mut unchanged = BTreeSet::new();
        let mut same_intervals = BTreeSet::new();
        for (&rule, bucket) in &self.rules {
            let before = old.get(&rule);
            if before == Some(bucket) {
                unchanged.insert(rule);
            } else {
                changed.push(rule);
            }
            if before.is_some_and(|before| before.series == bucket.series) {
                same_intervals.insert(rule);
            }
        }
        self.rates.reload(renumbering, &changed, now);
        self.carried
            .renumber(renumbering, |rule| unchanged.contains(&rule));
        self.bases.renumber(
            renumbering,
            |rule| same_intervals.contains(&rule),
            new.bases.max(),
        );
        self.timers_max = new.timers_max;
        renumbering.set(&mut self.timers, |(_, rule, _)| rule);
        renumbering.set(&mut self.waiting, |(rule, _)| rule);
        renumbering.set(&mut self.refunded, |rule| rule);
    }

    /// The rules, of any algorithm, that have refunds.
    pub(crate) fn refunded(&self) -> impl Iterator<Item = RuleIdx> + '_ {
        self.refunded.iter().copied()
    }

    /// Notes that a rule has refunds. Some may have arrived before this was known, and replays will
    /// have ignored those, so a bucket's first refund causes a rescan. spec: bud-6
    pub(crate) fn expect_refunds(&mut self, rule: RuleIdx) {
        let is_new = self.refunded.insert(rule);
        self.needs_rescan |= is_new && self.rules.contains_key(&rule);
    }

    pub(crate) fn has_refunds(&self, rule: RuleIdx) -> bool {
        self.refunded.contains(&rule)
    }

    /// Announces a row's local hits, and returns whether any were new to the node. `claimed` means
    /// that the row started from zero since the last visit. spec: pmp-2, pmp-12
    ///
    /// For each interval of the row, `known` is the count that the node already has from this
    /// member. The new count is the base plus the row's hits, and `raised` records whether any
    /// count rose. An interval that is older than the `Interval::LIVE` intervals of a history is
    /// skipped. New refunds are sent urgently (`hurry_refund`), since a late refund denies a client
    /// that is within its limit.
    ///
    /// If the key has refunds, its debt is also computed before the new hits are recorded, so that
    /// `add_to_refunded_debt` can check that they have added to it.
    pub(crate) fn absorb<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        row: &DirtyRow,
        claimed: bool,
    ) -> bool {
        let DirtyRow { rule, key, .. } = *row;
        let now = m.now.cluster;
        let Some(&Bucket { series, .. }) = self.rules.get(&rule) else {
            return false;
        };
        // A seed is no real key's row. It only carries a debt over a change of tier.
        if self.absorb_seed(m, row) {
            return true;
        }
        let mut raised = false;
        let mut rebased = false;
        let refunded_debt = self.refunded_debt(m, rule, key);
        let mut new_hits = 0;
        for (first_at, hits) in row.intervals() {
            let interval = series.at(first_at);
            if interval.after(Interval::LIVE) <= now {
                continue;
            }
            let own = m.node.own_hits(rule, key, interval);
            let (known, known_first_at) = own.unwrap_or((0, first_at));
            let mut base = self.bases.get(rule, interval.start, key);
            // The base is the announced hits that this row lacks. A new row lacks all of them.
            let least = if claimed {
                known
            } else {
                known.saturating_sub(hits)
            };
            if least > base && self.bases.set(rule, interval.start, key, least) {
                base = least;
                rebased = true;
            }
            // The node may have evicted its record of when the base's hits came. They are then
            // dated at the start of the interval, which can forgive debt but invents none.
            let first_at = if base > 0 && known == 0 {
                interval.start
            } else {
                first_at.min(known_first_at)
            };
            let hits = base.saturating_add(hits);
            new_hits += u64::from(hits.saturating_sub(known));
            let record = Record::Hits { hits, first_at };
            raised |= m.node.record(rule, key, interval, record, m.now);
            if raised && m.table.has_refunds(rule) {
                m.node.hurry_refund(rule, key, interval.epoch());
            }
        }
        if raised && let Some(before) = refunded_debt {
            self.add_to_refunded_debt(m, rule, key, before, new_hits);
        }
        self.rebase_current(m, row, series.at(now));
        if rebased && m.table.has_refunds(rule) {
            // Before the base was set, a replay may have mistaken this row's new refunds for ones
            // that were announced already, so the key is replayed again.
            self.replay(m, rule, key, false);
        }
        raised
    }

    /// If a row has no hits in the `current` interval, any announced ones are from an earlier row,
    /// or precede a change of rate. They become the base for the row's next hits.
    fn rebase_current<T: Counters + ?Sized>(
        &mut self,
        m: &Member<'_, T>,
        row: &DirtyRow,
        current: Interval,
    ) {
        let has_hits = row.intervals().any(|(at, _)| current.at(at) == current);
        if !has_hits && let Some((known, _)) = m.node.own_hits(row.rule, row.key, current) {
            self.bases.set(row.rule, current.start, row.key, known);
        }
    }

    /// Returns the current interval and its base for a key that was reset, so that the caller can
    /// save them. The interval is given as its epoch. If its `rows` have no local hits in that
    /// interval, all announced hits become the base.
    pub(crate) fn rebase<T: ?Sized>(
        &mut self,
        m: &Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        rows: &[DirtyRow],
    ) -> Option<(u64, u32)> {
        let interval = self.rules.get(&rule)?.series.at(m.now.cluster);
        let holds_own = rows
            .iter()
            .flat_map(DirtyRow::intervals)
            .any(|(at, _)| interval.at(at) == interval);
        if !holds_own && let Some((known, _)) = m.node.own_hits(rule, key, interval) {
            self.bases.set(rule, interval.start, key, known);
        }
        Some((interval.epoch(), self.bases.get(rule, interval.start, key)))
    }

    /// Restores an earlier pump's base, if its interval has this pump's width and rate.
    pub(crate) fn restore_base(&mut self, rule: RuleIdx, key: Key, interval: Interval, count: u32) {
        let is_ours = self
            .rules
            .get(&rule)
            .is_some_and(|bucket| bucket.series.at(interval.start) == interval);
        if is_ours && count > self.bases.get(rule, interval.start, key) {
            self.bases.set(rule, interval.start, key, count);
        }
    }

    /// Whether a key's `rows` hold local hits that a reset has forgiven. That shows as more
    /// announced hits in some interval than the history still counts there.
    pub(crate) fn holds_forgiven<T: ?Sized>(
        &self,
        m: &Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        rows: &[DirtyRow],
    ) -> bool {
        let Some(bucket) = self.rules.get(&rule) else {
            return false;
        };
        let rows = rows.iter().filter(|row| row.is_bucket());
        rows.flat_map(DirtyRow::intervals).any(|(at, _)| {
            let interval = bucket.series.at(at);
            let mut excess = self.announced(m, rule, key, at);
            m.node
                .each_record(rule, key, &mut |other, record| match record {
                    Record::Hits { hits, .. } if other == interval => {
                        excess = excess.saturating_sub(hits)
                    }
                    _ => {}
                });
            excess > 0 && interval.after(Interval::LIVE) > m.now.cluster
        })
    }

    /// All hits in a key's history, without any refill.
    pub(crate) fn recorded_hits(node: &Node, rule: RuleIdx, key: Key) -> u64 {
        let mut sum = 0;
        node.each_record(rule, key, &mut |_, record| {
            if let Record::Hits { hits, .. } = record {
                sum += u64::from(hits);
            }
        });
        sum
    }

    /// The hits that a key owes by its history.
    pub(crate) fn owed<T: ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
    ) -> Option<u64> {
        let bucket = *self.rules.get(&rule)?;
        let debt = self.debt(m, &bucket, rule, key);
        Some(debt.ticks.div_ceil(1 << bucket.plan.tick_shift()))
    }

    /// Lowers or raises a row to the debt that its history gives. This can undo the debt of a hit
    /// that a request charges at the same moment. That hit stays in the row's local count, and is
    /// charged again when the count is announced.
    pub(crate) fn set_level<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
    ) {
        let Some(&bucket) = self.rules.get(&rule) else {
            return;
        };
        let ticks = self.debt(m, &bucket, rule, key).ticks;
        let announced = |key, at| self.announced(m, rule, key, at);
        m.table
            .lower_level(rule, key, ticks, &announced, m.now.cluster);
        self.raised.insert(key);
        self.replay(m, rule, key, false);
    }

    /// Raises a row to the debt that its history gives. With `own_row`, which means that the row's
    /// local hits were just announced and its debt is current, any further debt in the row is
    /// replicated as a checkpoint. Without it, refunds in the history can also lower the row.
    pub(crate) fn replay<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        own_row: bool,
    ) {
        let may_lower = !own_row;
        if m.table.has_refunds(rule) {
            self.expect_refunds(rule);
            // Refunds are counted under a derived key, which looks like any other. In case this is
            // such a key, the key that it would belong to is replayed too.
            self.replay_key(m, rule, key.refunded(), false, may_lower);
        }
        self.replay_key(m, rule, key, own_row, may_lower);
    }

    /// How many of the hits that a key's row holds for the interval at `at` are announced. The
    /// table needs this to keep the others when it changes the row's debt. All hits of an expired
    /// interval count as announced.
    fn announced<T: ?Sized>(
        &self,
        m: &Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        at: ClusterTime,
    ) -> u32 {
        let interval = self.rules[&rule].series.at(at);
        if interval.after(Interval::LIVE) <= m.now.cluster {
            return u32::MAX;
        }
        let (known, _) = m.node.own_hits(rule, key, interval).unwrap_or_default();
        known.saturating_sub(self.bases.get(rule, interval.start, key))
    }

    /// Replays a key whose history a peer has changed. A key without a row waits until this member
    /// has caught up, unless too many keys wait already. A marker never waits, since it has no
    /// debt, and other keys' replays depend on it.
    pub(crate) fn receive<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
    ) {
        let is_early = self.catch_up.holds_keys(m.node) && !is_marker(key);
        if is_early && !has_row(m, rule, key) && self.hold(rule, key) {
            return;
        }
        self.replay(m, rule, key, false);
    }

    /// Adds a key to those that wait, and returns false if they are too many.
    fn hold(&mut self, rule: RuleIdx, key: Key) -> bool {
        let has_room = self.waiting.len() < self.timers_max;
        if has_room {
            self.waiting.insert((rule, key));
        }
        has_room
    }

    /// Returns whether a key's replay must wait for its whole history. Saved counts can bring hits
    /// before the refunds that cancel them, so a rule with refunds also waits for those. A key with
    /// a row is left to the next rescan, and any other joins `waiting`. spec: bud-7
    ///
    /// A key without a row waits here only while the state file is loading, and only if `waiting`
    /// has room. Otherwise it is replayed at once, and the rescan replays it again.
    fn postpone<T: Counters + ?Sized>(
        &mut self,
        m: &Member<'_, T>,
        rule: RuleIdx,
        key: Key,
    ) -> bool {
        if !(self.catch_up.holds_rows(m.node) || m.node.is_restoring() && self.has_refunds(rule)) {
            return false;
        }
        self.needs_rescan = true;
        self.owes_checkpoints = true;
        if has_row(m, rule, key) {
            true
        } else if self.catch_up.is_loading(m.node) {
            self.hold(rule, key)
        } else {
            false
        }
    }

    /// A rescan waits for the state file, and for as long as rows must be left alone.
    fn is_rescan_due(&self, node: &Node) -> bool {
        self.needs_rescan && !node.is_restoring() && !self.catch_up.holds_rows(node)
    }

    /// Returns whether a pass over all rows must start now. `is_running` says that a pass is under
    /// way.
    pub(crate) fn take_rescan(&mut self, node: &Node, is_running: bool) -> bool {
        // The last pass has ended, so every row follows its history. The rates by which rows were
        // replayed before a late marker are no longer needed.
        if !self.needs_rescan && !is_running {
            self.owes_checkpoints = false;
            self.rates.forget_outdated();
        }
        let is_due = self.is_rescan_due(node);
        if is_due {
            self.needs_rescan = false;
        }
        is_due
    }

    /// Whether keys without a row wait for their replay.
    pub(crate) fn has_waiting_keys(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether the table lacks some of the history that the node has.
    pub(crate) fn is_behind(&self) -> bool {
        self.needs_rescan || self.has_waiting_keys()
    }

    /// Whether replays are due that no turn has begun.
    pub(crate) fn has_backlog(&self, node: &Node) -> bool {
        self.is_rescan_due(node) || self.has_waiting_keys() && !self.catch_up.holds_keys(node)
    }

    /// Sets a timer to replay a key again at this time.
    pub(crate) fn wake(&mut self, at: ClusterTime, rule: RuleIdx, key: Key) {
        if self.timers.len() < self.timers_max {
            self.timers.insert((at, rule, key));
        }
    }

    /// When a key is next replayed. It is `ZERO` while keys wait for the member to catch up, since
    /// any turn may release the waiting keys.
    pub(crate) fn next_timer(&self) -> ClusterTime {
        if self.has_waiting_keys() {
            return ClusterTime::ZERO;
        }
        self.timers.first().map_or(ClusterTime::MAX, |(at, ..)| *at)
    }

    /// Replays at most `budget` waiting keys and as many whose timers are due. Drops expired bases.
    pub(crate) fn turn<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>, budget: usize) {
        let now = m.now.cluster;
        self.carried.expire(now);
        if !self.catch_up.holds_keys(m.node) {
            for _ in 0..budget {
                let Some((rule, key)) = self.waiting.pop_first() else {
                    break;
                };
                self.replay(m, rule, key, false);
            }
        }
        for _ in 0..budget {
            let Some(&(at, rule, key)) = self.timers.first() else {
                break;
            };
            if at > now {
                break;
            }
            self.timers.pop_first();
            self.replay(m, rule, key, false);
        }
        // A row holds the hits of two intervals, so bases of intervals that began more than three
        // interval widths ago are dropped.
        let oldest = |rule| now.saturating_sub(3 * self.rules[&rule].series.width_ns);
        self.bases.expire_all(oldest, budget);
    }
}

/// The length of this many intervals of `series`.
fn length_ns(series: Interval, intervals: u32) -> u64 {
    series.width_ns.saturating_mul(intervals.into())
}

/// Merging a debt of 0 changes nothing and claims no row, so it serves as a read.
fn has_row<T: Counters + ?Sized>(m: &Member<'_, T>, rule: RuleIdx, key: Key) -> bool {
    m.table.merge_level(rule, key, 0, m.now.cluster).is_some()
}
