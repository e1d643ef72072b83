//! Fills a link's frames with what its peer lacks, and queues the content of lost frames again.
//!
//! Frames are never retransmitted as they were. A loss rewinds a cursor or queues a range of the
//! log, so the next frame carries the current counts.

use gabion_rule::Monotonic;

use crate::context::Context;
use crate::denials::DenialLog;
use crate::frame::{LOG_ENTRIES_PER_FRAME, Plan, Range};
use crate::limits::MAX_RELAY_ROWS;
use crate::membership::Membership;
use crate::membership::acks::Sent;
use crate::membership::link::Link;
use crate::registers::{Changes, Registers};
use crate::replication::Replication;
use crate::replication::deferred::Deferred;
use crate::replication::log::DirtyLog;
use crate::store::origins::OriginIdx;

/// Most log positions that are probed in the search for a row's latest position.
const PROBES_MAX: u64 = 64;

/// A cell stores only the low byte of its latest position, so candidates are this far apart.
const STEP: u64 = 256;

impl Replication {
    /// Queues another origin's count for relaying on a link; false if the queue is full.
    pub(crate) fn relay(
        &mut self,
        to: usize,
        id: u32,
        origin: OriginIdx,
        cx: &mut Context,
    ) -> bool {
        cx.due.invalidate();
        let queue = &mut self.streams[to].relay;
        let fits = queue.len() < MAX_RELAY_ROWS;
        if fits {
            queue.push_back((id, origin));
        }
        fits
    }

    /// Whether a link has rows or registers that it may send now.
    pub(crate) fn has_rows(&self, link: &Link, registers: &Registers) -> bool {
        let link_id = link.id();
        !self.is_drained(link_id)
            || !self.streams[link_id].relay.is_empty()
            || self.has_registers(link, registers)
            || (self.streams[link_id].snapshot.has_rows()
                && !self.lacks_tombstones(link, registers))
    }

    /// Fills what is left of a frame with snapshot rows. spec: rep-15
    pub(crate) fn plan_snapshot(
        &mut self,
        link_id: usize,
        plan: &mut Plan,
        registers: &Registers,
        membership: &mut Membership,
        cx: &Context,
    ) {
        let Some(link) = membership.links().get(link_id) else {
            return;
        };
        // `register_cursor` is set if this frame carries registers. Those are not recorded as in
        // flight yet, so `lacks_tombstones` would take them for acknowledged.
        let wanted = self.streams[link_id].snapshot.has_rows() && plan.register_cursor.is_none();
        if !wanted || self.lacks_tombstones(link, registers) {
            return;
        }
        let snapshot = &mut self.streams[link_id].snapshot;
        plan.snapshot_rows =
            snapshot.fill(&cx.cells, link.tx().next_seq, |group, origin, id, count| {
                plan.row(group, origin, id, count)
            });
        if plan.snapshot_rows == 0 {
            // Nothing was left to send, so no ack may come to complete it.
            self.settle_frames(link_id, &[], membership);
        }
    }

    /// Age of the oldest published update that the peer has not acknowledged. spec: bnd-4
    pub(crate) fn unacknowledged_ns(&self, link: &Link, now: Monotonic) -> u64 {
        let oldest = self.streams[link.id()].oldest_lacked(link.tx(), self.log.head());
        oldest.map_or(0, |pos| self.log.age_ns(pos, now))
    }

    pub(crate) fn log_head(&self) -> u64 {
        self.log.head()
    }

    /// The dirty log position before which the peer has every update.
    pub(crate) fn acknowledged(&self, link: &Link) -> u64 {
        let head = self.log.head();
        let oldest = self.streams[link.id()].oldest_lacked(link.tx(), head);
        oldest.unwrap_or(head)
    }

    /// Whether the link's next register may be sent. The lifting of a ban waits while a reset of
    /// its key is in flight, or the peer would find the counter full and ban the key again.
    fn has_registers(&self, link: &Link, registers: &Registers) -> bool {
        let cursor = self.streams[link.id()].register_cursor;
        registers.has_next(cursor, &|pos| link.tx().has_registers_in_flight(pos))
    }

    /// Adds the registers that changed after the link's cursor. spec: ord-10
    pub(crate) fn plan_registers(
        &mut self,
        link_id: usize,
        plan: &mut Plan,
        registers: &Registers,
        membership: &Membership,
    ) {
        let Some(link) = membership.links().get(link_id) else {
            return;
        };
        if plan.free_bytes < Changes::MAX_BYTES || !self.has_registers(link, registers) {
            return;
        }
        let stream = &mut self.streams[link_id];
        let (changes, end) = registers.changes_after(stream.register_cursor, &|pos| {
            link.tx().has_registers_in_flight(pos)
        });
        plan.free_bytes -= changes.bytes();
        // The frame remembers the old cursor, to which its loss rewinds the link.
        plan.register_cursor = Some(std::mem::replace(&mut stream.register_cursor, end));
        plan.registers = changes;
    }

