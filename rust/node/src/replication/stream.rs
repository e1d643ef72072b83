//! What one link has sent to its peer, and what it has yet to send, as cursors in the logs that all
//! links share.

use std::collections::VecDeque;

use crate::frame::Range;
use crate::limits::MAX_RESEND_RANGES;
use crate::membership::acks::Tx;
use crate::replication::snapshot::SnapshotSender;
use crate::replication::superseded::Superseded;
use crate::store::origins::OriginIdx;

/// One link's replication progress.
#[derive(Debug, Default)]
pub(super) struct Stream {
    /// The next position of the dirty log to send.
    pub(super) cursor: u64,
    /// The oldest unacknowledged position, where the link resumes if the same process reconnects.
    /// spec: rep-12
    pub(super) resume: Option<u64>,
    /// The head of the dirty log when the link came up. The peer is sent the list of hashes for
    /// repair only once everything before it is acknowledged.
    pub(super) up_at: u64,
    /// The cursor in the register log. spec: ord-10
    pub(super) register_cursor: u64,
    /// The cursor in the denial log. spec: ban-8
    pub(super) denial_cursor: u64,
    /// The ranges of the dirty log whose frames were lost.
    pub(super) resend: VecDeque<Range>,
    /// Entries that were skipped because their row was published again later, and whose updates the
    /// peer still lacks. spec: bnd-4
    pub(super) superseded: Superseded,
    /// Counts of members that cannot reach the peer, to pass on. Each is named by its cell and
    /// origin.
    pub(super) relay: VecDeque<(u32, OriginIdx)>,
    /// The bulk copy of all counts, for a peer that joins or when this member leaves.
    pub(super) snapshot: SnapshotSender,
}

impl Stream {
    /// Queues a lost range for resending. False if the queue is full and repair must take over.
    pub(super) fn lost(&mut self, range: Range) -> bool {
        let (from, to) = range;
        if from >= to {
            return true;
        }
        if self.resend.len() >= MAX_RESEND_RANGES {
            return false;
        }
        self.resend.push_back(range);
        true
    }

    /// The oldest dirty log position that is unsent, in flight or lost. `in_flight` is the oldest
    /// position in an unacknowledged frame.
    pub(super) fn oldest_unacked(&self, in_flight: Option<u64>) -> u64 {
        let waiting = self.resend.iter().map(|(from, _)| *from);
        let oldest = in_flight.into_iter().chain(waiting).min();
        oldest.map_or(self.cursor, |pos| pos.min(self.cursor))
    }

    /// Whether a dirty log position is unacknowledged.
    pub(super) fn lacks(&self, tx: &Tx, pos: u64) -> bool {
        pos >= self.cursor
            || self
                .resend
                .iter()
                .any(|&(from, to)| (from..to).contains(&pos))
            || tx.holds(pos)
    }

    /// The oldest position whose update the peer may lack, including superseded ones. spec: bnd-4
    pub(super) fn oldest_lacked(&self, tx: &Tx, head: u64) -> Option<u64> {
        let unacked = self.oldest_unacked(tx.oldest_range());
        let superseded = self.superseded.oldest(unacked, |pos| self.lacks(tx, pos));
        let waiting = (unacked < head).then_some(unacked);
        superseded.into_iter().chain(waiting).min()
    }

    /// Discards the record of losses when the link goes up or down. The link either resumes from
    /// its oldest unacknowledged position, which covers them, or starts afresh.
    pub(super) fn forget_lost(&mut self) {
        self.resend.clear();
        self.superseded.clear();
    }

    /// Whether all log entries were sent. Only then can a digest in the next frame match what the
    /// peer holds. spec: rep-6
    pub(super) fn drained(&self, head: u64) -> bool {
        self.cursor >= head && self.resend.is_empty()
    }
}
