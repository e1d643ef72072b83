//! The node's periodic work, and the computation of its next deadline.
//!
//! At [`Node::next_deadline`], a tick followed by `poll_transmit` until `None` clears that
//! deadline, so a caller that waits for it neither spins nor runs late. Code that changes one link
//! calls [`Node::touch`], and code that may affect all links invalidates the cached deadlines.

use gabion_rule::Monotonic;

use crate::api::{Effect, Note};
use crate::chore::Chore;
use crate::clock::Correction;
use crate::context::is_future;
use crate::limits::{MS, SECOND};
use crate::membership::link::Link;
use crate::node::Node;
use crate::repair::Repairer;

/// The store drops all cells of an expired epoch at once, but frees only this many per call, which
/// bounds the time that one call takes.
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
    /// The next check for expired epochs.
    expire: Chore,
    /// The next run of the tasks that are due once a second.
    upkeep: Chore,
    /// Cluster time minus monotonic time at the last expiry check.
    clock_base: u64,
    /// Whether dropped epoch groups may still hold memory.
    reclaiming: bool,
}

impl Timers {
    pub(crate) fn run_upkeep_at(&mut self, due_at: Monotonic) {
        self.upkeep = Chore::at(due_at);
    }

    pub(crate) fn expire_now(&mut self) {
        self.expire = Chore::at(Monotonic::ZERO);
    }
}

