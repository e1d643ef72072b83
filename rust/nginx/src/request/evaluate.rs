//! Runs a request through [`gabion_pipeline`], with values from variables and counters in zones.
//!
//! An [`Evaluator`] reaches nginx only through [`RequestContext`], so this module has no unsafe
//! code. A request that must wait in a queue, or for a key's owner, is *parked*: nginx suspends it,
//! and evaluates it again afterwards.

use std::cell::Cell;
use std::hint::cold_path;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use gabion_observe::cost::report_invalid_price;
use gabion_pipeline::bans::Ban;
use gabion_pipeline::clients::Client;
use gabion_pipeline::former_keys::Stored;
use gabion_pipeline::lifecycle::{self, Catalog as _};
use gabion_pipeline::stats::{Cause, Counter};
use gabion_pipeline::{Batch, Check, Finding, Location, Rules, Store};
use gabion_rule::in_flight::Part;
use gabion_rule::program::{FormerKey, Program};
use gabion_rule::queue::Tenant;
use gabion_rule::{ClusterTime, Monotonic, cost};
use gabion_rule::{FlagIdx, Key, KeyHasher, Matching, RuleIdx, RuleTable, Share};
use gabion_table::denied::DeniedKeys;
use gabion_table::in_flight::Slots;
use gabion_table::{RawMem, Table};

use crate::config::catalog::{Bound, Catalog};
use crate::config::settings::Settings;
use crate::memory::zone::Zone;
use crate::reload::newer_limits::{Source, Waiter};
use crate::reload::relay;
use crate::request::answer::{Answer, InHeaders};

mod buckets;
mod connections;
mod late;
mod origin;
mod redirect;
mod refund;
mod run;
mod sample;
mod select;
mod state;

pub(crate) use buckets::{Delay, Limited, Trial};
pub(crate) use connections::Cap;
pub(crate) use late::Upstreams;
pub(crate) use origin::{Block, Directive, Origins};
pub(crate) use redirect::{ChargedBy, Evaluation};
pub(crate) use refund::{Access, Refundable, is_quota};
pub(crate) use run::Unfinished;
pub(crate) use state::{Sent, Stage, State};

/// A template from the configuration, which may contain nginx variables.
#[derive(Clone, Copy)]
pub(crate) enum Variable {
    /// A rule's binding, by position.
    Binding(RuleIdx, usize),
    /// A rule's `except_if=`.
    ExceptIf(RuleIdx),
    /// A rule's `only_if=`.
    OnlyIf(RuleIdx),
    /// A rule's `cost=`.
    Cost(RuleIdx),
    /// A rule's `reserve=`, which is held until the cost is known.
    Estimate(RuleIdx),
    /// A rule's `queue_fair_by=`.
    Tenant(RuleIdx),
    /// The `queue_fair_by=` of the `gabion_limit_conn` whose zone has this rule.
    TenantOfCap(RuleIdx),
    /// An attribute, by its number.
    Attribute(usize),
    /// The response's status.
    Status,
}

/// A condition to log for the operator.
#[derive(Clone, Copy)]
pub(crate) enum Warning<'a> {
    /// This rule has let the request pass without counting it.
    Uncounted(&'a Bound, Cause),
    /// The zone of this rule is so full that it has dropped live counters.
    Evictions(&'a Bound, &'a Zone<RawMem>),
    /// This private address has sent a forwarded header, but is not a trusted proxy.
    UntrustedPeer(IpAddr),
    /// Every request so far has lacked this rule's key.
    NeverMatched(RuleIdx),
    /// A cost or an estimate has this value, which is not a number.
    NotANumber(&'a Bound, &'a [u8]),
}

