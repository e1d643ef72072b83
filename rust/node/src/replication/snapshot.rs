//! Sends a snapshot of all counts to one peer, for that peer's catch-up or this member's hand-over.
//! spec: rep-15
//!
//! The sender walks the cell store by id and emits ordinary rows, paced by the link's limit on
//! frames in flight. Rows merge by maximum, so the store need not be frozen during the walk. The
//! cost grows with the counts held, whatever the number of rules, epochs and origins.

use std::collections::VecDeque;

use crate::store::Cells;
use crate::store::origins::{NO_ORIGIN, OriginIdx};

/// Rows read ahead and sorted, so that rows of one epoch group and origin share a section of a
/// frame, and its header.
const BATCH_ROWS: usize = 2_048;

/// One count: a cell id and an origin, [`NO_ORIGIN`] for this member.
pub(crate) type RowRef = (u32, OriginIdx);

/// One snapshot in progress.
#[derive(Debug, Default)]
struct Transfer {
    /// The peer's request number; 0 for an unsolicited hand-over.
    request: u32,
    /// Origins to leave out, sorted.
    skipped: Vec<OriginIdx>,
    /// The next cell id to read, and whether all have been read.
    next_id: u32,
    scanned: bool,
    /// Rows that have been read or lost, and wait to be sent.
    queue: VecDeque<RowRef>,
    /// The rows of each unacknowledged frame, by sequence number.
    in_flight: Vec<(u64, Vec<RowRef>)>,
}

impl Transfer {
    /// Reads the next batch of cells into the queue.
    fn refill(&mut self, cells: &Cells) {
        let mut batch = Vec::new();
        let mut counts = Vec::new();
        while batch.len() < BATCH_ROWS && self.next_id < cells.id_limit() {
            let id = self.next_id;
            self.next_id += 1;
            // A free id has no epoch group.
            let Some(group) = cells.group_of(id) else {
                continue;
            };
            cells.counts_of(id, &mut counts);
            let origins = counts.iter().map(|(origin, _)| *origin).chain([NO_ORIGIN]);
            let origins = origins.filter(|origin| self.skipped.binary_search(origin).is_err());
            batch.extend(origins.map(|origin| (group, origin, id)));
        }
        self.scanned = self.next_id >= cells.id_limit();
        batch.sort_unstable();
        self.queue
            .extend(batch.into_iter().map(|(_, origin, id)| (id, origin)));
    }
}

/// The sending side of snapshots on one link.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSender {
    served: u32,
    transfer: Option<Box<Transfer>>,
}

impl SnapshotSender {
    /// The number of the last snapshot that was acknowledged in full.
    pub(crate) fn served(&self) -> u32 {
        self.served
    }

    pub(crate) fn is_running(&self) -> bool {
        self.transfer.is_some()
    }

    pub(crate) fn has_rows(&self) -> bool {
        self.transfer
            .as_ref()
            .is_some_and(|t| !t.scanned || !t.queue.is_empty())
    }

    /// Applies the peer's request: a new number starts a snapshot, and 0 cancels one.
    pub(crate) fn request(&mut self, request: u32) {
        // A hand-over has the number 0 itself, so a request of 0 does not cancel it.
        if request != self.transfer.as_ref().map_or(0, |t| t.request) {
            // The peer repeats a number until it learns that the snapshot is complete.
            let wanted = request != 0 && request != self.served;
            self.transfer = if wanted {
                Some(Box::new(Transfer {
                    request,
                    ..Transfer::default()
                }))
            } else {
                None
            };
        }
    }

    /// Starts an unsolicited transfer of all but the `skipped` origins. Those are the origins whose
    /// counts reach the peer anyway. If a transfer is running, it continues instead. With an empty
    /// `skipped` it starts over, to cover what it has left out.
    pub(crate) fn hand_over(&mut self, mut skipped: Vec<OriginIdx>) {
        skipped.sort_unstable();
        match &mut self.transfer {
            Some(transfer) if skipped.is_empty() => {
                transfer.skipped = skipped;
                self.rescan();
            }
            Some(_) => {}
            None => {
                self.transfer = Some(Box::new(Transfer {
                    skipped,
                    ..Transfer::default()
                }));
            }
        }
    }

    /// Offers (epoch group, origin, cell, count) to `add` until it refuses one. The accepted rows
    /// travel in frame `seq`; returns their number.
    pub(crate) fn fill(
        &mut self,
        cells: &Cells,
        seq: u64,
        mut add: impl FnMut(u32, Option<OriginIdx>, u32, u32) -> bool,
    ) -> u64 {
        let Some(transfer) = &mut self.transfer else {
            return 0;
        };
        let mut sent = Vec::new();
        loop {
            if transfer.queue.is_empty() && !transfer.scanned {
                transfer.refill(cells);
            }
            let Some(&(id, origin)) = transfer.queue.front() else {
                break;
            };
            let remote = (origin != NO_ORIGIN).then_some(origin);
            // The count is read only now, so it is current. For this member, it is the published
            // one.
            let count = cells.announced(id, remote);
            if count > 0
                && let Some(group) = cells.group_of(id)
            {
                if !add(group, remote, id, count) {
                    break;
                }
                sent.push((id, origin));
            }
            transfer.queue.pop_front();
        }
        let rows = sent.len() as u64;
        if rows > 0 {
            transfer.in_flight.push((seq, sent));
        }
        rows
    }

    /// Starts a running transfer over, because compaction has moved counts between origins,
    /// possibly in cells that were read already.
    pub(crate) fn rescan(&mut self) {
        if let Some(transfer) = &mut self.transfer {
            transfer.next_id = 0;
            transfer.scanned = false;
        }
    }

    /// Queues the rows of a lost frame again.
    pub(crate) fn lost(&mut self, seq: u64) {
        let Some(transfer) = &mut self.transfer else {
            return;
        };
        if let Some(frame) = transfer.in_flight.iter().position(|(sent, _)| *sent == seq) {
            let (_, rows) = transfer.in_flight.swap_remove(frame);
            transfer.queue.extend(rows);
        }
    }

    /// Forgets acknowledged frames; true when that completes the transfer. Call `lost` first, since
    /// any frame that is no longer in flight is taken for acknowledged.
    pub(crate) fn settle(&mut self, is_in_flight: impl Fn(u64) -> bool) -> bool {
        let Some(transfer) = &mut self.transfer else {
            return false;
        };
        transfer.in_flight.retain(|(seq, _)| is_in_flight(*seq));
        let done = transfer.scanned && transfer.queue.is_empty() && transfer.in_flight.is_empty();
        if done {
            self.served = self.served.max(transfer.request);
            self.transfer = None;
        }
        done
    }
}
