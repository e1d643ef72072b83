//! The result of a check.

use std::convert::Infallible;
use std::time::Duration;

use gabion_admit::headers::{headers, Families, RuleText, Shown};
use gabion_rule::{Counted, Denial, Rule};

use super::Inner;
use crate::pipeline::{Finding, Summary};

/// The result of a check. Its figures describe the enforced rule that denied the request, or else
/// the one nearest its limit. They are `None` if no enforced rule applied.
#[derive(Clone, Copy)]
#[must_use = "a check limits nothing unless its result is used"]
pub struct Decision<'l> {
    denied: bool,
    enforced: Option<(&'l Rule, &'l RuleText, Shown)>,
    would_deny: Option<&'l str>,
    charges_response: bool,
}

impl<'l> Decision<'l> {
    pub(super) fn new(limiter: &'l Inner, summary: &Summary<'_>) -> Self {
        let describe = |finding: Finding<'_>| {
            let at = usize::from(finding.check.rule);
            (
                &limiter.rules.rules()[at],
                &limiter.texts[at],
                finding.shown(),
            )
        };
        Decision {
            denied: summary.denied,
            enforced: summary.enforced.map(describe),
            would_deny: summary.would_deny.map(|finding| &*describe(finding).0.name),
            charges_response: !summary.denied
                && summary.findings().any(|f| f.check.counted == Counted::Read),
        }
    }

    /// Whether the request may proceed.
    pub fn is_allowed(&self) -> bool {
        !self.denied
    }

    /// The rule's name.
    pub fn rule(&self) -> Option<&'l str> {
        Some(&self.enforced?.0.name)
    }

    /// The window's limit, or the token bucket's burst.
    pub fn limit(&self) -> Option<u32> {
        Some(self.enforced?.2.reading.limit)
    }

    /// The hits left after this request.
    pub fn remaining(&self) -> Option<u32> {
        Some(self.enforced?.2.remaining())
    }

    /// How long a denied request must wait.
    pub fn retry_after(&self) -> Option<Duration> {
        self.enforced?.2.denied_for_ns.map(Duration::from_nanos)
    }

    /// The name of a dry-run rule that would have denied the request.
    pub fn would_deny(&self) -> Option<&'l str> {
        self.would_deny
    }

    /// Whether a rule expects a call of [`super::Limiter::charge_response`].
    pub fn charges_response(&self) -> bool {
        self.charges_response
    }

    /// The response that the denying rule configures, if any.
    pub fn denial(&self) -> Option<&'l Denial> {
        self.enforced.filter(|_| self.denied)?.0.denial.as_ref()
    }

    /// Calls `add` with the name and value of each rate-limit header in `families`.
    pub fn headers(&self, families: Families, mut add: impl FnMut(&'static str, &[u8])) {
        if let Some((_, text, shown)) = &self.enforced {
            let Ok(()) = headers::<Infallible>(families, text, shown, &mut |name, value| {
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
