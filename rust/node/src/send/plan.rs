//! Fits rows and sections into the space of one frame.

use super::{Plan, Row, SCOPE_BYTES};

/// Rows sections in one frame: more shelves than this wait for the next.
const SECTIONS_MAX: usize = 60;

impl Plan {
    /// Where to go on from `from`, when the log begins at `tail`.
    pub(super) fn still_there(&mut self, from: u64, tail: u64) -> u64 {
        if from < tail {
            self.passed.push((from, None)); // spec: bnd-4
        }
        from.max(tail)
    }

    pub(super) fn take(&mut self, bytes: usize) -> bool {
        let fits = bytes <= self.room;
        if fits {
            self.room -= bytes;
        }
        fits
    }

    /// Adds a row if it fits.
    pub(super) fn row(&mut self, shelf: u32, origin: Option<u16>, id: u32, count: u32) -> bool {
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

    pub(super) fn wants_ack(&self) -> bool {
        !self.rows.is_empty()
            || self.spread.wants_ack()
            || self.ask.is_some()
            || self.status.is_some()
            || !self.not_kept.is_empty()
            || !self.limits.is_empty()
            || !self.registers.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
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
