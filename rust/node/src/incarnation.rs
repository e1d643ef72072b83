//! Incarnations that sort by the time at which they were drawn, so that one range of numbers can
//! name any number of departed members. spec: rep-23
//!
//! ```text
//! marker12 | minutes since 1970, 26 bits | random26
//! ```

use std::ops::Range;

use crate::limits::SECOND;

const RANDOM_BITS: u32 = 26;
const MINUTE_BITS: u32 = 26;

/// All dated incarnations. Earlier releases draw all 64 bits at random.
pub(crate) const DATED: Range<u64> = 0xda7 << 52..0xda8 << 52;

/// The incarnation of a member that starts at `now_ns`, Unix time, from a `random` number.
pub fn dated_incarnation(now_ns: u64, random: u64) -> u64 {
    let minutes = (now_ns / (60 * SECOND)).min((1 << MINUTE_BITS) - 1);
    DATED.start | minutes << RANDOM_BITS | random >> (64 - RANDOM_BITS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_minute_gives_a_higher_number_whatever_is_drawn() {
        let minute = |n: u64| (30_000_000 + n) * 60 * SECOND;
        assert!(dated_incarnation(minute(0), u64::MAX) < dated_incarnation(minute(1), 0));
        for (now_ns, random) in [(0, 0), (u64::MAX, u64::MAX)] {
            assert!(DATED.contains(&dated_incarnation(now_ns, random)));
        }
    }
}
