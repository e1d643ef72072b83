//! The pump's turn, which announces dirty rows (`outward`), rebuilds the rows of reset keys
//! (`resets`), writes the peers' totals into the table (`inward`), and scrubs a slice of the table.

pub(crate) mod books;
mod inward;
mod outward;
pub(crate) mod reload;
mod renewal;
mod resets;

use std::collections::{BTreeSet, VecDeque};

use gabion_admit::Plan;
use gabion_admit::period::{Periods, Priority};
use gabion_node::limits::FUTURE_EPOCHS_MAX;
use gabion_node::{Effect, Interval, Node, Now};
use gabion_rule::{ClusterTime, Key, RuleIdx};
use gabion_table::{DirtyRow, Loss, SubSpec};

use crate::bases::{Bases, FutureTotals, RowHistory};
use crate::buckets::{Buckets, Member};
use crate::counters::{Counters, LOCAL};
use crate::denials::Exchange;
use crate::grants::Grants;
use crate::limits::{self, Tunables};
use crate::phase::{Backlog, Connection, Phase, Startup};
use crate::rewind::Rewind;
use crate::scrub::Scrub;
use crate::shares::Shares;

/// What one turn did, and when the next one is due.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Turn {
    /// Dirty rows moved into the node.
    pub dirty_rows: usize,
    /// Remote totals moved into the table, or looked at and left in the node.
    pub remote_totals: usize,
    /// Rows in which the scrub found an unannounced count.
    pub found_rows: usize,
    /// Nothing moved.
    pub idle: bool,
    /// Pause before the next turn, nanoseconds; 0 when a budget was used up, or rows still await a
    /// reset or a clock adjustment.
    pub next_turn_ns: u64,
}

/// A pump's statistics since it was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PumpStats {
    /// Rows that were seen for the first time, or that a key had claimed since the last visit.
    pub rows_adopted: u64,
    /// Local counts of a key's earlier rows that were kept as a base.
    pub bases_set: u64,
    /// Bases dropped because the map was full. The key is then undercounted.
    pub bases_refused: u64,
    /// Counts lower than announced in an unchanged row.
    pub shrunk_counts: u64,
    /// Remote totals left in the node, because they were small and no row was free.
    pub remote_left: u64,
    /// Rows claimed for a remote total.
    pub remote_claims: u64,
    /// Claims the table refused.
    pub remote_claims_refused: u64,
    /// Remote totals of an epoch too far ahead for the table, kept until it begins.
    pub early_kept: u64,
    /// Such totals dropped because the set was full. They are published when they next change.
    pub early_refused: u64,
    /// Rows found by the scrub with an unannounced count.
    pub scrub_found: u64,
    /// Whole passes of the scrub.
    pub scrub_passes: u64,
}

impl PumpStats {
    /// Every counter with its stable name.
    pub fn named(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        [
            ("rows_adopted", self.rows_adopted),
            ("bases_set", self.bases_set),
            ("bases_refused", self.bases_refused),
            ("shrunk_counts", self.shrunk_counts),
            ("remote_left", self.remote_left),
            ("remote_claims", self.remote_claims),
            ("remote_claims_refused", self.remote_claims_refused),
            ("early_kept", self.early_kept),
            ("early_refused", self.early_refused),
            ("scrub_found", self.scrub_found),
            ("scrub_passes", self.scrub_passes),
        ]
        .into_iter()
    }
}

/// What the pump needs to know about one rule.
#[derive(Clone, Copy, Debug)]
struct RulePlan {
    /// The rule's algorithm with its parameters, which also divide time into epochs.
    plan: Plan,
    limit: u64,
    /// How many epochs count towards the limit at one time.
    live_epochs: u64,
    /// Whether it is a fixed window that keeps its previous period, for usage exports.
    has_periods: bool,
    /// Decides whose counts are kept when memory is full. Rules above the lowest priority are
    /// *quotas*: long limits, billed rules, and windows whose keys have limits of their own.
    priority: Priority,
    /// The first epoch that is replicated. It is `u64::MAX` for a local rule. It is the next epoch
    /// for a `strict` rule whose member has just taken a new incarnation, since peers have the
    /// current epoch's hits under the old one. spec: pmp-15, rep-25
    shared_from: u64,
    /// Whether a row that is new to the pump may be a copy from the table before a reload, and so
    /// hold announced hits.
    has_copies: bool,
}

