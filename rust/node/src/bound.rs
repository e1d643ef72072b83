//! Estimates, per limiter, how many hits the cluster may admit beyond a key's limit (the *bound*),
//! and how stale counts may be.
//!
//! The bound is only reported, and affects neither decisions nor gossip. The cost of computing it
//! grows with links, limiters and recently active origins, not with keys.
//!
//! Below, L is a limiter's limit or burst, and n is the number of members, including this one.
//!
//! # Derivation
//!
//! A member admits a hit only if its local count, the remote counts that it knows and the hit add
//! up to at most L. Consider the member that admits a key's last hit in a window. The true total is
//! what that member sees, at most L, plus the remote hits that it has not seen. The excess is
//! therefore at most those unseen hits, and does not otherwise grow with n or with time.
//!
//! A reachable member i hides at most c(i) hits from the others (see `unseen_milli`), and an
//! unreachable member at most L. The last member to admit knows its own hits, so one term is left
//! out. Any member may be the last, so that term is the smallest:
//!
//! ```text
//! bound = sum of c(i) over this member and its reachable peers - the smallest of those c(i)
//!         + L x unreachable peers
//! ```
//!
//! For example, with L = 100, three members in contact whose c(i) are 2, 5 and 9, and one
//! unreachable member, the bound is 16 - 2 + 100 = 114. For a window the bound never exceeds the
//! worst case, (n - 1) x L. Token buckets add further terms (see `refill_milli`).
//!
//! # What the bound does not cover
//!
//! - A burst that is faster than recent traffic. At each member that it reaches, it can add the
//!   hits admitted within one staleness. The estimate also assumes that rounds are a floor apart,
//!   so the faster rounds that report a burst understate the burst.
//! - Up to L / (2 n) remote hits on a key that has no row in the local table, until the turn after
//!   the key's first local hit.
//! - Hits that a member drops as too far ahead while clocks still disagree (time-5).
//! - Hits that were unpublished when a member crashed.
//! - Hits that were admitted because the table was full. Statistics count these.
//! - Differences in peer sets, limits or error budgets. Each member reports according to its own.
//!
//! # How the bound is tested
//!
//! The simulator checks each admitted hit that takes a window's true total above L, except in runs
//! with forwarding. The excess must be within the sum of an allowance for each other member i:
//!
//! - If either member reports the other as unreachable: L, or i's hits in these epochs if fewer.
//! - Otherwise the smaller of two numbers: i's hits on the key within its reported staleness, and
//!   the hits that i may hold back plus its hits within [`Bounds::unacknowledged_ns`].
//!
//! That check covers bursts. It also allows for unseen hits of earlier incarnations, and for counts
//! that are in the node but not yet in the table.
//!
//! `rust/testing/oracle` compares the responses that the simulator and the network lab record with
//! a textbook limiter, for every algorithm with `pace=fast`. It computes a counter's *true level*
//! from all hits that the cluster admitted, and then requires the following:
//!
//! - No request is denied if each of its counters had quota at its true level.
//! - Any excess is within a bound that the admitting member reports. The report may come one
//!   replication delay later, or 2.5 s later in a partition. Each member's part of a weighted
//!   window is rounded down separately.
//! - The reported remaining quota is never below the true one, and reflects every hit older than
//!   the replication delay. That delay is the heartbeat (1.75 s if rows are deferred) plus the
//!   link's delay, plus 5 s for repair after a partition or with forwarding. A token bucket may
//!   backdate a hit to an earlier hit within an interval's width. After a change of rate or burst,
//!   it must show at least the carried debt or the debt of later hits.
//!
//! The oracle takes timestamps as uncertain by the request's duration and the members' actual clock
//! error. Clock error beyond the link's delay plus 20 ms earns no allowance.
// defines: bnd-1, bnd-2, bnd-8, bnd-9, bnd-12

use std::collections::BTreeMap;

use gabion_rule::{Monotonic, RuleIdx};

