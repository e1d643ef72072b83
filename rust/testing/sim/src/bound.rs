//! The `bound` checker: over-admission never exceeds what members' reported staleness allows.
//!
//! It keeps the last seconds of admissions, and searches them only when a limit is exceeded.
//! spec: bnd-9

use std::collections::VecDeque;

use gabion_admit::Plan;
use gabion_node::limits::FUTURE_EPOCHS_MAX;
use gabion_node::{Fanout, share_hits};
use gabion_pump::Phase;
use gabion_rule::{Key, Pace, RuleIdx, Sliding};

use crate::config::SECOND;
use crate::truth::Life;
use crate::world::World;

/// How long hits are remembered. A peer with staler counts is treated as unreachable.
const KEPT_NS: u64 = 10 * SECOND;
/// How long clocks take to agree after a step, in addition to the rule's window.
const CLOCKS_SETTLE_NS: u64 = 5 * SECOND;

struct Hit {
    at_ns: u64,
    rule: RuleIdx,
    key: Key,
    life: Life,
    /// The epoch by the clock of the member that admitted it.
    epoch: u64,
    hits: u64,
}

/// Recent admissions, and when a clock was last stepped.
#[derive(Default)]
pub(crate) struct RecentHits {
    hits: VecDeque<Hit>,
    stepped_ns: Option<u64>,
}

impl RecentHits {
    /// Records that a member's clock was stepped.
    pub(crate) fn stepped(&mut self, now_ns: u64) {
        self.stepped_ns = Some(now_ns);
    }

    fn push(&mut self, hit: Hit) {
        let oldest = hit.at_ns.saturating_sub(KEPT_NS);
        while self.hits.front().is_some_and(|hit| hit.at_ns < oldest) {
            self.hits.pop_front();
        }
        self.hits.push_back(hit);
    }

    /// Hits of one counter that `life` admitted since `since_ns`.
    fn since(&self, rule: RuleIdx, key: Key, life: Life, since_ns: u64) -> u64 {
        let late = self.hits.iter().rev().take_while(|h| h.at_ns >= since_ns);
        let of = late.filter(|h| (h.rule, h.key, h.life) == (rule, key, life));
        of.map(|h| h.hits).sum()
    }
}

impl World {
    /// `bound`, for a hit that `member` just admitted and that is already in the truth.
    pub(crate) fn check_bound(&mut self, member: usize, rule: RuleIdx, key: Key, hits: u32) {
        let (at_ns, life) = (self.now_ns, self.members[member].life);
        let now = self.members[member].clock.cluster(at_ns);
        self.recent.push(Hit {
            at_ns,
            rule,
            key,
            life,
            epoch: self.plan(rule).epoch_of(now),
            hits: u64::from(hits),
        });
        let config = &self.config.rules[usize::from(rule)];
        let Plan::Window(plan) = self.plan(rule) else {
            return;
        };
        let rough = plan.sliding == Sliding::Weighted && plan.closed > 0;
        if rough || matches!(config.local_pace(), Pace::Strict { .. }) || !self.config.roomy {
            return;
        }
        if matches!(self.config.node.fanout, Fanout::Members(_)) {
            return; // forwarding can miss a member for longer than is reported. spec: dis-14
        }
        let window_ns = plan.bucket_ns.saturating_mul(u64::from(plan.closed) + 2);
        let unsettled = window_ns.saturating_add(CLOCKS_SETTLE_NS);
        let stepped = self.recent.stepped_ns;
        if stepped.is_some_and(|at| at_ns < at.saturating_add(unsettled)) {
            return;
        }
        let epochs = self.counting(member, rule, key);
        let truth = self.truth.window(rule, key, epochs.clone());
        let over = truth.saturating_sub(u64::from(plan.limit));
        let ambiguous = || {
            let mut known = self.truth.epochs(rule, key, epochs.clone());
            known.any(|(_, epoch)| epoch.ambiguous)
        };
        if over == 0 || ambiguous() {
            return;
        }
        self.report.checks += 1;
        let (allowed, why) = self.allowed_over(member, rule, key, plan.limit, epochs);
        if over > allowed {
            let limit = plan.limit;
            let detail = format!(
                "rule {rule} {key:?}: {truth} admitted of {limit}, the bound allows {allowed} \
                 more: {why}"
            );
            self.violate("bound", member, detail);
        }
    }