impl RulePlan {
    fn of(rule: &SubSpec) -> RulePlan {
        RulePlan {
            plan: rule.plan,
            limit: u64::from(rule.plan.limit()),
            live_epochs: u64::from(rule.plan.live_epochs().max(1)),
            has_periods: Periods::of(&rule.plan).is_some(),
            priority: Priority::of(&rule.plan),
            shared_from: if rule.identity == LOCAL { u64::MAX } else { 0 },
            has_copies: false,
        }
    }

    /// Whether the rule is never replicated.
    fn is_local(&self) -> bool {
        self.shared_from == u64::MAX
    }

    /// Epochs that can still count at `now`, oldest first. Includes the next one, for members
    /// whose clock is ahead.
    fn live(&self, now: ClusterTime) -> std::ops::RangeInclusive<u64> {
        let current = self.plan.epoch_of(now);
        // The ended epochs that still count. A previous period is kept, but does not count.
        let closed = if self.has_periods {
            0
        } else {
            self.live_epochs.saturating_sub(1)
        };
        current.saturating_sub(closed)..=current.saturating_add(1)
    }

    /// Epochs that a row holds: the live ones, and the previous period. spec: use-1
    fn kept(&self, now: ClusterTime) -> std::ops::RangeInclusive<u64> {
        let (oldest, newest) = self.live(now).into_inner();
        oldest.saturating_sub(self.has_periods.into())..=newest
    }
}

/// Calls `f` with each run of keys of one rule, among the first [`limits::PREFETCH_ROWS`].
/// Prefetching takes the keys of one rule at a time.
fn in_runs(counters: impl Iterator<Item = (RuleIdx, Key)>, mut f: impl FnMut(RuleIdx, &[Key])) {
    let mut counters = counters.take(limits::PREFETCH_ROWS).peekable();
    while let Some((rule, key)) = counters.next() {
        let mut keys = [key; limits::PREFETCH_ROWS];
        let mut len = 1;
        while let Some((_, key)) = counters.next_if(|(next_rule, _)| *next_rule == rule) {
            keys[len] = key;
            len += 1;
        }
        f(rule, &keys[..len]);
    }
}

/// How long one pass of the scrub takes. Rows store only the low bits of their epoch, so the scrub
/// must visit each row several times before those bits wrap. spec: pmp-7
fn scrub_period_ns(rules: &[SubSpec], tunables: &Tunables) -> u64 {
    let shortest_ns = rules.iter().map(|rule| rule.plan.epoch_ns()).min();
    let wrap_ns = shortest_ns.map_or(u64::MAX, |ns| ns.saturating_mul(1 << limits::EPOCH_BITS));
    let period_ns = tunables.scrub_period_ns;
    period_ns
        .min(wrap_ns / limits::SCRUB_PASSES_PER_WRAP)
        .max(1)
}

/// Moves counts between one table and one node. Call [`Pump::turn`] in a loop.
#[derive(Debug)]
pub struct Pump {
    /// By the rule's index in the table.
    rules: Vec<RulePlan>,
    /// The least number of members to assume, for the time before peers are known.
    members_hint: u32,
    tunables: Tunables,
    /// Announced local hits that the table no longer holds.
    bases: Bases,
    buckets: Buckets,
    /// Replicates bans and denied keys.
    denials: Exchange,
    /// The pass over the table after a backward clock step, or to replay all token buckets.
    rewind: Rewind,
    /// Keys that were reset and still have their old row.
    resets: BTreeSet<(RuleIdx, Key)>,
    /// The token buckets among `resets` whose reset an earlier pump has already applied.
    repeated_resets: BTreeSet<(RuleIdx, Key)>,
    /// The (rule, epoch) pairs whose lost hits have been reported to the peers.
    marked_losses: BTreeSet<(RuleIdx, u64)>,
    /// How far the member has caught up since its start. It is `Warm` once it has its peers'
    /// counts, or has waited long enough, and `Ready` once it may take traffic.
    startup: Startup,
    /// Whether the scrub has ever passed over a whole table.
    has_read: bool,
    /// Whether the last turn used up its budget of effects.
    has_totals_waiting: bool,
    /// Whether a reload is still copying rows from the old table into this one. The scrub waits for
    /// that.
    is_copying: bool,
    /// [`Counters::rebuilds`] at the first turn. The table can outlive a pump, and this number
    /// tells which resets an earlier pump has applied to it.
    inherited_rebuilds: u64,
    /// The key that each row held at its last visit. It is empty before the first turn.
    seen: RowHistory,
    /// The keys with a total for an epoch that has yet to begin here, as from a peer whose clock is
    /// ahead.
    future_totals: FutureTotals,
    /// The node's effects that are for the driver, until [`Pump::poll_effect`].
    forwarded: VecDeque<Effect>,
    /// The buffer for drained and scrubbed rows, reused between turns.
    rows: Vec<DirtyRow>,
    /// The sleep that [`Pump::choose_pause`] chose last.
    pause_ns: u64,
    /// Whether the last turn has left nothing for the next.
    has_finished: bool,
    /// The size of the cluster, cached for one turn.
    members: Option<u64>,
    scrub: Scrub,
    /// Writes the membership into the table, for the rules under which each member spends only its
    /// share of the limit (`pace: strict`).
    shares: Shares,
    stats: PumpStats,
}

