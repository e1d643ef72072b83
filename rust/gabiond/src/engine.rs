//! Decides requests, for the gRPC, JSON and forward-auth ports alike.
//!
//! A protobuf request has a domain and *descriptors*, each a list of key-value entries. The shared
//! pipeline selects the rules of each descriptor, which gives a *batch* of *checks*, one for each
//! counter. It then charges the counters, and yields a *finding* for each check. The engine counts
//! and logs the findings, and builds the response.
//!
//! Most requests finish within `Batch::run`. Those that need more, such as a slot, a queue or an
//! exact limit, continue in `finish_rare`. A request that must wait for other members is *parked*:
//! it is handed back to the caller, which waits and then *resumes* it by deciding it again.
//!
//! A denied request charges only rules with overdraft. Whatever cannot be decided is admitted,
//! counted and logged. An ordinary decision takes no lock, allocates only for an unusually large
//! request, and waits only while a reload moves counters.
//!
//! `Service` calls the engine for every valid call. These terms recur below:
//!
//! A *slot* is what an admitted request holds while it is in flight, as under a concurrency limit.
//! Under an *exact* rule, one member of the cluster owns each key, and a request needs a *grant* of
//! quota from that owner. *Overdraft* records a cost even when it exceeds the limit. A *limit
//! override* is a limit that a descriptor states for itself. The *reference service* is
//! envoyproxy/ratelimit, whose configuration and responses gabiond can imitate.
//!
//! An entry named `status` makes a call the report of a response, which rules with `charge` count.
//! A `Watch` says whether a decision is sampled, and an `Open` is the state of a call that can be
//! parked, with its `flight`: what it waits for and holds.

use std::sync::Arc;

use gabion::runtime::{self, Throttle, Warnings, note_absent};
use gabion_driver::{ClusterClock, HitWeight, monotonic_ns};
use gabion_observe::recorder::DenialRecorder as _;
use gabion_observe::unmatched::Sender;
use gabion_pipeline::lifecycle::Decided;
use gabion_pipeline::run::Progress;
use gabion_pipeline::{Batch, Check, Descriptor, Finding, Rules as _};
use gabion_rule::{Dropped, Mode, RuleIdx};

use crate::answer::too_large;
use crate::limits::DESCRIPTORS_MAX;
use crate::observe::{Observer, Seen, Values, Verdict, Watch, decision_log_enabled};
use crate::policy::Policy;
use crate::protocol::{RateLimitDescriptor, RateLimitRequest, RateLimitResponse};
use crate::reference::Process;
use gabion::runtime::{OwnWords, Take};
use gabion_pipeline::stats::{Cause, Said, Tally};

pub mod explain;
mod gather;
mod open;
mod overdraft;
mod report;
mod returns;

use gather::{Call, bytes_of, counted_by, keys_and_values};
pub(crate) use open::Open;
pub(crate) use returns::{gives_back, lease_of, time_until};

/// The listener whose calls an engine decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    Grpc,
    Json,
    /// A request from this port holds nothing once it is decided, since gabiond never sees its end.
    ForwardAuth,
}

impl Port {
    /// Who chooses the names in a call, for the warning about one that matches no rule.
    fn sender(self) -> Sender {
        match self {
            Port::Grpc => Sender::Descriptors,
            Port::Json => Sender::Program,
            Port::ForwardAuth => Sender::Attributes,
        }
    }
}

/// Everything a decision needs, shared by all connections.
#[derive(Debug)]
pub struct Engine {
    /// The active policy, the clock and the counts that all ports share.
    core: Arc<runtime::Engine<Policy>>,
    observer: Arc<Observer>,
    /// Discards the warnings of a selection that must not be counted, such as a resumed request's.
    silent: Warnings,
    /// The settings from the reference service's environment variables, if those are in use. Every
    /// policy has the same value, and this copy is readable without loading the active policy.
    pub(crate) process: Option<&'static Process>,
    port: Port,
}

