//! Translates the descriptors of a protobuf request for [`gabion_pipeline`].
//!
//! A [`Call`] selects the rules of each descriptor. The pipeline keeps only a hashed key and the
//! descriptor's position in each check, so it comes back through [`Store`] and [`Host`] when it
//! needs counters or a descriptor's text, as for a ban or a queue.
//!
//! This is the first step of the engine's decision. A *descriptor* is a list of key-value entries,
//! and selection yields a *check* for each counter that the request must pass. `Store` gives the
//! pipeline the counters and bans. `Host` serves the requests that wait, for example with the
//! *tenant* by which a queue takes turns. Whatever is too large to select is skipped, and reported
//! through `Warnings::fail_open`.

use gabion::runtime::{Ruleset, Warnings};
use gabion_driver::ClusterClock;
use gabion_observe::overrides::Override;
use gabion_observe::unmatched::Unmatched;
use gabion_pipeline::bans::Ban;
use gabion_pipeline::caller::Caller;
use gabion_pipeline::clients::{Client, counts_by_address, counts_by_forwarded, forwarded_in_key};
use gabion_pipeline::lifecycle::{Catalog, Host};
use gabion_pipeline::{Batch, Check, Cost, Descriptor, Entry, ReferenceMode, Selector, Store};
use gabion_rule::queue::Tenant;
use gabion_rule::{Applies, Counted, Dropped, RuleIdx, Scan};
use gabion_table::RawMem;
use gabion_table::denied::DeniedKeys;
use gabion_table::in_flight::Slots;
use smallvec::SmallVec;

use super::returns::released_by;
use super::{Port, overdraft};
use crate::limits::ENTRIES_MAX;
use crate::policy::Policy;
use crate::protocol::{RateLimitDescriptor, RateLimitRequest};
use crate::{Counters, overrides};
use gabion_pipeline::stats::Cause;

/// One request under one policy.
#[derive(Clone, Copy)]
pub(super) struct Call<'c> {
    pub(super) policy: &'c Policy,
    pub(super) request: &'c RateLimitRequest,
    pub(super) port: Port,
}

impl Store for Call<'_> {
    type Mem = RawMem;

    /// Only nginx has several tables (zones), so the zone is ignored.
    fn counters(&self, _zone: u16) -> Option<&Counters> {
        self.policy.ruleset.counters.as_deref()
    }

    /// The table of what admitted requests hold while they run, as under a concurrency limit.
    fn slots(&self) -> Option<&dyn Slots> {
        self.policy.ruleset.slots()
    }

    fn ban(&self, check: &Check) -> Option<Ban> {
        Ban::of(&self.policy.ruleset, check)
    }

    /// The request's client, if an operator has banned or exempted its address or network.
    fn client(&self, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        Client::among(self.policy.rules(), self.client_descriptors(), keys, now_ms)
    }

    /// As `client`, for an address that a proxy has forwarded, and that only this check's key has.
    fn client_in_key(&self, check: &Check, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        if !counts_by_forwarded(self.policy.rules(), check.rule) {
            return None;
        }
        let entries = keys_and_values(self.request.descriptors.get(check.descriptor)?);
        forwarded_in_key(
            Descriptor(&entries),
            self.policy.rules(),
            check.rule,
            keys,
            now_ms,
        )
    }

    /// Whether this check's key contains an address.
    fn counts_by_address(&self, check: &Check) -> bool {
        let Some(descriptor) = self.request.descriptors.get(check.descriptor) else {
            return false;
        };
        let entries = keys_and_values(descriptor);
        counts_by_address(Descriptor(&entries), self.policy.rules(), check.rule)
    }
}

impl Host for Call<'_> {
    fn catalog(&self) -> &impl Catalog {
        &self.policy.ruleset
    }

    /// The id of the check's counters if they are exact, which means that a key's owner decides.
    fn exact_name(&self, check: &Check) -> Option<u64> {
        self.policy.exact_name(check.rule)
    }

    fn note_wait(&self, check: &Check, tenant: Tenant, waited_ns: u64) {
        self.policy.ruleset.note_wait(check, tenant, waited_ns);
    }

    fn tenant(&self, check: &Check) -> Tenant {
        let Some(descriptor) = self.request.descriptors.get(check.descriptor) else {
            return Tenant::NONE;
        };
        Descriptor(&keys_and_values(descriptor)).tenant(&self.policy.ruleset, check.rule)
    }
}

