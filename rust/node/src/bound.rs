//! Estimates, per limiter, how many hits the cluster may admit beyond a key's limit, and how stale
//! counts may be. spec: bnd-1 to bnd-8
//!
//! The bound adds up the hits that each member may not have shared yet: those held back by the
//! error budget, those in flight at the observed rate and lag, and a full limit for each
//! unreachable peer. For a window it never exceeds (members - 1) x limit. It is only reported, and
//! affects neither decisions nor gossip. The cost grows with links, limiters and recently active
//! origins, not with keys.

use std::collections::BTreeMap;

use gabion_rule::RuleIdx;

use crate::api::{LimiterSpec, Now};
use crate::context::Context;
use crate::flows::Flows;
use crate::forwarding::Forwarding;
use crate::limits::{MS, SECOND};
use crate::membership::Membership;
use crate::membership::link::Link;
use crate::replication::Replication;
use crate::replication::deferred::DEFERRAL_NS;
use crate::replication::emit::{is_far_from_limit, share_hits};
use crate::slot::Slot;
use crate::stalls::{REST_TURN_NS, Stalls};
use crate::store::origins::{NO_ORIGIN, OriginIdx};

/// A busy driver collects new hits within this time. It covers two turns of its loop, since the
/// first may have included a short sleep.
const BUSY_TURN_NS: u64 = 2 * MS;
/// Fractional hits are computed in thousandths.
const MILLI: u64 = 1_000;

/// The current over-admission bound of one limiter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RuleBound {
    /// Hits that all members together may admit beyond the limit of a key. spec: bnd-2
    pub bound_hits: u64,
    /// The part due to hits that reachable members may hold back under the error budget.
    /// spec: bnd-3
    pub held_back_hits: u64,
    /// The part due to hits in flight, estimated from recent rates. spec: bnd-5
    pub under_way_hits: u64,
    /// The part due to unreachable members. While this member lacks counts of the limiter that it
    /// had no capacity for, every peer is included. spec: bnd-6, bnd-13
    pub unreachable_hits: u64,
    /// Age of the oldest hit that a reachable member may lack, nanoseconds. spec: bnd-7
    pub staleness_ns: u64,
}

impl RuleBound {
    /// The bound of a strictly paced rule. With distinct ordinals it does not over-admit, so only
    /// the staleness remains.
    // spec: bnd-10
    pub fn strict(self) -> RuleBound {
        RuleBound {
            staleness_ns: self.staleness_ns,
            ..RuleBound::default()
        }
    }
}

/// The current bounds of all configured limiters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    /// The number of members: this one, the peer set, and any other peers that are up.
    pub members: u64,
    /// Members that are not reachable in both directions, or not yet caught up. spec: bnd-6
    pub unreachable: u64,
    /// Age of the oldest published row that a reachable peer has not acknowledged, plus allowances
    /// for driver stalls, an idle turn, the interval between send rounds and forwarding,
    /// nanoseconds.
    pub unacknowledged_ns: u64,
    /// In the order of the limiters.
    pub rules: Vec<RuleBound>,
}

/// The bound of an idle cluster whose `members` all reach each other. spec: bnd-3
pub fn bound_at_rest_hits(limit: u32, error_budget_ppm: u32, members: u64) -> u64 {
    let limit = u64::from(limit);
    let each = share_hits(limit, error_budget_ppm, members).min(limit);
    each.saturating_mul(members.max(1) - 1)
}

/// The hits that one member may have admitted unseen by another, in thousandths. It is the lower of
/// two estimates: its rate over all keys, and its largest `jump` (increase of one count) once per
/// round. spec: bnd-5
fn unseen_milli(
    held: u64,
    jump: u64,
    burst_milli: u64,
    per_second: u64,
    spacing_ns: u64,
    lag_ns: u64,
) -> u64 {
    let at_once_milli = held.max(jump).saturating_mul(MILLI);
    let by_rate = at_once_milli
        .max(burst_milli)
        .saturating_add(milli_within(lag_ns, per_second));
    let jumps_per_second = jump.saturating_mul(SECOND) / spacing_ns.max(1);
    let by_jumps = at_once_milli.saturating_add(milli_within(lag_ns, jumps_per_second));
    by_rate.min(by_jumps)
}

/// The thousandths of a hit that arrive within `ns` at a steady rate.
fn milli_within(ns: u64, per_second: u64) -> u64 {
    let milli = u128::from(per_second) * u128::from(ns) / u128::from(SECOND / MILLI);
    u64::try_from(milli).unwrap_or(u64::MAX)
}

