//! Tracks the pass over the table that follows a backward step of cluster time. spec: pmp-14
//!
//! The rows then hold times that lie in the future, and a token bucket would seem to owe the whole
//! step. The pump therefore moves every row back to the new clock, a slice per turn.

use std::ops::Range;

use gabion_node::Now;

/// Cluster time that falls behind monotonic time by more than this between two turns was stepped.
const STEP_MIN_NS: u64 = 50_000_000;

/// The progress of one pass over the table.
#[derive(Debug, Default)]
pub(crate) struct Rewind {
    /// The clocks at the previous turn.
    last: Option<Now>,
    /// The size of the step, or the sum of several; 0 between passes.
    by_ns: u64,
    /// The positions of the rows that the pass has yet to hand out.
    unvisited: Range<usize>,
}

impl Rewind {
    /// Starts a pass over all `rows` if the clock stepped back since the last call.
    pub(crate) fn observe(&mut self, now: Now, rows: u64) {
        let last = self.last.replace(now).unwrap_or(now);
        // Without a step, cluster time would have advanced by as much as monotonic time.
        let expected = last.cluster.saturating_add(now.mono.nanos_since(last.mono));
        let step_ns = expected.nanos_since(now.cluster);
        if step_ns > STEP_MIN_NS {
            self.by_ns = self.by_ns.saturating_add(step_ns);
            self.unvisited = 0..usize::try_from(rows).unwrap_or(usize::MAX);
        }
    }

    /// Starts a pass without a step, which replays every token bucket.
    pub(crate) fn restart(&mut self, rows: u64) {
        self.unvisited = 0..usize::try_from(rows).unwrap_or(usize::MAX);
    }

    /// Follows a reload. A pass that is under way starts again, on a table of this many `rows`.
    pub(crate) fn resize(&mut self, rows: u64) {
        if self.has_rows_left() {
            self.restart(rows);
        }
    }

    /// Whether some rows may still be on the old clock.
    pub(crate) fn is_running(&self) -> bool {
        self.by_ns > 0
    }

    /// Whether any pass is under way, with or without a step.
    pub(crate) fn has_rows_left(&self) -> bool {
        !self.unvisited.is_empty()
    }

    /// The positions of the rows to visit next, and the size of the step. `None` ends the pass. The
    /// last range can reach beyond the table, which ignores those positions.
    pub(crate) fn take(&mut self, budget: usize) -> Option<(Range<usize>, u64)> {
        if self.unvisited.is_empty() {
            self.by_ns = 0;
            return None;
        }
        let start = self.unvisited.start;
        self.unvisited.start = start.saturating_add(budget);
        Some((start..self.unvisited.start, self.by_ns))
    }
}