use crate::api::{LimiterSpec, Now};
use crate::context::Context;
use crate::flows::{Flow, Flows};
use crate::forwarding::Forwarding;
use crate::interval::Interval;
use crate::limits::{MS, SECOND};
use crate::membership::Membership;
use crate::membership::link::Link;
use crate::replication::Replication;
use crate::replication::deferred::DEFERRAL_NS;
use crate::replication::emit::{is_far_from_limit, share_hits};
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
    /// Hits that all members together may admit beyond the limit of a key: the sum of the next
    /// three fields.
    pub bound_hits: u64,
    /// The part due to hits that reachable members may hold back under the error budget.
    pub held_back_hits: u64,
    /// The part due to hits in flight, estimated from recent rates.
    pub under_way_hits: u64,
    /// The part due to unreachable members, each of which may admit a full limit unseen. Discovered
    /// peers beyond the first 1,024 get no link, and so are unreachable.
    ///
    /// Once this member has dropped a count of the limiter for lack of capacity, it cannot tell
    /// whose hits it lacks. Every peer is then included, until that count's epoch ends or this
    /// member's gossip restarts.
    // defines: bnd-13
    pub unreachable_hits: u64,
    /// The age of the oldest hit that may be missing between this member and a reachable peer, in
    /// either direction, in nanoseconds. It is 0 without a reachable peer, and otherwise the
    /// greater of:
    ///
    /// - The lag of the worst reachable peer, assuming that its driver is idle.
    /// - [`Bounds::unacknowledged_ns`], if the limiter had local hits within that time plus the
    ///   heartbeat. When hits are batched, the time for which they have been arriving is added, up
    ///   to the heartbeat. A member that defers rows, or has lately received deferred rows, adds
    ///   1.75 s instead.
    // defines: bnd-7
    pub staleness_ns: u64,
}

impl RuleBound {
    /// The bound of a rule with `pace=strict`. With distinct ordinals such a rule never
    /// over-admits, so its bound is 0 and only the staleness remains.
    // defines: bnd-10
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
    /// for driver stalls, an idle turn or a doze, the interval between send rounds and forwarding,
    /// nanoseconds.
    pub unacknowledged_ns: u64,
    /// In the order of the limiters.
    pub rules: Vec<RuleBound>,
}

/// The bound of an idle cluster whose `members` all reach each other.
///
/// A member publishes a row when its unpublished hits reach `max(error budget x remaining / n, 1)`,
/// and otherwise within the heartbeat, unless the row is deferred. The remaining quota is at most
/// the limit L, so a member holds back at most `H = max(error budget x L / n, 1)` hits per key, and
/// the bound is `(n - 1) x H`. That is roughly the error budget, or one hit per peer if that is
/// more. For example, 10 members with a limit of 100,000 and a budget of 1% each hold back 100
/// hits, so the bound is 900. This is conservative near the limit, where every hit is urgent.
///
/// For a running node, n counts the configured peers, up or down, and any other peers that are up,
/// so that an isolated member does not batch more.
// defines: bnd-3
pub fn bound_at_rest_hits(limit: u32, error_budget_ppm: u32, members: u64) -> u64 {
    let limit = u64::from(limit);
    let held_by_one = share_hits(limit, error_budget_ppm, members).min(limit);
    held_by_one.saturating_mul(members.max(1) - 1)
}

/// c(i): the hits of one key that a member may have admitted unseen by another, in thousandths.
///
/// The member holds back up to H hits (`held`). Its recent traffic on the limiter is described by
/// three maxima from [`Flows`]: the rate r across all keys (`per_second`), the burst B above that
/// rate, and the largest single increase J of one count (`jump`). No key grows faster than all keys
/// together, or by more than J per round, and rounds are a floor (`spacing_ns`) apart:
///
/// ```text
/// c(i) = min(L, max(H, J, B) + r x lag, max(H, J) + J x lag / floor)
/// ```
///
/// For example, H = 1, J = B = 2, r = 100 per second, a lag of 20 ms and a floor of 1 ms give
/// min(2 + 2, 2 + 40) = 4 hits. The caller applies the cap of L.
// defines: bnd-5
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

/// The thousandths of a hit that a token bucket refills in `ns`. It is 0 for a window, which has no
/// `series` of intervals.
///
/// Over any period, a token bucket that is replayed from its intervals admits at most its burst,
/// plus the period's refill, plus the highest bound reported during the period. With refill rate R,
/// the bound differs from a window's in four ways:
///
/// - An unreachable peer refills independently, so it adds L + R x the time since it was last
///   reachable.
/// - c(i) is capped at L + R x lag.
/// - R x (interval width + lag) is added once, or the hits in that time if they are fewer (see
///   [`Estimate::misdated_milli`]).
/// - When hits are batched, H counts once for each interval that a heartbeat can overlap.
///
/// A token bucket can be *folded* instead of replayed: each rise of its peers' total is added to
/// its debt on arrival. It then has no intervals, and reports a window's bound, which holds only
/// for one such addition.
// defines: bnd-11
fn refill_milli(series: Option<Interval>, ns: u64) -> u64 {
    series.map_or(0, |series| series.refill_milli(ns))
}

