//! Keeps what admitted requests hold under leases, and takes back slots and refunded hits.
//!
//! gabiond does not see a request end. So the [`LeaseId`] goes into the response's metadata, and
//! the caller releases the lease with a later call that has the id in the entry `gabion_slot`. That
//! call can state the request's real cost, which the module `report` reads.
// spec: slt-9, bud-5

mod report;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use gabion::in_flight::{Held, LeaseId};
use gabion::remote::Caller;
use gabion::runtime::Policy as _;
use gabion_pipeline::{Batch, Check, Finding};
use gabion_rule::{RuleTable, Scan};
use prost_types::value::Kind;

use crate::answer::Answer;
use crate::limits::{DESCRIPTORS_MAX, REFUND_WAITS_MS, SLOT_EXPIRY_NS};
use crate::protocol::{RateLimitDescriptor, RateLimitRequest, RateLimitResponse};
use crate::responder::Limiter;
pub(crate) use report::attributes_of;

/// The key of a descriptor that releases a slot.
pub(crate) const RELEASE_KEY: &[u8] = b"gabion_slot";
/// The field of the dynamic metadata with a slot's id.
const SLOT_FIELD: &str = "slot";

/// The id in a descriptor that releases a slot.
#[inline]
pub(crate) fn released_by(descriptor: &RateLimitDescriptor) -> Option<&[u8]> {
    let mut entries = descriptor.entries.iter();
    Some(&entries.find(|entry| entry.key == RELEASE_KEY)?.value)
}

/// Whether a request has a release or a refund, and so needs [`take_back`].
#[inline]
pub(crate) fn gives_back(request: &RateLimitRequest) -> bool {
    let mut descriptors = request.descriptors.iter();
    descriptors.any(|descriptor| descriptor.is_negative_hits || released_by(descriptor).is_some())
}

/// The slot that a response hands out.
pub(crate) fn lease_of(response: &RateLimitResponse) -> Option<LeaseId> {
    let fields = &response.dynamic_metadata.as_ref()?.fields;
    match fields.get(SLOT_FIELD)?.kind.as_ref()? {
        Kind::StringValue(id) => LeaseId::parse(id.as_bytes()),
        _ => None,
    }
}

/// What is left of a caller's time.
pub(crate) fn time_until(deadline: Option<Instant>) -> Option<Duration> {
    deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()))
}

/// How long the lease of a request with these checks lasts; `None` if no check holds anything. One
/// lease covers all rules, so it lasts for the longest of their expiries.
#[inline]
pub(crate) fn lease_life_ns(rules: &RuleTable, checks: &[Check]) -> Option<u64> {
    if !rules.any_holds() {
        return None;
    }
    let holding = checks.iter().filter(|check| check.holds());
    holding
        .map(|check| rules.rule(check.rule)?.expiry_ns)
        .map(|expiry_ns| expiry_ns.unwrap_or(SLOT_EXPIRY_NS))
        .max()
}

/// Keeps what an admitted request holds, and puts the lease's id in the answer.
#[cold]
pub(crate) fn keep(limiter: &Limiter, caller: Caller, held: Held, answer: &mut Answer) {
    let engine = limiter.engine();
    // A forward-auth proxy never sends a release.
    if caller == Caller::ForwardAuth {
        engine.release(held, None);
        return;
    }
    if let Some(id) = engine.lease(held, answer.lease_life_ns.unwrap_or(SLOT_EXPIRY_NS)) {
        let metadata = answer.response.dynamic_metadata.get_or_insert_default();
        metadata
            .fields
            .insert(SLOT_FIELD.to_owned(), id.to_string().into());
    }
}

/// Releases the request's slots, and prepares its refunds. Returns how many releases changed
/// nothing.
///
/// A refund is a descriptor with `is_negative_hits`. It is cut to what this member sees as used, so
/// it first waits briefly for gossip to bring hits that a peer may have admitted.
pub(crate) async fn take_back(
    limiter: &Limiter,
    request: &RateLimitRequest,
    deadline: Option<Instant>,
) -> u32 {
    // Several descriptors can name one slot, and they form one release. Envoy is configured to name
    // a slot both with and without a cost, since it omits a descriptor whose cost is missing.
    let mut by_slot = BTreeMap::<_, Vec<_>>::new();
    for descriptor in request.descriptors.iter().take(DESCRIPTORS_MAX as usize) {
        if let Some(id) = released_by(descriptor) {
            by_slot
                .entry(LeaseId::parse(id))
                .or_default()
                .push(descriptor);
        }
    }
    let mut releases = Vec::new();
    for (id, descriptors) in by_slot {
        let report = report::of(limiter.policy().ruleset(), request, &descriptors);
        // A slot can be at another member, so a release may have to wait for that member's answer.
        releases.push(
            limiter
                .engine()
                .release_lease(id, report, time_until(deadline)),
        );
    }
    let mut unknown = 0;
    for was_known in join_all(releases).await {
        // Only a definite answer counts. `None` means that the outcome is not known.
        if was_known == Some(false) {
            unknown += 1;
        }
    }
    // The pauses grow, and end as soon as this member has seen enough hits to give back. They last
    // 1 s at most. They ignore `deadline`, since the refund must take effect even if its caller has
    // left.
    for ms in REFUND_WAITS_MS {
        if !refunds_unseen_hits(limiter, request) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
    unknown
}

/// Whether the request refunds more hits than this member has seen, while it has peers.
fn refunds_unseen_hits(limiter: &Limiter, request: &RateLimitRequest) -> bool {
    let policy = &*limiter.policy();
    let descriptors = &request.descriptors;
    let counters = policy.ruleset().counters.as_ref();
    let has_peers = counters.is_some_and(|table| table.members() > 1);
    let has_refund = descriptors.iter().any(|sent| sent.is_negative_hits);
    if !has_peers || !has_refund || descriptors.len() > DESCRIPTORS_MAX as usize {
        return false;
    }
    policy.responder().with_call(
        request,
        Caller::Envoy,
        |_| {},
        |call| {
            let mut batch = Batch::default();
            limiter.select(policy, call, &mut batch, Scan::Indexed, |_, _, _| {});
            let mut findings = limiter.preview(policy, call, &mut batch).findings();
            findings.any(Finding::is_short_refund)
        },
    )
}