    pub(crate) fn has_denials(&self, link_id: usize, log: &DenialLog) -> bool {
        log.has_changes_after(self.streams[link_id].denial_cursor)
    }

    /// Adds the changes to the list of denied keys that the link has not sent.
    pub(crate) fn plan_denials(&mut self, link_id: usize, plan: &mut Plan, log: &DenialLog) {
        log.plan(&mut self.streams[link_id].denial_cursor, plan);
    }

    /// Adds published rows: those of lost frames first, then new ones. True if the log has
    /// overwritten entries that the link had not sent, so that the peer needs a digest list.
    /// spec: rep-5, link-9
    pub(crate) fn plan_log(&mut self, link_id: usize, plan: &mut Plan, cx: &mut Context) -> bool {
        let stream = &mut self.streams[link_id];
        while let Some((from, to)) = stream.resend.pop_front() {
            // Entries before the log's tail have been overwritten.
            let from = plan.clamp_to_tail(from, self.log.tail());
            let end = Self::plan_range(&self.log, &self.deferred, from, to, plan, cx);
            if end < to {
                stream.resend.push_front((end.max(from), to));
            }
            if !plan.rows.is_empty() {
                // A frame records one range of the log, so it takes no further entries.
                plan.range = Some((from, end));
                plan.resent = true;
                return false;
            }
            // The frame is full, or enough entries were scanned for one frame.
            if end < to {
                return false;
            }
        }
        let head = self.log.head();
        let overran = stream.cursor < self.log.tail();
        if overran {
            cx.stats.log_overruns += 1;
            stream.cursor = self.log.tail();
        }
        if stream.cursor < head {
            let end = Self::plan_range(&self.log, &self.deferred, stream.cursor, head, plan, cx);
            if !plan.rows.is_empty() {
                plan.range = Some((stream.cursor, end));
            }
            stream.cursor = end;
        }
        overran
    }

    /// Adds the rows of a log range until the frame is full, and returns where it stopped.
    fn plan_range(
        log: &DirtyLog,
        deferred: &Deferred,
        from: u64,
        to: u64,
        plan: &mut Plan,
        cx: &Context,
    ) -> u64 {
        for pos in from..to.min(from.saturating_add(LOG_ENTRIES_PER_FRAME)) {
            let Some(id) = log.get(pos) else {
                continue;
            };
            let cell = cx.cells.cell(id);
            // The row has been republished, and is sent from its later position. Or nothing is
            // published in the cell (`emitted`), as when it was freed. spec: rep-5
            if cell.pos != crate::store::low_byte(pos) || cell.emitted == 0 {
                plan.superseded.push((pos, Some(id)));
                continue;
            }
            let Some(group) = cx.cells.group_of(id) else {
                continue;
            };
            // A row that was held back under load names its origin, to tell the peer so.
            if !plan.row(group, deferred.origin_of(id), id, cell.emitted) {
                return pos;
            }
        }
        to.min(from.saturating_add(LOG_ENTRIES_PER_FRAME))
    }

    /// Adds the queued rows of other origins, with their current counts, until the frame is full.
    pub(crate) fn plan_relays(&mut self, link_id: usize, plan: &mut Plan, cx: &Context) {
        let stream = &mut self.streams[link_id];
        while let Some((id, origin)) = stream.relay.front().copied() {
            let count = cx.cells.count_of(id, origin);
            if count > 0
                && let Some(group) = cx.cells.group_of(id)
            {
                if !plan.row(group, Some(origin), id, count) {
                    return;
                }
                plan.relayed += 1;
            }
            stream.relay.pop_front();
        }
    }

    /// Whether every register was sent on a link.
    pub(crate) fn has_sent_registers(&self, link_id: usize, registers: &Registers) -> bool {
        !registers.has_changes_after(self.streams[link_id].register_cursor)
    }

    /// Advances the cursor past registers just received on this link, so that they are not echoed.
    /// That is safe only if the link was `up_to_date`, with no other change to send. spec: ord-11
    pub(crate) fn skip_received_registers(
        &mut self,
        link_id: usize,
        up_to_date: bool,
        registers: &Registers,
    ) {
        if up_to_date {
            self.streams[link_id].register_cursor = registers.head();
        }
    }