impl<'c> Call<'c> {
    /// How envoyproxy/ratelimit, the *reference service*, would decide, if its rules are served.
    /// The second value is the number of descriptors.
    #[inline]
    pub(super) fn mode(self) -> (Option<&'c ReferenceMode>, usize) {
        let reference = self.policy.reference.as_ref();
        let mode = reference.map(|reference| &reference.mode);
        (mode, self.request.descriptors.len())
    }

    /// Tells `caller` which entries of the request may hold its client's address. `caller` collects
    /// the addresses of a sampled request, for the history of the busiest networks.
    pub(super) fn describe(self, checks: &[Check], caller: &mut Caller) {
        let rules = self.policy.rules();
        let checks = checks.iter();
        for check in checks.filter(|check| counts_by_forwarded(rules, check.rule)) {
            if let Some(descriptor) = self.request.descriptors.get(check.descriptor) {
                caller.follow_key(Descriptor(&keys_and_values(descriptor)), rules, check.rule);
            }
        }
        caller.read(rules, self.client_descriptors());
    }

    /// The descriptors that may name the client.
    fn client_descriptors(
        self,
    ) -> impl Iterator<Item = SmallVec<[Entry<'c>; ENTRIES_MAX]>> + Clone {
        let count = match self.port {
            // The first descriptor has all attributes. The others only repeat some of them, and may
            // lack the forwarded header.
            Port::ForwardAuth => 1,
            Port::Grpc | Port::Json => usize::MAX,
        };
        let descriptors = self.request.descriptors.iter();
        descriptors.take(count).map(keys_and_values)
    }

    /// Fills a batch that is only inspected, and never charged. `scan` says whether to try every
    /// rule or only those that the index finds, and `skipped` gets each rule that does not apply.
    pub(super) fn gather(
        self,
        warnings: &Warnings,
        clock: &ClusterClock,
        batch: &mut Batch,
        scan: Scan,
        skipped: impl FnMut(usize, RuleIdx, Dropped),
    ) {
        batch.select(&self.policy.ruleset, skipped, |selector| {
            selector.scan = scan;
            self.select(warnings, clock, selector);
        });
        // As in a real decision, mark the costs that are recorded even beyond the limit.
        overdraft::assign(self.policy, self.request, &mut batch.checks);
    }

    /// Selects the rules of every descriptor.
    #[inline]
    pub(super) fn select(
        self,
        warnings: &Warnings,
        clock: &ClusterClock,
        selector: &mut Selector<'_, Ruleset, impl FnMut(usize, RuleIdx, Dropped)>,
    ) {
        let descriptors = &self.request.descriptors;
        let count_max = self.policy.settings.bounds.max_descriptor_count;
        let excess = descriptors.len().saturating_sub(count_max);
        if excess > 0 {
            warnings.fail_open(Cause::TooManyDescriptors, excess as u64);
        }
        for (index, descriptor) in descriptors.iter().take(count_max).enumerate() {
            selector.cost = Cost {
                descriptor: index,
                hits: self.hits_of(descriptor),
                refund: descriptor.is_negative_hits,
            };
            self.gather_one(warnings, clock, descriptor, selector);
        }
    }

    /// Selects the rules of a forward-auth request. Its first descriptor has all attributes, and is
    /// for the rules with `match: request`. The other descriptors are for the rules that match a
    /// descriptor as a whole.
    #[inline(never)]
    pub(super) fn select_forwarded(
        self,
        warnings: &Warnings,
        selector: &mut Selector<'_, Ruleset, impl FnMut(usize, RuleIdx, Dropped)>,
    ) {
        let request = self.request;
        let mut descriptors = request.descriptors.iter().map(keys_and_values);
        let attributes = descriptors.next().unwrap_or_default();
        let mut matched = selector.request(&request.domain, None, Descriptor(&attributes));
        for entries in descriptors {
            selector.cost.descriptor += 1;
            matched.any |= selector.whole(&request.domain, Descriptor(&entries)).any;
        }
        let seen = Unmatched {
            sender: self.port.sender(),
            domain: &request.domain,
            entries: &attributes,
        };
        warnings.report_request(seen, matched, self.policy);
    }