/// The thousandths of a hit that a token bucket refills in `ns`; 0 for a window. spec: bnd-11
fn refill_milli(series: Option<Slot>, ns: u64) -> u64 {
    series.map_or(0, |series| series.refill_milli(ns))
}

/// A summary of the links, shared by the bounds of all limiters.
struct Reach {
    unreachable: u64,
    /// For how long those peers have been unreachable, summed.
    unreachable_ns: u64,
    reached: u64,
    /// The lag of updates from each reachable origin.
    lags: BTreeMap<OriginIdx, u64>,
    /// The worst lag of this member's updates at its peers.
    own_lag_ns: u64,
    /// The worst lag of any reachable peer, assuming an idle driver.
    inward_ns: u64,
    unacknowledged_ns: u64,
}

impl Reach {
    /// The lag of an origin's updates; `None` if they reach nobody.
    fn lag_of(&self, origin: OriginIdx) -> Option<u64> {
        match origin {
            NO_ORIGIN if self.reached > 0 => Some(self.own_lag_ns),
            NO_ORIGIN => None,
            other => self.lags.get(&other).copied(),
        }
    }
}

/// The components of a node that the bounds are computed from.
pub(crate) struct Estimate<'n> {
    pub(crate) cx: &'n Context,
    pub(crate) membership: &'n Membership,
    pub(crate) replication: &'n Replication,
    pub(crate) forwarding: &'n Forwarding,
    pub(crate) flows: &'n Flows,
    pub(crate) stalls: &'n Stalls,
}

