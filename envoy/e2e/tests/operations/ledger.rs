//! What every counter must hold, which members have heard of it, and the comparisons.
//!
//! A request goes only to a member that has heard of all hits on its key, so it has one right
//! answer, apart from the uncertainty of measured times.

use std::ops::{Range, RangeInclusive};

use gabion_oracle::Counter;

use crate::client::Answer;
use crate::cluster::MEMBERS;
use crate::policy::Rule;

pub(crate) struct Entry {
    /// An index into the rules.
    pub(crate) rule: usize,
    pub(crate) key: String,
    pub(crate) counter: Counter,
    /// Which members have heard of every hit and reset.
    pub(crate) informed: [bool; 4],
    /// Whether members may still hold hits from before a reset.
    pub(crate) is_resetting: bool,
}

/// How a member's reading differs from the textbook limiter's.
pub(crate) enum Difference {
    /// More remains than should: hits are missing, perhaps only so far.
    Missing(String),
    /// Less remains than should.
    Surplus(String),
}

impl Entry {
    pub(crate) fn new(rule: usize, key: String) -> Self {
        Self {
            rule,
            key,
            counter: Counter::default(),
            informed: [true; 4],
            is_resetting: false,
        }
    }

    pub(crate) fn reset(&mut self) {
        self.counter = Counter::default();
        self.informed = [false; 4];
        self.is_resetting = true;
    }

    /// Records a hit that `member` has admitted.
    pub(crate) fn record(&mut self, member: usize, during: Range<u64>) {
        self.counter.record(during);
        self.informed = std::array::from_fn(|other| other == member);
    }

    fn describe(&self, member: usize, rule: &Rule) -> String {
        format!("{}, rule {}, key {}", MEMBERS[member], rule.name, self.key)
    }

    /// Compares the remaining quota that a zero-hit check has reported.
    pub(crate) fn compare_reading(
        &self,
        member: usize,
        rule: &Rule,
        remaining: i64,
        during: Range<u64>,
    ) -> Result<(), Difference> {
        let ideal = reported(self.counter.remaining(&rule.ideal, during));
        let describe = |fault| {
            let subject = self.describe(member, rule);
            format!("{fault}: {subject}: {remaining} remain, ideal {ideal:?}")
        };
        match remaining.max(0) {
            n if n < *ideal.start() => Err(Difference::Surplus(describe("charged too much"))),
            n if n > *ideal.end() => Err(Difference::Missing(describe("hits are missing"))),
            _ => Ok(()),
        }
    }

    /// Compares the answer to a request, before its hit is recorded.
    pub(crate) fn compare_answer(
        &self,
        member: usize,
        rule: &Rule,
        answer: &Answer,
    ) -> Result<(), String> {
        let ideal = self.counter.remaining(&rule.ideal, answer.during.clone());
        // Readings are whole tokens, so the one that showed this member to be informed may have
        // hidden a fraction, which a refill turns into a whole one.
        let (least, most) = (*ideal.start(), ideal.end() + i64::from(rule.refills()));
        let cost = i64::from(answer.admitted);
        let ideal = reported(least - cost..=most - cost);
        let fault = match answer.quota {
            None if !rule.present && answer.admitted => return Ok(()),
            None => "no rule was applied",
            Some(_) if !rule.present => "a removed rule was applied",
            Some(quota) if !rule.is_bucket() && quota.limit != i64::from(rule.limit()) => {
                "wrong limit"
            }
            Some(_) if answer.admitted && most < 1 => "excess",
            Some(_) if !answer.admitted && least >= 1 => "wrong denial",
            Some(quota) if quota.remaining < *ideal.start() => "charged too much",
            Some(quota) if quota.remaining > *ideal.end() => "hits are missing",
            Some(_) => return Ok(()),
        };
        Err(format!(
            "{fault}: {}: a request was {} with {:?}; ideal: {least}..={most} of {} before it",
            self.describe(member, rule),
            if answer.admitted {
                "admitted"
            } else {
                "denied"
            },
            answer.quota,
            rule.limit(),
        ))
    }
}

/// Members report no less than 0.
fn reported(remaining: RangeInclusive<i64>) -> RangeInclusive<i64> {
    (*remaining.start()).max(0)..=(*remaining.end()).max(0)
}
