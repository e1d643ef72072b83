//! Condenses the findings of a check to the one rule that matters to the caller.
//!
//! A [`Decision`] is `Copy` and allocates nothing. It names rules by indices into the limiter's
//! [`Labels`], which outlive reloads, so a caller can keep a decision for as long as the limiter.

use std::convert::Infallible;
use std::time::Duration;

use gabion_admit::headers::{Families, Shown, full_headers};
use gabion_rule::{Counted, Denial, Mode, RuleIdx};

use super::policy::{Labels, Policy};
use gabion_pipeline::{Finding, Summary};

/// The result of a check. Its figures describe the enforced rule that denied the request, or else
/// the one nearest its limit. They are `None` if no enforced rule applied.
#[derive(Clone, Copy)]
#[must_use = "a check limits nothing unless its result is used"]
pub struct Decision<'l> {
    outcome: Outcome,
    /// Rules are indices into these, so that a caller who wants only the verdict looks up none.
    labels: &'l Labels,
    /// The rule that the figures describe.
    enforced: Option<Enforced>,
    /// The enforced rule's limit in 64 bits, since its reading saturates at 32. It stays 0 unless
    /// `with_options` runs, and `figures` then takes the limit from the reading.
    full_limit: u64,
    /// The label of a dry-run rule that would have denied the request.
    would_deny: Option<usize>,
    /// Whether a rule that applied is charged only after the response.
    charges_response: bool,
    /// The longest delay that any of its rules asks for.
    delay: Delay,
}

/// The verdict. It has four bytes because a caller reads it just after it is written: the compiler
/// would read one byte with a load of four, which stalls unless one store has written all of them.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
enum Outcome {
    Allowed,
    Denied,
    /// Denied, with a cost above a limit.
    NeverFits,
}

/// The rule that a decision describes.
#[derive(Clone, Copy)]
struct Enforced {
    /// Its index in `Labels`.
    label: usize,
    /// Its counter's reading, and for a denial the time until the request can pass.
    shown: Shown,
}

/// How long a rule holds a request back. Ordered by the time first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Delay {
    ns: u64,
    label: usize,
}

/// A request that is delayed before it queues or takes a slot is decided twice: first under its
/// rules with `delay`, and then under the others. This is what the second decision keeps of the
/// first.
#[derive(Clone, Copy)]
pub(super) struct Earlier {
    enforced: Option<Enforced>,
    full_limit: u64,
    charges_response: bool,
    delay: Delay,
}

impl<'l> Decision<'l> {
    pub(super) fn earlier(&self) -> Earlier {
        Earlier {
            enforced: self.enforced,
            full_limit: self.full_limit,
            charges_response: self.charges_response,
            delay: self.delay,
        }
    }

    /// Makes an admission describe the rule with the fewest remaining hits in both decisions. A
    /// denial goes on describing the rule that denied.
    pub(super) fn follow(&mut self, earlier: &Earlier) {
        if !self.is_allowed() {
            return;
        }
        self.charges_response |= earlier.charges_response;
        let Some(enforced) = earlier.enforced else {
            return;
        };
        if self
            .remaining()
            .is_none_or(|remaining| enforced.shown.remaining() < remaining)
        {
            self.enforced = Some(enforced);
            self.full_limit = earlier.full_limit;
        }
    }