impl Pump {
    /// A pump for the rules of a table, in the table's order. `members_hint`: how many members the
    /// cluster is expected to have at least (0 counts as 1).
    pub fn new(rules: &[SubSpec], members_hint: u32, tunables: Tunables) -> Self {
        Pump {
            rules: rules.iter().map(RulePlan::of).collect(),
            members_hint,
            buckets: Buckets::new(rules, &tunables),
            denials: Exchange::default(),
            rewind: Rewind::default(),
            resets: BTreeSet::new(),
            repeated_resets: BTreeSet::new(),
            marked_losses: BTreeSet::new(),
            startup: Startup::default(),
            has_read: false,
            has_totals_waiting: false,
            is_copying: false,
            inherited_rebuilds: 0,
            bases: Bases::new(tunables.bases_max),
            seen: RowHistory::default(),
            future_totals: FutureTotals::new(tunables.early_max),
            forwarded: VecDeque::with_capacity(limits::HANDED_ON_MAX),
            rows: Vec::with_capacity(tunables.dirty_rows_per_turn),
            pause_ns: tunables.pause_busy_ns,
            has_finished: false,
            members: None,
            scrub: Scrub::new(scrub_period_ns(rules, &tunables)),
            stats: PumpStats::default(),
            shares: Shares::default(),
            tunables,
        }
    }

    /// Makes a new node accept the history of replayed token buckets, by giving it the name under
    /// which each travels, and sets the rules' priorities. The first turn does it too.
    pub fn prepare(&self, node: &mut Node) {
        for (rule, name, series) in self.buckets.names() {
            node.name_bucket(rule, name, series);
        }
        self.set_priorities(node);
    }

    /// One turn. The tunables bound its work, except that pending key resets are all handled at
    /// once, and a change of incarnation scans the whole table. The caller sleeps `next_turn_ns` or
    /// until its socket is readable, whichever comes first, and then turns again.
    ///
    /// Besides the four main steps, a turn restores the bases that an earlier pump has saved, and
    /// starts a rescan if token buckets' rows may disagree with their history. A rescan replays
    /// every row, and shares its pass over the table with the one that follows a backward clock
    /// step. A table `is_superseded` once another pump has taken it over, and this pump then no
    /// longer renews. During a burst, `hurries_ns` is the time until the node can send again.
    pub fn turn<T: Counters + ?Sized>(&mut self, table: &T, node: &mut Node, now: Now) -> Turn {
        let m = &mut Member { table, node, now };
        if !self.seen.ready() {
            self.start(m);
        }
        self.restore_bases(m);
        // Peers *retire* a member that seems to have left, and it then *renews* its identity, which
        // reads every row. Resets are queued first, or a reset key's old debt would be replicated.
        self.queue_resets(m.node, now);
        let may_rebuild = self.may_rebuild();
        if may_rebuild && m.node.is_retired() && !table.is_superseded() {
            self.renew(m);
        }
        self.members = None;
        self.shares.turn(table, m.node, now);
        self.rewind.observe(now, self.scrub.rows_total);
        let is_rescanning = self.rewind.has_rows_left();
        if self.buckets.take_rescan(m.node, is_rescanning) {
            self.rewind.restart(self.scrub.rows_total);
        }
        let begun = self.begin_epochs(m);
        let dirty_rows = self.drain(m);
        self.revisit_returned(m);
        if may_rebuild {
            self.rebuild_reset_rows(m);
        }
        self.follow_clock(m);
        let (remote_totals, more_effects) = self.effects(m);
        self.has_totals_waiting = more_effects;
        let remote_totals = remote_totals + begun;
        let found_rows = self.scrub(m);
        self.has_read |= self.scrub.has_passed();
        let has_marked = self.exchange_losses(m);
        self.expire(now);
        self.buckets.turn(m, self.tunables.effects_per_turn);
        let awaits_resets = !self.resets.is_empty();
        let has_bans = match table.denied_keys() {
            Some(keys) => self.denials.turn(keys, m.node, awaits_resets, now),
            None => false,
        };
        let idle = dirty_rows + remote_totals + found_rows == 0 && !has_bans && !has_marked;
        let has_more = dirty_rows >= self.tunables.dirty_rows_per_turn
            || more_effects
            || (may_rebuild && !self.resets.is_empty())
            || (!self.scrub.has_passed() && !self.is_copying)
            || self.buckets.has_backlog(m.node)
            || self.rewind.is_running()
            || self.rewind.has_rows_left();
        let has_advanced = self.advance_phase(m.node, has_more, now);
        self.choose_pause(m.node, idle);
        let next_turn_ns = match m.node.hurries_ns() {
            _ if has_more || has_advanced || self.scrub.is_behind => 0,
            Some(soon) => self.pause_ns.min(soon.max(limits::PAUSE_BURST_NS)),
            None => self.pause_ns,
        };
        // No long sleep while effects wait for the driver. One may step the clock, which the next
        // turn must see.
        self.has_finished = next_turn_ns > 0 && self.forwarded.is_empty();
        Turn {
            dirty_rows,
            remote_totals,
            found_rows,
            idle,
            next_turn_ns,
        }
    }