    /// Whether a tombstone may be unacknowledged. A snapshot waits for that. It can include an
    /// archive, which the peer rejects until it has the tombstones that retire its origins. Bans do
    /// not matter for that, and a stream of them must not hold a snapshot back.
    fn lacks_tombstones(&self, link: &Link, registers: &Registers) -> bool {
        !registers.tombstones().is_empty()
            && self.lacks_registers(link, registers.head_before_bans())
    }

    /// Whether a register up to this log position may be unacknowledged.
    pub(super) fn lacks_registers(&self, link: &Link, position: u64) -> bool {
        self.streams[link.id()].register_cursor < position
            || link.tx().has_registers_in_flight(position)
    }

    /// Whether every published row has been sent on a link.
    pub(crate) fn is_drained(&self, link_id: usize) -> bool {
        self.streams[link_id].drained(self.log.head())
    }

    /// How many log entries a link has yet to read, apart from those of lost frames.
    pub(crate) fn backlog(&self, link_id: usize) -> u64 {
        self.log.head().saturating_sub(self.streams[link_id].cursor)
    }

    /// Whether everything published before the link came up is acknowledged, so that a digest list
    /// does not trigger repairs of rows in flight.
    pub(crate) fn has_resumed(&self, link: &Link) -> bool {
        let stream = &self.streams[link.id()];
        stream.oldest_unacked(link.tx().oldest_range()) >= stream.up_at
    }

    /// Queues the content of `lost` frames again, and completes a snapshot that is acknowledged.
    /// True when the peer needs a list of digests to find the rest. spec: link-9
    pub(crate) fn settle_frames(
        &mut self,
        link_id: usize,
        lost: &[Sent],
        membership: &mut Membership,
    ) -> bool {
        let Some(link) = membership.link_mut(link_id) else {
            return false;
        };
        let stream = &mut self.streams[link_id];
        let mut relist = false;
        for sent in lost {
            stream.snapshot.lost(sent.seq);
            let fits = match sent.carried.range {
                Some(range) => stream.lost(range),
                None => true,
            };
            // Too many ranges wait already, so the peer must find these rows by digests.
            if !fits {
                link.fell_behind();
            }
            // `carried.relist` marks content that is not resent: part of a digest list, or relayed
            // or repaired rows.
            relist |= sent.carried.relist || !fits;
            if let Some(cursor) = sent.carried.register_cursor {
                stream.register_cursor = stream.register_cursor.min(cursor);
            }
            if let Some(cursor) = sent.carried.denial_cursor {
                stream.denial_cursor = stream.denial_cursor.min(cursor);
            }
        }
        let served = stream.snapshot.settle(|seq| link.tx().is_in_flight(seq));
        // The status tells the peer that its snapshot is complete. It is also sent again if it was
        // lost.
        if served || lost.iter().any(|sent| sent.carried.status) {
            link.resend_status();
        }
        relist
    }

    /// Records the positions that a frame carrying `range` has skipped, each with its cell id, or
    /// `None` if the log has overwritten it. The peer still lacks those updates, so the reported
    /// bound on over-admission must keep their age.
    pub(crate) fn note_superseded(
        &mut self,
        link: &Link,
        range: Option<Range>,
        positions: &[(u64, Option<u32>)],
        cx: &Context,
    ) {
        let mut superseded = std::mem::take(&mut self.streams[link.id()].superseded);
        for (skipped, id) in positions {
            let later = id.and_then(|id| self.later_position(*skipped, id, cx));
            superseded.skip(*skipped, later, self.log.head(), |pos| {
                let in_frame = range.is_some_and(|(from, to)| (from..to).contains(&pos));
                in_frame || self.streams[link.id()].lacks(link.tx(), pos)
            });
        }
        self.streams[link.id()].superseded = superseded;
    }

    /// The current log position of cell `id`, if it is after `skipped`.
    fn later_position(&self, skipped: u64, id: u32, cx: &Context) -> Option<u64> {
        let newest = self.log.head().checked_sub(1)?;
        let low = u64::from(cx.cells.cell(id).pos);
        // With `newest` 0x305 and the low byte 0x10, the candidates are 0x210, 0x110 and 0x010.
        let first = newest.checked_sub(newest.wrapping_sub(low) % STEP)?;
        let positions = (0..PROBES_MAX).map_while(|n| first.checked_sub(n * STEP));
        let mut later = positions.take_while(|pos| *pos > skipped);
        later.find(|pos| self.log.get(*pos) == Some(id))
    }
}
