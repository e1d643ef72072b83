//! What one peer is sent: the dirty log, registers, relayed rows and snapshots.

use std::collections::VecDeque;

use crate::context::Context;
use crate::frame::{Plan, PLACES_PER_FRAME};
use crate::limits::{MAX_RELAY_ROWS, MAX_RESEND_RANGES};
use crate::membership::acks::{Range, Sent, Tx};
use crate::membership::link::Link;
use crate::membership::Membership;
use crate::registers::{Changes, Registers};
use crate::replication::log::DirtyLog;
use crate::replication::passed::Passed;
use crate::replication::snapshot::SnapshotSender;
use crate::replication::Replication;
use crate::store::origins::OriginIdx;

/// How far one link has got.
#[derive(Debug, Default)]
pub(super) struct Stream {
    pub(super) cursor: u64,
    /// Where the dirty log goes on when the same member comes back: its oldest place that was not
    /// acknowledged. `None`: by digests alone. spec: rep-12
    pub(super) resume: Option<u64>,
    /// The head of the dirty log when the link came up.
    pub(super) up_at: u64,
    /// Registers that changed up to this place were sent. spec: ord-10
    pub(super) orders: u64,
    pub(super) resend: VecDeque<Range>,
    /// What is lacked beside that. spec: bnd-4
    pub(super) passed: Passed,
    pub(super) relay: VecDeque<(u32, OriginIdx)>,
    pub(super) snapshot: SnapshotSender,
}

impl Stream {
    /// Remembers a lost range; false when too many are remembered (then: repair by digest).
    pub(super) fn lost(&mut self, range: Range) -> bool {
        if range.0 >= range.1 {
            return true;
        }
        if self.resend.len() >= MAX_RESEND_RANGES {
            return false;
        }
        self.resend.push_back(range);
        true
    }

    /// The oldest place of the dirty log that the peer may lack.
    pub(super) fn oldest_unacked(&self, in_flight: Option<u64>) -> u64 {
        let waiting = self.resend.iter().map(|r| r.0);
        let oldest = in_flight.into_iter().chain(waiting).min();
        oldest.map_or(self.cursor, |at| at.min(self.cursor))
    }

    /// The peer did not acknowledge what is at that place of the dirty log.
    pub(super) fn lacks(&self, tx: &Tx, place: u64) -> bool {
        let within = |range: &Range| (range.0..range.1).contains(&place);
        place >= self.cursor || self.resend.iter().any(within) || tx.holds(place)
    }

    /// The oldest place whose news the peer may lack; `None`: none. spec: bnd-4
    pub(super) fn oldest_lacked(&self, tx: &Tx, head: u64) -> Option<u64> {
        let unacked = self.oldest_unacked(tx.oldest_range());
        let passed = self.passed.oldest(unacked, |place| self.lacks(tx, place));
        let waiting = (unacked < head).then_some(unacked);
        passed.into_iter().chain(waiting).min()
    }

    /// The link comes up: what was before is repaired by digest.
    pub(super) fn forget_lost(&mut self) {
        self.resend.clear();
        self.passed.clear();
    }

    /// All log entries were sent, so a digest in the next frame is exact. spec: rep-6
    pub(super) fn drained(&self, head: u64) -> bool {
        self.cursor >= head && self.resend.is_empty()
    }
}

