//! Incarnations that sort by the time at which they were drawn. spec: rep-23
//!
//! Members must remember which incarnations are retired. With purely random numbers that list would
//! grow with every restart, but with dated ones it stays a few `Ranges`.
//!
//! ```text
//! marker 0xda7, 12 bits | minutes since 1970, 26 bits | random, 26 bits
//! ```
//!
//! For example, minute 3 and the random bits 5 give `0xda7 << 52 | 3 << 26 | 5`, which is
//! `0xda70_0000_0c00_0005`.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::limits::SECOND;

const RANDOM_BITS: u32 = 26;
const MINUTE_BITS: u32 = 26;

/// All dated incarnations. Earlier releases draw all 64 bits at random.
pub(crate) const DATED: Range<u64> = (0xda7 << 52)..(0xda8 << 52);

/// The incarnation for a member that starts at Unix time `unix_ns`, with low bits from `random`.
pub fn dated_incarnation(unix_ns: u64, random: u64) -> u64 {
    let minutes = (unix_ns / (60 * SECOND)).min((1 << MINUTE_BITS) - 1);
    DATED.start | (minutes << RANDOM_BITS) | (random >> (64 - RANDOM_BITS))
}

/// A set of incarnations, as ranges that neither overlap nor touch. The map leads from each range's
/// start to its end.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    /// The range that holds `incarnation`.
    pub(crate) fn around(&self, incarnation: u64) -> Option<Range<u64>> {
        let (start, end) = self.0.range(..=incarnation).next_back()?;
        (incarnation < *end).then_some(*start..*end)
    }

    pub(crate) fn covers(&self, range: &Range<u64>) -> bool {
        self.around(range.start)
            .is_some_and(|held| range.end <= held.end)
    }

    /// The ranges that `range` overlaps or touches.
    pub(crate) fn touching(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let before = self.0.range(..=range.end).rev();
        let touching = before.take_while(|(_, end)| **end >= range.start);
        touching.map(|(start, end)| *start..*end).collect()
    }

    /// Adds `range`, and returns the range that it has become a part of.
    pub(crate) fn insert(&mut self, mut range: Range<u64>) -> Range<u64> {
        for old in self.touching(&range) {
            self.0.remove(&old.start);
            range = range.start.min(old.start)..range.end.max(old.end);
        }
        self.0.insert(range.start, range.end);
        range
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.0.iter().map(|(start, end)| *start..*end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_hold_what_a_set_of_numbers_would() {
        let mut ranges = Ranges::default();
        let mut set = [false; 400];
        for n in 0..60 {
            let start = n * 137 % 380;
            let range = start..start + 1 + n % 13;
            let held = range.clone().all(|i| set[usize::try_from(i).unwrap()]);
            assert_eq!(ranges.covers(&range), held);
            range
                .clone()
                .for_each(|i| set[usize::try_from(i).unwrap()] = true);
            ranges.insert(range);
            assert!(
                (0..)
                    .zip(set)
                    .all(|(i, held)| ranges.around(i).is_some() == held)
            );
            let runs = set.chunk_by(|a, b| a == b).filter(|run| run[0]);
            assert_eq!(ranges.iter().count(), runs.count());
        }
    }

    #[test]
    fn a_later_minute_gives_a_higher_number_whatever_is_drawn() {
        let minute = |n: u64| (30_000_000 + n) * 60 * SECOND;
        assert!(dated_incarnation(minute(0), u64::MAX) < dated_incarnation(minute(1), 0));
        for (unix_ns, random) in [(0, 0), (u64::MAX, u64::MAX)] {
            assert!(DATED.contains(&dated_incarnation(unix_ns, random)));
        }
    }
}