impl Node {
    /// Runs everything that is due.
    pub(super) fn on_time(&mut self) {
        let now = self.cx.now.mono;
        self.replication
            .emit_due(&mut self.forwarding, &mut self.cx);
        self.refresh();
        self.membership.links_on_time(&mut self.cx);
        self.dispatch_events();
        self.run_repairs();
        let members = usize::try_from(self.cx.members).unwrap_or(1);
        // The clock may step more freely until this member has published a count.
        let published = self.cx.stats.rows_published > 0;
        let correction = self.clock.adjust(self.cx.now, published, members);
        if let Some(Correction { offset_ns, step }) = correction {
            self.cx.stats.clock_steps += u64::from(step);
            self.cx.stats.clock_slews += u64::from(!step);
            self.cx.effect(Effect::ClockOffset { offset_ns, step });
        }
        // Detect a clock step by a change in cluster time relative to monotonic time. spec: time-5
        let base = self.cx.now.cluster.as_nanos().wrapping_sub(now.as_nanos());
        let shift_ns = base.wrapping_sub(self.timers.clock_base).cast_signed();
        let has_stepped = shift_ns.unsigned_abs() > CLOCK_SET_NS;
        if self.timers.expire.is_due(now) || has_stepped {
            self.timers.clock_base = base;
            self.expire(has_stepped);
        }
        if has_stepped {
            // Ask only once the step has taken effect, or the old clock would reject the replies.
            Repairer::request_all_digests(&mut self.membership, &mut self.cx);
            self.replication
                .restart_catch_up(&mut self.membership, &mut self.cx);
            // The caller's counter table dropped or misdated the totals that it got under the old
            // clock.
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

    /// Reports the peers' total of every key to the caller again.
    pub(super) fn queue_all_totals(&mut self) {
        for id in 0..self.cx.cells.id_limit() {
            if self.cx.cells.group_of(id).is_some() {
                self.cx.queue_total(id);
            }
        }
    }

    /// Forgets the clock reports of departed peers. While the cluster is split evenly between two
    /// times (a *tie*), the clocks' ages decide, so peers get a fresh report. spec: time-6
    fn review_clock_reports(&mut self) {
        let nodes = self.membership.links().iter().filter_map(Link::node);
        self.clock.retain_reports(&nodes.collect());
        if self.clock.is_tied() {
            self.membership.announce_status(&mut self.cx);
        }
    }

    fn update_gauges(&mut self) {
        let stats = &mut self.cx.stats;
        stats.cells = u64::from(self.cx.cells.len());
        stats.origins = self.cx.cells.origins().len() as u64;
        stats.shelves = self.cx.cells.group_count() as u64;
    }

    /// Drops expired epochs and, after a clock step, those that are now too far ahead. spec: time-5
    fn expire(&mut self, clock_stepped: bool) {
        let epoch_ns = self.cx.limiters.shortest_epoch_ns();
        let period_ns = epoch_ns.clamp(EXPIRE_MIN_NS, EXPIRE_MAX_NS);
        self.timers.expire = Chore::after(self.cx.now.mono, period_ns);
        if clock_stepped {
            self.cx.stats.void_cells += self.cx.cells.drop_future(|limiter, epoch| {
                let spec = &self.cx.limiters[usize::from(limiter)];
                is_future(spec, epoch, &self.cx.t, self.cx.now)
            });
        }
        self.cx.cells.expire(self.cx.now.cluster);
        self.timers.reclaiming = true;
    }

    /// When to call again with [`crate::Input::Tick`]; `None` if nothing is scheduled.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        // This method cannot refresh a stale cache, so it then computes every link's deadline.
        let links = if self.cx.due.is_stale() {
            (0..self.membership.links().len())
                .map(|link_id| self.due_at(link_id))
                .min()
        } else {
            self.cx.due.soonest()
        };
        debug_assert!(
            self.cx.due.is_stale() || self.deadline_cache_is_valid(),
            "a cached link deadline is wrong"
        );
        // Periodic work sets a deadline only if it has something to work on, so that an idle node
        // without peers can sleep.
        let links = links.filter(|due_at| *due_at < Monotonic::MAX);
        let cells = (self.cx.cells.len() > 0 || self.cx.stats.shelves > 0)
            .then_some(self.timers.expire.deadline());
        let reclaim = self.timers.reclaiming.then_some(self.cx.now.mono + MS);
        let upkeep = (self.membership.links().len() > 0).then_some(self.timers.upkeep.deadline());
        let cx = &self.cx;
        let emit = self.replication.emit_deadline(&self.forwarding, cx);
        let clock = self.clock.deadline();
        let repairs = self
            .repair
            .repairs_deadline(&self.replication, &self.membership, cx);
        let spread = self.forwarding.spread_deadline(cx);
        let all = [links, cells, reclaim, upkeep, emit, clock, repairs, spread];
        let earliest = all.into_iter().flatten().min()?;
        Some(earliest.max(cx.now.mono))
    }

    /// Computes when a link is next due; `Monotonic::MAX` for never.
    fn due_at(&self, link_id: usize) -> Monotonic {
        let Some(link) = self.membership.links().sender(link_id) else {
            return Monotonic::MAX;
        };
        let content_at = self
            .content_due_at(link, link_id)
            .min(self.channels.due_at(link_id));
        content_at.min(link.deadline(&self.cx))
    }

    /// When a link next has counts, registers, digests or parcels to send; `Monotonic::MAX` for
    /// never.
    fn content_due_at(&self, link: &Link, link_id: usize) -> Monotonic {
        if !link.is_up() {
            return Monotonic::MAX;
        }
        // These request no ack, so they need no space in the link's *window*, which limits the
        // frames that are unacknowledged.
        if self.repair.has_wholes(link_id) || self.parcels.has_any(link_id) {
            return self.cx.now.mono;
        }
        if !link.tx().may_send() {
            return Monotonic::MAX;
        }
        // A list of digests waits until the rows from before the link came up are acknowledged
        // (`has_resumed`), or the peer would repair rows that are in flight.
        let has_content = self.replication.has_rows(link, &self.registers)
            || self.forwarding.queued_packets(link_id) > 0
            || self.replication.has_denials(link_id, &self.denials)
            || link.status().is_owed()
            || (self.repair.has_list(link_id) && self.replication.has_resumed(link));
        if has_content {
            self.cx.now.mono
        } else {
            self.repair.next_frame_at(link_id, &self.cx)
        }
    }

    /// Checks the cached deadlines against a full scan. That is expensive, so it is done only while
    /// the number of received frames is a multiple of 16. All deadlines in the past count as equal.
    fn deadline_cache_is_valid(&self) -> bool {
        let now = self.cx.now.mono;
        self.cx.stats.frames_in % 16 != 0
            || (0..self.membership.links().len())
                .all(|link_id| self.cx.due.at(link_id).max(now) == self.due_at(link_id).max(now))
    }

    /// Updates the cached deadline of a link that changed.
    pub(super) fn touch(&mut self, link_id: usize) {
        if !self.cx.due.is_stale() && link_id < self.cx.due.len() {
            self.cx.due.set(link_id, self.due_at(link_id));
        }
    }

    /// Recomputes all cached deadlines if they are stale.
    pub(super) fn refresh(&mut self) {
        if self.cx.due.is_stale() {
            let mut due = std::mem::take(&mut self.cx.due);
            due.set_all((0..self.membership.links().len()).map(|link_id| self.due_at(link_id)));
            self.cx.due = due;
        }
    }

    /// Reports [`Note::ClockSkew`] for each peer whose offset exceeds the smallest epoch, 10 ms and
    /// two round trips. Clocks take some rounds to converge, so this waits 10 s after the last
    /// large step.
    // defines: time-4
    fn find_skew(&mut self) {
        let now = self.cx.now.mono;
        if now < self.clock.settled_at() + 10 * SECOND {
            return;
        }
        let epoch = self.cx.limiters.shortest_epoch_ns();
        for link in self.membership.links().iter().filter(|link| link.is_up()) {
            if let Some(node) = link.node()
                && let Some(best) = self.clock.peer(node)
                && best.offset_ns.unsigned_abs() > epoch.max(2 * best.rtt_ns).max(10 * MS)
            {
                let skew_ms = best.offset_ns / 1_000_000;
                self.cx.note(Note::ClockSkew { node, skew_ms });
            }
        }
    }

    /// Marks links as caught up once a keepalive interval has passed and no digest list, snapshot
    /// or repair is outstanding. spec: bnd-6
    fn find_caught_up(&mut self) {
        let now = self.cx.now.mono;
        for link_id in 0..self.membership.links().len() {
            let repaired = self.repair.is_done_with(link_id)
                && !self.replication.is_sending_snapshot(link_id)
                && !self.replication.is_catching_up();
            let link = self.membership.links().get(link_id);
            let reached = link.filter(|link| self.membership.is_reached(link, now, &self.cx));
            // The time up to which the peer has all of this member's updates.
            let acked_until = reached
                .map(|link| now.saturating_sub(self.replication.unacknowledged_ns(link, now)));
            if let Some(link) = self.membership.link_mut(link_id) {
                link.review(acked_until, repaired, &self.cx);
            }
        }
    }

    /// The work that runs once a second: warnings, link health, expiry, relays and gauges.
    ///
    /// Besides sending warnings, it retries a snapshot that has lost its source, and frees what has
    /// expired. It also makes the cluster keep the counts of removed rules (`retain_unlisted`), and
    /// has other members relay counts to the peers that this member cannot reach.
    fn upkeep(&mut self) {
        let now = self.cx.now.mono;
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
        self.denials.expire(self.cx.now.cluster.as_millis());
        self.cx.cells.collect_origins();
        self.membership
            .renew_unreached(self.forwarding.is_active(), &mut self.cx);
        self.membership.choose_relays(&mut self.cx);
        self.dispatch_events();
        self.repair
            .request_full_list(&mut self.membership, &mut self.cx);
        self.cx.stats.cell_bytes = self.cx.cells.bytes() as u64;
        self.cx.stats.spread_bytes = self.forwarding.spread_bytes() as u64;
        let links = self.membership.links().iter();
        let oldest = links.map(|link| self.staleness_ns(link)).max();
        self.cx.stats.staleness_ns = oldest.unwrap_or(0);
    }

    pub(super) fn run_repairs(&mut self) {
        for link_id in
            self.repair
                .repairs_on_time(&self.replication, &self.membership, &mut self.cx)
        {
            self.touch(link_id);
        }
    }

    /// Whether the caller has taken all that the node has for its counter table, so that the driver
    /// may sleep until the next request. spec: pmp-18
    pub fn is_drained(&self) -> bool {
        self.cx.outbox.is_empty()
    }

    /// How long the driver may doze, which leaves hits that need no haste in the table.
    pub fn doze_ns(&self) -> u64 {
        self.cx.doze_ns()
    }

    /// Notes the end of a doze. The hits that follow count as that much older.
    pub fn dozed_until(&mut self, until: Monotonic) {
        self.cx.dozed_until = Some(until);
    }

    /// The smallest error budget of any limiter.
    pub fn least_error_budget_ppm(&self) -> u32 {
        self.cx.limiters.least_error_budget_ppm()
    }

    /// Notes that the driver is not needed before `until`, so its absence is no stall, which would
    /// raise the reported bound.
    pub fn rested_until(&mut self, until: Monotonic) {
        self.stalls.rested_until = until;
    }
}
