//! The result of a check.

use std::convert::Infallible;
use std::time::Duration;

use gabion_admit::headers::{full_headers, Families, Shown};
use gabion_rule::{Counted, Denial, Mode};

use super::policy::{Labels, Policy};
use crate::pipeline::{Finding, Summary};

/// The result of a check. Its figures describe the enforced rule that denied the request, or else
/// the one nearest its limit. They are `None` if no enforced rule applied.
#[derive(Clone, Copy)]
#[must_use = "a check limits nothing unless its result is used"]
pub struct Decision<'l> {
    denied: bool,
    /// Rules are indices into these, so that a caller who wants only the verdict looks up none.
    labels: &'l Labels,
    enforced: Option<(usize, Shown)>,
    /// The enforced rule's limit if its reading may have saturated, and otherwise 0.
    full_limit: u64,
    would_deny: Option<usize>,
    charges_response: bool,
    never_fits: bool,
    /// The longest delay, and its rule.
    delay: (u64, usize),
}

impl<'l> Decision<'l> {
    #[inline(always)]
    pub(super) fn new(policy: &Policy, labels: &'l Labels, summary: &Summary<'_>) -> Self {
        let label = |found: Finding<'_>| policy.labels[usize::from(found.check.rule)];
        Decision {
            denied: summary.denied,
            labels,
            enforced: summary.enforced.map(|found| (label(found), found.shown())),
            would_deny: summary.would_deny.map(label),
            full_limit: 0,
            charges_response: false,
            never_fits: false,
            delay: (0, 0),
        }
    }

    /// Adds what only the general path can find: a cost above a limit, `charge` and `delay`.
    #[inline]
    pub(super) fn with_options(mut self, policy: &Policy, summary: &Summary<'_>) -> Self {
        self.full_limit = summary.enforced.map_or(0, Finding::limit);
        let is_too_large = |found: Finding<'_>| {
            found.check.mode == Mode::Enforce && found.check.hits > found.limit()
        };
        self.never_fits = summary.denied && summary.findings().any(is_too_large);
        for found in summary.findings().filter(|_| !summary.denied) {
            let (rule, rules) = (found.check.rule, &policy.ruleset.rules);
            self.charges_response |= found.check.counted == Counted::Read && !found.check.holds();
            if let (Some(after), Mode::Enforce) = (rules.extensions(rule).delay, found.check.mode) {
                let delay_ns = found.delay_ns(&policy.plans[usize::from(rule)], after);
                self.delay = self.delay.max((delay_ns, policy.labels[usize::from(rule)]));
            }
        }
        self
    }

    /// Whether the request may proceed.
    #[inline]
    pub fn is_allowed(&self) -> bool {
        !self.denied
    }

    /// The rule's name.
    pub fn rule(&self) -> Option<&'l str> {
        Some(&self.labels.get(self.enforced?.0).name)
    }

    /// The window's limit, the token bucket's burst, or the number of slots. Saturates at 32 bits.
    pub fn limit(&self) -> Option<u32> {
        Some(self.enforced?.1.reading.limit)
    }

    /// The hits left after this request. Saturates at 32 bits; the headers do not.
    pub fn remaining(&self) -> Option<u32> {
        Some(self.enforced?.1.remaining())
    }

    /// Whether the request costs more than a rule's limit or burst, so that no retry can succeed.
    pub fn never_fits(&self) -> bool {
        self.never_fits
    }

    /// How long a denied request must wait, unless it [never fits](Decision::never_fits).
    pub fn retry_after(&self) -> Option<Duration> {
        self.enforced?.1.denied_for_ns.map(Duration::from_nanos)
    }

    /// The name of a dry-run rule that would have denied the request.
    pub fn would_deny(&self) -> Option<&'l str> {
        Some(&self.labels.get(self.would_deny?).name)
    }

    /// How long an allowed request should wait before it is served, for a rule with `delay`.
    pub fn delay(&self) -> Option<Duration> {
        (self.delay.0 > 0).then(|| Duration::from_nanos(self.delay.0))
    }

    /// The name of the rule that asks for the [delay](Decision::delay).
    pub fn delayed_by(&self) -> Option<&'l str> {
        self.delay().map(|_| &*self.labels.get(self.delay.1).name)
    }

    /// Whether a rule expects a call of [`crate::Limiter::charge_response`].
    pub fn charges_response(&self) -> bool {
        self.charges_response
    }

    /// The response that the denying rule configures, if any.
    pub fn denial(&self) -> Option<&'l Denial> {
        let (label, _) = self.enforced.filter(|_| self.denied)?;
        self.labels.get(label).denial.as_ref()
    }

    /// Calls `add` with the name and value of each rate-limit header in `families`.
    pub fn headers(&self, families: Families, mut add: impl FnMut(&'static str, &[u8])) {
        if let Some((label, shown)) = &self.enforced {
            let text = &self.labels.get(*label).text;
            let shown = (shown, self.full_limit.max(shown.reading.limit.into()));
            let Ok(()) = full_headers::<Infallible>(families, text, shown, &mut |name, value| {
                add(name, value);
                Ok(())
            });
        }
    }
}

impl std::fmt::Debug for Decision<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Decision")
            .field("allowed", &self.is_allowed())
            .field("rule", &self.rule())
            .field("remaining", &self.remaining())
            .finish_non_exhaustive()
    }
}
