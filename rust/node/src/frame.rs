//! Assembles one outgoing frame.
//!
//! The node's components add content to a [`Plan`] in priority order, each reserving an upper bound
//! of its size, so that writing cannot run out of space. A plan refers to rows by their cells,
//! whose counts are read only when the frame is written.

use gabion_rule::denied::Denials;
use gabion_wire::{
    Digest, FrameWriter, LimitEntry, LookupDigest, MAX_FRAME_BYTES, NotKept, Scope, Segment,
    Status, WriteError, write_lookups, write_parcels,
};

use crate::context::Context;
use crate::registers::Changes;
use crate::stats::NodeStats;
use crate::store::origins::NO_ORIGIN;

/// Maximum sizes of the header and the signature trailer.
const HEADER_BYTES: usize = 42;
const TRAILER_BYTES: usize = gabion_wire::limits::TRAILER_BYTES;
/// Upper bounds on the sizes of sections.
const ACK_BYTES: usize = 23;
pub(crate) const DIGEST_BYTES: usize = 46;
pub(crate) const LIMIT_BYTES: usize = 16;
/// An ordinal section: its head and a varint.
pub(crate) const ORDINAL_BYTES: usize = 5;
/// The head of a section that names a limiter, an epoch and an origin.
const SCOPE_BYTES: usize = 36;
/// The part of that head which names the origin. It is left out for the sender's own rows.
const ORIGIN_BYTES: usize = 16;
const KEY_BYTES: usize = 12;
pub(crate) const REQUEST_BYTES: usize = SCOPE_BYTES + 8 + 4 * SUMS_PER_REQUEST as usize;
pub(crate) const NOT_KEPT_BYTES: usize = SCOPE_BYTES + 5;
/// Most digests in one frame of a digest list.
pub(crate) const LIST_DIGESTS: usize = 20;
/// Most limit entries in one frame of a digest list.
pub(crate) const LIST_LIMITS: usize = 56;

/// A keepalive may be piggybacked on another frame in the last quarter of its interval.
pub(crate) const KEEPALIVE_EARLY_PART: u64 = 4;
/// Most dirty log entries scanned for one frame, since a long stretch may be mostly superseded.
pub(crate) const LOG_ENTRIES_PER_FRAME: u64 = 16_384;

/// Partition sums in one request (4 bytes each).
pub(crate) const SUMS_PER_REQUEST: u32 = 256;

/// A half-open range of dirty log positions or packet numbers.
pub(crate) type Range = (u64, u64);

/// What a frame carried, so that it can be resent if the frame is lost.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Carried {
    /// Rows of the dirty log.
    pub(crate) range: Option<Range>,
    /// Part of a list of limits and digests, or relayed or repaired rows. These are not resent.
    /// Their loss triggers a new list, from which the peer finds what it still lacks.
    pub(crate) relist: bool,
    /// Forwarded packets, by number. spec: dis-5
    pub(crate) packets: Option<Range>,
    /// The registers that changed after this log position. spec: ord-10
    pub(crate) register_cursor: Option<u64>,
    /// The entries of the log of denied keys after this position. spec: ban-8
    pub(crate) denial_cursor: Option<u64>,
    /// This member's status. spec: link-17
    pub(crate) status: bool,
}

/// A repair request, ready to be written. It gives this member's sums for some hash partitions of
/// an epoch group, and the peer replies with the rows of the partitions that differ.
pub(crate) struct Request {
    /// Whether it covers all origins, and not only the origin in `scope`.
    pub(crate) whole: bool,
    /// The limiter, the epoch and the origin.
    pub(crate) scope: Scope,
    /// The epoch group is split into 2^`parts_log2` partitions, and `sums` starts at partition
    /// `first`.
    pub(crate) parts_log2: u8,
    pub(crate) first: u32,
    pub(crate) sums: Vec<u32>,
}

