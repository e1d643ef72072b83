//! Selects the rules or the limit override of each descriptor in a call.

use gabion_driver::monotonic_now;
use gabion_observe::overrides::Override;
use gabion_observe::unmatched::Unmatched;
use gabion_pipeline::stats::Cause;
use gabion_pipeline::{self as pipeline, Batch, Cost, Entry, Matched, Selector};
use gabion_rule::{Applies, Counted, Dropped, RuleIdx, Scan, overrides};
use gabion_support::throttle::Throttle;

use super::budget;
use super::call::{Call, Caller, Descriptor, LimitOverride, Selection};
use crate::limiter::policy::Policy;
use crate::limiter::run::{Select, needs_report};
use crate::runtime::{Ruleset, Services};

/// One selection of a call's rules.
pub(super) struct Selecting<'s> {
    pub(super) services: &'s Services,
    pub(super) policy: &'s Policy,
    pub(super) call: &'s Call<'s>,
    /// Whether skipped rules and unmatched descriptors are counted and logged. Only the first
    /// attempt of a call does that.
    pub(super) reports: bool,
    /// Keeps the call off the fast path.
    pub(super) is_rare: bool,
    /// Whether the caller will report the end of its request.
    pub(super) is_ended: bool,
}

impl Select for Selecting<'_> {
    #[inline(always)]
    fn counts_skipped(&self, descriptor: usize) -> bool {
        let scope = self.call.scopes.get(descriptor);
        self.reports && !scope.is_some_and(|scope| scope.is_charged)
    }

    #[inline(always)]
    fn takes_slots(&self) -> bool {
        self.is_ended
    }

    /// Warns if the reason suggests a mistake in Envoy's configuration.
    #[inline]
    fn note_skipped(&self, descriptor: usize, why: Dropped) {
        match (why, self.call.descriptors.get(descriptor)) {
            // The rule charges only other statuses.
            (Dropped::Status, Some(descriptor)) => warn_if_unexpanded(descriptor.entries),
            // The rule limits requests, and this call was taken for the report of a response.
            (Dropped::Phase, Some(descriptor)) => self.warn_if_stray_status(descriptor.entries),
            _ => {}
        }
    }

    #[inline]
    fn add(&self, selector: &mut Selector<'_, Ruleset, impl FnMut(usize, RuleIdx, Dropped)>) {
        if self.is_rare {
            selector.mark_rare();
        }
        match self.call.caller {
            Caller::ForwardAuth => return self.add_forwarded(selector),
            Caller::Application => return self.add_scoped(selector),
            Caller::Envoy | Caller::Program => {}
        }
        for (position, descriptor) in self.call.descriptors.iter().enumerate() {
            self.set_cost(selector, position, descriptor);
            let entries = descriptor.entries;
            match descriptor.selection {
                Selection::Rules => {
                    let descriptor = pipeline::Descriptor(entries);
                    self.report(selector.descriptor(self.call.domain, descriptor), entries);
                }
                Selection::Override(limit) => match self.counter_of(limit, entries) {
                    Some(applies) => selector.add(applies.rule, Ok(applies)),
                    None => self.services.warnings.fail_open(Cause::OverrideIgnored, 1),
                },
                Selection::Nothing => {}
            }
        }
    }
}

impl<'s> Selecting<'s> {
    /// A selection that counts and logs nothing.
    pub(super) fn silent(services: &'s Services, policy: &'s Policy, call: &'s Call<'s>) -> Self {
        Self {
            services,
            policy,
            call,
            reports: false,
            is_rare: false,
            is_ended: false,
        }
    }

    /// Fills a batch that is only inspected, and never charged.
    pub(super) fn fill(
        &self,
        batch: &mut Batch,
        scan: Scan,
        skipped: impl FnMut(usize, RuleIdx, Dropped),
    ) {
        batch.select(&self.policy.ruleset, skipped, |selector| {
            selector.scan = scan;
            self.add(selector);
        });
        budget::assign_overdrafts(self.policy, self.call, &mut batch.checks);
    }

    /// See [`Caller::ForwardAuth`]. The request is unmatched only if all its descriptors are.
    #[inline(never)]
    fn add_forwarded(
        &self,
        selector: &mut Selector<'_, Ruleset, impl FnMut(usize, RuleIdx, Dropped)>,
    ) {
        let domain = self.call.domain;
        let Some((first, others)) = self.call.descriptors.split_first() else {
            return;
        };
        selector.tally_skipped(self.counts_skipped(0));
        let mut matched = selector.request(domain, None, pipeline::Descriptor(first.entries));
        for descriptor in others {
            selector.cost.descriptor += 1;
            let entries = pipeline::Descriptor(descriptor.entries);
            matched.any |= selector.whole(domain, entries).any;
        }
        self.report(matched, first.entries);
    }

