//! Measures how fast each origin admits hits for each limiter, as input to the reported bound.
//! spec: bnd-5
//!
//! Callers leave out increases that say nothing about the current rate: those from catching up with
//! a newly connected peer, and deferred increases that are no larger than a member may hold back.

use std::collections::BTreeMap;

use gabion_rule::{Monotonic, RuleIdx};

use crate::limits::{FLOW_INTERVAL_NS, FLOWS_MAX, MS};
use crate::renumbering::Renumbering;
use crate::store::origins::{NO_ORIGIN, OriginIdx};

/// Intervals per period, which makes a period 5 s. The maxima cover the current and the previous
/// period.
const INTERVALS: u64 = 50;
/// Intervals in a second.
const INTERVALS_PER_SECOND: u64 = 10;

/// The largest value in the current period, and in the previous one.
#[derive(Clone, Copy, Debug, Default)]
struct Maximum<T> {
    current: T,
    previous: T,
}

impl<T: Copy + Default + Ord> Maximum<T> {
    fn record(&mut self, value: T) {
        self.current = self.current.max(value);
    }

    fn start_period(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }

    fn get(&self) -> T {
        self.current.max(self.previous)
    }
}

/// The recent hits of one origin for one limiter, across all keys. Its maxima cover the last 5 to
/// 10 s.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Flow {
    /// The number of the current 100 ms interval on the monotonic clock, and the hits in it so far.
    interval: u64,
    in_interval: u64,
    /// Hits in the busiest interval.
    peak: Maximum<u64>,
    /// Largest single increase of one count.
    jump: Maximum<u32>,
    /// Level of a leaky bucket that fills with hits and drains at the peak rate, in thousandths.
    backlog_milli: u64,
    /// Its highest level.
    burst_milli: Maximum<u64>,
    /// Times of the first and last hit since the last pause. The caller says how long a pause is:
    /// the heartbeat, which is the longest that a member holds a count back.
    pub(crate) first_hit_at: Monotonic,
    pub(crate) last_hit_at: Monotonic,
}

impl Flow {
    /// Advances to the interval of `now`, and drops the maxima of periods before the previous
    /// one.
    fn roll(&mut self, now: Monotonic) {
        let interval = now.as_nanos() / FLOW_INTERVAL_NS;
        if interval <= self.interval {
            return;
        }
        match (interval / INTERVALS).saturating_sub(self.interval / INTERVALS) {
            0 => {}
            1 => {
                self.peak.start_period();
                self.jump.start_period();
                self.burst_milli.start_period();
            }
            // Two or more periods have passed, so all maxima have expired.
            _ => {
                *self = Flow {
                    first_hit_at: self.first_hit_at,
                    last_hit_at: self.last_hit_at,
                    ..Flow::default()
                }
            }
        }
        self.interval = interval;
        self.in_interval = 0;
    }

    /// Records hits, and updates the three maxima.
    ///
    /// For example, 7 hits at once in an otherwise empty interval give a rate of 70 per second and
    /// a burst of 7. The leaky bucket has drained again 100 ms later.
    fn note(&mut self, now: Monotonic, hits: u64, jump: u32, pause_ns: u64) {
        self.roll(now);
        self.in_interval = self.in_interval.saturating_add(hits);
        self.peak.record(self.in_interval);
        self.jump.record(jump);
        // Hits per second x nanoseconds / 10^6 gives thousandths of a hit.
        let drained = self
            .per_second()
            .saturating_mul(now.nanos_since(self.last_hit_at))
            / MS;
        let left = self.backlog_milli.saturating_sub(drained);
        self.backlog_milli = left.saturating_add(hits.saturating_mul(1_000));
        self.burst_milli.record(self.backlog_milli);
        if self.last_hit_at == Monotonic::ZERO || now > self.last_hit_at.saturating_add(pause_ns) {
            self.first_hit_at = now;
        }
        self.last_hit_at = now;
    }

    /// The flow at `now`, with expired periods dropped.
    pub(crate) fn at(mut self, now: Monotonic) -> Flow {
        self.roll(now);
        self
    }

    /// Hits per second in the busiest interval.
    pub(crate) fn per_second(&self) -> u64 {
        self.peak.get().saturating_mul(INTERVALS_PER_SECOND)
    }