impl Request {
    pub(crate) fn write(&self, w: &mut FrameWriter<'_>) -> Result<(), WriteError> {
        if self.whole {
            w.whole_request(&self.scope, self.parts_log2, self.first, &self.sums)
        } else {
            w.digest_request(&self.scope, self.parts_log2, self.first, &self.sums)
        }
    }
}

/// The forwarding sections of one frame.
#[derive(Debug, Default)]
pub(crate) struct SpreadPlan {
    /// The numbers of forwarded packets, in ascending order.
    pub(crate) packets: Vec<u64>,
    /// Digests that cover all origins, for anti-entropy.
    pub(crate) wholes: Vec<gabion_wire::WholeDigest>,
}

impl SpreadPlan {
    pub(crate) fn wants_ack(&self) -> bool {
        !self.packets.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.packets.is_empty() && self.wholes.is_empty()
    }

    /// The range of packet numbers to resend if the frame is lost.
    pub(crate) fn packet_range(&self) -> Option<(u64, u64)> {
        Some((*self.packets.first()?, *self.packets.last()? + 1))
    }
}

/// One row to be written.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Row {
    group: u32,
    /// `None` is this member. [`NO_ORIGIN`] is this member too, but its section then names the
    /// origin explicitly. That tells the peer that the rows were deferred.
    origin: Option<u16>,
    /// Keeps the planned order within a section when rows are sorted.
    order: u32,
    /// The cell.
    id: u32,
}

/// The content chosen for a frame, before it is written.
#[derive(Default)]
pub(crate) struct Plan {
    /// What is left of the frame.
    pub(crate) free_bytes: usize,
    /// Whether the frame acknowledges the peer's frames. The caller writes the ack.
    pub(crate) ack: bool,
    /// A hash of each limiter's settings, so that the peer can report differences.
    pub(crate) limits: Vec<LimitEntry>,
    /// Hashes of counts, each for one epoch group and origin.
    pub(crate) digests: Vec<Digest>,
    pub(crate) request: Option<Request>,
    /// Replies to repair requests for counts that this member does not hold.
    pub(crate) not_kept: Vec<NotKept>,
    pub(crate) registers: Changes,
    /// The register log position after which `registers` starts.
    pub(crate) register_cursor: Option<u64>,
    /// The keys that this member has denied lately.
    pub(crate) denials: Vec<Denials>,
    /// The denial log position after which `denials` starts.
    pub(crate) denial_cursor: Option<u64>,
    /// The peers that this member cannot reach, so that another member relays to them.
    pub(crate) unreached: Option<Vec<u64>>,
    pub(crate) ordinal: Option<u32>,
    pub(crate) status: Option<Status>,
    /// The digests of this member's lookups, which go with the status.
    pub(crate) lookups: Vec<LookupDigest>,
    /// Messages and an ack of the link's channel.
    pub(crate) segment: Option<Segment>,
    /// Encoded parcels, one after the other.
    pub(crate) parcels: Vec<u8>,
    /// Whether to tell the peer that this member is stopping.
    pub(crate) leave: bool,
    pub(crate) rows: Vec<Row>,
    /// The (epoch group, origin) of each rows section needed so far.
    scopes: Vec<(u32, Option<u16>)>,
    /// The dirty log range that the rows come from.
    pub(crate) range: Option<Range>,
    /// Log positions that were skipped because they are superseded or overwritten, each with its
    /// cell id if known. An entry is *superseded* if its row was published again later, and
    /// *overwritten* if the log, which is a ring, has wrapped.
    pub(crate) superseded: Vec<(u64, Option<u32>)>,
    /// Whether the rows from the dirty log are a retransmission.
    pub(crate) resent: bool,
    /// How many of the rows are relayed, repaired, and part of a snapshot.
    pub(crate) relayed: u64,
    pub(crate) repaired: u64,
    pub(crate) snapshot_rows: u64,
    /// Whether the frame serves as the link's periodic sign of life.
    pub(crate) keepalive: bool,
    /// Whether the frame has part of a digest list.
    pub(crate) listed: bool,
    pub(crate) spread: SpreadPlan,
}