/// A summary of the links, shared by the bounds of all limiters.
struct Reach {
    /// The number of unreachable peers, including those that got no link.
    unreachable: u64,
    /// For how long those peers have been unreachable, summed.
    unreachable_ns: u64,
    /// The number of reachable peers.
    reached: u64,
    /// The lag of updates from each reachable origin.
    lags: BTreeMap<OriginIdx, u64>,
    /// The worst lag of this member's updates at its peers.
    own_lag_ns: u64,
    /// The worst lag of any reachable peer, assuming an idle driver.
    inward_ns: u64,
    /// As in [`Bounds::unacknowledged_ns`].
    unacknowledged_ns: u64,
    /// The part of that for which hits may have waited in the table, while the driver dozed.
    dozed_ns: u64,
}

impl Reach {
    /// The lag of an origin's updates; `None` if they reach nobody. [`NO_ORIGIN`] is this member.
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
    fn floor_ns(&self) -> u64 {
        Replication::floor_ns(self.forwarding, self.cx)
    }

    /// The *lag* of a link: the maximum age of an urgent update that has not yet crossed it.
    ///
    /// The lag is the sum of a turn (2 ms when busy, 10 ms when idle), the floor, half the smoothed
    /// round trip and the round trip's deviation. Signs of trouble raise it:
    ///
    /// - A gap in the peer's frames within the last two retransmission timeouts adds one timeout.
    /// - For a peer that has missed its keepalive, the lag is the whole silence.
    /// - A driver that is stalled now takes the length of the stall as its turn.
    /// - Outbound, the lag is the age of the oldest unacknowledged row, once the ack is overdue.
    ///
    /// The ages of rows come from 64 timestamps over the dirty log, and may be overestimated by up
    /// to a factor of two but never underestimated. A row that is republished before its ack is
    /// sent only from its later log position, but keeps the earlier age until that position is
    /// acknowledged. A link tracks 256 such rows. Further rows share one conservative age, until
    /// everything that was then in the log is acknowledged.
    ///
    /// With forwarding, an update takes several rounds to reach everyone. The lag is multiplied by
    /// h + 1 rounds, where k is the fanout and h is the smallest number with k^h >= n: 4 rounds for
    /// 64 or 256 members, and 5 for 1,024. An update that forwarding misses arrives by anti-entropy
    /// after 1 to 2 s, or after several seconds with 100 ms round trips and many epochs. Like a
    /// frame that is lost twice, it is not covered by the bound.
    // defines: bnd-4, dis-14
    fn lag_ns(&self, link: &Link, turn_ns: u64, now: Monotonic) -> u64 {
        let one_way = link.tx().srtt_ns / 2 + link.tx().rttvar_ns();
        let mut lag = (turn_ns + self.floor_ns() + one_way) * self.forwarding.hops(self.cx);
        let rto_ns = link.tx().rto_ns(&self.cx.t);
        if link.rx().gap_within(now, 2 * rto_ns) {
            lag += rto_ns; // a lost frame may need to be retransmitted
        }
        // `idle_heartbeat_ns` is the interval of keepalives, which `slow` stretches with
        // forwarding.
        let silent = now.nanos_since(link.last_heard_at());
        if silent > self.cx.t.idle_heartbeat_ns * link.slow() + lag {
            return silent.max(lag);
        }
        lag
    }

    /// What past stalls of the driver add to an update's age. A stall matters if it ended within
    /// that age plus the time for which the hit may have waited to be sent. Its excess over an idle
    /// turn counts twice, because it delays both collecting the hit and sending it.
    fn stall_allowance_ns(&self, age_ns: u64, now: Monotonic) -> u64 {
        let asleep_ns = self.stalls.absence_ns(self.cx.now.mono, now);
        let waits_ns = self.cx.t.heartbeat_ns + self.floor_ns() + REST_TURN_NS + asleep_ns;
        2 * self.stalls.stalled_ns(age_ns + waits_ns, now)
    }

