//! Tells the history of a request's client and of its delay.

use gabion_pipeline::internal::caller::Caller;
use gabion_rule::Mode;

use super::request::Request;
use crate::internal::history::Occasion;
use crate::pipeline::{Batch, Summary};
use crate::sampling::Samples;

/// Compares a client with a proxy's forwarded headers, which no rule may have asked for.
pub(super) type Forwarded<'f> = &'f dyn Fn(&mut Caller);

impl Request<'_> {
    #[cold]
    pub(super) fn sample_client(&self, batch: &Batch, samples: &Samples) {
        let history = self.policy.ruleset.history();
        history.note_client(samples, batch.checks.iter(), |caller| {
            self.describe(batch, caller)
        });
    }

    fn describe(&self, batch: &Batch, caller: &mut Caller) {
        let rules = &self.policy.ruleset.rules;
        for check in &batch.checks {
            if let Some(descriptor) = self.descriptor(check) {
                caller.follow_key(descriptor, rules, check.rule);
            }
        }
        if let (Some(address), true) = (self.client, caller.is_unknown()) {
            caller.follow(address.into());
        }
        caller.read(rules, self.client_descriptors());
        if let Some(compare) = self.forwarded {
            compare(caller);
        }
    }

    /// Only the longest delay counts, since the request waits for that one.
    #[cold]
    pub(super) fn remember_delay(&self, summary: &Summary<'_>, samples: &Samples, now_ns: u64) {
        let rules = &self.policy.ruleset.rules;
        let enforced = summary
            .findings()
            .filter(|found| found.check.mode == Mode::Enforce);
        let delays = enforced.filter_map(|found| {
            let rule = found.check.rule;
            let undelayed = rules.extensions(rule).delay?;
            let plan = &self.policy.plans[usize::from(rule)];
            Some((found.delay_ns(plan, undelayed), found.check))
        });
        let Some((delay_ns, check)) = delays.max_by_key(|(delay_ns, _)| *delay_ns) else {
            return;
        };
        let occasion = Occasion {
            rules,
            rule: check.rule,
            key: check.key,
            now_ns,
            name: &|| {
                samples.keys.as_ref()?;
                let descriptor = self.descriptor(check)?;
                Some(descriptor.with_key(rules, check.rule, |key| samples.name(key)))
            },
        };
        let history = self.policy.ruleset.history();
        history.note_delay(occasion, true, delay_ns / 1_000_000);
    }
}
