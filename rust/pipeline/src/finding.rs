//! Interprets the verdicts of a decision, and picks the finding that the response describes.

use std::cmp::Reverse;

use gabion_admit::headers::Shown;
use gabion_admit::{Outcome, Plan};
use gabion_rule::{Counted, Mode};
use gabion_table::{Charge, FailOpen};

use super::Check;
use super::bans::BanState;
use super::charge::counter_of;
use super::metered::narrow;
use super::own_limit::Standing;
use crate::stats::{Counter, Said, is_near};

/// The result of one check.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Finding<'b> {
    /// The check.
    pub check: &'b Check,
    /// Holds the verdict, and why the hits were not counted if they were not.
    pub charge: &'b Charge,
}

impl<'b> Finding<'b> {
    /// The rule's own verdict, whatever the request's other rules say. A refund or a charge after
    /// the response is always allowed.
    #[inline]
    pub fn said(self) -> Said {
        if self.charge.verdict.outcome == Outcome::Allowed || self.check.is_passive() {
            Said::Allowed
        } else if self.check.mode == Mode::DryRun {
            Said::WouldDeny
        } else {
            Said::Denied
        }
    }

    /// The figures for headers and variables.
    #[inline]
    pub fn shown(self) -> Shown {
        let verdict = &self.charge.verdict;
        Shown {
            reading: verdict.reading,
            denied_for_ns: (self.said() != Said::Allowed).then_some(verdict.retry_after_ns),
        }
    }

    /// The hits that were charged, given whether the request was `denied`. Includes hits that
    /// failed open and so reached no counter.
    ///
    /// For a request with `Summary::denied_by_quotas`, pass `false`, since its hits were charged.
    #[inline]
    pub fn recorded_hits(self, denied: bool) -> u32 {
        match self.check.overdraft {
            // Only a rule with `overdraft` records the hits of a denied request.
            None if denied => 0,
            _ => self.charge.hits,
        }
    }

    /// The limit to report, in full, since the reading saturates it to 32 bits. It is 0 for a key
    /// whose own limit is 0, and for a banned key that has no limit to show.
    #[inline]
    pub fn limit(self) -> u64 {
        let saturated = self.charge.verdict.reading.limit.into();
        match self.check.standing {
            Standing::Closed | Standing::Banned { has_limit: false } => 0,
            // An exempt key's reading has `u32::MAX` for its limit, in place of the rule's.
            Standing::Exempt => saturated,
            _ => self.check.full_limit().unwrap_or(saturated),
        }
    }

    /// How much this finding gives the gossip thread to replicate, which decides whether to wake
    /// it.
    ///
    /// That is [`Finding::recorded_hits`], or the weight of what the check holds while its request
    /// runs. A new ban weighs one hit, so that peers learn of it soon.
    #[inline]
    pub fn weight(self, denied: bool) -> u32 {
        if !denied && self.check.holds() {
            // A token bucket with tiers weighs in parts, which this converts back to hits.
            self.check.weight() / self.check.scale.max(1)
        } else if denied && self.check.ban == BanState::Began {
            1
        } else {
            self.recorded_hits(denied)
        }
    }

    /// Whether it is a refund of more than could be given back. A refund never denies, so its
    /// verdict's `Denied` is used to say this.
    #[inline]
    pub fn is_short_refund(self) -> bool {
        self.check.refund && self.charge.verdict.outcome == Outcome::Denied
    }

    /// How long an allowed request waits under a token bucket that serves `undelayed` excess
    /// requests at once. Zero for other plans.
    #[inline]
    pub fn delay_ns(self, plan: &Plan, undelayed: u32) -> u64 {
        let (Some(bucket), Said::Allowed) = (plan.as_bucket(), self.said()) else {
            return 0;
        };
        // The request waits until the bucket's debt has drained to `undelayed` hits, plus its own.
        // The reading includes this request, unless it is charged after the response.
        let own = u32::from(self.check.counted == Counted::Now);
        bucket.drain_ns(&self.charge.verdict.reading, undelayed.saturating_add(own))
    }

    /// Whether the counter is near its limit.
    #[inline(always)]
    pub fn is_near_limit(self) -> bool {
        let reading = &self.charge.verdict.reading;
        if self.check.full_limit <= u32::MAX.into() {
            return is_near(reading.used, reading.limit);
        }
        // `is_near` takes a limit of 32 bits, so both figures are divided alike. A limit of 2^33
        // has a divisor of 5, which brings it below 2^31.
        let divisor = (self.check.full_limit >> 31) + 1;
        // An exempt key has no limit to be near.
        let is_limited = self.check.standing != Standing::Exempt;
        is_limited
            && is_near(
                reading.used / divisor,
                narrow(self.check.full_limit / divisor),
            )
    }

    /// The statistic that this finding increments.
    #[inline]
    pub fn counter(self) -> Counter {
        match (self.charge.fail_open, self.check.counted) {
            (Some(_), _) => Counter::FailOpen,
            (None, Counted::Late) => Counter::ChargedLate,
            (None, _) => self.said().into(),
        }
    }

    /// Adds this finding to its rule's statistics.
    #[inline(always)]
    pub fn count(self, denied: bool, add: impl Fn(Counter, u64)) {
        count_outcome(self.counter(), self.is_near_limit(), &add);
        match self.recorded_hits(denied) {
            0 => {}
            // The charge has saturated, but the check has the full number.
            u32::MAX => add(Counter::Hits, self.check.hits),
            hits => add(Counter::Hits, hits.into()),
        }
    }