impl Replication {
    /// Queues another origin's count for a link; false when too many wait.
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
        queue.extend(fits.then_some((id, origin)));
        fits
    }

    pub(crate) fn has_rows(&self, link: &Link, registers: &Registers) -> bool {
        let at = link.id();
        !self.is_drained(at)
            || !self.streams[at].relay.is_empty()
            || !self.is_told(at, registers)
            || (self.streams[at].snapshot.has_rows() && !self.lacks_tombstones(link, registers))
    }

    /// Fills what is left of a frame with snapshot rows. spec: rep-15
    pub(crate) fn plan_snapshot(
        &mut self,
        at: usize,
        plan: &mut Plan,
        registers: &Registers,
        membership: &mut Membership,
        cx: &Context,
    ) {
        let wanted = self.streams[at].snapshot.has_rows() && plan.orders.is_none();
        let Some(link) = membership
            .links()
            .get(at)
            .filter(|link| wanted && !self.lacks_tombstones(link, registers))
        else {
            return;
        };
        let add = |shelf, origin, id, count| plan.row(shelf, origin, id, count);
        let snapshot = &mut self.streams[at].snapshot;
        plan.snapshot_rows =
            snapshot.fill(&cx.cells, link.tx().next_seq, link.takes_archives(), add);
        if plan.snapshot_rows == 0 {
            // Nothing was left to send, so no ack may come to complete it.
            self.settle_frames(at, &[], membership);
        }
    }

    /// Age of the oldest published news that the peer has not acknowledged. spec: bnd-4
    pub(crate) fn unacknowledged_ns(&self, link: &Link, now_ns: u64) -> u64 {
        let oldest = self.streams[link.id()].oldest_lacked(link.tx(), self.log.head());
        oldest.map_or(0, |pos| self.log.age_ns(pos, now_ns))
    }

    /// Registers that changed since this link was told last. spec: ord-10
    pub(crate) fn plan_orders(
        &mut self,
        at: usize,
        plan: &mut Plan,
        registers: &Registers,
        membership: &Membership,
    ) {
        let stream = &mut self.streams[at];
        if !registers.is_behind(stream.orders) || plan.room < Changes::MAX_BYTES {
            return;
        }
        let (changes, end) = registers.behind(stream.orders, membership.is_signed());
        plan.room -= changes.bytes();
        plan.orders = Some(std::mem::replace(&mut stream.orders, end));
        plan.registers = changes;
    }

    /// Published rows: first those of lost frames, then the new ones. spec: rep-5, link-9
    /// True when the link fell behind the log.
    pub(crate) fn plan_log(&mut self, at: usize, plan: &mut Plan, cx: &mut Context) -> bool {
        let stream = &mut self.streams[at];
        while let Some((from, to)) = stream.resend.pop_front() {
            let from = plan.still_there(from, self.log.tail());
            let end = Self::plan_range(&self.log, from, to, plan, cx);
            if end < to {
                stream.resend.push_front((end.max(from), to));
            }
            if !plan.rows.is_empty() {
                plan.range = Some((from, end));
                plan.resent = true;
                return false;
            }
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
            let end = Self::plan_range(&self.log, stream.cursor, head, plan, cx);
            if !plan.rows.is_empty() {
                plan.range = Some((stream.cursor, end));
            }
            stream.cursor = end;
        }
        overran
    }

    /// Adds the rows of a log range until the frame is full; gives where it stopped.
    fn plan_range(log: &DirtyLog, from: u64, to: u64, plan: &mut Plan, cx: &Context) -> u64 {
        for pos in from..to.min(from.saturating_add(PLACES_PER_FRAME)) {
            let Some(id) = log.get(pos) else {
                continue;
            };
            let cell = cx.cells.cell(id);
            // Published again since: the later place carries it. spec: rep-5
            if cell.pos != crate::store::low_byte(pos) || cell.emitted == 0 {
                plan.passed.push((pos, Some(id)));
                continue;
            }
            let Some(shelf) = cx.cells.shelf_of(id) else {
                continue;
            };
            if !plan.row(shelf, None, id, cell.emitted) {
                return pos;
            }
        }
        to.min(from.saturating_add(PLACES_PER_FRAME))
    }

    pub(crate) fn plan_relays(&mut self, at: usize, plan: &mut Plan, cx: &Context) {
        let stream = &mut self.streams[at];
        while let Some((id, origin)) = stream.relay.front().copied() {
            let count = cx.cells.count_of(id, origin);
            if let (Some(shelf), true) = (cx.cells.shelf_of(id), count > 0) {
                if !plan.row(shelf, Some(origin), id, count) {
                    return;
                }
                plan.relayed += 1;
            }
            stream.relay.pop_front();
        }
    }

    /// Whether every register was sent on a link.
    pub(crate) fn is_told(&self, at: usize, registers: &Registers) -> bool {
        !registers.is_behind(self.streams[at].orders)
    }

    /// What this link itself just said need not be told to it. spec: ord-11
    pub(crate) fn tell_no_more(&mut self, at: usize, told: bool, registers: &Registers) {
        if told {
            self.streams[at].orders = registers.head();
        }
    }

    /// Whether a tombstone may be unacknowledged. Until then the peer would refuse the archive.
    pub(super) fn lacks_tombstones(&self, link: &Link, registers: &Registers) -> bool {
        !registers.tombstones().is_empty()
            && (!self.is_told(link.id(), registers) || link.tx().has_registers_in_flight())
    }

    pub(crate) fn is_drained(&self, at: usize) -> bool {
        self.streams[at].drained(self.log.head())
    }

    pub(crate) fn backlog(&self, at: usize) -> u64 {
        self.log.head().saturating_sub(self.streams[at].cursor)
    }

    /// Whether all that was published before the link came up is acknowledged, so that a list of
    /// digests asks for nothing that is on its way.
    pub(crate) fn has_resumed(&self, link: &Link) -> bool {
        let stream = &self.streams[link.id()];
        stream.oldest_unacked(link.tx().oldest_range()) >= stream.up_at
    }

    /// Queues the content of `lost` frames again, and completes a snapshot that is acknowledged.
    /// True when the peer needs a list of digests to find the rest. spec: link-9
    pub(crate) fn settle_frames(
        &mut self,
        at: usize,
        lost: &[Sent],
        membership: &mut Membership,
    ) -> bool {
        let Some(link) = membership.link_mut(at) else {
            return false;
        };
        let (stream, mut relist) = (&mut self.streams[at], false);
        for sent in lost {
            stream.snapshot.lost(sent.seq);
            let fits = sent.held.range.is_none_or(|range| stream.lost(range));
            if !fits {
                link.fell_behind();
            }
            relist |= sent.held.relist || !fits;
            stream.orders = stream.orders.min(sent.held.orders.unwrap_or(u64::MAX));
        }
        let served = stream.snapshot.settle(|seq| link.tx().is_in_flight(seq));
        if served || lost.iter().any(|sent| sent.held.status) {
            link.resend_status();
        }
        relist
    }
}
