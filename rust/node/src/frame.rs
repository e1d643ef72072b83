//! The content of one frame: fits sections into its space, and writes them.

use gabion_wire::{Digest, FrameWriter, LimitEntry, NotKept, Scope, Status, MAX_FRAME_BYTES};

use crate::context::Context;
use crate::forwarding::SpreadPlan;
use crate::membership::acks::{Held, Range};
use crate::registers::Changes;
use crate::repair::Ask;
use crate::stats::NodeStats;

/// Bytes of the longest header, and of the trailer.
const HEADER_BYTES: usize = 42;
const TRAILER_BYTES: usize = gabion_wire::limits::TRAILER_BYTES;
/// Upper bounds of the bytes of sections.
const ACK_BYTES: usize = 23;
pub(crate) const DIGEST_BYTES: usize = 46;
pub(crate) const LIMIT_BYTES: usize = 16;
/// Of a place: the section's head and a varint.
pub(crate) const PLACE_BYTES: usize = 5;
const SCOPE_BYTES: usize = 36;
pub(crate) const REQUEST_BYTES: usize =
    SCOPE_BYTES + 8 + 4 * crate::repair::SUMS_PER_REQUEST as usize;
pub(crate) const NOT_KEPT_BYTES: usize = SCOPE_BYTES + 5;
/// Digests in one list frame.
pub(crate) const LIST_DIGESTS: usize = 20;
/// Limits in one list frame.
pub(crate) const LIST_LIMITS: usize = 56;

/// A liveness part rides on other frames in the last quarter of its time.
pub(crate) const BEAT_EARLY_PART: u64 = 4;
/// Places of the dirty log looked at for one frame: most of a long stretch may be stale.
pub(crate) const PLACES_PER_FRAME: u64 = 16_384;

/// One row to be written.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Row {
    shelf: u32,
    origin: Option<u16>,
    order: u32,
    id: u32,
}

/// A frame before it is written.
#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) room: usize,
    pub(crate) ack: bool,
    pub(crate) limits: Vec<LimitEntry>,
    pub(crate) digests: Vec<Digest>,
    pub(crate) ask: Option<Ask>,
    pub(crate) not_kept: Vec<NotKept>,
    pub(crate) registers: Changes,
    /// The registers are those that changed behind this place.
    pub(crate) orders: Option<u64>,
    pub(crate) unreached: Option<Vec<u64>>,
    pub(crate) place: Option<u32>,
    pub(crate) status: Option<Status>,
    pub(crate) leave: bool,
    pub(crate) rows: Vec<Row>,
    /// Rows sections the rows need.
    scopes: Vec<(u32, Option<u16>)>,
    pub(crate) range: Option<Range>,
    /// Places passed over because their rows, if known, were published again.
    pub(crate) passed: Vec<(u64, Option<u32>)>,
    pub(crate) resent: bool,
    pub(crate) relayed: u64,
    pub(crate) repaired: u64,
    pub(crate) snapshot_rows: u64,
    pub(crate) beat: bool,
    pub(crate) listed: bool,
    pub(crate) spread: SpreadPlan,
}

/// Rows sections in one frame: more shelves than this wait for the next.
const SECTIONS_MAX: usize = 60;

impl Plan {
    pub(crate) fn new(buffer_bytes: usize, signed: bool) -> Plan {
        let overhead = HEADER_BYTES + ACK_BYTES + if signed { TRAILER_BYTES } else { 0 };
        Plan {
            room: buffer_bytes.min(MAX_FRAME_BYTES).saturating_sub(overhead),
            ..Plan::default()
        }
    }

