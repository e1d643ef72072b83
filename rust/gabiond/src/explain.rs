//! Explains how a protobuf request would be decided now, for the admin API and `gabiond explain`.
//! Nothing is charged or counted, so an operator can test rules without spending quota.

use gabion::remote::{Call, Caller, Policy};
use gabion::runtime::Policy as _;
use gabion_admin::preview as explain;
use gabion_admin::preview::{Answer, Previewed, Skip};
use gabion_pipeline::{Batch, Descriptor, Summary};
use gabion_rule::{Rule, RuleIdx, RuleTable, Scan};
use serde_json::Value;

use crate::leases::{attributes_of, released_by};
use crate::protocol::{Entry, RateLimitDescriptor, RateLimitRequest};
use crate::responder::{Limiter, Responder};
use crate::translate::keys_and_values;

/// Returns, for the rule at an index, how many hits the cluster may admit beyond its limit, or null
/// if that is unknown.
pub(crate) type BoundOf<'a> = dyn Fn(usize, &Rule) -> Value + 'a;

/// A request that costs `hits`. A `hits_addend` of 0 on the request means 1, so a cost of 0 is
/// stated on each descriptor instead.
pub(crate) fn request_costing(
    domain: &str,
    descriptors: Vec<RateLimitDescriptor>,
    hits: u32,
) -> RateLimitRequest {
    let mut request = crate::protocol::request(domain, descriptors);
    request.hits_addend = hits;
    for descriptor in &mut request.descriptors {
        descriptor.hits_addend = (hits == 0).then_some(0);
    }
    request
}

/// Explains one request as it would be answered now.
pub(crate) fn explain(limiter: &Limiter, request: &RateLimitRequest, bound: &BoundOf<'_>) -> Value {
    let policy = &*limiter.policy();
    let descriptors = request.descriptors.iter().map(keys_and_values);
    // An explanation counts nothing, not even the descriptors that it ignores.
    policy.responder().with_call(
        request,
        Caller::Envoy,
        |_| {},
        |call| {
            let preview = Preview {
                limiter,
                policy,
                request,
                call,
            };
            explain::explain(&preview, &request.domain, descriptors, bound)
        },
    )
}

/// Whether a descriptor matches any rule, or has a limit override. The JSON port asks this before
/// it leaves out an entry whose value is null.
pub(crate) fn fits_rule(
    limiter: &Limiter,
    domain: &[u8],
    descriptor: &RateLimitDescriptor,
) -> bool {
    let policy = limiter.policy();
    if descriptor.limit.is_some() && policy.responder().has_overrides {
        return true;
    }
    // A descriptor that releases a concurrency slot has extra entries, such as the slot's id.
    // Without those, it must name the same keys as the call that took the slot.
    let entries = match released_by(descriptor) {
        Some(_) => attributes_of(descriptor),
        None => keys_and_values(descriptor),
    };
    let matched = Batch::default().select(
        policy.ruleset(),
        |_, _, _| {},
        |selector| {
            selector.scan = Scan::All;
            selector.descriptor(domain, Descriptor(&entries))
        },
    );
    matched.any
}

/// A call that is evaluated without being charged.
struct Preview<'a> {
    limiter: &'a Limiter,
    policy: &'a Policy<Responder>,
    request: &'a RateLimitRequest,
    call: &'a Call<'a>,
}

impl Previewed for Preview<'_> {
    fn rules(&self) -> &RuleTable {
        self.policy.rules()
    }

    fn select(&self, batch: &mut Batch, skip: Skip<'_>) {
        self.limiter
            .select(self.policy, self.call, batch, Scan::All, skip);
    }

    fn preview<'b>(&self, batch: &'b mut Batch) -> Summary<'b> {
        self.limiter.preview(self.policy, self.call, batch)
    }

    fn answer(&self, summary: &Summary<'_>) -> Answer {
        let answer = self.policy.responder().respond(self.request, summary);
        let headers = answer.response_headers_to_add.iter();
        Answer {
            is_denied: answer.overall_code() == crate::protocol::Code::OverLimit,
            headers: headers
                .map(|h| (h.key.to_vec(), h.value.to_vec()))
                .collect(),
        }
    }

    /// The id of a rule's counters if the rule is exact, which means that it asks a key's owner.
    fn exact_name(&self, rule: RuleIdx) -> Option<u64> {
        self.policy.exact_name(rule)
    }

    /// Why gabiond evaluated none of the rules of the descriptor at this position.
    fn why_unselected(&self, descriptor: usize) -> &'static str {
        match self.request.descriptors[descriptor].limit {
            Some(_) => "the descriptor has a limit override, which applies instead",
            None => "the request exceeds storage.max_key_bytes or max_descriptor_count",
        }
    }
}

/// Converts a descriptor of the admin API to a protobuf one.
pub(crate) fn to_protocol(entries: gabion_admin::api::Descriptor) -> RateLimitDescriptor {
    let entries = entries.into_iter().map(|(key, value)| Entry {
        key: key.into(),
        value: value.into(),
    });
    RateLimitDescriptor {
        entries: entries.collect(),
        ..RateLimitDescriptor::default()
    }
}

/// Parses `key=value,key=value`. A comma within a value is written `\,`.
///
/// # Errors
/// A part is not `key=value`.
pub(crate) fn parse_descriptor(text: &str) -> Result<RateLimitDescriptor, String> {
    gabion_admin::api::parse_descriptor(text.as_bytes()).map(to_protocol)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_read_as_they_are_shown() {
        let round_trip = |given: &str| {
            parse_descriptor(given).map(|d| gabion_admin::explain::text(&keys_and_values(&d)))
        };
        assert_eq!(round_trip("a=b"), Ok("a=b".to_owned()));
        assert_eq!(round_trip("a=b,c=d=e"), Ok("a=b,c=d=e".to_owned()));
        assert_eq!(
            round_trip(r"a=1\,2,b=\\x\y"),
            Ok(r"a=1,2,b=\x\y".to_owned())
        );
        assert_eq!(round_trip("a="), Ok("a=".to_owned()));
        for bad in ["", "a", "=b", "a=b,", "a=b,c"] {
            assert!(round_trip(bad).is_err(), "{bad}");
        }
    }
}
