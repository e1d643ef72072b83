//! The ring buffers of a timeline, in shared atomic words: a header, each row's owner, and the
//! rows.
//!
//! A rule takes a row at its first request, so only the rows in use become resident. Writers hold a
//! lock that expires, so a worker that crashes cannot keep it. Readers take none.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use gabion_rule::Monotonic;
use gabion_table::{Mem as _, RawMem};
use serde::{Deserialize, Serialize};

use super::{MEMBER, Readings, Totals, add};
use crate::history::SECOND_NS;

/// The most rules that have rings.
pub const RULES_MAX: usize = 500;
/// One more, for the totals of the whole member.
const ROWS: usize = RULES_MAX + 1;
/// The numbers in `Totals`: allowed, delayed, denied, and denied by a dry run.
const SERIES: usize = 4;
/// How long the writers' lock lasts, unless it is released.
const LOCK_NS: u64 = 2 * SECOND_NS;
/// Growth that is spread over more than this makes the chart an estimate.
const ESTIMATE_S: u64 = 15;

// The words of the header.
/// When the lock expires, in monotonic time; 0 while it is free.
const LOCKED_UNTIL_NS: usize = 0;
/// The number of the configuration whose counters the rows have last seen.
const CONFIGURATION: usize = 1;
/// The Unix time of the last reading.
const READ_S: usize = 2;
/// The time up to which the chart is an estimate; 0 if none of it is.
const ESTIMATED_UNTIL_S: usize = 3;
/// The id of each row's owner, or 0. Rows are taken in order.
const OWNERS: usize = 4;

// The words of a row.
/// The time of the latest totals. The rings end with its steps.
const LATEST_S: usize = 0;
/// The counters at the last reading, from which the next growth is measured.
const SEEN: usize = 1;
/// The cells of the three rings, one ring after the other.
const CELLS: usize = SEEN + SERIES;
const ROW_WORDS: usize = CELLS + SERIES * (Range::Day.first_cell() + Range::Day.steps());

/// The time that a ring covers. Members exchange these names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Range {
    /// Five minutes.
    #[serde(rename = "5m")]
    Minutes,
    /// An hour.
    #[serde(rename = "1h")]
    Hour,
    /// A day.
    #[serde(rename = "1d")]
    Day,
}

impl Range {
    const ALL: [Range; 3] = [Range::Minutes, Range::Hour, Range::Day];

    /// The length of a step. Steps start at its multiples, so those of all members line up.
    pub const fn step_s(self) -> u64 {
        match self {
            Range::Minutes => 5,
            Range::Hour => 60,
            Range::Day => 900,
        }
    }

    /// The number of steps, of which the last is not over yet.
    pub const fn steps(self) -> usize {
        match self {
            Range::Minutes | Range::Hour => 60,
            Range::Day => 96,
        }
    }

    /// When the first step begins, if the last has `end_s`. For five minutes and an `end_s` of
    /// 1,003, the last step begins at 1,000 and the first at 705.
    pub fn start_s(self, end_s: u64) -> u64 {
        (end_s / self.step_s() + 1).saturating_sub(self.steps() as u64) * self.step_s()
    }

    /// The number of cells that precede this ring in a row.
    const fn first_cell(self) -> usize {
        match self {
            Range::Minutes => 0,
            Range::Hour => Range::Minutes.steps(),
            Range::Day => Range::Minutes.steps() + Range::Hour.steps(),
        }
    }

    /// The first word of a step's totals within a row.
    fn cell(self, step: u64) -> usize {
        let index = usize::try_from(step % self.steps() as u64).unwrap_or(0);
        CELLS + SERIES * (self.first_cell() + index)
    }
}

pub(super) struct Rings(RawMem);

/// The right to write.
pub(super) struct Locked<'r> {
    rings: &'r Rings,
    /// The expiry that this writer has stored, by which it recognises its own lock.
    until: Monotonic,
}

fn first_word(row: usize) -> usize {
    OWNERS + ROWS + row * ROW_WORDS
}

impl Rings {
    pub(super) const BYTES: usize = 8 * (OWNERS + ROWS + ROWS * ROW_WORDS);

    /// Opens zeroed memory, and gives the first row to the member's own totals.
    pub(super) fn new(memory: RawMem, now_s: u64) -> Self {
        memory.swap(READ_S, now_s);
        memory.swap(OWNERS, MEMBER);
        Self(memory)
    }

