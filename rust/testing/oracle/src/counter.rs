//! One key of a textbook limiter, for a client that knows the time of each event only roughly.

use std::ops::{Range, RangeInclusive};

use crate::limiter::{EPSILON, Estimate, Rule};

/// The hits admitted for one key, each dated at the earliest and at the latest possible time.
#[derive(Clone, Debug, Default)]
pub struct Counter {
    earliest: Vec<(u64, u32)>,
    latest: Vec<(u64, u32)>,
}

impl Counter {
    /// Records a hit that was admitted at some point `during` a period.
    pub fn record(&mut self, during: Range<u64>) {
        insert(&mut self.earliest, during.start);
        self.record_uncertain(during);
    }

    /// Records a hit that may count once or not at all.
    pub fn record_uncertain(&mut self, during: Range<u64>) {
        insert(&mut self.latest, during.end);
    }

    /// The whole hits that can remain at some point `during` a period that follows all recorded
    /// hits. Negative values are hits beyond the limit.
    #[allow(clippy::cast_possible_truncation)] // limits and counts fit 32 bits
    pub fn remaining(&self, rule: &Rule, during: Range<u64>) -> RangeInclusive<i64> {
        let early = rule.backdated(&self.earliest, during.end);
        let late = self.latest.iter();
        let late: Vec<_> = late.map(|&(ns, n)| (ns.min(during.start), n)).collect();
        let least = rule.limit(during.clone(), Estimate::Lowest)
            - rule.used(&late, during.start, Estimate::Highest);
        let most = rule.limit(during.clone(), Estimate::Highest)
            - rule.used(&early, during.end, Estimate::Lowest);
        (least + EPSILON).floor() as i64..=(most + EPSILON).floor() as i64
    }
}

fn insert(log: &mut Vec<(u64, u32)>, at_ns: u64) {
    let position = log.partition_point(|(ns, _)| *ns <= at_ns);
    log.insert(position, (at_ns, 1));
}
