//! The algorithms, each computed from the full log of admitted hits.

use std::ops::Range;

/// Absorbs floating-point rounding, in hits.
pub(crate) const EPSILON: f64 = 1e-6;

/// A rate limit. Windows are aligned to time zero.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Policy {
    /// A fixed or sliding window.
    Window {
        /// Hits per window.
        limit: u32,
        /// The step by which the window slides.
        bucket_ns: u64,
        /// Buckets that count in full, including the current one; 1 for a fixed window.
        buckets: u64,
        /// Whether one more bucket counts by its overlap with the window, rounded down.
        weighted: bool,
    },
    /// A token bucket that starts full.
    TokenBucket {
        /// Tokens added per second.
        rate: f64,
        /// Capacity.
        burst: u32,
    },
}

impl Policy {
    /// The limit or burst.
    pub fn limit(self) -> u32 {
        let (Policy::Window { limit, .. } | Policy::TokenBucket { burst: limit, .. }) = self;
        limit
    }

    /// Members replicate one timestamp for hits this close: a quarter of the time that the bucket
    /// takes to fill, and at least 256 ms.
    fn resolution_ns(self) -> f64 {
        (f64::from(self.limit()) / self.rate() * 1e9 / 4.0).max(256e6)
    }

    fn rate(self) -> f64 {
        match self {
            Policy::Window { .. } => 0.0,
            Policy::TokenBucket { rate, .. } => rate,
        }
    }
}

/// Which way to resolve uncertainty about the time of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Estimate {
    Lowest,
    Highest,
}

/// A policy and its later changes. Hits that are used stay used through a change.
#[derive(Clone, Debug)]
pub struct Rule {
    initial: Policy,
    changes: Vec<(Range<u64>, Policy)>,
}

impl Rule {
    /// A rule that starts with `policy`.
    pub fn new(policy: Policy) -> Self {
        Rule {
            initial: policy,
            changes: Vec::new(),
        }
    }

    /// Records a new limit, rate or burst that members adopt at some point `during` a period.
    pub fn change(&mut self, during: Range<u64>, policy: Policy) {
        self.changes.push((during, policy));
    }

    /// Whether `hits` more fit at `now_ns`, given the admitted `(time, hits)` in time order.
    pub fn admits(&self, log: &[(u64, u32)], hits: u32, now_ns: u64) -> bool {
        let used = self.used(log, now_ns, Estimate::Highest);
        used + f64::from(hits) <= self.limit(now_ns..now_ns, Estimate::Lowest) + EPSILON
    }

    pub(crate) fn is_token_bucket(&self) -> bool {
        matches!(self.initial, Policy::TokenBucket { .. })
    }

    /// The tokens that a bucket gains within the resolution of its replicated history.
    pub(crate) fn slot_refill(&self) -> f64 {
        self.initial.rate() * self.initial.resolution_ns() / 1e9
    }

    /// The lowest or highest limit that any member has during a period.
    pub(crate) fn limit(&self, period: Range<u64>, estimate: Estimate) -> f64 {
        let begun = self
            .changes
            .iter()
            .filter(|(during, _)| during.start <= period.end);
        let limit = begun.fold(
            self.initial.limit(),
            |limit, (during, new)| match estimate {
                _ if during.end < period.start => new.limit(),
                Estimate::Lowest => limit.min(new.limit()),
                Estimate::Highest => limit.max(new.limit()),
            },
        );
        f64::from(limit)
    }

