//! What every counter must hold, which members have heard of it, and the comparisons.
//!
//! A request goes only to a member that has heard of all hits on its key, so it has one right
//! answer. After each step, zero-hit checks poll until all members agree with the oracle, and a
//! surplus fails at once. A member's first requests after a reload or restart are checked without
//! waiting, as are up to about 2,000 tenants. All tenants are read at the end.
//!
//! Windows are exact. The only allowances are:
//!
//! - A hit may have happened at any time between its request and its response, give or take 25 ms.
//! - A bucket may refill early by its replay error, and those that refill during the run by one
//!   more token.
//! - A hit of the rule `stream` may be lost if an nginx worker counts it in a zone that a reload
//!   has just copied.
//! - Under an exact rule, an answer has the owner's reading, which may lack the latest hits of the
//!   last release, or those that were admitted without it. The verdict must be right all the same.
//! - An nginx that restarted while a rule was away may catch up after the rule returns.

use std::ops::{Range, RangeInclusive};

use gabion_oracle::Counter;

use crate::operations::client::Answer;
use crate::operations::cluster::MEMBERS;
use crate::operations::policy::Rule;

pub(crate) struct Entry {
    /// An index into the rules.
    pub(crate) rule: usize,
    pub(crate) key: String,
    pub(crate) counter: Counter,
    /// What `counter` holds, so that a refund can take the last back.
    hits: Vec<Range<u64>>,
    is_banned: bool,
    /// Which members have heard of every hit and reset.
    pub(crate) informed: [bool; 4],
    /// Whether members may still hold hits from before a reset or a refund.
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
            hits: Vec::new(),
            is_banned: false,
            informed: [true; 4],
            is_resetting: false,
        }
    }

    pub(crate) fn reset(&mut self) {
        self.counter = Counter::default();
        self.hits.clear();
        self.is_banned = false;
        self.informed = [false; 4];
        self.is_resetting = true;
    }

    /// Records a hit that `member` has admitted.
    pub(crate) fn record(&mut self, member: usize, during: Range<u64>) {
        self.hits.push(during.clone());
        self.counter.record(during);
        self.informed = std::array::from_fn(|other| other == member);
    }

    pub(crate) fn has_hits(&self) -> bool {
        !self.hits.is_empty()
    }

    /// Records that `member` has refunded the latest hit.
    pub(crate) fn refund(&mut self, member: usize) {
        self.hits.pop();
        self.counter = Counter::default();
        for during in &self.hits {
            self.counter.record(during.clone());
        }
        self.informed = std::array::from_fn(|other| other == member);
        self.is_resetting = true;
    }

    /// Records that `member` has denied the key under a rule with `ban`.
    pub(crate) fn ban(&mut self, member: usize) {
        if !std::mem::replace(&mut self.is_banned, true) {
            self.informed = std::array::from_fn(|other| other == member);
        }
    }

    fn remaining(&self, rule: &Rule, during: Range<u64>) -> RangeInclusive<i64> {
        if self.is_banned {
            return 0..=0;
        }
        self.counter.remaining(&rule.ideal, during)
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
        let ideal = reported(self.remaining(rule, during));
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
        let ideal = self.remaining(rule, answer.during.clone());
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
            Some(_) if rule.has_default_pace => return Ok(()),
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
