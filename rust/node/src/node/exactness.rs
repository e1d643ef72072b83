//! Reports which rules are exact. Joins, departures and reloads delay requests but keep their
//! verdicts, so only what lasts, or what was not announced, counts against a rule. spec: exa-14

use gabion_wire::internal::RELEASE_WITH_TENANTS;
use gabion_wire::origin_weight;

use crate::api::Now;
use crate::limits::SECOND;
use crate::membership::link::Link;
use crate::node::Node;
use crate::ownership::{ExactStatus, Inexact, Owner, Ownership, RuleStatus};

/// How long a new link or a change of owners may take to settle. Requests wait meanwhile.
const SETTLE_NS: u64 = SECOND;
/// How long a peer that fell silent is suspected of admitting requests, before it counts as down.
const SUSPECT_NS: u64 = 10 * SECOND;

impl Node {
    /// Which rules are exact, and who owns their keys. Scans every link for every rule.
    #[doc(hidden)]
    pub fn exact_status(&self, ownership: &Ownership, now: Now) -> ExactStatus {
        let roster = ownership.roster();
        let is_cut_off = self.may_be_partitioned(now);
        let is_changing = !roster.is_agreed() && now.mono_ns > ownership.changed_ns() + SETTLE_NS;
        let peers = self.staying_links().filter(|link| has_settled(link, now));
        let peers = Vec::from_iter(peers.filter_map(|l| Some((l, origin_weight(l.origin()?)))));
        let mut rules = Vec::new();
        for &name in roster.rules() {
            let limiter = self.limiter_named(name);
            let inexact = if roster.owners(name).next().is_none() {
                Some(Inexact::Starting)
            } else if is_cut_off {
                Some(Inexact::PeerUnreachable)
            } else if is_changing {
                Some(Inexact::OwnersChanging)
            } else if peers.iter().any(|(link, member)| {
                limiter.is_some_and(|at| link.enforces(at)) && !roster.has_rule(*member, name)
            }) {
                Some(Inexact::PeerNotExact)
            } else {
                None
            };
            rules.push((name, RuleStatus { inexact }));
        }
        let owners = roster.all_owners().map(|(member, rules)| {
            let link = self.link_to(member);
            let origin = link.and_then(Link::origin).unwrap_or(self.cx.me);
            Owner {
                member,
                node: origin.node,
                addr: link.map(Link::addr),
                rules,
            }
        });
        let (peer_timeouts, _) = self.peer_timeouts();
        ExactStatus {
            rules: rules.into_iter().collect(),
            owners: owners.collect(),
            dropped_gauges: ownership.dropped_gauges(),
            peer_timeouts,
            waiters: ownership.waiters(),
            has_unfair_peer: self.has_legacy_peer() || self.staying_links().any(is_unfair),
        }
    }

    /// The links whose peers have not said that they stop.
    fn staying_links(&self) -> impl Iterator<Item = &Link> {
        let links = self.membership.links().iter();
        links.filter(|link| !link.is_alias() && !link.has_departed())
    }

    /// Whether members that this one cannot ask may be admitting requests. Silence does not tell a
    /// dead peer from a distant one, so after a while only the smaller side of a partition says so.
    fn may_be_partitioned(&self, now: Now) -> bool {
        let down = self
            .staying_links()
            .filter(|link| !link.is_up() && link.is_configured())
            .count();
        down > self.peers_up() + 1 || self.staying_links().any(|link| self.is_suspect(link, now))
    }

    /// Whether a link's peer may be admitting requests without asking this member.
    fn is_suspect(&self, link: &Link, now: Now) -> bool {
        match self.channels.is_silent(link.id()) {
            Some(is_silent) => is_silent,
            None if link.is_up() => {
                has_settled(link, now) && !self.membership.can_share(link, &self.cx)
            }
            None => {
                let was_heard = link.is_configured() && link.origin().is_some();
                was_heard && now.mono_ns < link.last_in_ns() + SUSPECT_NS
            }
        }
    }
}

/// Whether a link's peer is of a release that does not serve tenants in turn.
fn is_unfair(link: &Link) -> bool {
    let status = link.status().peer();
    link.is_up() && status.is_some_and(|status| status.release() < RELEASE_WITH_TENANTS)
}

fn has_settled(link: &Link, now: Now) -> bool {
    link.is_up()
        && link
            .up_since_ns()
            .is_some_and(|since_ns| now.mono_ns > since_ns + SETTLE_NS)
}