/// The request inside nginx.
pub(crate) trait RequestContext {
    /// Empty if a variable is unset; `None` if evaluating it failed, or there is no such template.
    fn value(&self, variable: Variable) -> Option<&[u8]>;
    fn warn(&self, warning: Warning<'_>);
    fn monotonic_now(&self) -> Monotonic;
    /// nginx's cached time, in seconds since 1970.
    fn unix_s(&self) -> u64;
    /// The text of `$remote_addr`.
    fn peer(&self) -> &[u8];
    /// The client's address as a number; `None` on a Unix socket.
    fn address(&self) -> Option<IpAddr>;
    /// Visits the names and values of the headers in which proxies name their client.
    fn each_forwarded_header(&self, visit: &mut dyn FnMut(&[u8], &[u8]));
    /// The request target as the client sent it, whatever it has been rewritten to.
    fn target(&self) -> &[u8];
    /// The shared table of the concurrency slots in use, if any rule needs one.
    fn slots(&self) -> Option<&dyn Slots>;
    /// Whether the rule is replicated to other members, rather than `local`.
    fn is_shared(&self, rule: RuleIdx) -> bool;
    /// What a newer configuration says about a queued request's rule, or `None` if the request
    /// keeps its rule and limit. `source` says where its limit comes from. See
    /// [`lifecycle::Host::present`].
    fn present(&self, counter_name: u64, source: &Source<'_>) -> Option<lifecycle::Present>;
    /// Whether a reload has replaced this worker, under a configuration with queues.
    fn is_replaced(&self) -> bool;
    /// Whether no location or stage has seen the request yet.
    fn is_first_evaluation(&self) -> bool;
    /// Begins a life cycle, and returns whether the batch can be decided. Otherwise the request is
    /// parked, and the stage is evaluated again once the keys' owners have answered.
    fn begin(
        &self,
        stage: Stage,
        batch: &mut Batch,
        host: &impl lifecycle::Host,
        now: ClusterTime,
    ) -> bool;
    /// Keeps the request's time in a queue, for the variables.
    fn note_queued(&self, queued: lifecycle::Queued);
    /// Whether the request was parked, so that it is selected for the second time.
    fn is_resumed(&self) -> bool;
    /// Concludes the stage's life cycle, and keeps it until the request ends.
    fn conclude(
        &self,
        stage: Stage,
        batch: &mut Batch,
        host: &impl lifecycle::Host,
        decided: lifecycle::Decided,
    );
}

/// The rules of a location.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    /// The rules that its `gabion_limit` names.
    pub(crate) rules: &'a [RuleIdx],
    /// The compiled rules of its `gabion_domain`.
    pub(crate) program: Option<&'a Program>,
    /// Whether every rule takes its key from its own variables, so that no attribute is read.
    pub(crate) is_plain: bool,
    /// Whether any rule has `cost=` or `reserve=`.
    pub(crate) has_costs: bool,
    /// The stage, if the request needs a life cycle: some rule may make it wait, holds a slot or a
    /// reservation, or is charged after the response.
    pub(crate) flight: Option<Stage>,
    /// Whether a free slot can be taken without a life cycle. It needs one if it must be given back
    /// as soon as another limiter rejects the request.
    pub(crate) takes_slots: bool,
    /// Whether an earlier location has counted the rules of this domain that the request skips.
    pub(crate) has_met_domain: bool,
    pub(crate) pass: Pass,
}

/// Which of a location's rules an evaluation decides. spec: que-14
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pass {
    /// All rules that have not decided the request yet.
    Whole,
    /// Rejects a request that would be denied anyway, and otherwise decides only the rules with
    /// `delay`. A whole pass follows after `limit_req`, so that a delayed request holds no slot
    /// while it waits.
    BeforeDelays {
        /// Whether a `gabion_limit_conn` has a queue.
        has_queued_caps: bool,
    },
    /// Only the rules with `overdraft`, which count denied requests too. This pass runs when a
    /// `gabion_limit_req` or `gabion_limit_conn` is about to reject the request. spec: adm-38
    Overdrafts,
}

/// Why an evaluation has decided nothing.
pub(crate) enum Undecided {
    /// The request waits for a key's owner, or in a queue.
    Parked,
    /// The request's values exceed `gabion_storage_max_descriptor_bytes`.
    TooLarge,
    /// This partial pass has nothing to decide.
    Postponed,
}

/// A worker's buffers for one decision. They have capacity for every rule, so they never grow.
pub(crate) struct Scratch {
    pub(crate) batch: Batch,
    /// What happened to each rule: at first only the skipped rules, and after the decision all.
    outcomes: Vec<(RuleIdx, Counter)>,
    /// The checks whose limit may exceed the 32 bits of a reading. Headers and variables take the
    /// full limit from here.
    wide: Vec<Check>,
}

impl Scratch {
    pub(crate) fn new(rules: usize) -> Self {
        let mut batch = Batch::with_capacity(rules);
        // This adapter releases slots, so decisions may take them.
        batch.takes_slots = true;
        // A worker has one set of rules and one secret, so the start of each key's hash can be
        // cached.
        batch.cache_key_states();
        Scratch {
            batch,
            outcomes: Vec::with_capacity(rules),
            wide: Vec::with_capacity(rules),
        }
    }
}

/// The result of [`Evaluator::finish_rules`].
pub(crate) struct Decided {
    pub(crate) answer: Answer,
    /// The enforced rule that response headers describe.
    pub(crate) in_headers: InHeaders,
}

/// One request under one configuration.
pub(crate) struct Evaluator<'a, R> {
    pub(crate) request: &'a R,
    pub(crate) catalog: &'a Catalog,
    pub(crate) settings: &'a Settings,
    pub(crate) hasher: &'a KeyHasher,
    /// By the catalog's index. A zone without rules has no memory, and stays unset.
    pub(crate) zones: &'a [OnceLock<Arc<Zone<RawMem>>>],
    /// This worker's number, which selects its copy of the statistics.
    pub(crate) worker: usize,
    /// Where sampled decisions are recorded, for all workers.
    pub(crate) samples: Option<&'a gabion_observe::sampling::Samples>,
    /// The length of all values read so far, which `gabion_storage_max_descriptor_bytes` bounds.
    pub(crate) bytes: Cell<u64>,
    /// Whether a value exceeded `gabion_storage_max_key_bytes`.
    pub(crate) too_long: Cell<bool>,
    /// The client of a sampled request, if its rules have derived that.
    pub(crate) client: Cell<Option<IpAddr>>,
}