    /// How many hits `member` may be unaware of, and a breakdown for the message. spec: bnd-9
    fn allowed_over(
        &self,
        member: usize,
        rule: RuleIdx,
        key: Key,
        limit: u32,
        epochs: std::ops::RangeInclusive<u64>,
    ) -> (u64, String) {
        let me = &self.members[member];
        let of = |life: Life| -> u64 {
            let all = self.truth.epochs(rule, key, epochs.clone());
            all.map(|(_, epoch)| epoch.of(life)).sum()
        };
        let (mut allowed, mut living, mut why) = (0, of(me.life), String::new());
        for other in self.members.iter().filter(|m| m.life != me.life) {
            let own = of(other.life);
            living += own;
            if own == 0 {
                continue;
            }
            let unseen = self.unseen(member, other.index, rule, key, limit);
            let refused = self.refused_as_future(member, other.life, rule, key, &epochs);
            let may = unseen.saturating_add(refused).min(own);
            allowed += may;
            why += &format!("{may} of member {}'s {own}; ", other.index);
        }
        // Hits of earlier incarnations, and hits in the node that are not yet in the table.
        let total = self.truth.window(rule, key, epochs.clone());
        let heard: u64 = epochs.clone().map(|e| me.remote(rule, key, e)).sum();
        let unheard = total.saturating_sub(of(me.life) + heard);
        let dead = (total - living.min(total)).min(unheard);
        let used = me.read(rule, key, self.now_ns).map_or(0, |r| r.used);
        let outside = (of(me.life) + heard).saturating_sub(used);
        why += &format!("{dead} of earlier incarnations; {outside} not in the table yet");
        (allowed + dead + outside, why)
    }

    /// The hits of `life` in `epochs` that a starting `member` dropped as too far ahead.
    /// spec: time-5
    ///
    /// Clocks that are split evenly stay apart for 3 s while a listed member is silent (time-8).
    /// The slower member acknowledges the rows that it drops, so no staleness covers them, and it
    /// enters their epoch later. It is not ready during that wait. A ready member has no excuse.
    fn refused_as_future(
        &self,
        member: usize,
        life: Life,
        rule: RuleIdx,
        key: Key,
        epochs: &std::ops::RangeInclusive<u64>,
    ) -> u64 {
        let me = &self.members[member];
        if let Phase::Ready(_) = me.pump.phase() {
            return 0;
        }
        let plan = self.plan(rule);
        let skew_epochs = self.config.node.max_skew_ns.div_ceil(plan.epoch_ns());
        let now = me.clock.cluster(self.now_ns);
        let mut refused = 0;
        for hit in &self.recent.hits {
            if (hit.rule, hit.key, hit.life) != (rule, key, life) || !epochs.contains(&hit.epoch) {
                continue;
            }
            let then = now.saturating_sub(self.now_ns - hit.at_ns);
            if hit.epoch > plan.epoch_of(then) + skew_epochs.min(FUTURE_EPOCHS_MAX) {
                refused += hit.hits;
            }
        }
        refused
    }

    /// How many of `other`'s hits may not have reached `member`.
    fn unseen(&self, member: usize, other: usize, rule: RuleIdx, key: Key, limit: u32) -> u64 {
        let (me, other) = (&self.members[member], &self.members[other]);
        let (mine, theirs) = (me.now(self.now_ns), other.now(self.now_ns));
        let reached = me.node.reaches(other.identity.node, mine)
            && other.node.reaches(me.identity.node, theirs);
        let place = other.local(rule).map(usize::from);
        let bounds = other.node.bounds(theirs);
        let stated = place.and_then(|place| bounds.rules.get(place));
        let Some(stated) = stated.filter(|_| reached) else {
            return u64::MAX;
        };
        let budget = self.config.rules[usize::from(rule)].error_budget_ppm;
        let held = share_hits(u64::from(limit), budget, bounds.members);
        let late = |age_ns: u64| match age_ns < KEPT_NS {
            true => {
                let since_ns = self.now_ns.saturating_sub(age_ns);
                self.recent.since(rule, key, other.life, since_ns)
            }
            false => u64::MAX,
        };
        let all = late(stated.staleness_ns);
        all.min(late(bounds.unacknowledged_ns).saturating_add(held))
    }
}