    /// Sorts the peers into reachable and unreachable ones, and finds the worst lags.
    fn reach(&self, now: Monotonic) -> Reach {
        let mut reach = Reach {
            unreachable: self.cx.peers_left_out,
            unreachable_ns: 0,
            reached: 0,
            lags: BTreeMap::new(),
            own_lag_ns: 0,
            inward_ns: 0,
            unacknowledged_ns: 0,
            dozed_ns: 0,
        };
        // If the node was last called more than a turn ago, its driver is stalled right now.
        let asleep_ns = self.stalls.absence_ns(self.cx.now.mono, now);
        let is_stalled = asleep_ns > REST_TURN_NS;
        let busy_ns = if is_stalled { asleep_ns } else { BUSY_TURN_NS };
        let rest_ns = if is_stalled { asleep_ns } else { REST_TURN_NS };
        for link in self.membership.links().members() {
            if !self.membership.is_reached(link, now, self.cx) {
                reach.unreachable += 1;
                let apart_ns = now.nanos_since(link.reached_at());
                reach.unreachable_ns = reach.unreachable_ns.saturating_add(apart_ns);
                continue;
            }
            reach.reached += 1;
            let lag = self.lag_ns(link, busy_ns, now);
            let inward = self.lag_ns(link, rest_ns, now);
            reach.inward_ns = reach.inward_ns.max(inward);
            let unacked = self.replication.unacknowledged_ns(link, now);
            let unacked = unacked + self.stall_allowance_ns(unacked, now);
            reach.unacknowledged_ns = reach.unacknowledged_ns.max(unacked);
            // Until its ack is overdue, a row has probably arrived, and the usual lag applies.
            let late = unacked > link.tx().ack_within_ns(&self.cx.t);
            let out = lag.max(if late { unacked } else { 0 });
            reach.own_lag_ns = reach.own_lag_ns.max(out);
            if let Some(peer) = link.origin()
                && let Some(origin) = self.cx.cells.origins().find(peer)
            {
                // If several links lead to one origin, the worst lag counts.
                let known = reach.lags.entry(origin).or_default();
                *known = lag.max(*known);
            }
        }
        if reach.reached > 0 {
            // With forwarding, peers that were not sent an update directly get it in later rounds.
            let hops = self.forwarding.hops(self.cx);
            let lately = now.saturating_sub(self.cx.t.heartbeat_ns + reach.unacknowledged_ns);
            reach.dozed_ns = self.cx.dozed_ns(lately);
            reach.unacknowledged_ns += rest_ns + reach.dozed_ns + self.floor_ns();
            reach.unacknowledged_ns += reach.own_lag_ns / hops * (hops - 1);
        }
        reach
    }

    /// The limiter with the largest limit that any of its keys has had, since a key can have a
    /// limit of its own, and a larger limit holds back more hits. spec: rep-26
    fn at_largest_limit(&self, limiter: RuleIdx, spec: &LimiterSpec) -> LimiterSpec {
        let limit = spec.limit.max(self.cx.key_limits.largest(limiter));
        LimiterSpec { limit, ..*spec }
    }