impl<R: RequestContext> Rules for Evaluator<'_, R> {
    #[inline(always)]
    fn table(&self) -> &RuleTable {
        &self.catalog.table
    }

    #[inline(always)]
    fn hasher(&self) -> &KeyHasher {
        self.hasher
    }

    fn key_template(&self, rule: RuleIdx, position: usize) -> Option<&str> {
        Some(&self.bound(rule).bindings.get(position)?.template)
    }

    /// The rule's reset generation. It is hashed into every key, so
    /// raising it starts all of the rule's counters anew.
    #[inline(always)]
    fn generation(&self, rule: RuleIdx) -> u32 {
        let Location { zone, index } = self.locate(rule);
        self.zone(zone)
            .map_or(0, |zone| zone.reset_generation(index.into()))
    }

    /// The share of keys for which an operator has turned a flag on, or `None` for its default.
    fn flag(&self, flag: FlagIdx) -> Option<Share> {
        let at = self.catalog.flags.get(usize::from(flag))?;
        self.zone(at.zone)?
            .control_state(at.index.into(), at.flag_index, at.name)
            .share()
    }

    #[inline(always)]
    fn locate(&self, rule: RuleIdx) -> Location {
        self.catalog.locate(rule)
    }

    fn kept_key(&self, rule: RuleIdx, key: Key, former: FormerKey<'_>) -> Option<Key> {
        let Location { zone, index } = self.locate(rule);
        let zone = self.zone(zone)?;
        let stored = Stored {
            rules: &self.catalog.table,
            rule,
            generation: self.generation(rule),
            table: &zone.table,
            index,
        };
        stored.kept_key(key, former, || self.zone_time(zone))
    }

    fn report_invalid_limit(&self, rule: RuleIdx, error: &gabion_rule::RuleError) {
        gabion_lists::report_invalid_limit(self.table(), rule, error);
    }

    fn report_invalid_price(&self, rule: RuleIdx, attribute: &str) {
        report_invalid_price(self.table(), rule, attribute);
    }
}

