//! The steps before and after the decision of a call that may wait, or may hold something.
//!
//! Under an exact rule, one member *owns* each key and must *grant* a request its quota. A queue or
//! a slot can make a request wait too. [`Engine::begin`] parks such a call, and runs again when the
//! caller resumes it. After the decision, [`Engine::conclude`] returns unused grants, and keeps the
//! slots of an admitted request until the caller releases them.
//!
//! An exact rule that is charged after the response keeps its grant meanwhile. The call that
//! reports the response carries no id, so its request is recognised by its descriptors without
//! `status`.
//!
//! To *park* a call is to hand it back undecided, so that the service can wait and then repeat it.
//! A *slot* is what a request holds while it runs, as under a concurrency limit. The *batch* holds
//! the request's checks, one for each counter.

use std::mem::replace;

use gabion::exact::Owners;
use gabion::in_flight::Flight;
use gabion::runtime::Throttle;
use gabion_driver::monotonic_ns;
use gabion_observe::zero_hits::warn_if_slot_is_skipped;
use gabion_pipeline::Batch;
use gabion_pipeline::lifecycle::{Decided, End, Estimate, QueueOutcome, Queued, reports};
use gabion_rule::{RuleTable, Scan};

use super::gather::Call;
use super::{Engine, Port};
use crate::observe::Watch;
use crate::protocol::{RateLimitDescriptor, RateLimitRequest, RateLimitResponse};

/// The statuses that Envoy reports for a request that it denied, or whose client left. Such a
/// request may hold no grant. Reports carry no id, so its report would then end the grant of
/// another request with the same key.
const MAYBE_NOT_ADMITTED: [&[u8]; 2] = [b"429", b"0"];

/// Warns if a call timed out within nine tenths of its queue's timeout, which means that the
/// caller's deadline ended the wait. Envoy's default timeout would otherwise switch a queue off
/// unnoticed.
fn warn_if_cut_short(queued: Queued, rules: &RuleTable) {
    static THROTTLE: Throttle = Throttle::new();
    let Some(queue) = rules.queue(queued.rule) else {
        return;
    };
    let Some(rule) = rules.rule(queued.rule) else {
        return;
    };
    let is_early = queued.waited_ns < queue.timeout_ns / 10 * 9;
    if queued.outcome != QueueOutcome::TimedOut || !is_early {
        return;
    }
    if THROTTLE.pass(monotonic_ns()) {
        tracing::warn!(
            event = "queue_cut_short",
            rule = rule.name,
            waited_ms = queued.waited_ns / 1_000_000,
            "a call was denied before its queue's timeout; unless this member is stopping, raise \
             the caller's timeout above the queue's"
        );
    }
}

/// The state of a call that can be parked, which the caller keeps between attempts.
#[derive(Default)]
pub(crate) struct Open {
    /// What the request waits for and what it holds.
    pub(crate) flight: Flight,
    /// Whether the decision is sampled. Set when the call is first parked.
    pub(super) is_sampled: bool,
    /// Whether the parked call has a cost that is recorded whatever the verdict. A request in a
    /// queue has not been served, so it has none yet.
    pub(crate) has_overdraft: bool,
}

impl Engine {
    pub(crate) fn owners(&self) -> &Owners {
        &self.core.owners
    }

    /// Prepares the batch for its decision, or parks the request. A rule that reserves an estimate
    /// holds the request's hits (`Estimate::Hits`).
    #[cold]
    pub(super) fn begin(
        &self,
        call: Call<'_>,
        batch: &mut Batch,
        open: &mut Open,
        watch: &mut Watch,
        now_ns: u64,
    ) {
        // A forward-auth proxy never says when a request ends. Other callers do, in a later call.
        let end = match self.port {
            Port::ForwardAuth => End::Unseen,
            Port::Grpc | Port::Json => End::Reported,
        };
        open.flight
            .begin(self.owners(), batch, &call, (end, Estimate::Hits), now_ns);
        if open.flight.is_parked() && !open.flight.is_resumed() {
            let mut checks = batch.checks.iter();
            open.has_overdraft = !open.flight.is_queued()
                && checks.any(|check| check.overdraft.is_some() && check.hits > 0);
            // The sample belongs to the attempt that decides the request, not to this one.
            open.is_sampled = replace(watch, Watch::new(false)).looks();
        }
    }

    /// Tells the owners what the decision did, and keeps what the request holds.
    #[cold]
    pub(super) fn conclude(
        &self,
        call: Call<'_>,
        batch: &mut Batch,
        open: &mut Open,
        decided: Decided,
        response: &mut RateLimitResponse,
    ) {
        // A request with 0 hits takes no slot, and so escapes a concurrency rule.
        warn_if_slot_is_skipped(batch, call.policy.rules());
        // This returns the unused grants.
        open.flight.conclude(batch, &call, decided);
        // A request that met a queue reports the outcome and its wait in the metadata.
        if let Some(queued) = open.flight.queued() {
            let fields = &mut response.dynamic_metadata.get_or_insert_default().fields;
            let waited_ms = (queued.waited_ns / 1_000_000) as f64;
            fields.insert("queue".to_owned(), queued.outcome.name().into());
            fields.insert("queue_ms".to_owned(), waited_ms.into());
            warn_if_cut_short(queued, call.policy.rules());
        }
        if call.policy.holds_grants {
            self.report_response(call, batch, decided);
        }
        // The request still holds something, so the response gets an id with which to release it.
        if !open.flight.is_over() {
            let held = std::mem::take(&mut open.flight).into();
            self.lease(call.policy, batch, held, response);
        }
    }

    /// If the call reports a response, tells the owners that granted its request.
    fn report_response(&self, call: Call<'_>, batch: &mut Batch, decided: Decided) {
        let Some(request) = &admitted(call.request) else {
            return;
        };
        // Selecting the rules of the original request again shows which counters granted it.
        let mut before = Batch::default();
        self.gather_silently(Call { request, ..call }, &mut before);
        for (counter, how) in reports(&before, batch, &call, decided) {
            self.owners().report(counter, how);
        }
    }

    /// Selects a call's rules without counting or logging anything.
    pub(super) fn gather_silently(&self, call: Call<'_>, batch: &mut Batch) {
        call.gather(
            &self.silent,
            &self.core.clock,
            batch,
            Scan::Indexed,
            |_, _, _| {},
        );
    }
}

/// The admitted request whose response a call reports, if any: its descriptors without `status`.
/// These select the rules that hold grants, including those that do not charge this status.
fn admitted(call: &RateLimitRequest) -> Option<RateLimitRequest> {
    let descriptors: Vec<_> = call.descriptors.iter().filter_map(without_status).collect();
    if descriptors.is_empty() {
        return None;
    }
    Some(RateLimitRequest {
        domain: call.domain.clone(),
        descriptors,
        ..RateLimitRequest::default()
    })
}

/// The descriptor without `status`, if that shows that its request was admitted.
fn without_status(descriptor: &RateLimitDescriptor) -> Option<RateLimitDescriptor> {
    let status = descriptor
        .entries
        .iter()
        .find(|entry| entry.key == "status")?;
    // Rules read an empty value as a missing one.
    if status.value.is_empty() || MAYBE_NOT_ADMITTED.contains(&&*status.value) {
        return None;
    }
    let mut descriptor = descriptor.clone();
    descriptor.entries.retain(|entry| entry.key != "status");
    Some(descriptor)
}