/// The settings to change when a request is not counted.
pub(crate) fn remedy(cause: Cause) -> Option<&'static str> {
    Some(match cause {
        // `Doorkeeper` is a new key's first request in a full table, which may not evict yet.
        Cause::TableFull | Cause::Doorkeeper => {
            "raise the rule's cardinality if it has one, or storage.table_bytes. GET /rules shows \
             which rule is full"
        }
        Cause::TooManyDescriptors => "remove storage.max_descriptor_count",
        Cause::KeyTooLong => "remove storage.max_key_bytes",
        Cause::OverrideIgnored => {
            "it has no unit, or storage.override_cardinality is 0. The configured rules apply"
        }
        Cause::TooLarge => {
            "it exceeds server.max_request_bytes, storage.max_descriptor_bytes or 4096 \
             descriptors. Raise the setting or send less"
        }
        _ => return None,
    })
}

/// Warns if Envoy has sent a format string as the status, since no response is then charged.
#[cold]
fn warn_if_unexpanded(descriptor: &RateLimitDescriptor) {
    static THROTTLE: Throttle = Throttle::new();
    let mut entries = descriptor.entries.iter();
    if !entries.any(|entry| entry.key == "status" && entry.value.starts_with(b"%")) {
        return;
    }
    if THROTTLE.pass(monotonic_ns()) {
        tracing::warn!(
            event = "status_not_expanded",
            "Envoy did not fill in a response's status, so rules with charge count nothing; use \
             Envoy 1.39 or later, and enable \
             envoy.reloadable_features.enable_formatter_for_ratelimit_action_descriptor_value"
        );
    }
}

/// Warns of an entry named `status` that holds a word, such as an account's status, in a domain
/// where no rule counts responses. Rules with `match: request` take that entry for the report of an
/// HTTP response, and so do not limit the request.
fn warn_if_stray_status(call: Call<'_>, descriptor: &RateLimitDescriptor) {
    static THROTTLE: Throttle = Throttle::new();
    let mut statuses = descriptor
        .entries
        .iter()
        .filter(|entry| entry.key == "status");
    if !statuses.any(|entry| entry.value.first().is_some_and(u8::is_ascii_alphabetic))
        || !THROTTLE.pass(monotonic_ns())
    {
        return;
    }
    let mut rules = call.policy.rules().rules().iter();
    if !rules.any(|rule| rule.charge.is_some() && rule.domain == call.request.domain) {
        tracing::warn!(
            event = "unmatched",
            "a call was not limited, because match: request takes an entry named status for the \
             report of a response; rename that entry"
        );
    }
}

impl Engine {
    /// An engine that decides by `policy`.
    pub fn new(policy: Policy, clock: Arc<ClusterClock>) -> Self {
        let core = runtime::Engine::new(Arc::new(policy), clock, Warnings::new(remedy));
        Self::on(Arc::new(core), Arc::default())
    }

    /// An engine with the same counters and observer, for the calls of another port.
    pub(crate) fn for_port(&self, port: Port) -> Self {
        Self {
            port,
            ..Self::on(self.core.clone(), self.observer.clone())
        }
    }

    fn call<'c>(&self, policy: &'c Policy, request: &'c RateLimitRequest) -> Call<'c> {
        Call {
            policy,
            request,
            port: self.port,
        }
    }

    /// An engine for the gRPC port, on the counters and policies of `core`.
    pub(crate) fn on(core: Arc<runtime::Engine<Policy>>, observer: Arc<Observer>) -> Self {
        let process = core.policy().settings.process;
        Self {
            core,
            observer,
            silent: Warnings::silent(),
            process,
            port: Port::Grpc,
        }
    }

    /// The same engine, which reports its decisions to `observer`.
    pub fn watched_by(mut self, observer: Arc<Observer>) -> Self {
        self.observer = observer;
        self
    }

    /// The observer of its decisions.
    pub fn observer(&self) -> &Arc<Observer> {
        &self.observer
    }

    /// The active policy. Holding it does not delay a reload.
    pub fn policy(&self) -> Arc<Policy> {
        self.core.policy()
    }

    /// Cluster time, in nanoseconds since 1970.
    pub fn now_ns(&self) -> u64 {
        self.core.clock.now_ns()
    }

    /// The counts that belong to no rule.
    pub fn tally(&self) -> &Arc<Tally> {
        &self.core.warnings.tally
    }

    /// Counts `count` things that could not be limited for this `cause`, and logs a throttled
    /// warning.
    pub(crate) fn fail_open(&self, cause: Cause, count: u64) {
        self.core.warnings.fail_open(cause, count);
    }

