//! Offsets of the per-rule words between a zone's header and its table.
//!
//! Each section starts on a cache line of 8 words. An existing zone has its number of shards in its
//! header.

use gabion_pipeline::stats::Counter;
use gabion_table::Mem;

use super::{AT_SHARDS, FLAGS_OF_RULE, HEADER_WORDS};
use crate::limits::{BOARD_BYTES_MAX, BOARD_BYTES_MIN, STAT_SHARDS};

/// Words of one rule's control state: a setting and a name for each of its flags. The first word
/// also holds the reset generation.
pub(super) const CONTROL_WORDS: usize = 2 * FLAGS_OF_RULE;
const DELAY_WORDS: usize = 2;
/// The offset of the delays of dry runs, after the enforced ones.
pub(super) const DRY_RUN_DELAYS: usize = 1;
/// Statistics get more than one shard only while they fit into 1/32 of the zone.
const STATS_FRACTION: u64 = 32;

/// The number of rules in a zone, and of the shards that workers keep their statistics in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(super) rules: usize,
    /// A power of two.
    pub(super) shards: usize,
}

impl Layout {
    /// All [`STAT_SHARDS`] shards.
    pub(crate) fn full(rules: usize) -> Layout {
        Layout {
            rules,
            shards: STAT_SHARDS,
        }
    }

    /// The layout of a new zone. With many rules workers share shards, to leave room for counters.
    pub(crate) fn fitted(rules: usize, zone_bytes: u64) -> Layout {
        let mut layout = Layout::full(rules);
        // `control_state(0)` is where the statistics end, in words of 8 bytes.
        while layout.shards > 1 && layout.control_state(0) as u64 * 8 > zone_bytes / STATS_FRACTION
        {
            layout.shards /= 2;
        }
        layout
    }

    /// The layout of an existing zone.
    pub(crate) fn read<M: Mem>(header: &M, rules: usize) -> Layout {
        let shards = usize::try_from(header.load(AT_SHARDS)).unwrap_or(STAT_SHARDS);
        Layout { rules, shards }
    }

    /// Words before the table: whole cache lines.
    ///
    /// The board takes an eighth of the zone within its bounds, rounded down to cache lines of 64
    /// bytes. A zone of 1 MiB has a board of 128 KiB, or 16,384 words.
    pub(crate) fn words_before_table(self, zone_bytes: u64) -> usize {
        let board_bytes = (zone_bytes / 8).clamp(BOARD_BYTES_MIN, BOARD_BYTES_MAX);
        self.board() + usize::try_from(board_bytes / 64).unwrap_or(0) * 8
    }

    /// The first word of a rule's statistics in a shard.
    #[inline]
    pub(super) fn stats(self, shard: usize, rule: usize) -> usize {
        HEADER_WORDS + (shard * self.rules + rule) * Counter::WORDS
    }

    /// The first word of a rule's control state.
    #[inline]
    pub(super) fn control_state(self, rule: usize) -> usize {
        self.stats(self.shards, 0).next_multiple_of(8) + rule * CONTROL_WORDS
    }

    /// The first of a rule's two counts of delays: enforced ones, then those of dry runs. They
    /// share no cache line with the control state, which every decision reads.
    pub(super) fn delays(self, rule: usize) -> Option<usize> {
        let first = self.control_state(self.rules).next_multiple_of(8);
        (rule < self.rules).then_some(first + rule * DELAY_WORDS)
    }

    /// The first word of the board.
    pub(super) fn board(self) -> usize {
        let delays = self.rules * DELAY_WORDS;
        (self.control_state(self.rules).next_multiple_of(8) + delays).next_multiple_of(8)
    }
}
