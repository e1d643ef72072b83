//! Tracks the age of superseded, unacknowledged updates on one link, for the reported
//! over-admission bound. spec: bnd-4
//!
//! A row that is published again before its ack is sent only from its later position in the dirty
//! log. Until that position is acknowledged, the peer's data is still as old as the earlier one. If
//! a row at position 3 is skipped because it is now at 7, the link's lag counts from the time of
//! position 3 until 7 is acknowledged.

use crate::frame::Range;
use crate::limits::MAX_SUPERSEDED_ROWS;

/// A row that has been published again since a position that the peer lacks.
#[derive(Debug)]
struct Row {
    /// The position from which the row will be sent, or has been.
    latest: u64,
    /// The row's earliest skipped position, which gives its age.
    oldest: u64,
}

/// The superseded log entries that one link has skipped.
#[derive(Debug, Default)]
pub(crate) struct Superseded {
    rows: Vec<Row>,
    /// For all further rows: their oldest position, and the position up to which the log must be
    /// acknowledged to clear them.
    others: Option<Range>,
}

impl Superseded {
    pub(crate) fn clear(&mut self) {
        self.rows.clear();
        self.others = None;
    }

    /// Records that position `skipped` was not sent. Its row is now at `later`, if that was found.
    /// `head` is the end of the log, and `lacks` tests whether a position is unacknowledged.
    pub(super) fn skip(
        &mut self,
        skipped: u64,
        later: Option<u64>,
        head: u64,
        lacks: impl Fn(u64) -> bool,
    ) {
        // The skipped entry may be one of the untracked rows, which has now moved further on.
        if let Some((_, until)) = &mut self.others
            && skipped < *until
        {
            *until = head;
        }
        // A row that is superseded again keeps its first position.
        let mut oldest = skipped;
        if let Some(known) = self.rows.iter().position(|row| row.latest == skipped) {
            oldest = self.rows.swap_remove(known).oldest;
        }
        // Acknowledged rows are removed only when their space is needed.
        if self.rows.len() >= MAX_SUPERSEDED_ROWS {
            self.rows.retain(|row| lacks(row.latest));
        }
        let has_space = self.rows.len() < MAX_SUPERSEDED_ROWS;
        let known = self.rows.iter_mut().find(|row| Some(row.latest) == later);
        match (later, known) {
            (_, Some(row)) => row.oldest = oldest.min(row.oldest),
            (Some(latest), None) if has_space => self.rows.push(Row { latest, oldest }),
            // The row cannot be tracked. Its latest entry is before `head` at any rate.
            _ => {
                let from = self.others.map_or(oldest, |(from, _)| from.min(oldest));
                self.others = Some((from, head));
            }
        }
    }

    /// The oldest skipped position whose update the peer still lacks. `lacks` tests whether a
    /// position is unacknowledged, and `unacked` is the oldest such position.
    pub(crate) fn oldest(&self, unacked: u64, lacks: impl Fn(u64) -> bool) -> Option<u64> {
        let rows = self.rows.iter().filter(|row| lacks(row.latest));
        let others = self.others.iter().filter(|(_, until)| *until > unacked);
        let from = others.map(|(from, _)| *from);
        rows.map(|row| row.oldest).chain(from).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_keeps_its_first_age_until_its_last_entry_is_acknowledged() {
        let mut superseded = Superseded::default();
        let all = |_: u64| true;
        superseded.skip(3, Some(7), 8, all);
        superseded.skip(4, Some(6), 8, all);
        assert_eq!(superseded.oldest(4, all), Some(3));
        assert_eq!(superseded.oldest(6, |pos| pos != 7), Some(4));
        // Position 7 is lost, and has been superseded too.
        superseded.skip(7, Some(20), 21, all);
        assert_eq!(superseded.oldest(8, |pos| pos == 20), Some(3));
        assert_eq!(superseded.oldest(21, |_| false), None);
    }

    #[test]
    fn untracked_updates_are_never_underestimated() {
        let mut superseded = Superseded::default();
        let rows = MAX_SUPERSEDED_ROWS as u64;
        for skipped in 0..2 * rows {
            superseded.skip(skipped, Some(10_000 + skipped), 20_000, |_| true);
            assert!(superseded.rows.len() <= MAX_SUPERSEDED_ROWS);
        }
        // Untracked rows wait for everything then in the log, including what supersedes it.
        assert_eq!(superseded.oldest(19_999, |_| false), Some(rows));
        superseded.skip(15_000, Some(21_000), 22_000, |_| false);
        assert_eq!(superseded.oldest(20_000, |_| false), Some(rows));
        assert_eq!(superseded.oldest(22_000, |_| false), None);
        // An overwritten entry has no later position.
        superseded.clear();
        superseded.skip(5, None, 9, |_| true);
        assert_eq!(superseded.oldest(8, |_| false), Some(5));
    }
}