    /// The finding that constrains the client more. The criteria are, in order: a denial, the
    /// longer wait, an enforced rule, a check that did not fail open, less remaining, and a later
    /// reset. `self` wins a tie.
    #[inline]
    pub fn tighter(self, other: Self) -> Self {
        if other.tightness() > self.tightness() {
            other
        } else {
            self
        }
    }

    /// The sort key of [`Finding::tighter`].
    #[inline]
    fn tightness(self) -> impl PartialOrd {
        let Charge {
            verdict,
            mode,
            fail_open,
            ..
        } = self.charge;
        let wait_ns = (self.said() == Said::Denied).then_some(verdict.retry_after_ns);
        // This is the mode in which the table was charged. It follows the check's mode, except that
        // a refund or a charge after the response goes to the table as a dry run. Those cannot
        // deny, so they rank below a check that can.
        let enforced = matches!(mode, Mode::Enforce | Mode::DenyAll);
        let reading = &verdict.reading;
        (
            wait_ns,
            enforced,
            fail_open.is_none(),
            Reverse(reading.remaining),
            reading.reset_ns,
        )
    }

    /// The tighter of this finding and the `best` so far, which wins a tie.
    #[inline]
    fn or_tighter(self, best: Option<Self>) -> Self {
        best.map_or(self, |best| best.tighter(self))
    }
}

/// Counts one check's outcome, and whether an allowed one is near its limit.
#[inline(always)]
pub(super) fn count_outcome(counter: Counter, is_near: bool, add: &impl Fn(Counter, u64)) {
    add(counter, 1);
    if counter == Counter::Allowed && is_near {
        add(Counter::NearLimit, 1);
    }
}

/// The hits of all `checks` on the counter of `check`. Several descriptors can share a counter, and
/// the sum of their hits must then fit within its limit.
pub(super) fn hits_with(checks: &[Check], check: &Check) -> u64 {
    let all = checks.iter();
    let same = all.filter(|other| counter_of(other) == counter_of(check));
    same.map(|other| other.hits).fold(0, u64::saturating_add)
}

/// The result of a request.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Summary<'b> {
    /// Whether the request is denied.
    pub denied: bool,
    /// The tightest enforced rule. Response headers describe this one only.
    pub enforced: Option<Finding<'b>>,
    /// The first dry run that would have denied the request.
    pub would_deny: Option<Finding<'b>>,
    /// Whether it is denied because all its *quotas* are used up. Those are envoyproxy/ratelimit's
    /// rules in `quota_mode`, which deny only together; see [`crate::ReferenceMode`]. Unlike other
    /// denials, this one does not keep the hits from being charged.
    pub denied_by_quotas: bool,
    /// The tightest dry run that has allowed the request.
    dry_run: Option<Finding<'b>>,
    checks: &'b [Check],
    charges: &'b [Charge],
}

impl<'b> Summary<'b> {
    #[inline]
    pub(super) fn new(denied: bool, checks: &'b [Check], charges: &'b [Charge]) -> Self {
        Summary {
            denied,
            checks,
            charges,
            ..Self::default()
        }
    }

    /// The hits of all descriptors on the counter of `check`, whose sum must fit within its limit.
    pub fn hits_with(&self, check: &Check) -> u64 {
        hits_with(self.checks, check)
    }

    /// Includes a finding in the choice of those that are reported.
    #[inline(always)]
    pub(super) fn add(&mut self, finding: Finding<'b>) {
        // `UnknownRule` means that no table has judged the check, as when its zone has no table or
        // the table lacks its rule. There is then no reading to report.
        if finding.charge.fail_open == Some(FailOpen::UnknownRule) {
            return;
        }
        match finding.check.mode {
            Mode::Enforce | Mode::DenyAll => {
                self.enforced = Some(finding.or_tighter(self.enforced))
            }
            // An exempt key is charged as a dry run only so that it goes on being counted.
            Mode::DryRun if finding.check.standing == Standing::Exempt => {}
            Mode::DryRun if finding.said() == Said::Allowed => self.add_dry_run(finding),
            Mode::DryRun => self.would_deny = self.would_deny.or(Some(finding)),
            // These count nothing, so they have no reading to report.
            Mode::Unlimited | Mode::Disabled => {}
        }
    }

    /// [`Summary::add`] for a dry run that has allowed the request.
    #[inline(always)]
    pub(super) fn add_dry_run(&mut self, finding: Finding<'b>) {
        self.dry_run = Some(finding.or_tighter(self.dry_run));
    }

    /// The result of each check.
    #[inline]
    pub fn findings(&self) -> impl Iterator<Item = Finding<'b>> + use<'b> {
        self.checks
            .iter()
            .zip(self.charges)
            .map(|(check, charge)| Finding { check, charge })
    }

    /// The checks of the findings.
    #[inline]
    pub fn checks(&self) -> &'b [Check] {
        self.checks
    }

    /// The finding that logs, variables and metadata describe: in an allowed request a dry run that
    /// would have denied it, or else the tightest enforced rule, or else the tightest dry run.
    #[inline]
    pub fn reported(&self) -> Option<Finding<'b>> {
        let would_deny = if self.denied { None } else { self.would_deny };
        would_deny.or(self.enforced).or(self.dry_run)
    }
}