    /// Decides one request from this member's counts, without asking the owners of exact keys. It
    /// neither takes nor releases slots.
    pub fn answer(&self, request: &RateLimitRequest) -> RateLimitResponse {
        self.answer_in(request, None)
    }

    /// Decides one request. With `open`, the request may take slots or be parked. The response to a
    /// parked request is a placeholder, and the caller repeats the call after the wait.
    pub(crate) fn answer_in(
        &self,
        request: &RateLimitRequest,
        mut open: Option<&mut Open>,
    ) -> RateLimitResponse {
        // `watch` says whether this decision is sampled for latency and key statistics. A resumed
        // request keeps its first sampling decision.
        let mut watch = match &open {
            Some(open) if open.flight.is_resumed() => Watch::new(open.is_sampled),
            _ => self.observer.begin(),
        };
        // The runtime supplies the active policy, and passes `weight` on to the gossip thread.
        self.core.decide(|policy, weight| {
            let call = self.call(policy, request);
            let answer = self.decide(call, open.take(), &mut watch, weight);
            self.observer.end(watch);
            answer
        })
    }

    /// Decides a request under one policy. `weight` collects what it charged, for the gossip
    /// thread.
    fn decide(
        &self,
        call: Call<'_>,
        open: Option<&mut Open>,
        watch: &mut Watch,
        weight: &mut HitWeight,
    ) -> RateLimitResponse {
        let policy = call.policy;
        let request = call.request;
        let descriptors = &request.descriptors;
        // A resumed request is selected again, and must not be counted twice.
        let is_first = open.as_ref().is_none_or(|open| !open.flight.is_resumed());
        let warnings = if is_first {
            &self.core.warnings
        } else {
            &self.silent
        };
        warnings.tally.descriptors.add(descriptors.len() as u64);
        // With too many descriptors, the response has no statuses, so that it stays small.
        if descriptors.len() > DESCRIPTORS_MAX as usize {
            return self.deny_too_large(policy, 0);
        }
        if bytes_of(descriptors) > policy.settings.bounds.max_descriptor_bytes {
            return self.deny_too_large(policy, descriptors.len());
        }
        let mut batch = Batch::default();
        let on_skipped =
            |position, rule, why| self.note_skipped(call, is_first, (position, rule), why);
        // The three closures after `on_skipped` select the rules, read the clock, and record each
        // finding of a request that all rules admit.
        let progress = batch.run(
            &policy.ruleset,
            &call,
            on_skipped,
            |selector| {
                // Leave the charge to `finish_rare`, which can apply an owner's ruling, adapt the
                // response for the reference service, and report to owners.
                if !is_first || policy.reference.is_some() || policy.holds_grants {
                    selector.mark_rare();
                }
                match self.port {
                    Port::ForwardAuth => call.select_forwarded(warnings, selector),
                    Port::Grpc | Port::Json => call.select(warnings, &self.core.clock, selector),
                }
            },
            |_| self.now_ns(),
            |finding, now_ns| self.record(call, watch, weight, (finding, false), now_ns),
        );
        let summary = match progress {
            Progress::Admitted(summary) => summary,
            // The table denied the request, or could not count it.
            Progress::Charged(charged) => batch.report(charged, |finding, denied| {
                self.record(call, watch, weight, (finding, denied), charged.now_ns());
            }),
            // Nothing is charged yet.
            Progress::Selected => return self.finish_rare(call, &mut batch, open, watch, weight),
        };
        if watch.looks() {
            self.sample_client(call, summary.checks());
        }
        self.tally().requests(summary.denied).add(1);
        policy.respond(request, &summary)
    }

