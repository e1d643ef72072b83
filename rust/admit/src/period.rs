//! The periods of fixed windows, and the priority of a rule when memory is full.

use std::ops::Range;

use gabion_rule::ClusterTime;
use gabion_rule::limits::CALENDAR_MONTH_NS;

use crate::limits::SECOND_NS;
use crate::{Plan, calendar};

/// Counts that last for less than this are gone before anyone can export them.
pub const SHORTEST_NS: u64 = 2 * SECOND_NS;
/// One day.
pub const DAY_NS: u64 = 86_400 * SECOND_NS;

/// A key with at most this many hits is hardly used, like the keys that a flood invents.
pub const FEW_HITS: u64 = 2;

/// The periods of one fixed window, in each of which it counts from zero again. They are numbered
/// like the window's epochs. A usage export usually asks for a period after it has ended, so its
/// counts are kept until the next period ends. spec: use-1
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Periods {
    /// The window's length. `CALENDAR_MONTH_NS`, the mean length of a month, stands for calendar
    /// months.
    length_ns: u64,
}

impl Periods {
    /// `None` unless the plan is a fixed window of at least [`SHORTEST_NS`].
    pub fn of(plan: &Plan) -> Option<Periods> {
        Periods::of_epochs(plan.epoch_ns(), plan.live_epochs())
    }

    /// The same from [`Plan::epoch_ns`] and [`Plan::live_epochs`], which is all that gossip knows.
    pub fn of_epochs(epoch_ns: u64, live_epochs: u32) -> Option<Periods> {
        // Only one epoch of a fixed window counts at a time. A calendar month is fixed too, but
        // replication gives it two live epochs because its length varies.
        let is_fixed = live_epochs == 1 || epoch_ns == CALENDAR_MONTH_NS;
        (is_fixed && epoch_ns >= SHORTEST_NS).then_some(Periods {
            length_ns: epoch_ns,
        })
    }

    /// The number of the period that has this time.
    pub fn at(self, now: ClusterTime) -> u64 {
        if self.length_ns == CALENDAR_MONTH_NS {
            let (month, _) = calendar::split(now);
            return month;
        }
        now.as_nanos() / self.length_ns
    }

    /// When a period starts and ends.
    pub fn span(self, period: u64) -> Range<ClusterTime> {
        self.start(period)..self.start(period.saturating_add(1))
    }

    /// When the counts of a period are dropped: at the end of the next period.
    pub fn kept_until(self, period: u64) -> ClusterTime {
        self.start(period.saturating_add(2))
    }

    fn start(self, period: u64) -> ClusterTime {
        let mean_ns = period.saturating_mul(self.length_ns);
        // A peer can send any number, and the calendar arithmetic would overflow on a huge one.
        if self.length_ns == CALENDAR_MONTH_NS && mean_ns < u64::MAX {
            return calendar::start(period);
        }
        ClusterTime::from_nanos(mean_ns)
    }
}

/// A window's length, or the time in which a token bucket fills.
pub fn length_ns(plan: &Plan) -> u64 {
    if let Some(bucket) = plan.as_bucket() {
        return bucket.ticks_to_ns(bucket.depth_ticks());
    }
    plan.as_window().map_or(0, |window| window.window_ns)
}