    /// Whether the last reading was in another step of the finest ring.
    pub(super) fn is_due(&self, now_s: u64) -> bool {
        let step_s = Range::Minutes.step_s();
        self.0.load(READ_S) / step_s != now_s / step_s
    }

    pub(super) fn estimated_until_s(&self) -> u64 {
        self.0.load(ESTIMATED_UNTIL_S)
    }

    /// `None` while another writer has the lock.
    pub(super) fn try_lock(&self) -> Option<Locked<'_>> {
        let now = gabion_driver::monotonic_now();
        let held_ns = self.0.load(LOCKED_UNTIL_NS);
        if Monotonic::from_nanos(held_ns) > now {
            return None;
        }
        let until = now + LOCK_NS;
        self.0
            .cas(LOCKED_UNTIL_NS, held_ns, until.as_nanos())
            .ok()?;
        let rings = self;
        Some(Locked { rings, until })
    }

    /// Waits for another writer, at most until its lock expires.
    pub(super) fn lock(&self) -> Locked<'_> {
        loop {
            if let Some(locked) = self.try_lock() {
                return locked;
            }
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// The id and the number of each row in use.
    fn owners(&self) -> impl Iterator<Item = (u64, usize)> {
        let all = (0..ROWS).map(|row| (self.0.load(OWNERS + row), row));
        all.take_while(|(id, _)| *id != 0)
    }

    fn load(&self, at: usize) -> Totals {
        std::array::from_fn(|series| self.0.load(at + series))
    }

    fn store(&self, at: usize, totals: Totals) {
        for (word, total) in (at..).zip(totals) {
            self.0.swap(word, total);
        }
    }

    /// A row's totals in each step of a range, oldest first. A step after the row's latest, or a
    /// whole ring before it, gives zeros, because its cell holds another step.
    fn steps_of(&self, row: usize, range: Range, end_s: u64) -> impl Iterator<Item = Totals> {
        let at = first_word(row);
        let latest = self.0.load(at + LATEST_S) / range.step_s();
        let first = range.start_s(end_s) / range.step_s();
        (0..range.steps() as u64).map(move |index| {
            let step = first.saturating_add(index);
            match latest.checked_sub(step) {
                Some(age) if age < range.steps() as u64 => self.load(at + range.cell(step)),
                _ => Totals::default(),
            }
        })
    }

    pub(super) fn steps(&self, id: u64, range: Range, end_s: u64) -> Vec<Totals> {
        match self.owners().find(|(owner, _)| *owner == id) {
            Some((_, row)) => self.steps_of(row, range, end_s).collect(),
            None => vec![Totals::default(); range.steps()],
        }
    }

    pub(super) fn sums(&self, range: Range, end_s: u64) -> Vec<(u64, Totals)> {
        let mut all = Vec::new();
        for (id, row) in self.owners().filter(|(id, _)| *id != MEMBER) {
            let mut sum = Totals::default();
            for totals in self.steps_of(row, range, end_s) {
                add(&mut sum, totals);
            }
            all.push((id, sum));
        }
        all
    }

    /// Whether other ids own all rows.
    pub(super) fn lacks_room_for(&self, id: u64) -> bool {
        self.owners().filter(|(owner, _)| *owner != id).count() == ROWS
    }
}

