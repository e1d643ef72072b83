//! Tells the history of a request's client and of its delay.

use gabion_observe::history::Occasion;
use gabion_observe::sampling::Samples;
use gabion_pipeline::caller::Caller;
use gabion_rule::Mode;

use super::request::Request;
use crate::pipeline::{Check, Summary};

impl Request<'_> {
    #[inline(never)]
    pub(super) fn sample_client(&self, checks: &[Check], samples: &Samples) {
        let history = self.policy.ruleset.history();
        history.note_client(samples, checks.iter(), |caller| {
            self.describe(checks, caller)
        });
    }

    fn describe(&self, checks: &[Check], caller: &mut Caller) {
        let rules = &self.policy.ruleset.rules;
        for check in checks {
            if let Some(descriptor) = self.descriptor(check) {
                caller.follow_key(descriptor, rules, check.rule);
            }
        }
        if let (Some(frame), true) = (self.frame, caller.is_unknown())
            && let Some(address) = frame.client()
        {
            caller.follow(address.into());
        }
        caller.read(rules, self.client_descriptors());
        if let Some(frame) = self.frame {
            frame.compare_forwarded(caller);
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
                self.with_key(check, |key| samples.name(key))
            },
        };
        let history = self.policy.ruleset.history();
        history.note_delay(occasion, true, delay_ns / 1_000_000);
    }
}
