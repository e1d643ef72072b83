//! Chooses the peer from which a joining member takes a snapshot of all counts.
//! spec: rep-15, rep-16, rep-17
//!
//! Each new peer announces how many counts it holds. The largest offer wins, if it exceeds what
//! this member has, and another peer takes over if the source becomes unusable.

use std::collections::BTreeMap;

use gabion_wire::Status;

use crate::context::Context;
use crate::forwarding::Forwarding;
use crate::membership::link::Link;
use crate::membership::Membership;
use crate::registers::Registers;
use crate::replication::Replication;
use crate::store::origins::NO_ORIGIN;

/// Consecutive retransmission timeouts after which a leaving member stops waiting for a peer.
const HAND_OVER_TIME_OUTS: u32 = 3;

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
    source: Option<usize>,
    request: u32,
    /// The largest offer taken so far.
    taken: Option<u64>,
    restored: bool,
    /// The head of the dirty log when the hand-over began.
    hand_over_head: u64,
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
    fn choose(&mut self, held: u64, usable: impl Fn(usize) -> bool) {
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

impl Replication {
    pub(crate) fn has_handed_over(
        &self,
        registers: &Registers,
        membership: &Membership,
        cx: &Context,
    ) -> bool {
        let responsive =
            |l: &&Link| Membership::is_two_way(l, cx) && l.tx().time_outs() < HAND_OVER_TIME_OUTS;
        membership.links().iter().filter(responsive).all(|link| {
            let stream = &self.streams[link.id()];
            !stream.snapshot.is_running()
                && !self.lacks_tombstones(link, registers)
                && stream.oldest_unacked(link.tx().oldest_range()) >= self.catch_up.hand_over_head
        })
    }

    /// Starts a snapshot if one is needed, and gives up on a source that has gone silent.
    pub(crate) fn choose_snapshot_source(&mut self, membership: &mut Membership, cx: &mut Context) {
        let mut catch_up = std::mem::take(&mut self.catch_up);
        let before = catch_up.source;
        catch_up.choose(cx.cells.counts(), |at| {
            let link = membership.links().get(at);
            link.is_some_and(|link| {
                link.status().peer().is_some() && membership.can_share(link, cx)
            })
        });
        if catch_up.source != before {
            cx.due.invalidate();
            for at in before.into_iter().chain(catch_up.source) {
                if let Some(link) = membership.link_mut(at) {
                    link.resend_status();
                }
            }
        }
        self.catch_up = catch_up;
    }

    /// Starts catch-up again after a clock step, since rows rejected for their epoch may count now.
    pub(crate) fn restart_catch_up(&mut self, membership: &mut Membership, cx: &mut Context) {
        (self.catch_up.source, self.catch_up.taken) = (None, None);
        for at in 0..membership.links().len() {
            if let Some(status) = membership
                .links()
                .get(at)
                .and_then(|link| link.status().peer())
            {
                self.catch_up.offer(at, status.counts);
            }
        }
        membership.announce_status(cx);
        self.choose_snapshot_source(membership, cx);
    }

    pub(crate) fn is_sending_snapshot(&self, at: usize) -> bool {
        self.streams[at].snapshot.is_running()
    }

    pub(crate) fn rescan_snapshots(&mut self) {
        self.streams
            .iter_mut()
            .for_each(|stream| stream.snapshot.rescan());
    }

    pub(crate) fn fill_status(&self, at: usize, status: &mut Status, cx: &Context) {
        status.counts = cx.cells.counts();
        status.snapshot_wanted = self.catch_up.wanted_from(at);
        status.snapshot_served = self.streams[at].snapshot.served();
    }

    /// Applies the snapshot fields of a peer's status; true if it completes the running snapshot.
    pub(crate) fn follow_status(
        &mut self,
        at: usize,
        status: &Status,
        first: bool,
        membership: &mut Membership,
    ) -> bool {
        self.streams[at].snapshot.request(status.snapshot_wanted);
        if first {
            self.catch_up.offer(at, status.counts);
        }
        let done = self.catch_up.complete(at, status.snapshot_served);
        if let Some(link) = membership.link_mut(at).filter(|_| done) {
            link.resend_status();
        }
        done
    }

    /// Publishes pending rows, and sends departed origins' counts to the newest peer that is
    /// staying. With `everything` it sends all counts, because that peer has lacked a limiter until
    /// now.
    pub(crate) fn begin_hand_over(
        &mut self,
        everything: bool,
        forwarding: &mut Forwarding,
        membership: &Membership,
        cx: &mut Context,
    ) {
        self.publish_all(forwarding, cx);
        self.catch_up.hand_over_head = self.log.head();
        let live = membership
            .links()
            .iter()
            .filter(|l| l.is_up())
            .filter_map(Link::origin);
        let mut skipped: Vec<_> = live.filter_map(|o| cx.cells.origins().find(o)).collect();
        let candidates = (0..membership.links().len()).filter_map(|at| {
            let link = membership
                .links()
                .get(at)
                .filter(|l| membership.can_share(l, cx))?;
            Some(((!link.is_leaving(), link.up_since_ns()?), at))
        });
        let Some(heir) = candidates
            .max()
            .and_then(|(_, at)| membership.links().get(at))
        else {
            return;
        };
        if everything {
            skipped.clear();
        } else {
            skipped.extend(heir.is_caught_up().then_some(NO_ORIGIN));
        }
        self.streams[heir.id()].snapshot.hand_over(skipped);
        cx.due.invalidate();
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