impl Locked<'_> {
    pub(super) fn configuration(&self) -> u64 {
        self.rings.0.load(CONFIGURATION)
    }

    /// The first word of the row of each id that has one, or can take one.
    ///
    /// An id takes a row only once it has counted something. It takes an unused row if there is
    /// one, or else the row of a rule that `readings` no longer has.
    fn rows(&self, readings: &Readings) -> BTreeMap<u64, usize> {
        let rings = self.rings;
        let mut rows = BTreeMap::from_iter(rings.owners());
        let mut unused = rows.len()..ROWS;
        let gone = rows.iter().filter(|(id, _)| !readings.0.contains_key(id));
        let mut abandoned = Vec::from_iter(gone.map(|(id, row)| (*id, *row)));
        abandoned.retain(|(id, _)| *id != MEMBER);
        for (id, reading) in &readings.0 {
            if reading.totals == Totals::default() || rows.contains_key(id) {
                continue;
            }
            let row = if let Some(row) = unused.next() {
                row
            } else if let Some((former, row)) = abandoned.pop() {
                rows.remove(&former);
                // The rule may have waited for a row, so its counts so far have no known time.
                rings.store(first_word(row) + SEEN, reading.totals);
                // This hides the former owner's cells from readers, and makes `add` clear them.
                rings.0.swap(first_word(row) + LATEST_S, 0);
                row
            } else {
                break;
            };
            rings.0.swap(OWNERS + row, *id);
            rows.insert(*id, row);
        }
        let all = rows.into_iter();
        all.map(|(id, row)| (id, first_word(row))).collect()
    }

    /// Adds the growth since the last reading. Returns whether there was any.
    ///
    /// A reading that comes on time, in the same or the next step, adds all growth to the step of
    /// the previous reading. After a longer gap, the growth is spread from the previous reading to
    /// the rule's last match, since nothing tells when in that time it happened.
    pub(super) fn record(&self, readings: &Readings, now_s: u64) -> bool {
        let rings = self.rings;
        // The minimum allows for a clock that was set back.
        let read_s = rings.0.swap(READ_S, now_s).min(now_s);
        let step_s = Range::Minutes.step_s();
        let is_late = now_s / step_s > read_s / step_s + 1;
        let mut has_grown = false;
        for (id, at) in self.rows(readings) {
            let Some(reading) = readings.0.get(&id) else {
                continue;
            };
            let seen = rings.load(at + SEEN);
            if reading.totals == seen {
                continue;
            }
            rings.store(at + SEEN, reading.totals);
            let growth = std::array::from_fn(|n| reading.totals[n].saturating_sub(seen[n]));
            let last_s = if is_late {
                reading.last_match_s.clamp(read_s, now_s)
            } else {
                read_s
            };
            if last_s - read_s > ESTIMATE_S {
                let until_s = last_s.max(rings.estimated_until_s());
                rings.0.swap(ESTIMATED_UNTIL_S, until_s);
            }
            self.add(at, growth, read_s, last_s);
            has_grown = true;
        }
        has_grown
    }

    /// Spreads totals evenly over the seconds from `first_s` to `last_s` in each ring of a row,
    /// and clears the steps that the rings have skipped.
    ///
    /// For example, 10 requests over the seconds 3 to 9 give the step from 0 to 4 two sevenths,
    /// rounded down to 2, and the next step the other 8. Only the last steps of a long gap fit a
    /// ring, so both loops run backwards and stop after one round.
    fn add(&self, at: usize, growth: Totals, first_s: u64, last_s: u64) {
        let rings = self.rings;
        let latest_s = rings.0.load(at + LATEST_S);
        let seconds = last_s - first_s + 1;
        // The part of a total that falls before a time. Differences of these add up without loss.
        let before = |total: u64, time_s: u64| {
            let elapsed_s = time_s.saturating_sub(first_s).min(seconds);
            let part = u128::from(total) * u128::from(elapsed_s) / u128::from(seconds);
            u64::try_from(part).unwrap_or(total)
        };
        for range in Range::ALL {
            let step_s = range.step_s();
            // If the clock was set back, the ring's later steps are cleared when they come again.
            let skipped = latest_s / step_s + 1..=last_s / step_s;
            for step in skipped.rev().take(range.steps()) {
                rings.store(at + range.cell(step), Totals::default());
            }
            let covered = first_s / step_s..=last_s / step_s;
            for step in covered.rev().take(range.steps()) {
                let start_s = step * step_s;
                let share = |total| before(total, start_s + step_s) - before(total, start_s);
                let mut sum = rings.load(at + range.cell(step));
                add(&mut sum, growth.map(share));
                rings.store(at + range.cell(step), sum);
            }
        }
        rings.0.swap(at + LATEST_S, last_s);
    }

    /// Takes these counters as seen, without adding anything. A reload calls this, because the
    /// counters of its configuration need not continue the old values.
    pub(super) fn rebase(&self, configuration: u64, readings: &Readings) {
        self.rings.0.swap(CONFIGURATION, configuration);
        for (id, at) in self.rows(readings) {
            let reading = readings.0.get(&id).copied().unwrap_or_default();
            self.rings.store(at + SEEN, reading.totals);
        }
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        // It fails if the lock has expired, and another writer has it.
        let _ = self.rings.0.cas(LOCKED_UNTIL_NS, self.until.as_nanos(), 0);
    }
}