impl<R: RequestContext> Store for Evaluator<'_, R> {
    type Mem = RawMem;

    #[inline(always)]
    fn counters(&self, zone: u16) -> Option<&Table<RawMem>> {
        Some(&self.zone(zone)?.table)
    }

    fn slots(&self) -> Option<&dyn Slots> {
        self.request.slots()
    }

    fn is_shared(&self, check: &Check) -> bool {
        self.request.is_shared(check.rule)
    }

    #[inline]
    fn ban(&self, check: &Check) -> Option<Ban> {
        Ban::of(self, check)
    }

    /// The request's client, if an operator has banned or exempted its network.
    fn client(&self, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        self.held_client(keys, now_ms)
    }

    /// The same for an address that a proxy has forwarded, and that only the check's key has.
    fn client_in_key(&self, check: &Check, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        self.forwarded_client(check.rule, keys, now_ms)
    }
}

impl<'a, R: RequestContext> Evaluator<'a, R> {
    /// Reads a cost or an estimate, and warns if it is not a number.
    fn cost(&self, rule: RuleIdx, variable: Variable) -> Option<u64> {
        let text = self.request.value(variable)?;
        let hits = cost::parse(text);
        if hits.is_none() {
            self.request
                .warn(Warning::NotANumber(self.bound(rule), text));
        }
        hits
    }

    /// Counts a delay for the rule that causes it.
    pub(crate) fn count_delay(&self, delay: Delay) {
        let Location { zone, index } = self.locate(delay.rule);
        if let Some(zone) = self.zone(zone) {
            zone.note_delay(index.into(), !delay.is_enforced);
            self.remember_delay(delay, zone);
        }
    }

    #[inline(always)]
    fn bound(&self, rule: RuleIdx) -> &'a Bound {
        &self.catalog.rules[usize::from(rule)]
    }

    #[inline(always)]
    fn zone(&self, zone: impl Into<usize>) -> Option<&'a Zone<RawMem>> {
        Some(self.zones.get(zone.into())?.get()?)
    }

    /// The zone that holds instance-wide statistics.
    #[inline(always)]
    fn first_zone(&self) -> Option<&'a Zone<RawMem>> {
        Some(self.zones.iter().find_map(OnceLock::get)?)
    }

    /// Counts a request in the instance-wide statistics. `matched` says that some rule applied.
    #[inline(always)]
    fn note_request(&self, denied: bool, matched: bool) {
        if let Some(zone) = self.first_zone() {
            zone.note_request(denied, matched);
        }
    }

    /// The cluster's time, by the clock offset in the zone of the batch's first check. It is zero
    /// for an empty batch, which charges nothing.
    #[inline(always)]
    fn now(&self, batch: &Batch) -> ClusterTime {
        let zone = batch.checks.first().and_then(|check| self.zone(check.zone));
        zone.map_or(ClusterTime::ZERO, |zone| self.zone_time(zone))
    }

    #[inline(always)]
    fn zone_time(&self, zone: &Zone<RawMem>) -> ClusterTime {
        zone.cluster_time(self.request.monotonic_now())
    }

    /// Counts a finding, warns of evictions, and relays its hits if a reload has replaced its zone.
    #[inline(always)]
    fn record(&self, finding: Finding<'_>, denied: bool, denial: Counter) {
        let Some(zone) = self.zone(finding.check.zone) else {
            return self.fail_open(finding.check.rule, Cause::UnknownRule);
        };
        self.count(zone, finding, denied, denial);
        self.warn_if_lossy(zone, finding.check.rule);
        if zone.is_retired() {
            self.relay(finding, denied);
        }
    }

    /// Passes hits on to the zone that has replaced theirs.
    #[cold]
    fn relay(&self, finding: Finding<'_>, denied: bool) {
        if finding.recorded_hits(denied) > 0 {
            lifecycle::divert(finding.check, self);
        }
    }

    /// Counts a finding in its rule's statistics, with `denial` in place of [`Counter::Denied`]. A
    /// dry run of `gabion_limit_req` or `gabion_limit_conn` passes `WouldDeny`. `denied` is the
    /// verdict on the whole request.
    #[inline(always)]
    fn count(&self, zone: &Zone<RawMem>, finding: Finding<'_>, denied: bool, denial: Counter) {
        crate::leader::gossip::note(finding, denied);
        if let Some(add) = zone.counters(self.worker, finding.check.index.into()) {
            finding.count(denied, |c, n| {
                add(if c == Counter::Denied { denial } else { c }, n)
            });
            zone.note_match(
                self.worker,
                finding.check.index.into(),
                self.request.unix_s(),
            );
        }
        if let Some(why) = finding.charge.fail_open {
            self.fail_open(finding.check.rule, why.into());
        }
    }

    /// Warns if the zone has lost counts.
    #[inline(always)]
    fn warn_if_lossy(&self, zone: &Zone<RawMem>, rule: RuleIdx) {
        if zone.has_unreported_evictions() {
            cold_path();
            self.request
                .warn(Warning::Evictions(self.bound(rule), zone));
        }
    }

    /// Counts why a rule was skipped.
    #[inline(always)]
    fn count_outcome(&self, rule: RuleIdx, counter: Counter) {
        let Location { zone, index } = self.locate(rule);
        if let Some(zone) = self.zone(zone) {
            if let Some(add) = zone.counters(self.worker, index.into()) {
                add(counter, 1);
            }
            if counter == Counter::Absent {
                self.note_absent(rule, zone, index.into());
            }
        }
        // Only a reason that is a failure, such as an unreadable key, has a cause.
        if let Some(cause) = counter.cause() {
            self.fail_open(rule, cause);
        }
    }

    /// Counts and logs that a rule has let a request pass uncounted.
    #[cold]
    fn fail_open(&self, rule: RuleIdx, cause: Cause) {
        let bound = self.bound(rule);
        if let Some(zone) = self.zone(bound.zone) {
            zone.note_event(cause);
        }
        self.request.warn(Warning::Uncounted(bound, cause));
    }

    /// The value of an attribute or of a descriptor, as a rule sees it. Empty if it has none.
    fn attribute_of(&self, rule: RuleIdx, name: &[u8]) -> Vec<u8> {
        let value = if self.bound(rule).rule.matching == Matching::Request {
            self.with_attribute(name, <[u8]>::to_vec)
        } else {
            let descriptors = &self.bound(rule).rule.descriptors;
            let at = descriptors
                .iter()
                .position(|descriptor| descriptor.key == name);
            let value = at.and_then(|at| self.request.value(Variable::Binding(rule, at)));
            value.map(<[u8]>::to_vec)
        };
        value.unwrap_or_default()
    }
}