    /// A descriptor's own `hits_addend`, which may be 0, or else the request's, where 0 is the
    /// protobuf default and means 1.
    fn hits_of(self, descriptor: &RateLimitDescriptor) -> u64 {
        descriptor
            .hits_addend
            .unwrap_or_else(|| u64::from(self.request.hits_addend.max(1)))
    }

    /// The counter of a descriptor's *limit override*, a limit that the caller sends in place of
    /// the configured rules. `None` if the descriptor has none, or it is ignored.
    fn override_of(
        self,
        warnings: &Warnings,
        clock: &ClusterClock,
        descriptor: &RateLimitDescriptor,
        entries: &[Entry<'_>],
    ) -> Option<Applies> {
        let policy = self.policy;
        let domain = &*self.request.domain;
        let wanted = descriptor.limit.as_ref()?;
        // The reference service limits nothing in a domain that it has no rules for.
        let is_known = policy.reference.as_ref().is_none_or(|r| r.knows(domain));
        let unit = match overrides::unit_of(wanted) {
            Some(unit) if policy.settings.overrides && is_known => unit,
            _ => {
                warnings.fail_open(Cause::OverrideIgnored, 1);
                return None;
            }
        };
        let call = Override {
            unit,
            limit: Some(wanted.requests_per_unit),
            domain,
            entries,
        };
        let rule = overrides::index(policy.rules().rules().len(), unit);
        let table = (policy.ruleset.counters.as_deref()?, rule);
        // Release 0.2 hashes an override's key differently. `keys` reads the table to choose
        // between the two forms, so that counts survive a rolling upgrade.
        let (key, _) = call.keys(&policy.ruleset.hasher, table, clock.now_ns());
        Some(Applies {
            rule,
            key,
            limit: call.limit,
            // An override is charged with the request, and not after the response.
            counted: Counted::Now,
        })
    }

    /// Selects the limit override or the rules of one descriptor.
    fn gather_one(
        self,
        warnings: &Warnings,
        clock: &ClusterClock,
        descriptor: &RateLimitDescriptor,
        selector: &mut Selector<'_, Ruleset, impl FnMut(usize, RuleIdx, Dropped)>,
    ) {
        let policy = self.policy;
        let domain = &*self.request.domain;
        if bytes_of(std::slice::from_ref(descriptor)) > policy.settings.bounds.max_key_bytes {
            warnings.fail_open(Cause::KeyTooLong, 1);
            return;
        }
        // Filled in place, since returning it copies a kilobyte.
        let mut entries = SmallVec::<[Entry<'_>; ENTRIES_MAX]>::new();
        entries.extend(descriptor.entries.iter().map(|e| (&*e.key, &*e.value)));
        if let Some(applies) = self.override_of(warnings, clock, descriptor, &entries) {
            selector.add(applies.rule, Ok(applies));
            return;
        }
        // A descriptor that releases a slot is no new request, so no rule applies to it.
        if released_by(descriptor).is_none() {
            let matched = selector.descriptor(domain, Descriptor(&entries));
            let request = Unmatched {
                sender: self.port.sender(),
                domain,
                entries: &entries,
            };
            warnings.report_request(request, matched, policy);
        }
    }
}

/// A descriptor's entries as the pipeline takes them.
#[inline]
pub(super) fn keys_and_values(
    descriptor: &RateLimitDescriptor,
) -> SmallVec<[Entry<'_>; ENTRIES_MAX]> {
    let entries = descriptor.entries.iter();
    entries.map(|entry| (&*entry.key, &*entry.value)).collect()
}

/// Calls `show` with the entries that make up the rule's key: those it selects, or all of them.
pub(super) fn counted_by<T>(
    policy: &Policy,
    rule: RuleIdx,
    descriptor: &RateLimitDescriptor,
    show: impl FnOnce(&[(&[u8], &[u8])]) -> T,
) -> T {
    Descriptor(&keys_and_values(descriptor)).with_key(policy.rules(), rule, show)
}

/// The total length of the keys and values, which the size limits apply to.
pub(super) fn bytes_of(descriptors: &[RateLimitDescriptor]) -> u64 {
    let entries = descriptors
        .iter()
        .flat_map(|descriptor| &descriptor.entries);
    entries
        .map(|entry| entry.key.len() as u64 + entry.value.len() as u64)
        .sum()
}