    /// Sets up what needs the table, at the first turn.
    fn start<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) {
        self.measure_table(m.table);
        self.buckets.start(m.table, m.now);
        self.prepare(m.node);
        m.table.mark_started(m.now.cluster);
        // If an earlier pump took a new identity, the table's counts belong to that identity.
        self.resume_renewal(m);
        self.inherited_rebuilds = m.table.rebuilds();
    }

    /// Updates the startup phase. Returns whether the new phase releases work that has waited for
    /// it, so that the next turn should follow at once.
    fn advance_phase(&mut self, node: &Node, is_busy: bool, now: Now) -> bool {
        let backlog = Backlog {
            is_reading: !self.has_read,
            is_writing: is_busy || self.buckets.is_behind(),
        };
        let before = self.startup.phase;
        self.startup.observe(node, backlog, now.mono);
        self.buckets.set_phase(self.startup.phase);
        self.startup.phase > before && (self.buckets.has_backlog(node) || !self.resets.is_empty())
    }

    /// Whether rows may be freed and rebuilt from the node. The node must have all counts by then,
    /// and no reload may still be copying rows, since that could bring a freed row back.
    /// spec: ord-13
    fn may_rebuild(&self) -> bool {
        self.startup.phase >= Phase::Warm && !self.is_copying
    }

    /// Chooses the sleep after a turn that has left no work.
    ///
    /// After a turn that moved something the sleep is 1 ms, which keeps the replication lag short.
    /// Each idle turn doubles it, up to 10 ms. A member without peers sleeps for 10 ms. During a
    /// burst, [`Pump::turn`] shortens the sleep to the node's next send round, but to no less than
    /// 0.2 ms.
    ///
    /// Among very many keys some hit is always waiting, so no turn would ever be idle. From 65,536
    /// cells on, a turn therefore also counts as idle, unless it leaves a count that peers need
    /// urgently or meets a key that has used half of its limit.
    ///
    /// The driver can sleep longer still, because requests wake it: see `wake` in
    /// `gabion-pipeline`.
    // defines: pmp-8
    fn choose_pause(&mut self, node: &Node, idle: bool) {
        let is_pressing = std::mem::take(&mut self.buckets.saw_half_used) || node.has_urgent_rows();
        let is_calm = !is_pressing && node.stats().cells >= limits::CALM_FROM_CELLS;
        let Tunables {
            pause_busy_ns,
            pause_idle_max_ns,
            ..
        } = self.tunables;
        // Until the first pass over the table has ended, the sleep does not grow.
        self.pause_ns = if !self.scrub.first_pass_done {
            pause_busy_ns
        } else if idle || is_calm {
            self.pause_ns.saturating_mul(2).clamp(1, pause_idle_max_ns)
        } else if node.peer_count() == 0 {
            // Without peers there is nothing to replicate.
            pause_idle_max_ns
        } else {
            pause_busy_ns
        };
    }

    /// The next effect of the node that the pump does not handle itself. Drain these after each
    /// turn.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        self.forwarded.pop_front()
    }

    /// After a turn, whether the first pass over the table is complete, so that the node has all
    /// local counts. spec: pmp-7
    pub fn has_read_table(&self) -> bool {
        self.has_read
    }

    /// Whether the table lacks token buckets that wait for the node to catch up. spec: bkt-13
    pub fn has_waiting_keys(&self) -> bool {
        self.buckets.has_waiting_keys()
    }

    /// Whether the last turn left totals in the node that the table lacks.
    pub fn has_totals_waiting(&self) -> bool {
        self.has_totals_waiting
    }

    /// Records whether the driver has its socket and its peer set, which readiness depends on.
    pub fn set_connection(&mut self, connection: Connection) {
        self.startup.connection = Some(connection);
    }

    /// Sets whether silent peers are awaited for a minute, and not only for a few seconds, because
    /// they may have yet to learn of this member.
    pub fn expect_late_peers(&mut self, is_expected: bool) {
        self.startup.expects_late_peers = is_expected;
    }

    /// How far the member has caught up, as of the last turn.
    pub fn phase(&self) -> Phase {
        self.startup.phase
    }

    /// Whether the member has reached [`Phase::Warm`], and has since written all of the node's
    /// counts to the table.
    pub fn is_warm(&self) -> bool {
        self.startup.has_written
    }

    /// Whether a key that is reset now gets its new row in the next turn.
    pub fn takes_resets(&self) -> bool {
        self.may_rebuild()
    }

    /// How long the driver may go without a turn if no request comes. It is 0 while the pump or the
    /// node has work left. spec: pmp-18
    pub fn longest_rest_ns(&self, node: &Node, grants: &Grants, now: Now) -> u64 {
        // A *rest* is a long sleep until the next request. Its timer is too coarse for sending.
        let is_sending = node.has_urgent_rows() || !node.is_drained();
        let is_settled = self.has_finished
            && matches!(self.startup.phase, Phase::Ready(_))
            && !self.is_copying
            && self.future_totals.next_rule(0).is_none();
        if is_sending || !is_settled {
            return 0;
        }
        let replay_ns = self.buckets.next_timer().nanos_since(now.cluster);
        replay_ns.min(grants.longest_rest_ns())
    }

    /// Counters since the start.
    pub fn stats(&self) -> PumpStats {
        self.stats
    }

    /// Bases held now (bounded by `Tunables::bases_max`), without those of replayed token buckets.
    pub fn bases(&self) -> usize {
        self.bases.len()
    }

    /// Reads the number of lines to scrub, and which rules share them.
    fn measure_table<T: Counters + ?Sized>(&mut self, table: &T) {
        for (rule, plan) in (0..=RuleIdx::MAX).zip(&mut self.rules) {
            plan.priority = table.priority(rule).unwrap_or(plan.priority);
            let (pool, lines) = table.pool(rule);
            // Rules that share a pool of lines count it once, at its first rule.
            let rows = if pool == rule { lines } else { 0 };
            self.scrub.rows_total = self.scrub.rows_total.saturating_add(rows);
            self.seen.push_rule(pool);
        }
    }

    /// Visits the rows of the keys for which a peer or a state file has *returned* a higher count
    /// of this member than the node had. An earlier pump announced those hits. The row may lack
    /// them, for example if they were counted in a table that a reload has replaced, and they then
    /// become a base. spec: pmp-12
    fn revisit_returned<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) {
        for (rule, key) in m.node.take_returned_keys() {
            let (_, rows) = resets::export(m, rule, key);
            // Another pump may have taken over during the read, so this is checked after it.
            // spec: pmp-17
            if !m.table.is_superseded() {
                self.absorb_all(m, &rows);
            }
        }
    }

    /// Rebuilds a slice of the rows from the node, after a backward clock step or when token
    /// buckets need a rescan. spec: pmp-14
    fn follow_clock<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) {
        let Member { table, now, .. } = *m;
        let Some((lines, by_ns)) = self.rewind.take(self.tunables.scrub_rows_per_turn) else {
            return;
        };
        table.rewind(lines, by_ns, now.cluster, &mut |rule, key| {
            let plan = self.rules.get(usize::from(rule)).map(|rule| rule.plan);
            // A token bucket is replayed from its history.
            let Some(plan) = plan.filter(|plan| plan.as_bucket().is_none()) else {
                // A debt that was carried over a change of rate is dated by the old clock.
                if by_ns > 0 {
                    self.buckets.forget_carried(rule, key);
                }
                self.buckets.replay(m, rule, key, false);
                // Checkpoints were held back while the member started. Announcing the row writes
                // them.
                if self.buckets.owes_checkpoints {
                    let (_, rows) = resets::export(m, rule, key);
                    self.absorb_all(m, &rows);
                }
                return;
            };
            // The table has cleared a window that was ahead of the clock. The hits announced for it
            // become bases, and those of epochs that are now in the future wait until these begin.
            let current = plan.epoch_of(now.cluster);
            let oldest = *self.rules[usize::from(rule)].kept(now.cluster).start();
            for epoch in oldest..=current + FUTURE_EPOCHS_MAX {
                let own = m.node.own_count(rule, key, epoch);
                if own > 0 {
                    self.bases.set(rule, epoch, key, own);
                }
                if epoch > current && (own > 0 || m.node.remote_total(rule, key, epoch) > 0) {
                    self.future_totals.keep(rule, epoch, key);
                }
            }
            // Gives the key a row again, filled from the node's counts.
            self.claim(m, rule, key);
        });
    }

    /// Visits the rows that are due. Returns how many held unannounced counts. spec: pmp-7
    fn scrub<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) -> usize {
        let Member { table, now, .. } = *m;
        let due = self.scrub.due(now.mono, self.tunables.scrub_rows_per_turn);
        if due == 0 || self.is_copying {
            return 0;
        }
        let mut rows = std::mem::take(&mut self.rows);
        rows.clear();
        let mut cursor = self.scrub.cursor;
        table.scrub(&mut cursor, due, now.cluster, &mut |row| rows.push(row));
        self.scrub.cursor = cursor;
        let found = self.absorb_all(m, &rows);
        self.rows = rows;
        self.stats.scrub_found += u64::try_from(found).unwrap_or(u64::MAX);
        let is_first = !self.scrub.first_pass_done;
        self.stats.scrub_passes += self.scrub.advance(due);
        // Every row that a reload copied has now been seen, so a new row starts from zero.
        if is_first && self.scrub.first_pass_done {
            for rule in &mut self.rules {
                rule.has_copies = false;
            }
        }
        found
    }

    /// Gives the node each rule's priority, which decides whose counts it keeps when it is full.
    fn set_priorities(&self, node: &mut Node) {
        for (rule, plan) in (0..=RuleIdx::MAX).zip(&self.rules) {
            node.set_priority(rule, plan.priority);
        }
    }

    /// Records lost counts, so that a usage report can say that it is incomplete.
    ///
    /// If the node has had to drop counts of an epoch, the table is told. If hits of a quota with
    /// billing periods are lost at every member, the peers are told too, through a count on a
    /// reserved key (the *loss mark*).
    ///
    /// Returns whether it has counted such a mark, which is a change to be saved.
    /// spec: use-4, use-6
    fn exchange_losses<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) -> bool {
        let Member { table, now, .. } = *m;
        while let Some((rule, epoch)) = m.node.take_lost_epoch() {
            let Some(rule_plan) = self.rules.get(usize::from(rule)) else {
                continue;
            };
            // The node files a token bucket by interval, which is not an epoch of the table.
            let epoch = Interval::of(epoch).map_or(epoch, |_| rule_plan.plan.epoch_of(now.cluster));
            table.note_loss(rule, Loss::Everywhere, epoch, now.cluster);
        }
        let mut has_marked = false;
        table.each_loss(&mut |rule, loss, epoch| {
            let Some(plan) = self.rules.get(usize::from(rule)) else {
                return;
            };
            // Only such a rule's losses go to the peers. `Loss::Everywhere` means that a member has
            // dropped its own hits, so that no peer has them either.
            let is_billed = plan.priority.is_quota() && plan.has_periods && !plan.is_local();
            let kept = plan.kept(now.cluster);
            if loss != Loss::Everywhere || !is_billed || !kept.contains(&epoch) {
                return;
            }
            // Each epoch is marked once. The rule's expired epochs are forgotten at the same time.
            if self.marked_losses.insert((rule, epoch)) {
                self.marked_losses
                    .retain(|(other, epoch)| *other != rule || kept.contains(epoch));
                m.node.mark_loss(rule, epoch, now);
                has_marked = true;
            }
        });
        has_marked
    }

    /// Drops the bases of epochs that no longer count.
    fn expire(&mut self, now: Now) {
        let oldest_kept = |rule| {
            // One epoch more than is live, for members whose clock is behind.
            let live = self.rules[usize::from(rule)].live(now.cluster);
            live.start().saturating_sub(1)
        };
        self.bases
            .expire_all(oldest_kept, self.tunables.dirty_rows_per_turn);
    }
}