    /// Continues with a request that needs more than a charge of its counters.
    #[inline(never)]
    fn finish_rare(
        &self,
        call: Call<'_>,
        batch: &mut Batch,
        mut open: Option<&mut Open>,
        watch: &mut Watch,
        weight: &mut HitWeight,
    ) -> RateLimitResponse {
        let policy = call.policy;
        let request = call.request;
        if self.port == Port::ForwardAuth {
            // Nobody would release a slot, so concurrency rules are dropped. A rule that reserves
            // an estimate stays, since it can be charged at once.
            let checks = &mut batch.checks;
            checks.retain(|check| !check.holds() || check.reserves());
        }
        overdraft::assign(policy, request, &mut batch.checks);
        if watch.looks() && open.as_ref().is_none_or(|open| !open.flight.is_resumed()) {
            self.sample_client(call, &batch.checks);
        }
        let now_ns = self.now_ns();
        if policy.may_park {
            if let Some(open) = &mut open {
                self.begin(call, batch, open, watch, now_ns);
                if open.flight.is_parked() {
                    return RateLimitResponse::default();
                }
            } else {
                // This caller cannot wait, so no owner has ruled and local counts decide.
                batch.apply(&|check| policy.exact_name(check.rule), &[]);
            }
        }
        // `mode` has the reference service's way of deciding, if its rules are served.
        let summary = batch.decide_in(call.mode(), &call, now_ns, |finding, withheld| {
            self.record(call, watch, weight, (finding, withheld), now_ns);
        });
        let mut response = policy.respond(request, &summary);
        if let Some(reference) = &policy.reference {
            let formatter = self.observer.formatter();
            reference.adapt(
                policy.active(),
                request,
                &summary,
                now_ns,
                formatter,
                &mut response,
            );
        }
        self.tally().requests(summary.denied).add(1);
        if policy.may_park
            && let Some(open) = open
        {
            // Tell the owners of exact keys the outcome, and keep the slots of an admitted request.
            let decided = Decided::of(&summary, now_ns);
            self.conclude(call, batch, open, decided, &mut response);
        }
        response
    }

