//! Chooses the peer from which a joining member takes a *snapshot*, a bulk copy of all counts.
//! Without it, the member would admit clients that have used up their quota. spec: rep-15
//!
//! Each new peer announces how many counts it holds, its *offer*. The largest offer wins, if it
//! exceeds what this member has; after a restore from saved state, any non-empty offer qualifies
//! for the first snapshot. Another peer takes over if the source becomes unusable.
//!
//! Members that join together must not settle for each other's partial counts. So a member does not
//! offer what a running snapshot has delivered, and a far larger offer replaces the source.
//!
//! # Phases of a start
//!
//! From the [`Progress`] of catching up, the pump derives four phases. They decide everything that
//! waits for the peers' counts, and each has a time limit so that a silent peer cannot block a
//! start.
//!
//! | Phase | Meaning | Ends at the latest |
//! |---|---|---|
//! | meeting | Waits for peers to answer | 2 s after the start, or 250 ms after the first peer |
//! | transferring | Counts are arriving | 10 s after the start |
//! | warm | Applies resets, and may own exact keys | 60 s after the start |
//! | ready | May take traffic | Never |
//!
//! The warm phase ends 5 s after the start if the member waits only for discovery or for silent
//! peers, unless DNS or Kubernetes names those peers. A member that becomes ready by a timeout logs
//! a warning.
//!
//! A member is ready at once when discovery has returned, every configured peer has acknowledged a
//! frame, clocks have been compared, no snapshot is running, and the totals have reached the table.
//! With a peer that sends no status, it waits for digest repair instead of a snapshot.
//!
//! # Further snapshots
//!
//! Digest repair pauses during a snapshot. The member changes to a source that offers over twice as
//! many counts. It requests a further snapshot only from a new peer that holds a sixteenth more, or
//! after a clock step. But if a snapshot leaves it with over twice the source's offer, and it
//! restored no state, any peer with more counts qualifies.
// defines: rep-16

use std::collections::BTreeMap;

/// A source that offered this many times fewer counts than exist was itself catching up.
const PARTIAL_FACTOR: u64 = 2;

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
    /// The link from which the running snapshot comes.
    pub(super) source: Option<usize>,
    /// The number of the latest snapshot requested. The source echoes it when it is done.
    request: u32,
    /// The largest offer taken so far, from a peer that was not catching up itself.
    pub(super) taken: Option<u64>,
    /// Whether this member has loaded counts from saved state.
    restored: bool,
    /// How many counts this member held before it began to take snapshots. It stays the same when
    /// one source replaces another, and is `None` once no snapshot is needed.
    held_before: Option<u64>,
    /// The end of the log of published counts when this member began to leave. Peers must
    /// acknowledge the log up to here before it stops.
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

    /// How many of its `held` counts this member offers. At least one, if it has any, since a peer
    /// may know no other source.
    pub(super) fn own_offer(&self, held: u64) -> u64 {
        self.held_before
            .map_or(held, |before| held.min(before.max(1)))
    }

    /// Records a peer's offer, for the next `choose`.
    pub(crate) fn offer(&mut self, link: usize, counts: u64) {
        self.offers.insert(link, counts);
    }

    /// Ends the running snapshot if `served`, the request number that a peer reports as done, is
    /// the current one. Returns whether it did. `held` is how many counts this member now has.
    pub(crate) fn complete(&mut self, link: usize, served: u32, held: u64) -> bool {
        let done = self.source == Some(link) && served == self.request;
        if done {
            self.source = None;
            let offer = self.offers.remove(&link);
            // A source that delivered far more than it offered was itself catching up. Its offer is
            // not recorded, so that any peer with more counts qualifies next. After a restore,
            // `held` includes restored counts and shows no such thing.
            let whole = offer.filter(|offer| self.restored || *offer >= held / PARTIAL_FACTOR);
            self.taken = self.taken.max(whole);
        }
        done
    }

    /// Keeps the source while it is usable and no offer is far larger, or else picks the largest
    /// offer worth taking. `held` is how many counts this member has, and `usable` tests whether
    /// counts can be exchanged over a link.
    pub(super) fn choose(&mut self, held: u64, usable: impl Fn(usize) -> bool) {
        // An offer must exceed `enough`. After one snapshot that is a sixteenth more than is known,
        // since digests repair a small difference more cheaply than another snapshot would. `taken`
        // counts as known because a full store may have kept only part of it.
        let fresh = if self.restored { 0 } else { held };
        let enough = self.taken.map_or(fresh, |taken| {
            let known = taken.max(held);
            known.saturating_add(known / 16)
        });
        if let Some(source) = self.source.filter(|link| usable(*link)) {
            let offered = self.offers.get(&source).copied().unwrap_or(0);
            let least = enough.max(offered.saturating_mul(PARTIAL_FACTOR));
            if !self
                .offers
                .iter()
                .any(|(link, counts)| *counts > least && usable(*link))
            {
                return;
            }
        }
        self.offers.retain(|_, counts| *counts > enough);
        let offers = self.offers.iter().filter(|(link, _)| usable(**link));
        self.source = offers
            .max_by_key(|(_, counts)| **counts)
            .map(|(link, _)| *link);
        if self.source.is_some() {
            self.held_before.get_or_insert(held);
            // A new number keeps an earlier snapshot's completion from ending this one.
            self.request += 1;
        } else {
            self.held_before = None;
        }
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
    fn a_snapshot_from_a_peer_that_is_catching_up_is_not_the_last() {
        let mut peer = CatchUp::default();
        peer.offer(0, 1_000);
        peer.choose(0, |_| true);
        for completes_first in [false, true] {
            let mut catch_up = CatchUp::default();
            catch_up.offer(0, peer.own_offer(990));
            catch_up.choose(0, |_| true);
            assert_eq!(catch_up.wanted_from(0), 1);
            assert!(!completes_first || catch_up.complete(0, 1, 990));
            catch_up.offer(1, 1_000);
            catch_up.choose(990, |_| true);
            assert_eq!(catch_up.wanted_from(1), 2);
        }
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
        assert!(!catch_up.complete(1, 1, 500) && catch_up.complete(1, 2, 500));
        // The store kept only half, and would keep no more of another snapshot.
        catch_up.choose(500, |_| true);
        assert!(!catch_up.is_running());
    }
}
