//! Reports which rules are exact. Joins, departures and reloads delay requests but keep their
//! verdicts, so only what lasts, or what was not announced, counts against a rule. spec: exa-14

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
        let status = |&name: &u64| {
            let limiter = self.limiter_named(name);
            let decides_alone = |(link, member): &(&Link, u64)| {
                limiter.is_some_and(|at| link.enforces(at)) && !roster.has_rule(*member, name)
            };
            let inexact = match () {
                () if roster.owners(name).next().is_none() => Some(Inexact::Starting),
                () if is_cut_off => Some(Inexact::PeerUnreachable),
                () if is_changing => Some(Inexact::OwnersChanging),
                () if peers.iter().any(decides_alone) => Some(Inexact::PeerNotExact),
                () => None,
            };
            (name, RuleStatus { inexact })
        };
        let owner = |(member, rules)| {
            let link = self.link_to(member);
            let origin = link.and_then(Link::origin).unwrap_or(self.cx.me);
            Owner {
                member,
                node: origin.node,
                addr: link.map(Link::addr),
                rules,
            }
        };
        ExactStatus {
            rules: roster.rules().iter().map(status).collect(),
            owners: roster.all_owners().map(owner).collect(),
            dropped_gauges: ownership.dropped_gauges(),
            peer_timeouts: self.peer_timeouts().0,
            waiters: ownership.waiters(),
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
        let is_suspect = |link: &Link| match self.channels.is_silent(link.id()) {
            Some(is_silent) => is_silent,
            None if link.is_up() => {
                has_settled(link, now) && !self.membership.can_share(link, &self.cx)
            }
            None => {
                let was_heard = link.is_configured() && link.origin().is_some();
                was_heard && now.mono_ns < link.last_in_ns() + SUSPECT_NS
            }
        };
        let down = self.staying_links().filter(|link| !link.is_up());
        let down = down.filter(|link| link.is_configured()).count();
        down > self.peers_up() + 1 || self.staying_links().any(is_suspect)
    }
}

fn has_settled(link: &Link, now: Now) -> bool {
    let since_ns = link.up_since_ns().filter(|_| link.is_up());
    since_ns.is_some_and(|since_ns| now.mono_ns > since_ns + SETTLE_NS)
}
