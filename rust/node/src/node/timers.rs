//! The node's periodic work, and the computation of its next deadline.
//!
//! A tick publishes due rows, runs link and repair timers, adjusts the clock and expires epochs.
//! Once a second it also runs upkeep. At [`Node::next_deadline`], a tick followed by
//! `poll_transmit` until `None` clears that deadline, so a caller that waits for it neither spins
//! nor runs late.

use crate::api::{Effect, Note};
use crate::chore::Chore;
use crate::context::is_future;
use crate::limits::{MS, SECOND};
use crate::membership::link::Link;
use crate::node::Node;
use crate::repair::Repairer;

/// Cells of dropped shelves freed per call, which bounds the time that one call takes.
const CELLS_PER_CALL: usize = 4_096;
/// The interval of upkeep: warnings, relays, compaction and gauges.
const UPKEEP_EVERY_NS: u64 = SECOND;
/// A shift this large between cluster time and monotonic time is treated as a clock step.
const CLOCK_SET_NS: u64 = 50 * MS;
/// The shortest and longest interval between checks for expired epochs.
const EXPIRE_MIN_NS: u64 = 50 * MS;
const EXPIRE_MAX_NS: u64 = SECOND;

/// When the node's periodic work is next due; initially at once.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    expire: Chore,
    upkeep: Chore,
    /// Cluster time minus monotonic time at the last expiry check.
    clock_base: u64,
    /// Whether dropped shelves may still hold memory.
    reclaiming: bool,
}

impl Timers {
    pub(crate) fn run_upkeep_at(&mut self, due_ns: u64) {
        self.upkeep = Chore::at(due_ns);
    }

    pub(crate) fn expire_now(&mut self) {
        self.expire = Chore::at(0);
    }
}

impl Node {
    /// Runs everything that is due.
    pub(super) fn on_time(&mut self) {
        let now = self.cx.now.mono_ns;
        self.replication
            .emit_due(&mut self.forwarding, &mut self.cx);
        self.refresh();
        self.membership.links_on_time(&mut self.cx);
        self.dispatch_events();
        self.run_repairs();
        let members = usize::try_from(self.cx.members).unwrap_or(1);
        if let Some(c) = self
            .clock
            .adjust(self.cx.now, self.cx.stats.rows_published > 0, members)
        {
            self.cx.stats.clock_steps += u64::from(c.step);
            self.cx.stats.clock_slews += u64::from(!c.step);
            self.cx.effect(Effect::ClockOffset {
                offset_ns: c.offset_ns,
                step: c.step,
            });
        }
        // Detect a clock step by a change in cluster time relative to monotonic time. spec: time-5
        let base = self.cx.now.cluster_ns.wrapping_sub(now);
        let set = base
            .wrapping_sub(self.timers.clock_base)
            .min(self.timers.clock_base.wrapping_sub(base));
        if self.timers.expire.is_due(now) || set > CLOCK_SET_NS {
            self.timers.clock_base = base;
            self.expire(set > CLOCK_SET_NS);
        }
        if set > CLOCK_SET_NS {
            // Ask only once the step has taken effect, or the old clock would reject the replies.
            Repairer::request_all_digests(&mut self.membership, &mut self.cx);
            self.replication
                .restart_catch_up(&mut self.membership, &mut self.cx);
            // The table dropped or misdated the totals that it got under the old clock.
            self.queue_all_totals();
        }
        if self.timers.reclaiming {
            self.timers.reclaiming = self.cx.cells.reclaim(CELLS_PER_CALL);
        }
        if self.timers.upkeep.is_due(now) {
            self.upkeep();
        }
        self.update_gauges();
    }

    pub(super) fn queue_all_totals(&mut self) {
        for id in 0..self.cx.cells.id_limit() {
            if let Some(shelf) = self.cx.cells.shelf_of(id) {
                self.cx.queue_undated_total(shelf, id);
            }
        }
    }

    /// Forgets the reports of departed peers. During a tie, peers get a fresh one. spec: time-6
    fn review_clock_reports(&mut self) {
        let nodes = self
            .membership
            .links()
            .iter()
            .filter_map(|link| Some(link.origin()?.node));
        self.clock.retain_reports(&nodes.collect());
        if self.clock.is_tied() {
            self.membership.announce_status(&mut self.cx);
        }
    }