    /// The most that any interval had beyond [`Flow::per_second`], in thousandths of a hit.
    pub(crate) fn burst_milli(&self) -> u64 {
        self.burst_milli.get()
    }

    /// The largest jump of one count, hits.
    pub(crate) fn jump(&self) -> u64 {
        u64::from(self.jump.get())
    }

    fn is_idle(&self) -> bool {
        self.peak.get() == 0
    }
}

/// All flows. This member's hits are filed under [`NO_ORIGIN`]. So are the hits of new origins
/// beyond [`FLOWS_MAX`] flows, which can understate the bound, because they then share one member's
/// cap.
#[derive(Debug, Default)]
pub(crate) struct Flows {
    flows: BTreeMap<(RuleIdx, OriginIdx), Flow>,
}

impl Flows {
    /// Records `hits` from `origin`, of which `jump` is the largest increase of a single count. A
    /// gap of more than `pause_ns` since the last hit starts a new run of hits.
    pub(crate) fn note(
        &mut self,
        limiter: RuleIdx,
        origin: OriginIdx,
        now: Monotonic,
        hits: u64,
        jump: u32,
        pause_ns: u64,
    ) {
        let full = self.flows.len() >= FLOWS_MAX;
        let name = if full && !self.flows.contains_key(&(limiter, origin)) {
            (limiter, NO_ORIGIN)
        } else {
            (limiter, origin)
        };
        let flow = self.flows.entry(name).or_default();
        flow.note(now, hits, jump, pause_ns);
    }

    /// The flows of one limiter, as they are at `now`.
    pub(crate) fn of(
        &self,
        limiter: RuleIdx,
        now: Monotonic,
    ) -> impl Iterator<Item = (OriginIdx, Flow)> + '_ {
        let all = self.flows.range((limiter, 0)..=(limiter, OriginIdx::MAX));
        all.map(move |((_, origin), flow)| (*origin, flow.at(now)))
    }

    /// Follows a reload, which gives the limiters new indexes and removes some.
    pub(crate) fn renumber(&mut self, renumbering: &Renumbering) {
        renumbering.map(&mut self.flows, |(limiter, _)| limiter);
    }

    /// Drops flows that had no hits in the last two periods.
    pub(crate) fn forget_idle(&mut self, now: Monotonic) {
        self.flows.retain(|_, flow| !flow.at(now).is_idle());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: u64 = FLOW_INTERVAL_NS;

    fn at(ns: u64) -> Monotonic {
        Monotonic::from_nanos(ns)
    }

    #[test]
    fn the_busiest_interval_counts_for_one_to_two_periods() {
        let mut flow = Flow::default();
        for n in 0..20 {
            flow.note(at(100 * INTERVAL + n), 1, 3, INTERVAL);
        }
        flow.note(at(101 * INTERVAL), 5, 1, INTERVAL);
        assert_eq!((flow.per_second(), flow.jump()), (200, 3));
        let later = flow.at(at(150 * INTERVAL));
        assert_eq!((later.per_second(), later.jump()), (200, 3));
        let late = flow.at(at(200 * INTERVAL));
        assert_eq!((late.per_second(), late.jump()), (0, 0));
        assert!(late.is_idle());
    }

    #[test]
    fn a_pause_begins_a_new_run() {
        let mut flow = Flow::default();
        flow.note(at(1_000), 1, 1, 50);
        flow.note(at(1_040), 1, 1, 50);
        assert_eq!(
            (flow.first_hit_at, flow.last_hit_at),
            (at(1_000), at(1_040))
        );
        flow.note(at(1_200), 1, 1, 50);
        assert_eq!(
            (flow.first_hit_at, flow.last_hit_at),
            (at(1_200), at(1_200))
        );
    }

    #[test]
    fn flows_are_bounded_and_lose_no_hits() {
        let mut flows = Flows::default();
        let origins = u16::try_from(FLOWS_MAX + 100).unwrap();
        for origin in 0..origins {
            flows.note(0, origin, at(INTERVAL), 1, 1, INTERVAL);
        }
        assert!(flows.flows.len() <= FLOWS_MAX + 1);
        let hits: u64 = flows
            .of(0, at(INTERVAL))
            .map(|(_, f)| f.per_second() / 10)
            .sum();
        assert_eq!(hits, u64::from(origins));
        flows.forget_idle(at(INTERVAL * 1_000));
        assert!(flows.flows.is_empty());
    }
}