    /// The rule that delayed the request in the `earlier` decision.
    pub(super) fn delayed_earlier_by(&self, earlier: &Earlier) -> Option<&'l str> {
        let delay = earlier.delay;
        Decision { delay, ..*self }.delayed_by()
    }

    /// The decision for a request that all rules have admitted and only counted. `enforced` is the
    /// rule nearest its limit.
    #[inline(always)]
    pub(super) fn admitted(
        policy: &Policy,
        labels: &'l Labels,
        enforced: Option<(RuleIdx, Shown)>,
    ) -> Self {
        Decision {
            enforced: enforced.map(|(rule, shown)| Enforced {
                label: policy.label(rule),
                shown,
            }),
            ..Decision::new(policy, labels, &Summary::default())
        }
    }

    /// The verdict and the figures of a summary. `with_options` adds the rest.
    #[inline(always)]
    pub(super) fn new(policy: &Policy, labels: &'l Labels, summary: &Summary<'_>) -> Self {
        Decision {
            outcome: if summary.denied {
                Outcome::Denied
            } else {
                Outcome::Allowed
            },
            labels,
            enforced: summary.enforced.map(|found| Enforced {
                label: policy.label(found.check.rule),
                shown: found.shown(),
            }),
            would_deny: summary
                .would_deny
                .map(|found| policy.label(found.check.rule)),
            full_limit: 0,
            charges_response: false,
            delay: Delay::default(),
        }
    }

    /// Adds what the fast path never needs: the limit in 64 bits, whether the cost exceeds a limit,
    /// whether a rule charges the response, and any delay.
    #[inline]
    pub(super) fn with_options(mut self, policy: &Policy, summary: &Summary<'_>) -> Self {
        self.full_limit = summary.enforced.map_or(0, Finding::limit);
        if summary.denied {
            let never_fits = summary.findings().any(|found| {
                found.check.mode == Mode::Enforce && summary.hits_with(found.check) > found.limit()
            });
            if never_fits {
                self.outcome = Outcome::NeverFits;
            }
            return self;
        }
        let rules = &policy.ruleset.rules;
        for found in summary.findings() {
            let rule = found.check.rule;
            // A rule that has only read its counter, and holds no slot or reservation, charges
            // after the response.
            self.charges_response |= found.check.counted == Counted::Read && !found.check.holds();
            // `after` is the number of excess requests that the rule serves without a delay. The
            // rule's plan has the rate of its token bucket, from which the delay follows.
            if let (Some(after), Mode::Enforce) = (rules.delay(rule), found.check.mode) {
                self.delay = self.delay.max(Delay {
                    ns: found.delay_ns(&policy.plans[usize::from(rule)], after),
                    label: policy.label(rule),
                });
            }
        }
        self
    }

    #[inline]
    pub(super) fn is_delayed(&self) -> bool {
        self.delay.ns > 0
    }

    /// Whether the request is allowed without a delay, and no dry run would have denied it.
    #[cfg(feature = "exact")]
    #[inline]
    pub(super) fn is_plain(&self) -> bool {
        self.is_allowed() && !self.is_delayed() && self.would_deny.is_none()
    }

    /// Whether the request may proceed.
    #[inline]
    pub fn is_allowed(&self) -> bool {
        self.outcome == Outcome::Allowed
    }

    /// The rule's name.
    pub fn rule(&self) -> Option<&'l str> {
        Some(&self.labels.get(self.enforced?.label).name)
    }

    /// The window's limit, the token bucket's burst, or the number of slots. Saturates at 32 bits.
    pub fn limit(&self) -> Option<u32> {
        Some(self.enforced?.shown.reading.limit)
    }

    /// The hits left after this request. Saturates at 32 bits; the headers do not.
    pub fn remaining(&self) -> Option<u32> {
        Some(self.enforced?.shown.remaining())
    }

    /// Whether the request costs more than a rule's limit or burst, so that no retry can succeed.
    pub fn never_fits(&self) -> bool {
        self.outcome == Outcome::NeverFits
    }

    /// How long a denied request must wait, unless it [never fits](Decision::never_fits).
    pub fn retry_after(&self) -> Option<Duration> {
        self.enforced?.shown.denied_for_ns.map(Duration::from_nanos)
    }

    /// The name of a dry-run rule that would have denied the request.
    pub fn would_deny(&self) -> Option<&'l str> {
        Some(&self.labels.get(self.would_deny?).name)
    }

    /// How long an allowed request should wait before it is served, for a rule with `delay`.
    ///
    /// An async check of a request that also has a slot or a `queue` waits out the delay itself,
    /// before it takes either. This is then `None`.
    pub fn delay(&self) -> Option<Duration> {
        (self.delay.ns > 0).then(|| Duration::from_nanos(self.delay.ns))
    }

    /// The name of the rule that asks for the [delay](Decision::delay).
    pub fn delayed_by(&self) -> Option<&'l str> {
        if self.delay.ns == 0 {
            return None;
        }
        Some(&self.labels.get(self.delay.label).name)
    }

    /// Whether a rule expects a call of [`crate::Limiter::charge_response`].
    pub fn charges_response(&self) -> bool {
        self.charges_response
    }

    /// The response that the denying rule configures, if any.
    pub fn denial(&self) -> Option<&'l Denial> {
        if self.is_allowed() {
            return None;
        }
        self.labels.get(self.enforced?.label).denial.as_ref()
    }

    /// Calls `add` with the name and value of each rate-limit header in `families`.
    pub fn headers(&self, families: Families, add: impl FnMut(&'static str, &[u8])) {
        if let Some(figures) = self.figures() {
            figures.headers(self.labels, families, add);
        }
    }

    /// What its headers show, as a value that borrows nothing.
    #[doc(hidden)]
    #[inline]
    pub fn figures(&self) -> Option<Figures> {
        let enforced = self.enforced?;
        Some(Figures {
            enforced,
            limit: self.full_limit.max(enforced.shown.reading.limit.into()),
        })
    }
}

/// What the headers of a decision show. Only the limiter that has decided can name its rule.
#[derive(Clone, Copy)]
pub struct Figures {
    enforced: Enforced,
    /// The rule's limit, before it was saturated to 32 bits.
    limit: u64,
}

impl Figures {
    #[inline(always)]
    pub(super) fn headers(
        &self,
        labels: &Labels,
        families: Families,
        mut add: impl FnMut(&'static str, &[u8]),
    ) {
        let text = &labels.get(self.enforced.label).text;
        let shown = &self.enforced.shown;
        let Ok(()) =
            full_headers::<Infallible>(families, text, shown, self.limit, &mut |name, value| {
                add(name, value);
                Ok(())
            });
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
