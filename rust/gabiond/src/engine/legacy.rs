//! Shares token buckets with members of release 0.1 during a rolling upgrade. spec: bkt-9

use gabion_rule::Key;

use super::{counted_by, Wanted};
use crate::policy::Policy;
use crate::protocol::RateLimitRequest;
use crate::Counters;

/// Before a decision: takes over what those members counted. True if any bucket is shared.
pub(super) fn import(
    policy: &Policy,
    request: &RateLimitRequest,
    wanted: &[Wanted],
    now_ns: u64,
) -> bool {
    let mut any = false;
    for (counters, want, key) in shared(policy, request, wanted) {
        counters.import_legacy(want.rule, want.key, key, now_ns);
        any = true;
    }
    any
}

/// After a decision: counts the recorded hits for those members.
#[cold]
pub(super) fn export(
    policy: &Policy,
    request: &RateLimitRequest,
    wanted: &[Wanted],
    denied: bool,
    now_ns: u64,
) {
    for (counters, want, key) in shared(policy, request, wanted) {
        counters.export_legacy(want.rule, key, want.charge(denied).hits, now_ns);
    }
}

fn shared<'a>(
    policy: &'a Policy,
    request: &'a RateLimitRequest,
    wanted: &'a [Wanted],
) -> impl Iterator<Item = (&'a Counters, &'a Wanted, Key)> {
    wanted.iter().filter_map(|want| {
        let counters = policy.counters.as_deref()?;
        if !counters.needs_legacy_key(want.rule) || !want.mode.counts() {
            return None;
        }
        let era = policy.era(usize::from(want.rule));
        let key = counted_by(
            policy,
            want.rule,
            request.descriptors.get(want.descriptor)?,
            |entries| {
                policy
                    .rules
                    .legacy_key(&policy.hasher, want.rule, entries, era)
            },
        );
        Some((counters, want, key?))
    })
}
