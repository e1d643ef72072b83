//! Translates the descriptors of a protobuf request for [`gabion::pipeline`].

use gabion::pipeline::{Batch, Check, Cost, Descriptor, Entry, Rules, Selector, Store};
use gabion::rule::{
    Applies, Counted, Dropped, FlagIdx, Key, KeyHasher, OverrideUnit, RuleIdx, RuleTable, Scan,
    Share,
};
use gabion::table::RawMem;
use smallvec::SmallVec;

use super::{bytes_of, overdraft, Engine};
use crate::limits::ENTRIES_MAX;
use crate::policy::Policy;
use crate::protocol::{RateLimitDescriptor, RateLimitRequest};
use crate::tally::Cause;
use crate::{overrides, Counters};

/// One request under one policy.
#[derive(Clone, Copy)]
pub(super) struct Call<'c> {
    pub(super) policy: &'c Policy,
    pub(super) request: &'c RateLimitRequest,
}

impl Rules for Policy {
    fn table(&self) -> &RuleTable {
        &self.rules
    }

    fn hasher(&self) -> &KeyHasher {
        &self.hasher
    }

    fn generation(&self, rule: RuleIdx) -> u32 {
        self.era(rule.into())
    }

    fn flag(&self, flag: FlagIdx) -> Option<Share> {
        self.orders.flag(flag)
    }
}

impl Store for Call<'_> {
    type Mem = RawMem;

    fn counters(&self, _zone: u16) -> Option<&Counters> {
        self.policy.counters.as_deref()
    }

    #[cold]
    fn legacy_key(&self, check: &Check) -> Option<Key> {
        let descriptor = self.request.descriptors.get(check.descriptor)?;
        Descriptor(&keys_and_values(descriptor)).legacy_key(self.policy, check.rule)
    }
}

impl Engine {
    /// Selects the rules of every descriptor.
    #[inline]
    pub(super) fn gather(
        &self,
        call: Call<'_>,
        batch: &mut Batch,
        scan: Scan,
        skipped: impl FnMut(usize, RuleIdx, Dropped),
    ) {
        let Call { policy, request } = call;
        let most = policy.bounds.max_descriptor_count;
        if let beyond @ 1.. = request.descriptors.len().saturating_sub(most) {
            self.fail_open(Cause::TooManyDescriptors, beyond as u64);
        }
        batch.select(policy, skipped, |selector| {
            selector.scan = scan;
            for (index, descriptor) in request.descriptors.iter().take(most).enumerate() {
                selector.cost = Cost {
                    descriptor: index,
                    hits: self.hits_of(request, descriptor),
                    refund: descriptor.is_negative_hits,
                };
                self.gather_one(call, descriptor, selector);
            }
        });
        if let Some(reference) = &policy.reference {
            reference.relax_overrides(policy.rules.rules().len(), &mut batch.checks);
        }
        if policy.any_overdraft {
            overdraft::assign(policy, request, &mut batch.checks);
        }
    }

    fn hits_of(&self, request: &RateLimitRequest, descriptor: &RateLimitDescriptor) -> u64 {
        if descriptor.is_negative_hits {
            self.fail_open(Cause::NegativeHits, 1);
            return 0;
        }
        descriptor
            .hits_addend
            .unwrap_or_else(|| u64::from(request.hits_addend.max(1)))
    }

    /// The counter of the limit that a descriptor brings; `None` when it brings none, or one that
    /// is ignored.
    fn override_of(
        &self,
        policy: &Policy,
        domain: &[u8],
        descriptor: &RateLimitDescriptor,
        entries: &[(&[u8], &[u8])],
    ) -> Option<(OverrideUnit, u32, Key)> {
        let brought = descriptor.limit.as_ref()?;
        let is_known = policy.reference.as_ref().is_none_or(|r| r.knows(domain));
        let unit = overrides::unit_of(brought).filter(|_| policy.overrides && is_known);
        let Some(unit) = unit else {
            self.fail_open(Cause::OverrideIgnored, 1);
            return None;
        };
        let limit = brought.requests_per_unit;
        let key = policy.hasher.override_key(unit, limit, domain, entries);
        Some((unit, limit, key))
    }

    fn gather_one(
        &self,
        call: Call<'_>,
        descriptor: &RateLimitDescriptor,
        selector: &mut Selector<'_, Policy, impl FnMut(usize, RuleIdx, Dropped)>,
    ) {
        let (policy, domain) = (call.policy, &*call.request.domain);
        if bytes_of(std::slice::from_ref(descriptor)) > policy.bounds.max_key_bytes {
            return self.fail_open(Cause::KeyTooLong, 1);
        }
        // Filled in place, since returning it copies a kilobyte.
        let mut entries = SmallVec::<[Entry<'_>; ENTRIES_MAX]>::new();
        entries.extend(descriptor.entries.iter().map(|e| (&*e.key, &*e.value)));
        if let Some((unit, limit, key)) = self.override_of(policy, domain, descriptor, &entries) {
            let rule = overrides::index(policy.rules.rules().len(), unit);
            return selector.add(
                rule,
                Ok(Applies {
                    rule,
                    key,
                    limit: Some(limit),
                    counted: Counted::Now,
                }),
            );
        }
        let matched = selector.descriptor(domain, Descriptor(&entries));
        if let Some(peer) = matched.untrusted_peer {
            self.untrusted_peer(peer);
        }
        if matched.too_many_entries {
            self.fail_open(Cause::TooManyEntries, 1);
        } else if !matched.any {
            self.tally.unmatched.add(1);
        }
    }
}

#[inline]
pub(super) fn keys_and_values(
    descriptor: &RateLimitDescriptor,
) -> SmallVec<[Entry<'_>; ENTRIES_MAX]> {
    let entries = descriptor.entries.iter();
    entries.map(|entry| (&*entry.key, &*entry.value)).collect()
}

/// Calls `show` with what a rule counts a descriptor by: what it picks of it, or all of it.
pub(crate) fn counted_by<T>(
    policy: &Policy,
    rule: RuleIdx,
    descriptor: &RateLimitDescriptor,
    show: impl FnOnce(&[(&[u8], &[u8])]) -> T,
) -> T {
    Descriptor(&keys_and_values(descriptor)).with_key(&policy.rules, rule, show)
}