impl<R: RequestContext> lifecycle::Host for Evaluator<'_, R> {
    fn catalog(&self) -> &impl lifecycle::Catalog {
        self
    }

    fn note_wait(&self, check: &Check, tenant: Tenant, waited_ns: u64) {
        if let Some(events) = crate::memory::events::get() {
            events
                .history()
                .note_wait(&self.catalog.table, check, tenant, waited_ns);
        }
    }

    /// The request's value of `queue_fair_by`. A queue shares its places fairly among these values.
    fn tenant(&self, check: &Check) -> Tenant {
        let rule = check.rule;
        let Some(by) = self.catalog.table.fair_by(rule) else {
            return Tenant::NONE;
        };
        // A directive gives a template, while the rules file names an attribute.
        let value = match self.request.value(Variable::Tenant(rule)) {
            Some(value) => value.to_vec(),
            None => self.attribute_of(rule, by.as_bytes()),
        };
        Tenant::of(self.hasher, &value)
    }

    /// What a newer configuration says about the rule of a queued request. A worker that a reload
    /// has replaced cannot load that configuration, but its waiters must follow the new limits.
    fn present(&self, check: &Check) -> Option<lifecycle::Present> {
        let waiter = Waiter {
            table: &self.catalog.table,
            rule: &self.bound(check.rule).rule,
            value: &|name| self.attribute_of(check.rule, name),
        };
        self.request
            .present(self.counter_name(check.rule)?, &Source::Rule(waiter))
    }

    /// Whether a reload has moved the check's counters to a zone that this worker cannot read.
    fn has_moved(&self, check: &Check) -> bool {
        self.zone(check.zone).is_some_and(|zone| zone.is_retired())
    }

    /// Relays a charge whose zone a reload has replaced. Returns false if the charge must be
    /// counted in this worker's zone.
    fn diverts(&self, check: &Check, part: &Part) -> bool {
        self.has_moved(check) && relay::send(part)
    }
}