    fn update_gauges(&mut self) {
        let s = &mut self.cx.stats;
        s.cells = u64::from(self.cx.cells.len());
        s.origins = self.cx.cells.origins().len() as u64;
        s.shelves = self.cx.cells.shelf_count() as u64;
    }

    /// Drops expired epochs and, after a clock step, those that are now too far ahead. spec: time-5
    fn expire(&mut self, clock_stepped: bool) {
        let period_ns = self
            .cx
            .limiters
            .shortest_epoch_ns()
            .clamp(EXPIRE_MIN_NS, EXPIRE_MAX_NS);
        self.timers.expire = Chore::after(self.cx.now.mono_ns, period_ns);
        if clock_stepped {
            self.cx.stats.void_cells += self.cx.cells.drop_future(|limiter, epoch| {
                let spec = &self.cx.limiters[usize::from(limiter)];
                is_future(spec, epoch, &self.cx.t, self.cx.now)
            });
        }
        self.cx.cells.expire(self.cx.now.cluster_ns);
        self.timers.reclaiming = true;
    }

    /// When to call again with [`crate::Input::Tick`], on the monotonic clock; `None` if nothing is
    /// scheduled.
    pub fn next_deadline(&self) -> Option<u64> {
        let links = if self.cx.due.is_stale() {
            (0..self.membership.links().len())
                .map(|at| self.due_ns(at))
                .min()
        } else {
            self.cx.due.soonest()
        };
        debug_assert!(
            self.cx.due.is_stale() || self.deadline_cache_is_valid(),
            "a cached link deadline is wrong"
        );
        let links = links.filter(|d| *d < u64::MAX);
        let cells = (self.cx.cells.len() > 0 || self.cx.stats.shelves > 0)
            .then_some(self.timers.expire.deadline_ns());
        let reclaim = self.timers.reclaiming.then_some(self.cx.now.mono_ns + MS);
        let upkeep =
            (self.membership.links().len() > 0).then_some(self.timers.upkeep.deadline_ns());
        links
            .into_iter()
            .chain(cells)
            .chain(reclaim)
            .chain(upkeep)
            .chain(
                self.replication
                    .emit_deadline_ns(&self.forwarding, &self.cx),
            )
            .chain(self.clock.deadline_ns())
            .chain(
                self.repair
                    .repairs_deadline_ns(&self.replication, &self.membership, &self.cx),
            )
            .chain(self.forwarding.spread_deadline_ns(&self.cx))
            .min()
            .map(|d| d.max(self.cx.now.mono_ns))
    }

    /// Computes when a link is next due; `u64::MAX` for never.
    fn due_ns(&self, at: usize) -> u64 {
        let Some(link) = self
            .membership
            .links()
            .get(at)
            .filter(|l| !l.is_alias() && !l.has_left())
        else {
            return u64::MAX;
        };
        let content_ns = self.content_due_ns(link, at).min(self.channels.due_ns(at));
        content_ns.min(link.deadline_ns(&self.cx))
    }

    /// When a link next has counts, registers, digests or parcels to send; `u64::MAX` for never.
    fn content_due_ns(&self, link: &Link, at: usize) -> u64 {
        if !link.is_up() {
            return u64::MAX;
        }
        if self.repair.has_wholes(at) || self.parcels.has_any(at) {
            return self.cx.now.mono_ns;
        }
        if !link.tx().may_send() {
            return u64::MAX;
        }
        let has_content = self.replication.has_rows(link, &self.registers)
            || self.forwarding.queued_packets(at) > 0
            || self.replication.has_denials(at, &self.denials)
            || link.status().is_owed()
            || (self.repair.has_list(at) && self.replication.has_resumed(link));
        if has_content {
            self.cx.now.mono_ns
        } else {
            self.repair.next_frame_ns(at, &self.cx)
        }
    }

    /// Checks the cached deadlines against a full scan. That is expensive, so most calls skip it.
    fn deadline_cache_is_valid(&self) -> bool {
        let now = self.cx.now.mono_ns;
        self.cx.stats.frames_in % 16 != 0
            || (0..self.membership.links().len())
                .all(|at| self.cx.due.at(at).max(now) == self.due_ns(at).max(now))
    }