    /// Applies the formula of the module comment to one limiter.
    ///
    /// Members with recent hits (`busy`) get their c(i) from `unseen_milli`, and the others
    /// (`idle`) get only what they may hold back. `reached` is the part of the bound that is due to
    /// reachable members. For the report, it is split into hits held back and hits under way.
    fn bound_of(
        &self,
        limiter: RuleIdx,
        spec: &LimiterSpec,
        reach: &Reach,
        now: Monotonic,
    ) -> RuleBound {
        let series = self.cx.limiters.series(limiter);
        let spec = &self.at_largest_limit(limiter, spec);
        let limit = u64::from(spec.limit);
        let (held, waits) = self.held_back(spec, series, reach, now);
        let idle_milli = held * MILLI;
        // Sum over this member and its reachable peers, minus the smallest term: the last member to
        // admit knows its own hits.
        let mut sum = 0u64;
        let mut busy = 0u64;
        let mut least = u64::MAX;
        let mut staleness_ns = reach.inward_ns.max(self.deferred_ns(spec, reach, now));
        // The flows do not show the hits that a dozing driver has yet to collect.
        if reach.dozed_ns > 0 {
            staleness_ns = staleness_ns.max(reach.unacknowledged_ns);
        }
        for (origin, flow) in self.flows.of(limiter, now) {
            let Some(lag) = reach.lag_of(origin) else {
                continue;
            };
            let most = refill_milli(series, lag).saturating_add(limit * MILLI);
            let unseen = unseen_milli(
                held,
                flow.jump(),
                flow.burst_milli(),
                flow.per_second(),
                self.floor_ns(),
                lag,
            )
            .min(most);
            sum = sum.saturating_add(unseen);
            busy += 1;
            least = least.min(unseen);
            if origin == NO_ORIGIN {
                let outward_ns = self.outward_ns(&flow, waits, reach, now);
                staleness_ns = staleness_ns.max(outward_ns);
            }
        }
        // For a member without recent hits, c(i) is only what it may hold back.
        let idle = (reach.reached + 1).saturating_sub(busy);
        if idle > 0 {
            least = least.min(idle_milli);
        }
        let all = sum
            .saturating_add(idle_milli.saturating_mul(idle))
            .saturating_sub(least);
        let reached = all
            .saturating_add(self.misdated_milli(limiter, reach, now))
            .div_ceil(MILLI);
        // With counts missing, any peer may have admitted the limit unseen.
        let lacks_counts = self.cx.cells.lacks_counts(limiter, self.cx.now.cluster);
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

    /// The most hits of one key that a member holds back, and whether hits are batched, that is,
    /// may wait for the heartbeat's flush.
    fn held_back(
        &self,
        spec: &LimiterSpec,
        series: Option<Interval>,
        reach: &Reach,
        now: Monotonic,
    ) -> (u64, bool) {
        let limit = u64::from(spec.limit);
        let share = share_hits(limit, spec.error_budget_ppm, self.cx.members);
        let lately = now.saturating_sub(self.cx.t.heartbeat_ns + reach.unacknowledged_ns);
        // A share of one hit normally makes every hit urgent. But a single hit may still wait if
        // its key is far from the limit, so that counts if it has happened lately.
        let batches =
            self.replication.held_since(lately) && is_far_from_limit(spec, 1, self.cx.members);
        let waits = share > 1 || batches;
        // A token bucket holds back a share in each interval that a heartbeat touches.
        let intervals = match series {
            Some(series) if waits => self.cx.t.heartbeat_ns.div_ceil(series.width_ns.max(1)) + 1,
            _ => 1,
        };
        (share.saturating_mul(intervals).min(limit), waits)
    }

    /// Replaying a token bucket dates a hit up to an interval early, by a clock that may be off by
    /// the link's delay. That can forgive the refill in this time, or the hits in it if they are
    /// fewer.
    fn misdated_milli(&self, limiter: RuleIdx, reach: &Reach, now: Monotonic) -> u64 {
        if reach.reached == 0 {
            return 0;
        }
        let Some(series) = self.cx.limiters.series(limiter) else {
            return 0;
        };
        let early_ns = series.width_ns + reach.inward_ns;
        // Hits per second x nanoseconds / 10^6 gives thousandths of a hit.
        let hits = self.flows.of(limiter, now).map(|(_, flow)| {
            (flow.per_second().saturating_mul(early_ns) / MS).saturating_add(flow.burst_milli())
        });
        hits.fold(0, u64::saturating_add)
            .min(series.refill_milli(early_ns))
    }

    /// The maximum age of a local hit that a peer lacks; 0 if there were no recent hits.
    ///
    /// If hits are batched (`waits`), the oldest may also have waited to be published: for up to a
    /// heartbeat, but not since before the current run of hits began.
    fn outward_ns(&self, flow: &Flow, waits: bool, reach: &Reach, now: Monotonic) -> u64 {
        let heartbeat_ns = self.cx.t.heartbeat_ns;
        let quiet_ns = now.nanos_since(flow.last_hit_at);
        if quiet_ns > heartbeat_ns.saturating_add(reach.unacknowledged_ns) {
            0
        } else if waits {
            let held_ns = heartbeat_ns - reach.dozed_ns;
            reach.unacknowledged_ns + held_ns.min(now.nanos_since(flow.first_hit_at))
        } else {
            reach.unacknowledged_ns
        }
    }

    /// The maximum age of a hit in a deferred row; 0 unless rows were lately deferred, here or by a
    /// peer.
    fn deferred_ns(&self, spec: &LimiterSpec, reach: &Reach, now: Monotonic) -> u64 {
        let lately = now.saturating_sub(self.cx.t.heartbeat_ns + reach.unacknowledged_ns);
        if self.replication.deferred.has_held(spec, lately) {
            DEFERRAL_NS + reach.unacknowledged_ns
        } else {
            0
        }
    }

    /// The bounds of the configured limiters. Limiters that only keep the counts of removed rules
    /// have none.
    pub(crate) fn estimate(&self, now: Now) -> Bounds {
        let reach = self.reach(now.mono);
        let rules = (0..self.cx.limiters.configured()).filter_map(|index| {
            let limiter = RuleIdx::try_from(index).ok()?;
            Some(self.bound_of(limiter, self.cx.limiters.get(index)?, &reach, now.mono))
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
