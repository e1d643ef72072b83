//! The node's status interface: bounds, readiness, peers and statistics, and the settings that it
//! announces to peers.

use std::net::SocketAddr;

use gabion_wire::{LookupDigest, RELEASE_WITH_ALLOWLIST};

use crate::api::{Now, PeerView};
use crate::bound::{Bounds, Estimate};
use crate::limits::{WARM_CATCH_UP_NS, WARM_CONNECT_NS};
use crate::membership::Membership;
use crate::membership::link::Link;
use crate::node::Node;
use crate::replication::catch_up::Progress;
use crate::stats::NodeStats;

impl Node {
    /// The over-admission bounds at `now`. The cost grows with links, limiters and recently active
    /// origins, so call it periodically rather than per request.
    pub fn bounds(&self, now: Now) -> Bounds {
        Estimate {
            cx: &self.cx,
            membership: &self.membership,
            replication: &self.replication,
            forwarding: &self.forwarding,
            flows: &self.flows,
            stalls: &self.stalls,
        }
        .estimate(now)
    }

    /// Sets this member's *ordinal*, the configured number that selects its share of a limit under
    /// strict pacing. Keepalives announce it, so that duplicates are reported. They do not while
    /// this member forwards. spec: pace-6
    pub fn set_ordinal(&mut self, ordinal: Option<u32>) {
        self.membership.set_ordinal(ordinal);
    }

    /// Sets the fingerprint of the secret that counter keys are hashed with; 0 means unknown.
    pub fn set_key_fingerprint(&mut self, fingerprint: u32) {
        self.membership
            .set_key_fingerprint(fingerprint, &mut self.cx);
    }

    /// The peers that hash keys with another secret, and so share no counter with this member.
    pub fn peers_with_other_secret(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        self.membership.peers_with_other_secret()
    }

    /// Whether every responsive peer has acknowledged the counts that [`Node::hand_over`] sent
    /// before this member's stop, and any announcement of that stop.
    pub fn has_handed_over(&self) -> bool {
        let has_sent_counts =
            self.replication
                .has_handed_over(&self.registers, &self.membership, &self.cx);
        has_sent_counts && !self.is_stop_in_flight()
    }

    /// The number of peers that are verified and were heard within the timeout.
    pub fn peers_up(&self) -> usize {
        self.membership.peers_up()
    }

    /// How many links [`Node::peers`] would show.
    pub fn peer_count(&self) -> usize {
        self.membership.peer_count()
    }

    /// Whether the given node is caught up, is not known to use another counter secret, and
    /// exchanges updates with this member in both directions. spec: bnd-6
    pub fn reaches(&self, node: u64, now: Now) -> bool {
        self.membership.reaches(node, now, &self.cx)
    }

    /// How far this member has caught up. Scans every link.
    ///
    /// Counts are still in transfer while a snapshot runs, or while the caller has yet to poll the
    /// totals that have arrived. After that, every configured peer must have answered, and the
    /// clock must have been compared with the peers'.
    pub fn progress(&self) -> Progress {
        let links = self.membership.links();
        if self.replication.is_catching_up()
            || self.cx.outbox.has_totals()
            || links
                .primary()
                .any(|link| self.awaits_counts_by_digest(link))
        {
            Progress::Transferring
        } else if links.primary().any(|link| self.awaits_contact(link))
            || (self.cx.stats.peers_up > 0 && !self.clock.is_compared())
        {
            Progress::Connecting
        } else {
            Progress::CaughtUp
        }
    }

    /// Whether a peer has yet to send its status, so that only digests can fetch its counts.
    fn awaits_counts_by_digest(&self, link: &Link) -> bool {
        Membership::is_two_way(link, &self.cx)
            && link.status().peer().is_none()
            && !link.is_caught_up()
    }

    /// Whether a configured peer has yet to be reached in both directions.
    fn awaits_contact(&self, link: &Link) -> bool {
        link.is_configured() && !self.has_contact(link)
    }

    fn has_contact(&self, link: &Link) -> bool {
        link.is_confirmed() && Membership::is_two_way(link, &self.cx)
    }

    /// The configured peers that have yet to be reached in both directions.
    pub fn awaited_peers(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        let links = self.membership.links().primary();
        links
            .filter(|link| self.awaits_contact(link))
            .map(Link::addr)
    }

    /// Whether any peer is reached in both directions.
    pub fn has_met_peer(&self) -> bool {
        let mut links = self.membership.links().primary();
        links.any(|link| self.has_contact(link))
    }

    /// Whether this node has the counts that its predecessor and its peers had, or has waited long
    /// enough for them. Key resets wait for that, since a reset forgives only the hits that are
    /// known here. spec: ord-12
    pub fn is_warm(&self, now: Now) -> bool {
        // How long after its start the node stops waiting. It waits longer while counts arrive than
        // for a peer that may be down.
        let wait_ns = match self.progress() {
            _ if self.restoring => WARM_CATCH_UP_NS,
            Progress::CaughtUp => 0,
            Progress::Connecting => WARM_CONNECT_NS,
            Progress::Transferring => WARM_CATCH_UP_NS,
        };
        now.mono.nanos_since(self.started_at) >= wait_ns
    }

    /// Every link, configured or not, for operators. An unused second address of a member is left
    /// out.
    pub fn peers(&self) -> impl Iterator<Item = PeerView> + '_ {
        let now = self.cx.now.mono;
        self.membership.links().primary().map(move |link| PeerView {
            addr: link.addr(),
            identity: link.origin().map(|peer| (peer.node, peer.incarnation)),
            up: link.is_up(),
            configured: link.is_configured(),
            hears_us: link.is_up() && link.hears_us(now, &self.cx.t),
            is_outdated: link.is_up() && link.is_outdated(),
            ignores_exemptions: link.is_up()
                && !self.is_signed()
                && link.release().is_some_and(|n| n < RELEASE_WITH_ALLOWLIST),
            rtt_ns: link.tx().srtt_ns,
            offset_ns: link
                .node()
                .and_then(|node| Some(self.clock.peer(node)?.offset_ns)),
            silent_ns: now.nanos_since(link.last_heard_at()),
            staleness_ns: self.staleness_ns(link),
            in_flight: link.tx().in_flight(),
            backlog: self.replication.backlog(link.id()),
            differences: link.differences().clone(),
        })
    }

    /// The age of the oldest update that a link's peer has not acknowledged; 0 if the link is down.
    pub(super) fn staleness_ns(&self, link: &Link) -> u64 {
        if !link.is_up() {
            return 0;
        }
        self.replication.unacknowledged_ns(link, self.cx.now.mono)
    }

    /// Counters since start, and gauges.
    pub fn stats(&self) -> &NodeStats {
        &self.cx.stats
    }

    /// Sets the digests of this member's lookups. They are sent with its status, so that members
    /// can report lookups that differ. spec: lkp-7
    pub fn set_lookups(&mut self, digests: Vec<LookupDigest>) {
        if self.lookups != digests {
            self.lookups = digests;
            self.membership.announce_status(&mut self.cx);
        }
    }

    /// The digests of the lookups of the peers that are up.
    pub fn lookups_of_peers(&self) -> impl Iterator<Item = (SocketAddr, LookupDigest)> + '_ {
        self.membership.links().live().flat_map(|link| {
            let digests = link.status().lookups.iter();
            digests.map(|digest| (link.addr(), *digest))
        })
    }
}