    /// Updates the cached deadline of a link that changed.
    pub(super) fn touch(&mut self, at: usize) {
        if !self.cx.due.is_stale() && at < self.cx.due.len() {
            self.cx.due.set(at, self.due_ns(at));
        }
    }

    /// Recomputes all cached deadlines if they are stale.
    pub(super) fn refresh(&mut self) {
        if self.cx.due.is_stale() {
            let mut due = std::mem::take(&mut self.cx.due);
            due.set_all((0..self.membership.links().len()).map(|at| self.due_ns(at)));
            self.cx.due = due;
        }
    }

    /// Warns about peers whose clocks are still more than an epoch off after settling. spec: time-4
    fn find_skew(&mut self) {
        let now = self.cx.now.mono_ns;
        if now < self.clock.settled_ns() + 10_000 * MS {
            return;
        }
        let epoch = self.cx.limiters.shortest_epoch_ns();
        let nodes: Vec<u64> = self
            .membership
            .links()
            .iter()
            .filter(|l| l.is_up())
            .filter_map(|l| Some(l.origin()?.node))
            .collect();
        for node in nodes {
            let Some((offset, rtt)) = self.clock.peer(node) else {
                continue;
            };
            if offset.unsigned_abs() > epoch.max(2 * rtt).max(10 * MS) {
                let skew_ms = offset / 1_000_000;
                self.cx.note(Note::ClockSkew { node, skew_ms });
            }
        }
    }

    /// Marks links as caught up once a keepalive interval has passed and no digest list, snapshot
    /// or repair is outstanding. spec: bnd-6
    fn find_caught_up(&mut self) {
        let now = self.cx.now.mono_ns;
        for at in 0..self.membership.links().len() {
            let repaired = self.repair.is_done_with(at)
                && !self.replication.is_sending_snapshot(at)
                && !self.replication.is_catching_up();
            let reached = self
                .membership
                .links()
                .get(at)
                .filter(|link| self.membership.is_reached(link, now, &self.cx));
            let acked_ns = reached
                .map(|link| now.saturating_sub(self.replication.unacknowledged_ns(link, now)));
            if let Some(link) = self.membership.link_mut(at) {
                link.review(acked_ns, repaired, &self.cx);
            }
        }
    }

    fn upkeep(&mut self) {
        let now = self.cx.now.mono_ns;
        self.timers.upkeep = Chore::after(now, UPKEEP_EVERY_NS);
        self.membership.find_duplicates(&mut self.cx);
        self.membership.find_duplicate_ordinals(&mut self.cx);
        self.membership.find_one_way(&mut self.cx);
        self.find_skew();
        self.replication
            .choose_snapshot_source(&mut self.membership, &mut self.cx);
        self.review_clock_reports();
        self.find_caught_up();
        self.flows.forget_idle(now);
        self.forwarding
            .choose_dissemination(&mut self.membership, &mut self.cx);
        self.repair.expire_whole_backoffs(&self.cx);
        self.review_tombstones();
        self.retain_unlisted();
        self.expire_bases();
        self.denials.expire(self.cx.now.cluster_ns / MS);
        self.cx.cells.collect_origins();
        self.membership
            .renew_unreached(self.forwarding.is_active(), &mut self.cx);
        self.membership.choose_relays(&mut self.cx);
        self.dispatch_events();
        self.repair
            .request_full_list(&mut self.membership, &mut self.cx);
        self.cx.stats.cell_bytes = self.cx.cells.bytes() as u64;
        self.cx.stats.spread_bytes = self.forwarding.spread_bytes() as u64;
        let oldest = self
            .membership
            .links()
            .iter()
            .map(|l| self.staleness_ns(l))
            .max();
        self.cx.stats.staleness_ns = oldest.unwrap_or(0);
    }

    pub(super) fn run_repairs(&mut self) {
        for at in self
            .repair
            .repairs_on_time(&self.replication, &self.membership, &mut self.cx)
        {
            self.touch(at);
        }
    }
}
