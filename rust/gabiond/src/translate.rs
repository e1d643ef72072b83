//! Translates a protobuf request into the limiter's [`Call`].

use gabion::remote::{Call, Caller, Descriptor, LimitOverride, Selection};
use gabion_pipeline::Entry;
use gabion_pipeline::stats::Cause;
use smallvec::SmallVec;

use crate::leases::released_by;
use crate::limits::ENTRIES_MAX;
use crate::overrides;
use crate::protocol::{RateLimitDescriptor, RateLimitRequest};
use crate::responder::Responder;

/// The most entries that the descriptors of a call can have together without an allocation.
const INLINE_ENTRIES: usize = 4 * ENTRIES_MAX;

impl Responder {
    /// Calls `decide` with the translated request. `fail_open` learns of each descriptor or limit
    /// override that is ignored.
    #[inline]
    pub(crate) fn with_call<T>(
        &self,
        request: &RateLimitRequest,
        caller: Caller,
        mut fail_open: impl FnMut(Cause),
        decide: impl FnOnce(&Call<'_>) -> T,
    ) -> T {
        let mut all_entries = SmallVec::<[Entry<'_>; INLINE_ENTRIES]>::new();
        for descriptor in &request.descriptors {
            for entry in &descriptor.entries {
                all_entries.push((&entry.key, &entry.value));
            }
        }
        // 0 is the protobuf default, and means 1. A descriptor's own `hits_addend` may be 0.
        let default_hits = u64::from(request.hits_addend.max(1));
        // Envoy's calls have a `hits_addend` of 1 by default, so only more than that states a cost.
        let mut states_cost = default_hits > 1;
        let mut descriptors = SmallVec::<[Descriptor<'_>; Call::INLINE_DESCRIPTORS]>::new();
        let mut has_promise = false;
        let mut later_entries = &all_entries[..];
        for (position, descriptor) in request.descriptors.iter().enumerate() {
            let (entries, rest) = later_entries.split_at(descriptor.entries.len());
            later_entries = rest;
            states_cost |= descriptor.hits_addend.is_some();
            let selection = if caller == Caller::ForwardAuth {
                // gabiond has made these descriptors itself.
                Selection::Rules
            } else if position >= self.bounds.max_descriptor_count {
                fail_open(Cause::TooManyDescriptors);
                Selection::Nothing
            } else if promises_status(entries) {
                has_promise = true;
                Selection::Nothing
            } else {
                self.selection_of(&request.domain, descriptor, &mut fail_open)
            };
            descriptors.push(Descriptor {
                entries,
                hits: descriptor.hits_addend.unwrap_or(default_hits),
                is_refund: descriptor.is_negative_hits,
                selection,
            });
        }
        decide(&Call {
            caller,
            domain: &request.domain,
            descriptors: &descriptors,
            scopes: &[],
            states_cost,
            promises_status: has_promise,
            reference: self.reference.as_ref().map(|reference| &reference.mode),
        })
    }

    #[inline]
    fn selection_of(
        &self,
        domain: &[u8],
        descriptor: &RateLimitDescriptor,
        fail_open: &mut impl FnMut(Cause),
    ) -> Selection {
        if bytes_of(std::slice::from_ref(descriptor)) > self.bounds.max_key_bytes {
            fail_open(Cause::KeyTooLong);
            return Selection::Nothing;
        }
        if let Some(limit) = &descriptor.limit {
            // envoyproxy/ratelimit limits nothing in a domain that it has no rules for.
            let reference = self.reference.as_ref();
            let is_known = reference.is_none_or(|reference| reference.knows(domain));
            match overrides::period_of(limit, self.active().has_calendar_months()) {
                Some(period) if self.has_overrides && is_known => {
                    let hits = limit.requests_per_unit;
                    return Selection::Override(LimitOverride { hits, period });
                }
                _ => fail_open(Cause::OverrideIgnored),
            }
        }
        // A descriptor that releases a slot is no new request, so no rule applies to it.
        match released_by(descriptor) {
            Some(_) => Selection::Nothing,
            None => Selection::Rules,
        }
    }
}

/// Whether a descriptor is its caller's promise to report the response's status in a later call.
#[inline]
fn promises_status(entries: &[Entry<'_>]) -> bool {
    matches!(entries, [(b"gabion_will_report", b"status")])
}

/// A descriptor's entries as the pipeline takes them.
pub(crate) fn keys_and_values(descriptor: &RateLimitDescriptor) -> Vec<Entry<'_>> {
    let entries = descriptor.entries.iter();
    entries.map(|entry| (&*entry.key, &*entry.value)).collect()
}

/// The total length of the keys and values, which the size limits apply to.
#[inline]
pub(crate) fn bytes_of(descriptors: &[RateLimitDescriptor]) -> u64 {
    let entries = descriptors
        .iter()
        .flat_map(|descriptor| &descriptor.entries);
    entries
        .map(|entry| entry.key.len() as u64 + entry.value.len() as u64)
        .sum()
}