    /// Hits that count at `now_ns`. This exceeds the limit if too many were admitted.
    pub(crate) fn used(&self, log: &[(u64, u32)], now_ns: u64, estimate: Estimate) -> f64 {
        let Policy::Window {
            bucket_ns,
            buckets,
            weighted,
            ..
        } = self.initial
        else {
            return self
                .debts(log, now_ns, estimate)
                .map(|(_, debt)| debt)
                .fold(0.0, f64::max);
        };
        let since = |buckets: u64| -> f64 {
            let start_ns = (now_ns / bucket_ns + 1).saturating_sub(buckets) * bucket_ns;
            let recent = log.iter().rev().take_while(|(at_ns, _)| *at_ns >= start_ns);
            recent.map(|(_, hits)| f64::from(*hits)).sum()
        };
        let whole = since(buckets);
        if !weighted {
            return whole;
        }
        let overlap = (bucket_ns - now_ns % bucket_ns) as f64;
        whole + ((since(buckets + 1) - whole) * overlap / bucket_ns as f64).floor()
    }

    /// The least that a member which knows all of `log` may count at `now_ns`. For a window that is
    /// everything. A bucket may date a hit at an earlier one within its resolution. After a change
    /// it owes the later hits or the earlier ones, the latter up to the burst.
    pub(crate) fn least_counted(&self, log: &[(u64, u32)], now_ns: u64) -> f64 {
        if !self.is_token_bucket() {
            return self.used(log, now_ns, Estimate::Lowest);
        }
        let dated = self.backdated(log, now_ns);
        let Some((during, _)) = self.changes_begun(now_ns).next_back() else {
            return self.used(&dated, now_ns, Estimate::Lowest);
        };
        let position = |ns| log.partition_point(|(at_ns, _)| *at_ns <= ns);
        let earlier = self.used(
            &dated[..position(during.start)],
            during.start,
            Estimate::Lowest,
        );
        let carried = earlier.min(self.limit(during.clone(), Estimate::Lowest));
        let later = self.used(&dated[position(during.end)..], now_ns, Estimate::Lowest);
        later.max(carried - self.refill(during.start, now_ns, Estimate::Lowest))
    }

    /// `log` with each hit of a bucket dated at the earliest one within its resolution.
    pub(crate) fn backdated(&self, log: &[(u64, u32)], now_ns: u64) -> Vec<(u64, u32)> {
        if !self.is_token_bucket() {
            return log.to_vec();
        }
        let resolution_ns = self
            .changes_begun(now_ns)
            .map(|(_, new)| new.resolution_ns())
            .fold(self.initial.resolution_ns(), f64::max);
        let backdate = |&(at_ns, hits): &(u64, u32)| {
            let first =
                log.partition_point(|(ns, _)| at_ns.saturating_sub(*ns) as f64 > resolution_ns);
            (log[first].0, hits)
        };
        log.iter().map(backdate).collect()
    }

    fn changes_begun(&self, now_ns: u64) -> impl DoubleEndedIterator<Item = &(Range<u64>, Policy)> {
        let changes = self.changes.iter();
        changes.filter(move |(during, _)| during.start <= now_ns)
    }

    /// For the time of each hit, newest first: tokens taken since, less tokens added since.
    /// The largest of these is how far the bucket is from full.
    pub(crate) fn debts<'a>(
        &'a self,
        log: &'a [(u64, u32)],
        now_ns: u64,
        estimate: Estimate,
    ) -> impl Iterator<Item = (u64, f64)> + 'a {
        log.iter().rev().scan(0.0, move |taken, &(at_ns, hits)| {
            *taken += f64::from(hits);
            Some((at_ns, *taken - self.refill(at_ns, now_ns, estimate)))
        })
    }

    /// Tokens added between two times; negative if clock skew reverses their order.
    fn refill(&self, from_ns: u64, to_ns: u64, estimate: Estimate) -> f64 {
        let seconds_after =
            |ns: u64| to_ns.max(ns).wrapping_sub(from_ns.max(ns)) as i64 as f64 / 1e9;
        let mut rate = self.initial.rate();
        let mut tokens = rate * seconds_after(0);
        for (during, new) in &self.changes {
            let early = (new.rate() < rate) == (estimate == Estimate::Highest);
            let switch_ns = if early { during.start } else { during.end };
            tokens += (new.rate() - rate) * seconds_after(switch_ns);
            rate = new.rate();
        }
        tokens
    }
}
