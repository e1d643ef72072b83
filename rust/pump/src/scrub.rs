//! Paces the scrub, which visits every row once per period and treats it as changed. That recovers
//! the hits of a worker that was killed after it charged a row, but before it marked the row.
//!
//! The period is 60 s. Rows store only 22 bits of their epoch, and must be visited before those
//! bits wrap. So the period is an eighth of the shortest epoch's wrap time if that is less. With
//! epochs of 0.1 ms, the wrap takes 419 s and the period is 52 s.
//!
//! The first pass runs at full speed, so that a pump which takes over an existing table quickly
//! learns all local counts. Later passes are spread evenly: with 600,000 rows, 200 ms make 2,000
//! rows due.
// defines: pmp-7

use gabion_rule::Monotonic;

/// A short scan is mostly cache misses. So due rows wait until they fill half a turn's budget or a
/// 512th of the table, whichever is less.
const SLICES_MAX: u64 = 512;

/// The scrub's position and backlog.
#[derive(Debug, Default)]
pub(crate) struct Scrub {
    /// The position in the table at which the next scan starts. The table advances it.
    pub(crate) cursor: u64,
    /// The number of positions in the table, whether or not they hold a row.
    pub(crate) rows_total: u64,
    /// The time over which one pass is spread.
    period_ns: u64,
    /// Time for which rows are due but not yet visited.
    owed_ns: u64,
    /// When [`Scrub::due`] was last called.
    polled_at: Option<Monotonic>,
    /// The rows visited in the current pass.
    visited: u64,
    pub(crate) first_pass_done: bool,
    /// Whether more rows were due than one turn may visit, as after a long sleep.
    pub(crate) is_behind: bool,
}

impl Scrub {
    pub(crate) fn new(period_ns: u64) -> Self {
        Scrub {
            period_ns,
            ..Scrub::default()
        }
    }

    /// Whether the first pass is over. An empty table needs none.
    pub(crate) fn has_passed(&self) -> bool {
        self.first_pass_done || self.rows_total == 0
    }

    /// How many rows are due at `now`, at most `most`.
    pub(crate) fn due(&mut self, now: Monotonic, most: usize) -> usize {
        if self.rows_total == 0 {
            return 0;
        }
        let last = self.polled_at.replace(now).unwrap_or(now);
        // The first pass uses every turn's whole budget.
        if !self.first_pass_done {
            return most;
        }
        self.owed_ns = self.owed_ns.saturating_add(now.nanos_since(last));
        let rows =
            u128::from(self.owed_ns) * u128::from(self.rows_total) / u128::from(self.period_ns);
        let rows = usize::try_from(rows).unwrap_or(usize::MAX);
        self.is_behind = rows > most;
        if rows < (most / 2).min(usize::try_from(self.rows_total / SLICES_MAX).unwrap_or(most)) {
            return 0;
        }
        if rows >= most {
            // Behind schedule, as after a driver stall: run at full speed, and cap the backlog at
            // one period.
            self.owed_ns = self.owed_ns.min(self.period_ns);
        }
        let rows = rows.min(most);
        // Only the time that these rows stand for is used up, so rounding loses no rows.
        let paid = u128::try_from(rows).unwrap_or(0) * u128::from(self.period_ns)
            / u128::from(self.rows_total);
        self.owed_ns = self
            .owed_ns
            .saturating_sub(u64::try_from(paid).unwrap_or(u64::MAX));
        rows
    }

    /// Records `rows` visited rows, and returns how many passes that completed.
    pub(crate) fn advance(&mut self, rows: usize) -> u64 {
        self.visited = self
            .visited
            .saturating_add(u64::try_from(rows).unwrap_or(u64::MAX));
        if self.visited < self.rows_total {
            return 0;
        }
        self.first_pass_done = true;
        let passes = self.visited / self.rows_total.max(1);
        self.visited %= self.rows_total.max(1);
        passes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ns: u64) -> Monotonic {
        Monotonic::from_nanos(ns)
    }

    fn scrub(rows_total: u64, period_ns: u64) -> Scrub {
        Scrub {
            rows_total,
            period_ns,
            ..Scrub::default()
        }
    }

    #[test]
    fn the_first_pass_runs_at_full_speed_and_later_ones_take_a_period() {
        let mut scrub = scrub(1_000, 1_000_000);
        assert_eq!(scrub.due(at(0), 600), 600);
        assert_eq!(scrub.advance(600), 0);
        assert_eq!(scrub.due(at(10), 600), 600);
        assert_eq!(scrub.advance(600), 1);
        let mut visited = 0;
        for step in 1..=100u64 {
            visited += scrub.due(at(10 + step * 10_000), 600);
        }
        assert!(
            (990..=1_000).contains(&visited),
            "one period visits the table once: {visited}"
        );
    }

    #[test]
    fn slow_small_tables_lose_no_fraction_of_a_row() {
        let mut scrub = scrub(3, 60_000_000_000);
        scrub.due(at(0), 100);
        scrub.advance(100);
        let visited: usize = (1..=120_000u64)
            .map(|ms| scrub.due(at(ms * 1_000_000), 100))
            .sum();
        assert!(
            (5..=6).contains(&visited),
            "2 passes of 3 rows in 120 s: {visited}"
        );
    }

    #[test]
    fn a_stalled_driver_catches_up_in_bounded_slices() {
        let mut scrub = scrub(1_000, 1_000);
        scrub.due(at(0), 100);
        scrub.advance(1_000);
        assert_eq!(scrub.due(at(1_000_000), 100), 100);
        let mut slices = 1;
        while scrub.due(at(1_000_000), 100) > 0 {
            slices += 1;
            assert!(slices < 20, "the debt is capped at one pass");
        }
    }
}