/// Most rows sections in one frame; further ones wait for the next frame.
const SECTIONS_MAX: usize = 60;

impl Plan {
    /// An empty plan. Space for the header, an ack and any signature is reserved from the start.
    pub(crate) fn new(buffer_bytes: usize, signed: bool) -> Plan {
        let overhead = HEADER_BYTES + ACK_BYTES + if signed { TRAILER_BYTES } else { 0 };
        Plan {
            free_bytes: buffer_bytes.min(MAX_FRAME_BYTES).saturating_sub(overhead),
            ..Plan::default()
        }
    }

    /// Writes the sections, and returns what must be sent again if the frame is lost. `packets`
    /// writes the forwarded packets, and returns whether they fitted.
    pub(crate) fn write(
        &self,
        w: &mut FrameWriter<'_>,
        packets: impl FnOnce(&mut FrameWriter<'_>) -> bool,
        cx: &Context,
    ) -> Carried {
        let mut complete = true;
        if !self.limits.is_empty() {
            complete &= w.limits(&self.limits).is_ok();
        }
        complete &= self.not_kept.iter().all(|n| w.not_kept(n).is_ok());
        if let Some(request) = &self.request {
            complete &= request.write(w).is_ok();
        }
        complete &= self.registers.write(w);
        if let Some(names) = &self.unreached {
            complete &= w.heard(true, names).is_ok();
        }
        if let Some(ordinal) = self.ordinal {
            complete &= w.ordinal(ordinal).is_ok();
        }
        if let Some(status) = &self.status {
            complete &= w.status(status).is_ok();
        }
        if !self.lookups.is_empty() {
            complete &= write_lookups(w, &self.lookups).is_ok();
        }
        if let Some(segment) = &self.segment {
            complete &= w.grants(segment).is_ok();
        }
        if !self.parcels.is_empty() {
            complete &= write_parcels(w, &self.parcels).is_ok();
        }
        if !self.denials.is_empty() {
            complete &= w.denials(&self.denials).is_ok();
        }
        complete &= packets(w);
        complete &= self.write_rows(w, cx);
        // Digests follow the rows, so the receiver compares them after applying the rows.
        complete &= self.digests.iter().all(|d| w.digest(d).is_ok());
        if self.leave {
            complete &= w.leave().is_ok();
        }
        debug_assert!(complete, "a plan fits its frame");
        let has_list = self.listed || !self.limits.is_empty();
        Carried {
            range: self.range,
            // A frame that could not be written whole is treated in the same way.
            relist: self.relayed + self.repaired > 0 || has_list || !complete,
            register_cursor: self.register_cursor,
            denial_cursor: self.denial_cursor,
            status: self.status.is_some(),
            packets: self.spread.packet_range(),
        }
    }

    /// Writes one section per epoch group and origin; false if a row did not fit.
    fn write_rows(&self, w: &mut FrameWriter<'_>, cx: &Context) -> bool {
        let mut rows = self.rows.clone();
        rows.sort_unstable();
        for run in rows.chunk_by(|a, b| (a.group, a.origin) == (b.group, b.origin)) {
            let Some(s) = cx.cells.group(run[0].group) else {
                continue;
            };
            let Some(limiter) = cx.limiters.wire_name(s.limiter, s.epoch) else {
                continue;
            };
            // `origin` is the name in the section's head, and `remote` says whose count is read. In
            // both, `None` is this member.
            let (origin, remote) = match run[0].origin {
                Some(NO_ORIGIN) => (Some(cx.me), None),
                remote => (remote.and_then(|o| cx.cells.origins().name(o)), remote),
            };
            let scope = Scope {
                limiter,
                epoch: s.epoch,
                origin,
            };
            let Ok(mut section) = w.rows(&scope) else {
                return false;
            };
            let pushed = run.iter().try_for_each(|row| {
                let count = cx.cells.announced(row.id, remote);
                section.push(cx.cells.cell(row.id).key(), count)
            });
            let finished = section.finish();
            if pushed.is_err() || finished.is_err() {
                return false;
            }
        }
        true
    }

    /// Adds a frame that was written to the statistics.
    pub(crate) fn count(&self, s: &mut NodeStats) {
        let wants_ack = self.wants_ack();
        let rows = self.rows.len() as u64;
        s.rows_out += rows;
        // Only the rows from the dirty log are retransmissions.
        if self.resent {
            s.rows_resent += rows - self.relayed - self.repaired - self.snapshot_rows;
        }
        s.rows_relayed += self.relayed;
        s.rows_repaired += self.repaired + self.snapshot_rows;
        s.registers_out += self.registers.generations_and_flags() as u64;
        s.digests_out += self.digests.len() as u64;
        // These two count only the frames that were sent for nothing but a keepalive, or an ack.
        s.heartbeats_out += u64::from(self.keepalive && !wants_ack);
        let has_message = self.segment.is_some() || !self.parcels.is_empty();
        s.ack_frames_out += u64::from(self.ack && !wants_ack && !self.keepalive && !has_message);
    }

    /// Clamps `from` to the log's `tail`, recording the skip if entries were overwritten.
    pub(crate) fn clamp_to_tail(&mut self, from: u64, tail: u64) -> u64 {
        if from < tail {
            // The overwritten rows are still unsent, so the reported bound on over-admission must
            // keep their age. spec: bnd-4
            self.superseded.push((from, None));
        }
        from.max(tail)
    }

    /// Reserves space, if that much is free.
    pub(crate) fn take(&mut self, bytes: usize) -> bool {
        let fits = bytes <= self.free_bytes;
        if fits {
            self.free_bytes -= bytes;
        }
        fits
    }

    /// Adds a row if it fits.
    ///
    /// `id` is its cell, and `count` serves only to reserve space.
    pub(crate) fn row(&mut self, group: u32, origin: Option<u16>, id: u32, count: u32) -> bool {
        let scope = (group, origin);
        let new = !self.scopes.contains(&scope);
        if new && self.scopes.len() >= SECTIONS_MAX {
            return false;
        }
        // Only the first row of a section pays for the section's head.
        let head = match origin {
            _ if !new => 0,
            Some(_) => SCOPE_BYTES,
            None => SCOPE_BYTES - ORIGIN_BYTES,
        };
        if !self.take(head + KEY_BYTES + varint_len(count)) {
            return false;
        }
        if new {
            self.scopes.push(scope);
        }
        let order = u32::try_from(self.rows.len()).unwrap_or(u32::MAX);
        self.rows.push(Row {
            group,
            origin,
            order,
            id,
        });
        true
    }

    /// Whether the frame has content that the link resends if it is lost. Bare acks and keepalives
    /// have none, so acks never trigger acks. A channel has its own acks, and parcels are sent
    /// once. spec: link-7
    pub(crate) fn wants_ack(&self) -> bool {
        !self.rows.is_empty()
            || self.spread.wants_ack()
            || self.request.is_some()
            || self.status.is_some()
            || !self.not_kept.is_empty()
            || !self.limits.is_empty()
            || !self.registers.is_empty()
            || !self.denials.is_empty()
    }

    /// Whether there is no reason to send a frame. The ordinal and the unreachable peers are not
    /// tested, since they travel with keepalives.
    pub(crate) fn is_empty(&self) -> bool {
        !self.wants_ack()
            && !self.ack
            && !self.keepalive
            && !self.leave
            && self.segment.is_none()
            && self.parcels.is_empty()
            && self.digests.is_empty()
            && self.spread.is_empty()
    }
}

/// The bytes of a varint, which holds 7 bits in each: 127 takes one, and 128 takes two.
pub(crate) fn varint_len(count: u32) -> usize {
    (u32::BITS - (count | 1).leading_zeros()).div_ceil(7) as usize
}
