//! Changes a running node's limiters and settings. Its session, links, channels and counts stay, so
//! the limiters that a reload leaves alone do not notice it. spec: rel-1 to rel-3
//!
//! The node's state refers to limiters by index, and a reload may reorder, add or remove them. Each
//! old limiter is therefore matched to the new one that counts under the same name, and the
//! resulting [`Renumbering`] is applied to every component. A removed limiter is *retained*: it is
//! no longer enforced, but its counts are kept in case it returns.
//!
//! If the limiters have changed, the member raises the revision in its status (spec: link-20). The
//! member and its peers then exchange their lists of limiters and compare digests, which fetches
//! the counts of a new limiter.
// defines: rel-3

use std::collections::{BTreeMap, VecDeque};

use gabion_rule::RuleIdx;
use gabion_wire::KeyRing;

use crate::api::{LimiterSpec, Now};
use crate::interval::Interval;
use crate::limiters::Limiters;
use crate::limits::Tunables;
use crate::node::Node;
use crate::renumbering::Renumbering;
use crate::repair::Repairer;

/// What a reload gives a node.
pub struct Settings {
    /// As in [`crate::Config`].
    pub limiters: Vec<LimiterSpec>,
    /// The arguments of [`Node::name_bucket`] for each token bucket whose history is replicated, as
    /// counts per interval.
    pub buckets: Vec<(RuleIdx, u64, Interval)>,
    /// As in [`crate::Config`].
    pub keys: Option<KeyRing>,
    /// As in [`crate::Config`].
    pub tunables: Tunables,
}

impl Node {
    /// Adopts `settings`, and returns the new index of each old limiter.
    pub fn reload(&mut self, settings: Settings, now: Now) -> Renumbering {
        self.advance_to(now);
        let mut limiters = Limiters::new(settings.limiters);
        for (limiter, name, series) in settings.buckets {
            limiters.name_bucket(limiter, name, series);
        }
        // Retained limiters come after the configured ones, and are not listed to peers.
        let has_changed = limiters[..] != self.cx.limiters[..self.cx.limiters.configured()];
        let mut renumbering = self.match_limiters(&limiters);
        let retained = self.keep_removed(&mut limiters, &mut renumbering);
        // What peers have said of their limiters is stored by index. It is taken out under the old
        // indexes here, and compared with the new limiters below.
        let heard = self.membership.take_limits(&self.cx.limiters);
        let old = std::mem::replace(&mut self.cx.limiters, limiters);
        self.renumber(&old, &renumbering);
        self.retune(settings.tunables, settings.keys);
        // Tells all members to keep the counts of the limiters that this reload has removed.
        for limiter in retained {
            self.retain(limiter);
        }
        for (link_id, limits) in heard {
            self.membership.on_limits(link_id, limits, &mut self.cx);
        }
        self.configured_at = now.mono;
        if has_changed {
            self.announce_limiters();
        }
        renumbering
    }

    /// Queues the peers' total of every key of a limiter as an effect again, so that the caller can
    /// rewrite them in its counter table.
    pub fn report_totals(&mut self, limiter: RuleIdx) {
        for (_, group) in Vec::from_iter(self.cx.cells.groups_of(limiter)) {
            for id in self.cx.cells.ids_on(group) {
                self.cx.queue_total(id);
            }
        }
    }

    /// Pairs the limiters that count under the same name, in their order if several do.
    fn match_limiters(&self, new: &Limiters) -> Renumbering {
        let mut by_name = BTreeMap::<u64, VecDeque<RuleIdx>>::new();
        for (limiter, name) in new.counter_names() {
            by_name.entry(name).or_default().push_back(limiter);
        }
        let old = &self.cx.limiters;
        let mut successors = Vec::new();
        for (limiter, name) in old.counter_names() {
            // A retained limiter keeps its index after its retention ends, but has no successor.
            // `added` finds it by name only while the retention lasts.
            let is_live =
                usize::from(limiter) < old.configured() || old.added(name) == Some(limiter);
            let successor = match by_name.get_mut(&name) {
                Some(candidates) if is_live => candidates.pop_front(),
                _ => None,
            };
            successors.push(successor);
        }
        Renumbering(successors)
    }

    /// Applies the new indexes to every component. The store keeps an epoch's counts only if they
    /// travel under the same wire name as before.
    fn renumber(&mut self, old: &Limiters, renumbering: &Renumbering) {
        let new = &self.cx.limiters;
        // A token bucket's marks of lost hits travel under a name that changes with the rate, so
        // they are dropped then, whereas its intervals stay.
        self.cx.cells.renumber(new, renumbering, |limiter, epoch| {
            let new_name = renumbering
                .get(limiter)
                .map(|index| new.wire_name(index, epoch));
            new_name == Some(old.wire_name(limiter, epoch))
        });
        self.cx.outbox.renumber(renumbering);
        // This cache of individual keys' limits is by limiter index, and is filled again by use.
        self.cx.key_limits = Default::default();
        self.flows.renumber(renumbering);
        self.bases.renumber(renumbering);
        self.repair.renumber(renumbering);
    }

    /// Applies the tunables and signing keys of a reload.
    fn retune(&mut self, tunables: Tunables, keys: Option<KeyRing>) {
        self.ack_delay_ns = tunables.ack_delay_ns;
        self.cx.t = tunables;
        let cx = &mut self.cx;
        cx.cells.set_capacity(&cx.t);
        cx.outbox.set_capacity(cx.t.max_cells);
        self.registers.set_capacity(cx.t.max_registers());
        self.clock.retune(&cx.t, cx.limiters.shortest_epoch_ns());
        self.membership.retune(keys, cx);
        self.forwarding
            .choose_dissemination(&mut self.membership, cx);
        self.dispatch_events();
        self.pace_acks();
        // The limiters' epochs and every link's deadline may have changed.
        self.timers.expire_now();
        self.cx.due.invalidate();
    }

    /// Gives the peers the new list of limiters, and asks for the counts of those that are new.
    fn announce_limiters(&mut self) {
        // Counts from 1 to 255 and round again, since 0 means that there was no reload.
        self.revision = self.revision % u8::MAX + 1;
        self.membership.announce_status(&mut self.cx);
        for link in self.membership.links().iter().filter(|link| link.is_up()) {
            self.repair.list_again(link.id());
        }
        // A peer answers a new revision with its digests, but a peer of an earlier release must be
        // asked for them.
        Repairer::request_all_digests(&mut self.membership, &mut self.cx);
    }
}