impl Estimate<'_> {
    /// The maximum age of an urgent update that has not yet crossed this link, in either direction.
    /// spec: bnd-4
    fn lag_ns(&self, link: &Link, turn_ns: u64, now_ns: u64) -> u64 {
        let one_way = link.tx().srtt_ns / 2 + link.tx().rttvar_ns();
        let mut lag = (turn_ns + Replication::floor_ns(self.forwarding, self.cx) + one_way)
            * self.forwarding.hops(self.cx); // spec: dis-14
        let rto_ns = link.tx().rto_ns(&self.cx.t);
        if link.rx().gap_within(now_ns, 2 * rto_ns) {
            lag += rto_ns; // a lost frame may need to be retransmitted
        }
        let silent = now_ns.saturating_sub(link.last_in_ns());
        if silent > self.cx.t.idle_heartbeat_ns * link.slow() + lag {
            return silent.max(lag);
        }
        lag
    }

    /// What driver stalls add to an update's age. A stall counts twice, because it delays both
    /// collecting the hit and sending it. spec: bnd-4
    fn stall_allowance_ns(&self, age_ns: u64, now_ns: u64) -> u64 {
        let asleep_ns = self.stalls.absence_ns(self.cx.now.mono_ns, now_ns);
        let waits_ns = self.cx.t.heartbeat_ns
            + Replication::floor_ns(self.forwarding, self.cx)
            + REST_TURN_NS
            + asleep_ns;
        2 * self.stalls.stalled_ns(age_ns + waits_ns, now_ns)
    }

    fn reach(&self, now_ns: u64) -> Reach {
        let mut reach = Reach {
            unreachable: self.cx.peers_left_out,
            unreachable_ns: 0,
            reached: 0,
            lags: BTreeMap::new(),
            own_lag_ns: 0,
            inward_ns: 0,
            unacknowledged_ns: 0,
        };
        // If the node was last called more than a turn ago, its driver is stalled right now.
        let asleep_ns = self.stalls.absence_ns(self.cx.now.mono_ns, now_ns);
        let is_stalled = asleep_ns > REST_TURN_NS;
        let busy_ns = if is_stalled { asleep_ns } else { BUSY_TURN_NS };
        let rest_ns = if is_stalled { asleep_ns } else { REST_TURN_NS };
        for link in self.membership.links().iter() {
            if link.is_alias() || !(link.is_configured() || link.is_up()) {
                continue;
            }
            if !self.membership.is_reached(link, now_ns, self.cx) {
                reach.unreachable += 1;
                let apart_ns = now_ns.saturating_sub(link.reached_ns());
                reach.unreachable_ns = reach.unreachable_ns.saturating_add(apart_ns);
                continue;
            }
            reach.reached += 1;
            let lag = self.lag_ns(link, busy_ns, now_ns);
            let inward = self.lag_ns(link, rest_ns, now_ns);
            reach.inward_ns = reach.inward_ns.max(inward);
            let unacked = self.replication.unacknowledged_ns(link, now_ns);
            let unacked = unacked + self.stall_allowance_ns(unacked, now_ns);
            reach.unacknowledged_ns = reach.unacknowledged_ns.max(unacked);
            let late = unacked > link.tx().ack_within_ns(&self.cx.t);
            let out = lag.max(if late { unacked } else { 0 });
            reach.own_lag_ns = reach.own_lag_ns.max(out);
            let origin = link.origin().and_then(|o| self.cx.cells.origins().find(o));
            if let Some(origin) = origin {
                let known = reach.lags.entry(origin).or_default();
                *known = lag.max(*known);
            }
        }
        if reach.reached > 0 {
            // With forwarding, peers that were not sent an update directly get it in later rounds.
            // spec: dis-14
            let hops = self.forwarding.hops(self.cx);
            reach.unacknowledged_ns += rest_ns + Replication::floor_ns(self.forwarding, self.cx);
            reach.unacknowledged_ns += reach.own_lag_ns / hops * (hops - 1);
        }
        reach
    }

    /// Keys with a larger limit of their own hold back more. spec: rep-26
    fn at_largest_limit(&self, limiter: RuleIdx, spec: &LimiterSpec) -> LimiterSpec {
        let limit = spec.limit.max(self.cx.key_limits.largest(limiter));
        LimiterSpec { limit, ..*spec }
    }

    fn bound_of(
        &self,
        limiter: RuleIdx,
        spec: &LimiterSpec,
        reach: &Reach,
        now_ns: u64,
    ) -> RuleBound {
        let series = self.cx.limiters.series(limiter);
        let spec = &self.at_largest_limit(limiter, spec);
        let limit = u64::from(spec.limit);
        let (held, waits) = self.held_back(spec, series, reach, now_ns);
        let each = held * MILLI;
        // Sum over this member and its reachable peers, minus the smallest term: the last member to
        // admit knows its own hits.
        let mut sum = 0u64;
        let mut busy = 0u64;
        let mut least = u64::MAX;
        let mut staleness_ns = reach.inward_ns.max(self.deferred_ns(spec, reach, now_ns));
        for (origin, flow) in self.flows.of(limiter, now_ns) {
            let Some(lag) = reach.lag_of(origin) else {
                continue;
            };
            let spacing = Replication::floor_ns(self.forwarding, self.cx);
            let most = refill_milli(series, lag).saturating_add(limit * MILLI);
            let unseen = unseen_milli(
                held,
                flow.jump(),
                flow.burst_milli(),
                flow.per_second(),
                spacing,
                lag,
            )
            .min(most);
            sum = sum.saturating_add(unseen);
            busy += 1;
            least = least.min(unseen);
            if origin == NO_ORIGIN {
                let outward_ns = self.outward_ns(flow.run_ns(), waits, reach, now_ns);
                staleness_ns = staleness_ns.max(outward_ns);
            }
        }
        let idle = (reach.reached + 1).saturating_sub(busy);
        if idle > 0 {
            least = least.min(each);
        }
        let all = sum
            .saturating_add(each.saturating_mul(idle))
            .saturating_sub(least);
        let reached = all
            .saturating_add(self.misdated_milli(limiter, reach, now_ns))
            .div_ceil(MILLI);
        // With counts missing, any peer may have admitted the limit unseen. spec: bnd-13
        let lacks_counts = self.cx.cells.lacks_counts(limiter, self.cx.now.cluster_ns);
        let unseen = reach.unreachable + if lacks_counts { reach.reached } else { 0 };
        let reached = if lacks_counts { 0 } else { reached };
        let refilled = refill_milli(series, reach.unreachable_ns).div_ceil(MILLI);
        let unreachable = (unseen * limit).saturating_add(refilled);
        let held_back = held.saturating_mul(reach.reached).min(reached);
        RuleBound {
            bound_hits: reached.saturating_add(unreachable),
            held_back_hits: held_back,
            under_way_hits: reached - held_back,
            unreachable_hits: unreachable,
            staleness_ns: if reach.reached > 0 { staleness_ns } else { 0 },
        }
    }

    /// The most hits of one key that a member holds back, and whether any wait for the flush.
    fn held_back(
        &self,
        spec: &LimiterSpec,
        series: Option<Slot>,
        reach: &Reach,
        now_ns: u64,
    ) -> (u64, bool) {
        let limit = u64::from(spec.limit);
        let share = share_hits(limit, spec.error_budget_ppm, self.cx.members);
        let lately_ns = now_ns.saturating_sub(self.cx.t.heartbeat_ns + reach.unacknowledged_ns);
        let batches =
            self.replication.held_since(lately_ns) && is_far_from_limit(spec, 1, self.cx.members);
        let waits = share > 1 || batches;
        // A token bucket holds back a share in each slot that a heartbeat touches.
        let slots = match series {
            Some(series) if waits => self.cx.t.heartbeat_ns.div_ceil(series.width_ns.max(1)) + 1,
            _ => 1,
        };
        (share.saturating_mul(slots).min(limit), waits)
    }

    /// Replaying a token bucket dates a hit up to a slot early, by a clock that may be off by the
    /// link's delay. That can forgive the refill in this time, or the hits in it if they are fewer.
    /// spec: bnd-11
    fn misdated_milli(&self, limiter: RuleIdx, reach: &Reach, now_ns: u64) -> u64 {
        if reach.reached == 0 {
            return 0;
        }
        let Some(series) = self.cx.limiters.series(limiter) else {
            return 0;
        };
        let early_ns = series.width_ns + reach.inward_ns;
        let hits = self.flows.of(limiter, now_ns).map(|(_, flow)| {
            (flow.per_second().saturating_mul(early_ns) / MS).saturating_add(flow.burst_milli())
        });
        hits.fold(0, u64::saturating_add)
            .min(series.refill_milli(early_ns))
    }

    /// The maximum age of a local hit that a peer lacks; 0 if there were no recent hits.
    /// spec: bnd-7
    fn outward_ns(&self, run_ns: (u64, u64), waits: bool, reach: &Reach, now: u64) -> u64 {
        let (first, last) = run_ns;
        let wait = self.cx.t.heartbeat_ns;
        let held_ns = if waits {
            wait.min(now.saturating_sub(first))
        } else {
            0
        };
        let quiet = now.saturating_sub(last) > wait.saturating_add(reach.unacknowledged_ns);
        if quiet {
            0
        } else {
            reach.unacknowledged_ns + held_ns
        }
    }

    /// The same for the hits of deferred rows.
    fn deferred_ns(&self, spec: &LimiterSpec, reach: &Reach, now_ns: u64) -> u64 {
        let lately_ns = now_ns.saturating_sub(self.cx.t.heartbeat_ns + reach.unacknowledged_ns);
        if self.replication.deferred.has_held(spec, lately_ns) {
            DEFERRAL_NS + reach.unacknowledged_ns
        } else {
            0
        }
    }

    pub(crate) fn estimate(&self, now: Now) -> Bounds {
        let reach = self.reach(now.mono_ns);
        let rules = (0..self.cx.limiters.configured()).filter_map(|index| {
            let limiter = RuleIdx::try_from(index).ok()?;
            Some(self.bound_of(limiter, self.cx.limiters.get(index)?, &reach, now.mono_ns))
        });
        Bounds {
            rules: rules.collect(),
            members: reach.reached + reach.unreachable + 1,
            unreachable: reach.unreachable,
            unacknowledged_ns: reach.unacknowledged_ns,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_bound_is_the_budget_or_one_hit_per_peer() {
        for (limit, members, bound) in [
            (450, 3, 2), // 1 % is 4.5, so 1 for each of three
            (5, 10, 9),
            (1_000, 16, 15),
            (100_000, 10, 900),
            (1_000_000, 2, 5_000),
            (7, 1, 0),
            (0, 9, 0),
        ] {
            assert_eq!(
                bound_at_rest_hits(limit, 10_000, members),
                bound,
                "{limit} on {members}"
            );
        }
        assert_eq!(bound_at_rest_hits(100, 1_000_000, 2), 50);
        assert_eq!(
            bound_at_rest_hits(u32::MAX, 1_000_000, u64::MAX),
            u64::MAX - 1
        );
    }

    #[test]
    fn hits_in_flight_are_the_lower_rate_times_the_lag() {
        // 100 a second for 20 ms, two at once at most.
        assert_eq!(unseen_milli(1, 2, 2_000, 100, MS, 20 * MS), 4_000);
        // The same rate in clumps of seven.
        assert_eq!(unseen_milli(1, 2, 7_000, 100, MS, 20 * MS), 9_000);
        // Many keys: no single key rises by more than one per round.
        assert_eq!(unseen_milli(1, 1, 900_000, 1_000_000, MS, 2 * MS), 3_000);
        assert_eq!(unseen_milli(9, 0, 0, 0, MS, SECOND), 9_000);
    }
}