    /// Writes the sections, and returns what must be sent again if the frame is lost.
    pub(crate) fn write(
        &self,
        w: &mut FrameWriter<'_>,
        packets: impl FnOnce(&mut FrameWriter<'_>) -> bool,
        cx: &Context,
    ) -> Held {
        let mut whole = true;
        if !self.limits.is_empty() {
            whole &= w.limits(&self.limits).is_ok();
        }
        whole &= self.not_kept.iter().all(|n| w.not_kept(n).is_ok());
        if let Some(a) = &self.ask {
            whole &= a.write(w).is_ok();
        }
        whole &= self.registers.write(w);
        if let Some(names) = &self.unreached {
            whole &= w.heard(true, names).is_ok();
        }
        whole &= self.place.is_none_or(|place| w.place(place).is_ok());
        whole &= self.status.is_none_or(|status| w.status(&status).is_ok());
        whole &= packets(w);
        whole &= self.write_rows(w, cx);
        // After the rows: a receiver compares what it then holds.
        whole &= self.digests.iter().all(|d| w.digest(d).is_ok());
        if self.leave {
            whole &= w.leave().is_ok();
        }
        debug_assert!(whole, "a plan fits its frame");
        Held {
            range: self.range,
            relist: self.relayed + self.repaired > 0 || self.listed || !whole,
            orders: self.orders,
            status: self.status.is_some(),
            packets: self.spread.held(),
        }
    }

    fn write_rows(&self, w: &mut FrameWriter<'_>, cx: &Context) -> bool {
        let mut rows = self.rows.clone();
        rows.sort_unstable();
        rows.chunk_by(|a, b| (a.shelf, a.origin) == (b.shelf, b.origin))
            .all(|run| {
                let Some(s) = cx.cells.shelf(run[0].shelf) else {
                    return true;
                };
                let Some(limiter) = cx.limiters.wire_name(s.limiter, s.epoch) else {
                    return true;
                };
                let origin = run[0].origin.and_then(|o| cx.cells.origins().name(o));
                let scope = Scope {
                    limiter,
                    epoch: s.epoch,
                    origin,
                };
                let Ok(mut section) = w.rows(&scope) else {
                    return false;
                };
                let all = run.iter().all(|row| {
                    let count = cx.cells.announced(row.id, row.origin);
                    section.push(cx.cells.cell(row.id).key(), count).is_ok()
                });
                section.finish().is_ok() && all
            })
    }

    /// Adds a frame that was written to the statistics.
    pub(crate) fn count(&self, s: &mut NodeStats) {
        let wants_ack = self.wants_ack();
        let rows = self.rows.len() as u64;
        s.rows_out += rows;
        if self.resent {
            s.rows_resent += rows - self.relayed - self.repaired - self.snapshot_rows;
        }
        s.rows_relayed += self.relayed;
        s.rows_repaired += self.repaired + self.snapshot_rows;
        s.registers_out += self.registers.eras_and_flags() as u64;
        s.digests_out += self.digests.len() as u64;
        s.heartbeats_out += u64::from(self.beat && !wants_ack);
        s.ack_frames_out += u64::from(self.ack && !wants_ack && !self.beat);
    }

    /// Where to go on from `from`, when the log begins at `tail`.
    pub(crate) fn still_there(&mut self, from: u64, tail: u64) -> u64 {
        if from < tail {
            self.passed.push((from, None)); // spec: bnd-4
        }
        from.max(tail)
    }

    pub(crate) fn take(&mut self, bytes: usize) -> bool {
        let fits = bytes <= self.room;
        if fits {
            self.room -= bytes;
        }
        fits
    }

    /// Adds a row if it fits.
    pub(crate) fn row(&mut self, shelf: u32, origin: Option<u16>, id: u32, count: u32) -> bool {
        let scope = (shelf, origin);
        let new = !self.scopes.contains(&scope);
        if new && self.scopes.len() >= SECTIONS_MAX {
            return false;
        }
        let head = if new {
            SCOPE_BYTES - if origin.is_none() { 16 } else { 0 }
        } else {
            0
        };
        if !self.take(head + 12 + varint_len(count)) {
            return false;
        }
        if new {
            self.scopes.push(scope);
        }
        let order = u32::try_from(self.rows.len()).unwrap_or(u32::MAX);
        self.rows.push(Row {
            shelf,
            origin,
            order,
            id,
        });
        true
    }

    pub(crate) fn wants_ack(&self) -> bool {
        !self.rows.is_empty()
            || self.spread.wants_ack()
            || self.ask.is_some()
            || self.status.is_some()
            || !self.not_kept.is_empty()
            || !self.limits.is_empty()
            || !self.registers.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.wants_ack()
            && !self.ack
            && !self.beat
            && !self.leave
            && self.digests.is_empty()
            && self.spread.is_empty()
    }
}

fn varint_len(count: u32) -> usize {
    (u32::BITS - (count | 1).leading_zeros()).div_ceil(7) as usize
}
