//! The table's statistics, kept in its header so that all processes share them. An ordinary charge
//! to an existing row updates none of them, so workers do not contend for these words.

use crate::Table;
use crate::layout::AT_STATS;
use crate::mem::Mem;
use crate::types::TableStats;

/// A statistic. Its value is its offset among the header's statistics, so the order is part of the
/// stored layout. `Live`, the number of rows that hold a key, is the only one that can fall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stat {
    Live,
    Claims,
    FullAdmits,
    DoorkeeperHits,
    EvictedRows,
    EvictedHits,
    EvictedExhausted,
    PhantomHits,
    Takeovers,
    Withdrawals,
    VoidEpochs,
    UnknownRules,
    BadClock,
    Scrubbed,
    Remarked,
    ShareDenials,
}

impl Stat {
    pub(crate) const ALL: [Stat; 16] = [
        Stat::Live,
        Stat::Claims,
        Stat::FullAdmits,
        Stat::DoorkeeperHits,
        Stat::EvictedRows,
        Stat::EvictedHits,
        Stat::EvictedExhausted,
        Stat::PhantomHits,
        Stat::Takeovers,
        Stat::Withdrawals,
        Stat::VoidEpochs,
        Stat::UnknownRules,
        Stat::BadClock,
        Stat::Scrubbed,
        Stat::Remarked,
        Stat::ShareDenials,
    ];
}

impl<M: Mem> Table<M> {
    /// Reads one statistic.
    #[inline(always)]
    pub(crate) fn stat(&self, stat: Stat) -> u64 {
        self.mem.load(AT_STATS + stat as usize)
    }

    /// Adds `n`, wrapping, so that adding `u64::MAX` takes 1 away.
    pub(crate) fn note(&self, stat: Stat, n: u64) {
        if n != 0 {
            self.mem.fetch_add(AT_STATS + stat as usize, n);
        }
    }

    /// [`TableStats::evicted_rows`], in one load.
    #[inline]
    pub fn evicted_rows(&self) -> u64 {
        self.stat(Stat::EvictedRows)
    }

    /// The counters, each read on its own.
    pub fn stats(&self) -> TableStats {
        TableStats {
            rows: self.layout.rows,
            // A worker killed between a claim and its count leaves it off by one.
            live: u64::try_from(self.stat(Stat::Live) as i64).unwrap_or(0),
            claims: self.stat(Stat::Claims),
            full_admits: self.stat(Stat::FullAdmits),
            doorkeeper_hits: self.stat(Stat::DoorkeeperHits),
            evicted_rows: self.stat(Stat::EvictedRows),
            evicted_hits: self.stat(Stat::EvictedHits),
            evicted_exhausted: self.stat(Stat::EvictedExhausted),
            phantom_hits: self.stat(Stat::PhantomHits),
            takeovers: self.stat(Stat::Takeovers),
            withdrawals: self.stat(Stat::Withdrawals),
            void_epochs: self.stat(Stat::VoidEpochs),
            unknown_rules: self.stat(Stat::UnknownRules),
            bad_clock: self.stat(Stat::BadClock),
            scrubbed: self.stat(Stat::Scrubbed),
            remarked: self.stat(Stat::Remarked),
            share_denials: self.stat(Stat::ShareDenials),
        }
    }
}