    /// Counts a finding, and shows it to logs, samples and events. `withheld` says that the
    /// request's hits were not charged.
    #[inline]
    fn record(
        &self,
        call: Call<'_>,
        watch: &Watch,
        weight: &mut HitWeight,
        (finding, withheld): (Finding<'_>, bool),
        now_ns: u64,
    ) {
        self.count(call, finding, withheld, now_ns);
        weight.include(finding.weight(withheld), &finding.charge.verdict.reading);
        if watch.looks() || finding.said() != Said::Allowed || decision_log_enabled() {
            self.show(call, watch, finding, now_ns);
        }
        if finding.check.notifies {
            self.notify(call, finding, now_ns);
        }
    }

    /// Counts a rule that selection skipped for the descriptor at `position`, unless the request is
    /// resumed, and warns if the reason suggests a mistake in Envoy's configuration.
    fn note_skipped(
        &self,
        call: Call<'_>,
        is_first: bool,
        (position, rule): (usize, RuleIdx),
        why: Dropped,
    ) {
        if is_first {
            self.count_skipped(call.policy, rule, why);
        }
        match (why, call.request.descriptors.get(position)) {
            // The rule charges only other statuses.
            (Dropped::Status, Some(descriptor)) => warn_if_unexpanded(descriptor),
            // The rule limits requests, and this call was taken for the report of a response.
            (Dropped::Phase, Some(descriptor)) => warn_if_stray_status(call, descriptor),
            _ => {}
        }
    }

    /// Adds the client of a sampled request to the history of the busiest networks.
    #[cold]
    fn sample_client(&self, call: Call<'_>, checks: &[Check]) {
        let history = call.policy.ruleset.history();
        history.note_client(self.observer.samples(), checks.iter(), |caller| {
            call.describe(checks, caller);
        });
    }

    /// Denies a request that is too large to evaluate, with that many statuses.
    #[cold]
    pub(crate) fn deny_too_large(&self, policy: &Policy, statuses: usize) -> RateLimitResponse {
        self.fail_open(Cause::TooLarge, 1);
        self.tally().denied.add(1);
        too_large(policy, statuses)
    }

    /// Counts that a rule was skipped. A condition that could not be evaluated also counts as
    /// failing open.
    // spec: pol-9
    fn count_skipped(&self, policy: &Policy, rule: RuleIdx, why: Dropped) {
        if why == Dropped::Unreadable {
            self.fail_open(Cause::PredicateFailed, 1);
        }
        if why == Dropped::Absent {
            note_absent(policy, rule);
        } else if let Some(tally) = policy.tallies.get(usize::from(rule)) {
            tally.left_out(why);
        }
    }

    /// Adds a finding to the statistics of its rule, and of the engine if it failed open. `denied`
    /// says that the request's hits were not charged.
    fn count(&self, call: Call<'_>, finding: Finding<'_>, denied: bool, now_ns: u64) {
        let policy = call.policy;
        let check = finding.check;
        let said = finding.said();
        if let Some(cause) = finding.charge.fail_open {
            self.fail_open(cause.into(), 1);
        }
        // The call gave back more hits than could be given back.
        if finding.is_short_refund() {
            self.fail_open(Cause::NegativeHits, 1);
        }
        if let Some(tally) = policy.tallies.get(usize::from(check.rule)) {
            overdraft::observe(policy, tally, check, said);
            finding.count(denied, |counter, n| tally.stats.add(counter, n));
            tally.stats.note_match(now_ns);
        }
        if let Some(values) = &policy.values {
            let verdict = Verdict {
                said,
                near: finding.is_near_limit(),
                hits: finding.recorded_hits(denied),
            };
            self.count_values(call, values, check, verdict);
        }
    }

    /// Updates the per-value metrics of a rule with `metric_values`.
    fn count_values(&self, call: Call<'_>, values: &Values, check: &Check, verdict: Verdict) {
        let policy = call.policy;
        let request = call.request;
        let index = usize::from(check.rule);
        if let (Some(rule), Some(tally), Some(descriptor)) = (
            policy.rules().rule(check.rule),
            policy.tallies.get(index),
            request.descriptors.get(check.descriptor),
        ) {
            let formatter = self.observer.formatter();
            counted_by(policy, check.rule, descriptor, |entries| {
                values.add(index, rule, tally, entries, verdict, formatter);
            });
        }
    }

    /// Passes a finding to the events that its rule has. The key is named only if an event is due.
    #[cold]
    fn notify(&self, call: Call<'_>, finding: Finding<'_>, now_ns: u64) {
        let check = finding.check;
        let name = &|| {
            let descriptor = call.request.descriptors.get(check.descriptor)?;
            let mut name = None;
            counted_by(call.policy, check.rule, descriptor, |entries| {
                name = Some(self.observer.samples().name(entries));
            });
            name
        };
        call.policy.ruleset.notify(finding, now_ns, Some(name));
    }

    /// Reports a finding to the observer, for logs and key samples. A denial, real or dry-run, is
    /// also recorded for the list of denied keys.
    fn show(&self, call: Call<'_>, watch: &Watch, finding: Finding<'_>, now_ns: u64) {
        let policy = call.policy;
        let request = call.request;
        let check = finding.check;
        let said = finding.said();
        let index = usize::from(check.rule);
        let (Some((rule, domain, identity)), Some(descriptor), Some(tally)) = (
            policy.identify(check.rule, &request.domain),
            request.descriptors.get(check.descriptor),
            policy.tallies.get(index),
        ) else {
            return;
        };
        let verdict = &finding.charge.verdict;
        let mut reading = verdict.reading;
        // A rule that denies everything is reported with a limit of 0, as in responses.
        if check.mode == Mode::DenyAll {
            reading.limit = 0;
        }
        let named = policy.rules().rule(check.rule);
        let line = named.and_then(|rule| rule.log.as_ref());
        let values = |take: &mut Take<'_>| {
            Descriptor(&keys_and_values(descriptor)).log_values(policy.rules(), check.rule, take);
        };
        counted_by(policy, check.rule, descriptor, |entries| {
            let seen = Seen {
                rule,
                domain,
                identity: &identity,
                key: check.key,
                // The reset generation, which each reset by an operator raises.
                era: policy.ruleset.generation(check.rule),
                entries,
                descriptor,
                said,
                hits: check.hits,
                reading,
                wait_ns: verdict.retry_after_ns,
                now_ns,
                // The throttle of this rule's denial log.
                gate: tally.gate(),
                log: OwnWords::new(line, &values),
            };
            self.observer.saw(watch, &seen);
            if said != Said::Allowed {
                let samples = self.observer.samples();
                // The id names the counters if they belong to a limit override, which has no rule.
                let denial = (finding, Some(identity.short()));
                // The banned network, if that is why the request was denied.
                let client = check.banned_client(&call, now_ns);
                policy
                    .ruleset
                    .record_denial(samples, client, denial, entries, now_ns);
            }
        });
    }
}
