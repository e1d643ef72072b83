//! Chooses the peer from which a joining member takes a snapshot of all counts.
//! spec: rep-15, rep-16, rep-17
//!
//! Each new peer announces how many counts it holds. The largest offer wins, if it exceeds what
//! this member has; after a restore from saved state, any non-empty offer qualifies for the first
//! snapshot. Another peer takes over if the source becomes unusable.

use std::collections::BTreeMap;

/// How far a member has caught up with its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Progress {
    /// A configured peer has not answered, or the clock has not been compared yet.
    Connecting,
    /// Counts are arriving.
    Transferring,
    /// The member holds what its peers held when it joined.
    CaughtUp,
}

/// Decides which peer to take a snapshot from, one at a time.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    /// How many counts each new peer announced, by link, until the offer is used or discarded.
    offers: BTreeMap<usize, u64>,
    pub(super) source: Option<usize>,
    request: u32,
    /// The largest offer taken so far.
    pub(super) taken: Option<u64>,
    restored: bool,
    /// The head of the dirty log when the hand-over began.
    pub(super) hand_over_head: u64,
}

impl CatchUp {
    /// Restored counts may be stale, so they do not replace the first snapshot.
    pub(crate) fn note_restore(&mut self) {
        self.restored = true;
    }

    pub(crate) fn is_running(&self) -> bool {
        self.source.is_some()
    }

    /// The number of the snapshot wanted from a link; 0 for none.
    pub(crate) fn wanted_from(&self, link: usize) -> u32 {
        if self.source == Some(link) {
            self.request
        } else {
            0
        }
    }

    pub(crate) fn offer(&mut self, link: usize, counts: u64) {
        self.offers.insert(link, counts);
    }

    /// Whether `served` completes the running snapshot.
    pub(crate) fn complete(&mut self, link: usize, served: u32) -> bool {
        let done = self.source == Some(link) && served == self.request;
        if done {
            self.source = None;
            self.taken = self.taken.max(self.offers.remove(&link));
        }
        done
    }

    /// Keeps the source while it is usable, or else picks the largest offer worth taking.
    pub(super) fn choose(&mut self, held: u64, usable: impl Fn(usize) -> bool) {
        if self.source.is_some_and(&usable) {
            return;
        }
        // After one snapshot, digests repair a small difference more cheaply than another would.
        let fresh = if self.restored { 0 } else { held };
        let enough = self.taken.map_or(fresh, |taken| {
            let known = taken.max(held);
            known.saturating_add(known / 16)
        });
        self.offers.retain(|_, counts| *counts > enough);
        let offers = self.offers.iter().filter(|(link, _)| usable(**link));
        self.source = offers.max_by_key(|offer| offer.1).map(|offer| *offer.0);
        self.request += u32::from(self.source.is_some());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_counts_do_not_replace_the_first_snapshot() {
        let mut catch_up = CatchUp::default();
        catch_up.note_restore();
        catch_up.offer(0, 100);
        catch_up.choose(100, |_| true);
        assert_eq!(catch_up.wanted_from(0), 1);
    }

    #[test]
    fn the_largest_usable_offer_is_taken_and_similar_ones_are_dropped() {
        let mut catch_up = CatchUp::default();
        for (link, counts) in [(0, 10), (1, 1_000), (2, 1_010)] {
            catch_up.offer(link, counts);
        }
        catch_up.choose(0, |_| true);
        assert_eq!(catch_up.wanted_from(2), 1);
        catch_up.choose(500, |link| link != 2);
        assert_eq!((catch_up.wanted_from(2), catch_up.wanted_from(1)), (0, 2));
        assert!(!catch_up.complete(1, 1) && catch_up.complete(1, 2));
        // The store kept only half, and would keep no more of another snapshot.
        catch_up.choose(500, |_| true);
        assert!(!catch_up.is_running());
    }
}
