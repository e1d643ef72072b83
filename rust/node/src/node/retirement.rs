//! Retires departed origins, so that memory does not grow with every restart in the cluster. The
//! compactor decides which origins have departed, and this module decides when it is safe to act.
//! spec: rep-21, rep-24, rep-25

use gabion_wire::{Origin, Retirement, Tombstone, origin_weight};

use crate::api::{Input, Now};
use crate::incarnation::{DATED, dated_incarnation};
use crate::node::Node;
use crate::retirement::{Subject, of_range};
use crate::store::Refused;

impl Node {
    /// Declares that this member will never have peers, so compaction need not wait for any.
    pub fn set_standalone(&mut self) {
        self.compactor.set_standalone();
    }

    /// Protects an incarnation that is not a peer, but may be running, from being retired soon.
    pub fn note_alive(&mut self, incarnation: u64, now: Now) {
        self.compactor.note_alive(incarnation, now.mono);
    }

    /// Whether peers presumed that this member had departed, and compacted its counts. spec: rep-20
    pub fn is_retired(&self) -> bool {
        self.cx.cells.is_self_retired()
    }

    /// This member's node id and current incarnation.
    pub fn origin(&self) -> Origin {
        self.cx.me
    }

    /// An incarnation for [`Node::renew`] that is not retired.
    pub fn next_incarnation(&self, now: Now) -> u64 {
        let random = origin_weight(self.cx.me);
        let mut incarnation = dated_incarnation(now.cluster.as_nanos(), random);
        // A dated incarnation has its minute in the high bits, and ranges of them can be retired. A
        // member whose clock ran ahead may have retired this minute.
        while let Some(range) = self.cx.cells.retired_ranges().around(incarnation) {
            // Skip the range, and add 24 random bits so that members do not all pick one number.
            incarnation = range.end + (random >> 40);
        }
        incarnation
    }

    /// Continues under another incarnation, as a live member must that was retired by mistake. The
    /// counts so far then belong to a departed origin, so [`Input::Own`] must start from 0. Peers
    /// see a restart.
    pub fn renew(&mut self, incarnation: u64, now: Now) {
        let old = self.cx.me;
        if old.incarnation == incarnation {
            return;
        }
        self.advance_to(now);
        self.cx.me.incarnation = incarnation;
        self.bases = Default::default();
        // The bases, which record what key resets took out of the old incarnation's counts, are
        // void now. The store moves this member's counts to the old origin, where they are remote
        // counts. Every remote total therefore changes, and is reported again. `disown` returns how
        // many counts did not fit.
        if self.cx.cells.disown(old, self.cx.me) > 0 {
            self.cx.refused(Refused::Full, None);
        }
        self.queue_all_totals();
        // Rejoining drops all links, so the peer set is passed in again.
        let links = self.membership.links().iter();
        let listed = links.filter(|link| link.is_configured());
        let peers: Vec<_> = listed.map(|link| link.addr()).collect();
        self.rejoin(self.membership.session(), now);
        self.handle(Input::Peers(&peers), now);
    }

    /// Drops expired tombstones, and retires departed origins if that is safe.
    ///
    /// The same kind of tombstone also keeps the counts of a removed limiter, which are released
    /// when it expires. Manual bans and the keys that have left a lookup expire here too.
    pub(super) fn review_tombstones(&mut self) {
        let expired = self.registers.expire_tombstones(self.cx.now);
        self.cx.due.invalidate(); // the log may have changed
        for tombstone in expired {
            if let Tombstone::Retirement(retirement) = tombstone {
                match Subject::of(&retirement) {
                    Subject::Limiter(limiter) => self.release(limiter.name),
                    _ => self.cx.cells.forget_retirement(&retirement, self.cx.me),
                }
            }
        }
        let now = self.cx.now.cluster;
        self.registers.expire_manual(now.as_millis());
        self.registers.expire_former(now.as_secs());
        self.retire_departed();
    }

    /// Retires the origins that the compactor finds eligible.
    ///
    /// An archive can only have the counts that are known here, so this waits until every member is
    /// reached and no restore or repair is running.
    fn retire_departed(&mut self) {
        let now = self.cx.now.mono;
        let at_ms = self.cx.now.cluster.as_millis();
        let mut waits = self.restoring || self.cx.leaving;
        // A dated incarnation sorts by its start time, so one range can retire many. Only members
        // that have such an incarnation themselves understand ranges.
        let mut by_range = DATED.contains(&self.cx.me.incarnation);
        for link in self.membership.links().members() {
            waits |= !self.membership.is_reached(link, now, &self.cx);
            if link.is_up()
                && let Some(peer) = link.origin()
            {
                self.compactor.note_alive(peer.incarnation, now);
                // Defer to the member with the oldest clock, normally the longest-running one,
                // which knows best who vanished unannounced.
                waits |= self.clock.is_junior_to(peer.node, now);
                by_range &= DATED.contains(&peer.incarnation);
            }
        }
        // The review runs even while waiting, since it times how long counts stay unchanged. It
        // tells that from a hash of each origin's counts. `until_ms` is when the last of their
        // windows ends, and with it the retirement of a single origin.
        let (digests, until_ms) = self.cx.cells.compactable(at_ms, by_range);
        let eligible = self
            .compactor
            .review(digests, self.cx.stats.peers_up > 0, now);
        if waits || !self.repair.is_idle() {
            return;
        }
        let (dated, others): (Vec<_>, Vec<_>) = eligible
            .into_iter()
            .partition(|origin| by_range && DATED.contains(&origin.incarnation));
        let ranges = self
            .compactor
            .ranges(&dated, self.cx.me, self.cx.now.cluster);
        let singles = others.into_iter().map(|origin| Retirement {
            origin,
            at_ms,
            until_ms,
        });
        let all = ranges.into_iter().map(of_range).chain(singles);
        self.merge_tombstones(&Vec::from_iter(all.map(Tombstone::Retirement)));
    }
}