    /// Makes the checks that are selected next cost what `descriptor` does.
    #[inline(always)]
    fn set_cost(
        &self,
        selector: &mut Selector<'_, Ruleset, impl FnMut(usize, RuleIdx, Dropped)>,
        position: usize,
        descriptor: &Descriptor<'_>,
    ) {
        if self.policy.budgets.concern(descriptor.hits) {
            selector.mark_rare();
        }
        selector.tally_skipped(self.counts_skipped(position));
        selector.cost = Cost {
            descriptor: position,
            hits: descriptor.hits,
            refund: descriptor.is_refund,
        };
    }

    /// See [`Caller::Application`]. The request is unmatched only if all its descriptors are.
    #[inline(never)]
    fn add_scoped(
        &self,
        selector: &mut Selector<'_, Ruleset, impl FnMut(usize, RuleIdx, Dropped)>,
    ) {
        let call = self.call;
        let mut matched = Matched::default();
        for (position, (descriptor, scope)) in call.descriptors.iter().zip(call.scopes).enumerate()
        {
            self.set_cost(selector, position, descriptor);
            let entries = pipeline::Descriptor(descriptor.entries);
            let found = match &scope.rules {
                _ if scope.is_subset => selector.whole(call.domain, entries),
                Some(rules) => selector.among(rules, call.domain, entries),
                None => selector.descriptor(call.domain, entries),
            };
            if let (true, Some(rules)) = (scope.is_subset, &scope.rules) {
                selector.keep_only(rules);
            }
            if scope.is_withdrawn {
                selector.drop_late_charges();
            }
            matched.any |= found.any;
            matched.untrusted_peer = matched.untrusted_peer.or(found.untrusted_peer);
        }
        let charged = call.scopes.partition_point(|scope| scope.is_charged);
        selector.count_once(charged);
        // Whoever names rules learns from the answer that none has applied.
        let is_named = call
            .scopes
            .last()
            .is_some_and(|scope| scope.rules.is_some());
        if let (false, Some(first)) = (is_named, call.descriptors.get(charged)) {
            self.report(matched, first.entries);
        }
    }

    #[inline]
    fn report(&self, matched: Matched, entries: &[Entry<'_>]) {
        if self.reports && (needs_report(matched) || matched.too_many_entries) {
            let unmatched = Unmatched {
                sender: self.call.caller.sender(),
                domain: self.call.domain,
                entries,
            };
            let warnings = &self.services.warnings;
            warnings.report_request(unmatched, matched, self.policy);
        }
    }

    /// The counter of a limit override; `None` if the table has no counters for overrides.
    fn counter_of(&self, limit: LimitOverride, entries: &[Entry<'_>]) -> Option<Applies> {
        let ruleset = &self.policy.ruleset;
        let period = limit.period;
        let rule = self.policy.override_index(period.unit())?;
        let wanted = Override {
            unit: period.unit(),
            limit: Some(limit.hits),
            domain: self.call.domain,
            entries,
        };
        let table = ruleset.counters.as_deref()?;
        let now = self.services.clock.now();
        let key = if period.is_whole() {
            wanted.keys(&ruleset.hasher, table, rule, now).0
        } else {
            overrides::key_in_window(&ruleset.hasher, period, now, wanted.domain, entries)
        };
        Some(Applies {
            rule,
            key,
            limit: wanted.limit,
            // An override is charged with the request, and not after the response.
            counted: Counted::Now,
        })
    }

    /// Warns of an entry named `status` that holds a word, such as an account's status, in a domain
    /// where no rule counts responses. Rules with `match: request` take that entry for the report
    /// of an HTTP response, and so do not limit the request.
    fn warn_if_stray_status(&self, entries: &[Entry<'_>]) {
        static THROTTLE: Throttle = Throttle::new();
        let is_word = |status: &[u8]| status.first().is_some_and(u8::is_ascii_alphabetic);
        if !statuses(entries).any(is_word) || !THROTTLE.pass(monotonic_now()) {
            return;
        }
        let domain = self.call.domain;
        let mut rules = self.policy.ruleset.rules.rules().iter();
        if !rules.any(|rule| rule.charge.is_some() && rule.domain.as_bytes() == domain) {
            tracing::warn!(
                event = "unmatched",
                "a call was not limited, because match: request takes an entry named status for \
                 the report of a response; rename that entry"
            );
        }
    }
}

/// The name of the entry that makes a descriptor the report of a response.
pub(super) const STATUS: &[u8] = b"status";

/// The values of the entries named [`STATUS`].
pub(super) fn statuses<'e>(entries: &'e [Entry<'e>]) -> impl Iterator<Item = &'e [u8]> {
    let named = entries.iter().filter(|(name, _)| *name == STATUS);
    named.map(|(_, value)| *value)
}

/// Warns if Envoy has sent a format string as the status, since no response is then charged.
#[cold]
fn warn_if_unexpanded(entries: &[Entry<'_>]) {
    static THROTTLE: Throttle = Throttle::new();
    if statuses(entries).any(|status| status.starts_with(b"%")) && THROTTLE.pass(monotonic_now()) {
        tracing::warn!(
            event = "status_not_expanded",
            "Envoy did not fill in a response's status, so rules with charge count nothing; use \
             Envoy 1.39 or later, and enable \
             envoy.reloadable_features.enable_formatter_for_ratelimit_action_descriptor_value"
        );
    }
}
