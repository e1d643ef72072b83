//! Starts and follows snapshot transfers: catch-up when a member joins, and hand-over when it
//! leaves. A request and its completion travel in the status, which is resent until it is
//! acknowledged. spec: rep-15
//!
//! A leaving member must not take counts with it. It publishes its pending rows, and finishes the
//! snapshots that it is serving. It may also be the last holder of the counts of departed origins.
//! It sends these counts to its *heir*: the newest peer that is not leaving too, which is likely to
//! stay longest. It then waits for the acks for half its shutdown time, at most 5 s, and gives up
//! on a peer after three retransmissions.
// defines: rep-17

use gabion_wire::Status;

use crate::context::Context;
use crate::forwarding::Forwarding;
use crate::membership::Membership;
use crate::membership::link::Link;
use crate::registers::Registers;
use crate::replication::Replication;
use crate::store::origins::{NO_ORIGIN, OriginIdx};

/// Consecutive retransmission timeouts after which a leaving member stops waiting for a peer.
const HAND_OVER_TIME_OUTS: u32 = 3;

/// Whether a leaving member still waits for this peer's acks.
pub(crate) fn is_responsive(link: &Link, cx: &Context) -> bool {
    Membership::is_two_way(link, cx) && link.tx().time_outs() < HAND_OVER_TIME_OUTS
}

/// The origins of the peers that are up, which send their counts themselves.
fn live_origins(membership: &Membership, cx: &Context) -> Vec<OriginIdx> {
    let up = membership.links().iter().filter(|link| link.is_up());
    up.filter_map(|link| cx.cells.origins().find(link.origin()?))
        .collect()
}

impl Replication {
    /// Whether every responsive peer has acknowledged all that a leaving member must pass on.
    ///
    /// That is any snapshot, the rows that were published before the hand-over began, and two kinds
    /// of register: tombstones, such as key resets and bans, and the names of customers for usage
    /// exports.
    pub(crate) fn has_handed_over(
        &self,
        registers: &Registers,
        membership: &Membership,
        cx: &Context,
    ) -> bool {
        let mut responsive = membership.links().iter().filter(|l| is_responsive(l, cx));
        responsive.all(|link| {
            let stream = &self.streams[link.id()];
            let lacks_tombstones =
                registers.tombstones().has_any() && self.lacks_registers(link, registers.head());
            let names_head = registers.names.head();
            let lacks_names = names_head > 0 && self.lacks_registers(link, names_head);
            !stream.snapshot.is_running()
                && !lacks_tombstones
                && !lacks_names
                && stream.oldest_unacked(link.tx().oldest_range()) >= self.catch_up.hand_over_head
        })
    }

    /// Starts a snapshot if one is needed, and gives up on a source that has gone silent.
    pub(crate) fn choose_snapshot_source(&mut self, membership: &mut Membership, cx: &mut Context) {
        let mut catch_up = std::mem::take(&mut self.catch_up);
        let before = catch_up.source;
        catch_up.choose(cx.cells.counts(), |link_id| {
            let link = membership.links().get(link_id);
            link.is_some_and(|link| {
                link.status().peer().is_some() && membership.can_share(link, cx)
            })
        });
        // A new status cancels the request at the old source, and makes it at the new one.
        if catch_up.source != before {
            cx.due.invalidate();
            for link_id in before.into_iter().chain(catch_up.source) {
                if let Some(link) = membership.link_mut(link_id) {
                    link.resend_status();
                }
            }
        }
        self.catch_up = catch_up;
    }

    /// Starts catch-up again after a clock step, since rows rejected for their epoch may count now.
    pub(crate) fn restart_catch_up(&mut self, membership: &mut Membership, cx: &mut Context) {
        self.catch_up.source = None;
        // Forgets the snapshots so far, so that any peer with more counts qualifies again.
        self.catch_up.taken = None;
        for link_id in 0..membership.links().len() {
            let link = membership.links().get(link_id);
            if let Some(status) = link.and_then(|link| link.status().peer()) {
                self.catch_up.offer(link_id, status.counts);
            }
        }
        membership.announce_status(cx);
        self.choose_snapshot_source(membership, cx);
    }

    pub(crate) fn is_sending_snapshot(&self, link_id: usize) -> bool {
        self.streams[link_id].snapshot.is_running()
    }

    /// Starts all running snapshots over, because compaction has moved counts between origins.
    pub(crate) fn rescan_snapshots(&mut self) {
        for stream in &mut self.streams {
            stream.snapshot.rescan();
        }
    }

    /// Writes the snapshot fields of the status for a link.
    pub(crate) fn fill_status(&self, link_id: usize, status: &mut Status, cx: &Context) {
        status.counts = self.catch_up.own_offer(cx.cells.counts());
        status.snapshot_wanted = self.catch_up.wanted_from(link_id);
        status.snapshot_served = self.streams[link_id].snapshot.served();
    }

    /// Applies the snapshot fields of a peer's status; true if it completes the running snapshot.
    /// Only the `first` status of a session counts as an offer.
    pub(crate) fn follow_status(
        &mut self,
        link_id: usize,
        status: &Status,
        first: bool,
        membership: &mut Membership,
        cx: &Context,
    ) -> bool {
        self.streams[link_id]
            .snapshot
            .request(status.snapshot_wanted);
        if first {
            self.catch_up.offer(link_id, status.counts);
        }
        let held = cx.cells.counts();
        let done = self
            .catch_up
            .complete(link_id, status.snapshot_served, held);
        // The next status withdraws the request.
        if done && let Some(link) = membership.link_mut(link_id) {
            link.resend_status();
        }
        done
    }

    /// Publishes pending rows, and sends departed origins' counts to the newest peer that is
    /// staying, along with this member's own if that peer is not caught up. With `everything` it
    /// sends all counts, because the remaining peers lack one of this member's limiters, and have
    /// been dropping its counts until now.
    pub(crate) fn begin_hand_over(
        &mut self,
        everything: bool,
        forwarding: &mut Forwarding,
        membership: &Membership,
        cx: &mut Context,
    ) {
        self.publish_all(forwarding, cx);
        self.catch_up.hand_over_head = self.log.head();
        let mut skipped = live_origins(membership, cx);
        // The greatest tuple wins: a peer that stays, and then the latest to come up.
        let candidates = (0..membership.links().len()).filter_map(|link_id| {
            let link = membership
                .links()
                .get(link_id)
                .filter(|l| membership.can_share(l, cx))?;
            Some(((!link.is_leaving(), link.up_since()?), link_id))
        });
        let Some(heir) = candidates
            .max()
            .and_then(|(_, link_id)| membership.links().get(link_id))
        else {
            return;
        };
        if everything {
            skipped.clear();
        } else if heir.is_caught_up() {
            // `NO_ORIGIN` is this member, whose rows reach that peer as usual.
            skipped.push(NO_ORIGIN);
        }
        self.streams[heir.id()].snapshot.hand_over(skipped);
        cx.due.invalidate();
    }

    /// Sends this member's counts, and those of departed origins, to each peer that is not caught
    /// up. Returns their links. Such a peer would have fetched the rest from this member, which is
    /// about to stop.
    pub(crate) fn hand_over_to_lagging(
        &mut self,
        membership: &Membership,
        cx: &mut Context,
    ) -> Vec<usize> {
        let mut lagging = Vec::new();
        for link in membership.links().iter() {
            if membership.can_share(link, cx) && !link.is_caught_up() {
                let snapshot = &mut self.streams[link.id()].snapshot;
                snapshot.hand_over(live_origins(membership, cx));
                lagging.push(link.id());
            }
        }
        cx.due.invalidate();
        lagging
    }
}
