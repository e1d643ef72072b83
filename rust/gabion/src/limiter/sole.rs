//! The fastest path of a synchronous check: one attribute, under a domain's only rule.
//!
//! That is the case for `Limiter::per_key`. Selecting rules then comes down to hashing the
//! attribute's value, and no list of checks is needed. A request that is not admitted at once
//! continues in `Request::finish`, like any other.

use std::time::Instant;

use gabion_table::RawMem;
use gabion_table::denied::DeniedKeys;

use super::attributes::Attributes;
use super::decision::Decision;
use super::inner::Inner;
use super::request::Request;
use super::run::{count, end_decision};
use super::workers::Turn;
use crate::runtime::{Counters, Ruleset};
use gabion_pipeline::clients::Client;
use gabion_pipeline::run::{Charged, Progress, Sole};
use gabion_pipeline::{Entry, Rules as _, Store};

/// A small stand-in for a [`Request`]. It gives the pipeline only the counters and the client's
/// address, which is all that admission under a sole rule needs.
struct OneEntry<'e> {
    ruleset: &'e Ruleset,
    entry: Entry<'e>,
}

impl Store for OneEntry<'_> {
    type Mem = RawMem;

    fn counters(&self, zone: u16) -> Option<&Counters> {
        self.ruleset.counters(zone)
    }

    /// The client, if the attribute is an address whose network an operator has banned or exempted.
    fn client(&self, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        let descriptors = std::iter::once([self.entry]);
        Client::among(&self.ruleset.rules, descriptors, keys, now_ms)
    }
}

impl Inner {
    /// Charges one hit for a request with one attribute. `turn` is the thread's use of the policy
    /// and its buffers for this decision.
    #[inline]
    pub(super) fn decide_one(&self, name: &[u8], value: &[u8]) -> Decision<'_> {
        let sampled_at = self.begin_sample();
        self.with_worker(
            #[inline(always)]
            |turn| {
                let sole = turn.policy.sole.as_ref();
                // Names are short, so a loop is faster than a call of `memcmp`.
                let sole = sole.filter(|(key, _)| key.len() == name.len() && key.iter().eq(name));
                // Only selection knows whether the rule counts an empty value.
                let sole = if value.is_empty() { None } else { sole };
                let progress = sole.and_then(|&(_, sole)| {
                    self.run_sole(turn, sole, (name, value), sampled_at.is_some())
                });
                let charged = match progress {
                    Some(Progress::Admitted(decision)) => {
                        turn.count_request(true);
                        return decision;
                    }
                    Some(Progress::Charged(charged)) => Some(charged),
                    Some(Progress::Selected) => None,
                    None => {
                        let entries = [(name, value)];
                        let descriptors = [Attributes::of(&entries)];
                        return self.decide_listed(turn, &descriptors, 1, sampled_at, None);
                    }
                };
                self.finish_one(turn, (name, value), sampled_at, charged)
            },
        )
    }

    /// Hashes the value and tries to charge the rule. `is_rare` leaves the charge to the slow path.
    /// Returns `None` if the general path must decide, as when the policy has no counter table.
    #[inline(always)]
    fn run_sole(
        &self,
        turn: &mut Turn<'_>,
        sole: Sole,
        entry: Entry<'_>,
        is_rare: bool,
    ) -> Option<Progress<Decision<'_>>> {
        let (_, value) = entry;
        let services = turn.services;
        let policy = turn.policy;
        let worker = &mut *turn.worker;
        let ruleset = &policy.ruleset;
        let table = ruleset.counters.as_deref()?;
        // The generation is hashed into the key. An operator resets the rule's counters by raising
        // it.
        let generation = ruleset.generation(sole.rule);
        let check = worker.batch.sole_check(ruleset, sole, generation, value)?;
        table.prefetch_key(check.index, check.key); // while the clock is read
        let progress = worker.batch.run_sole(
            &OneEntry { ruleset, entry },
            table,
            check,
            is_rare,
            #[inline(always)]
            || Turn::now(services, &mut worker.stopwatch, &self.reporter),
            #[inline(always)]
            |finding, now| count(services, policy, &worker.stats, finding, now),
        );
        Some(match progress {
            Progress::Admitted(shown) => {
                end_decision(services, policy);
                let enforced = Some((sole.rule, shown));
                Progress::Admitted(Decision::admitted(policy, &self.reporter.labels, enforced))
            }
            Progress::Charged(charged) => Progress::Charged(charged),
            Progress::Selected => Progress::Selected,
        })
    }

    /// Continues on the slow path with a request that its sole rule has not admitted at once.
    #[cold]
    #[inline(never)]
    fn finish_one(
        &self,
        turn: &mut Turn<'_>,
        entry: Entry<'_>,
        sampled_at: Option<Instant>,
        charged: Option<Charged>,
    ) -> Decision<'_> {
        let entries = [entry];
        let request = Request {
            policy: turn.policy,
            descriptors: &[Attributes::of(&entries)],
            hits: 1,
            sampled_at,
            frame: None,
        };
        let decision = request.finish(turn, &self.reporter, charged, None);
        turn.count_request(decision.is_allowed());
        decision
    }
}