/// Decides which rule keeps its counts when the table or the node's store is full, so that a flood
/// of keys under a short rate limit cannot erase a monthly quota.
///
/// The upper two priorities are for a window, or a token bucket's refill time, of more than a day.
/// Within each pair, a rule for customers is higher: one that usage exports list (it is *billed*),
/// or a window whose keys have limits of their own (`tiers` or `limit_from`). Such a rule of
/// exactly one day ranks with the other rules of more than a day. A rule above the lowest priority
/// holds *quotas*.
///
/// The table and the store follow the same policy. The *pool* is the memory that the rules share,
/// and to *take* from a rule is to evict its counts. *Local* hits are this member's, and a *remote
/// total* is the peers' count for a key. A row is *exhausted* if its key has no quota left, and to
/// *repair* a count is to fetch it from a peer again:
///
/// - A rule takes nothing from a rule of higher priority, unless that holds more than 82% of the
///   pool, alone or with other such rules.
/// - A rule below 82% takes from a rule of lower priority that holds more than an eighth of the
///   pool, even if that is the smaller of the two. In the table it takes only rows that are not
///   exhausted, and that have at most two local hits or less than an eighth of their limit. Until
///   it has half of the table, it takes any row from such a rule that holds more than half.
/// - Otherwise the larger rule is evicted from.
/// - Among the upper two priorities, a rule first evicts its own counts of at most [`FEW_HITS`],
///   before it takes a higher count from another rule. In the table it also does so before it takes
///   from a rule that is not the larger one. So a flood under one quota evicts its own keys, and
///   not the customers of another quota.
/// - A remote total of a quota always claims a row.
/// - The previous period of a quota counts like the current one. If it lasts less than a day, it is
///   evicted for new counts of its own rule once no other rule can be. Any other previous period is
///   evicted first, and is not repaired after that.
// defines: use-4
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Any other rule of a day or less.
    #[default]
    Rate,
    /// A rule for customers, of less than a day.
    Plans,
    /// A rule for customers of one day, or any other rule of more than a day.
    Long,
    /// A rule for customers, of more than a day.
    LongPlans,
}

impl Priority {
    /// From the lowest to the highest.
    pub const ALL: [Priority; 4] = [
        Priority::Rate,
        Priority::Plans,
        Priority::Long,
        Priority::LongPlans,
    ];

    /// The priority of a rule. If a window's keys have limits of their own (`has_plans`, as in
    /// customers' price plans), each request brings its limit, and the `Plan` has only `u32::MAX`.
    pub fn of(plan: &Plan) -> Priority {
        let has_plans = plan.as_window().is_some() && plan.limit() == u32::MAX;
        let is_for_customers = has_plans || plan.is_billed();
        // A token bucket's refill time is rounded up. The extra hour keeps a bucket that refills in
        // exactly one day from counting as longer than a day.
        match (length_ns(plan) > DAY_NS + DAY_NS / 24, is_for_customers) {
            (false, false) => Priority::Rate,
            (false, true) if length_ns(plan) >= DAY_NS => Priority::Long,
            (false, true) => Priority::Plans,
            (true, false) => Priority::Long,
            (true, true) => Priority::LongPlans,
        }
    }

    /// Whether a rule of this priority holds quotas.
    pub fn is_quota(self) -> bool {
        self > Priority::Rate
    }

    /// Whether a rule of this priority gives up its own hardly used counts before it takes the
    /// counts of customers from a rule of the priority `owner`.
    pub fn spares(self, owner: Priority) -> bool {
        self >= Priority::Long && owner >= Priority::Long
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{GcraPlan, WindowPlan};
    use gabion_rule::Sliding;

    fn second(seconds: u64) -> ClusterTime {
        ClusterTime::from_nanos(seconds * SECOND_NS)
    }

    #[test]
    fn a_period_is_an_epoch_of_its_plan_and_is_kept_through_the_next() {
        // 2028-02-29T12:00:00Z
        let now = second(1_835_438_400);
        for (window_ns, start_s, end_s, kept_s) in [
            (DAY_NS, 1_835_395_200, 1_835_481_600, 1_835_568_000),
            (
                CALENDAR_MONTH_NS,
                1_832_976_000,
                1_835_481_600,
                1_838_160_000,
            ),
        ] {
            let plan = Plan::fixed_window(5, window_ns);
            let periods = Periods::of(&plan).unwrap();
            let period = periods.at(now);
            assert_eq!(period, plan.epoch_of(now));
            assert_eq!(periods.span(period), second(start_s)..second(end_s));
            assert_eq!(periods.kept_until(period), second(kept_s));
            assert_eq!(periods.kept_until(u64::MAX), ClusterTime::MAX);
        }
        let sliding = Plan::Window(WindowPlan::new(5, DAY_NS, DAY_NS / 4, Sliding::Live));
        let bucket = Plan::Gcra(GcraPlan::new(5, DAY_NS, 5, DAY_NS));
        for plan in [sliding, bucket, Plan::fixed_window(5, SECOND_NS)] {
            assert_eq!(Periods::of(&plan), None);
            assert_eq!(Priority::of(&plan), Priority::Rate);
        }
    }
}
