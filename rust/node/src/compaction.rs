//! Decides which departed origins to retire, and when.
//!
//! Retiring an origin that is still running loses hits, so the conditions are cautious:
//!
//! - Only the longest-running member retires origins. It must reach every listed peer, and have no
//!   repair running. The node checks these conditions before it asks the [`Compactor`].
//! - The origin's counts must have been unchanged for 3 s, or for 10 minutes on a gossiping member
//!   without peers.
//! - A peer that vanished without a leave message or a successor at its address is *protected* for
//!   an hour, since it may be running behind a partition. So is the writer of a loaded state file.
//! - At least four origins must be eligible, since retiring takes a pass over the store.
//!
//! A member without gossip that holds 16 origins does not wait for their counts to settle.
// defines: rep-21

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use gabion_rule::{ClusterTime, Monotonic};
use gabion_wire::Origin;

use crate::incarnation::{DATED, dated_incarnation};
use crate::limits::SECOND;

/// Fewer departed origins are not worth a pass over the store.
const MIN_ORIGINS: usize = 4;
/// How long the counts of a departed origin must have been unchanged.
const SETTLE_NS: u64 = 3 * SECOND;
/// The same for a gossiping member without peers, whose discovery may be failing.
const ISOLATED_NS: u64 = 600 * SECOND;
/// How long a member that vanished without a leave message is assumed to be merely partitioned.
const SILENT_NS: u64 = 3_600 * SECOND;
/// A standalone member with this many origins does not wait. It may be in a crash loop, in which no
/// run lasts long enough for the wait to end.
const CRASH_LOOP_ORIGINS: usize = 16;
/// The most incarnations that are protected at once. Further ones get no protection.
const PROTECTED_MAX: usize = 8_192;

/// The digest of an origin's counts, and since when it has been unchanged.
#[derive(Debug)]
struct Settled {
    digest: u64,
    since: Monotonic,
}

#[derive(Debug, Default)]
pub(crate) struct Compactor {
    /// For each incarnation that may still be running, when its protection ends.
    protected: BTreeMap<u64, Monotonic>,
    /// The origins of the last review.
    settled: BTreeMap<Origin, Settled>,
    /// Whether this member runs without gossip.
    standalone: bool,
}

impl Compactor {
    pub(crate) fn set_standalone(&mut self) {
        self.standalone = true;
    }

    /// Protects an incarnation for an hour from now.
    pub(crate) fn note_alive(&mut self, incarnation: u64, now: Monotonic) {
        if self.protected.len() < PROTECTED_MAX || self.protected.contains_key(&incarnation) {
            self.protected.insert(incarnation, now + SILENT_NS);
        }
    }

    /// Shortens the protection of a member that sent a leave message or was replaced at its
    /// address.
    pub(crate) fn note_exit(&mut self, incarnation: u64, now: Monotonic) {
        if let Some(until) = self.protected.get_mut(&incarnation) {
            *until = now + SETTLE_NS;
        }
    }

    /// Once a second, takes the current digest of every origin that the store could retire, and
    /// returns the origins to retire: none, unless at least [`MIN_ORIGINS`] are eligible.
    pub(crate) fn review(
        &mut self,
        digests: BTreeMap<Origin, u64>,
        has_peers: bool,
        now: Monotonic,
    ) -> Vec<Origin> {
        self.protected.retain(|_, until| now < *until);
        // An origin whose counts have changed or gone starts its wait again.
        self.settled
            .retain(|origin, settled| digests.get(origin) == Some(&settled.digest));
        let wait_ns = if self.standalone && digests.len() >= CRASH_LOOP_ORIGINS {
            0
        } else if !self.standalone && !has_peers {
            ISOLATED_NS
        } else {
            SETTLE_NS
        };
        let mut eligible = Vec::new();
        for (origin, digest) in digests {
            let first_seen = Settled { digest, since: now };
            let since = self.settled.entry(origin).or_insert(first_seen).since;
            if now >= since + wait_ns && !self.protected.contains_key(&origin.incarnation) {
                eligible.push(origin);
            }
        }
        if eligible.len() < MIN_ORIGINS {
            eligible.clear();
        }
        eligible
    }

    /// The incarnation ranges that retire the `eligible` origins of the last review, which must
    /// have [dated](dated_incarnation) incarnations.
    ///
    /// Below the newest eligible incarnation, the ranges also cover every incarnation over an hour
    /// old that is neither protected nor still waiting to be eligible, so the retired set has gaps
    /// only for members that may be alive. spec: rep-24
    pub(crate) fn ranges(
        &self,
        eligible: &[Origin],
        me: Origin,
        now: ClusterTime,
    ) -> Vec<Range<u64>> {
        let Some(newest) = eligible.iter().map(|origin| origin.incarnation).max() else {
            return Vec::new();
        };
        // The lowest incarnation that a member could have drawn an hour ago, or the newest eligible
        // one if that is lower.
        let end = newest.min(dated_incarnation(
            now.saturating_sub(SILENT_NS).as_nanos(),
            0,
        ));
        // `review` returns the origins in order, which the search needs.
        let ineligible = self
            .settled
            .keys()
            .filter(|origin| eligible.binary_search(origin).is_err());
        let running = ineligible.chain([&me]).map(|origin| origin.incarnation);
        let spared: BTreeSet<u64> = running.chain(self.protected.keys().copied()).collect();
        // Everything below `end` is retired, apart from a gap for each spared incarnation.
        let mut ranges = Vec::new();
        let mut start = DATED.start;
        for gap in spared.range(DATED.start..end).copied().chain([end]) {
            if start < gap {
                ranges.push(start..gap);
            }
            start = gap + 1;
        }
        // An unknown member may have started within the last hour, so later incarnations are
        // retired one by one.
        let recent = eligible.iter().map(|origin| origin.incarnation);
        let recent = recent.filter(|id| *id >= end && !spared.contains(id));
        ranges.extend(recent.map(|id| id..id + 1));
        ranges
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_that_vanished_or_still_count_are_spared() {
        let mut compactor = Compactor::default();
        compactor.note_alive(4, Monotonic::ZERO);
        compactor.note_alive(5, Monotonic::ZERO);
        compactor.note_exit(4, Monotonic::ZERO);
        for (elapsed_ns, has_peers, last) in [
            (0, true, 0),
            (SETTLE_NS, false, 0),
            (SETTLE_NS, true, 4),
            (SILENT_NS, true, 5),
        ] {
            // Origin 6 has another digest each time.
            let digest = |incarnation| {
                (
                    Origin {
                        node: 1,
                        incarnation,
                    },
                    incarnation / 6 * elapsed_ns,
                )
            };
            let eligible = compactor.review(
                (1..=6).map(digest).collect(),
                has_peers,
                Monotonic::from_nanos(elapsed_ns),
            );
            assert!(
                eligible
                    .iter()
                    .map(|origin| origin.incarnation)
                    .eq(1..=last)
            );
        }
    }
}
