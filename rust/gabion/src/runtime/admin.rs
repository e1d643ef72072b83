//! Presents a runtime to metrics, status and the admin API.
//!
//! Each admin request takes a [`View`] of its [`Adapter`], which pins one policy and one snapshot
//! of gossip, so that a page is consistent even during a reload.

use std::collections::BTreeSet;
use std::future::Future;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use gabion_admin::api::inquiry::respond;
use gabion_admin::api::{Admin, Descriptor, Response};
use gabion_admin::instance::{Instance, RuleState, State, Summary};
use gabion_admin::metrics::Scrape;
use gabion_admin::slots::Usage;
use gabion_driver::{DriverSnapshot, Responder};
use gabion_observe::events::Events;
use gabion_observe::sampling::Samples;
use gabion_observe::timeline::Readings;
use gabion_observe::values::ValueCounts;
use gabion_rule::{ClusterTime, KeyHasher, OverrideUnit, Rule, RuleIdx, RuleTable};
use serde_json::{Value, json};

use super::{Engine, Policy, Ruleset, Runtime};
use gabion_pipeline::Rules as _;

/// What an adapter adds to the admin API of its runtime.
pub trait Adapter: Sized + Send + Sync + 'static {
    /// Its configuration.
    type Policy: Policy;
    /// The heading of the index page.
    const NAME: &'static str;

    /// See [`Admin::program`].
    fn program(&self) -> &'static str {
        Self::NAME
    }

    /// Its runtime.
    fn runtime(&self) -> &Runtime<Self::Policy>;

    /// [`Runtime::state`], unless the adapter has further conditions of readiness.
    fn state(&self) -> State {
        self.runtime().state()
    }

    /// Samples of its decisions, if it takes any.
    fn samples(&self) -> Option<&Samples>;

    /// The verdicts of its rules with `metric_values`.
    fn value_counts(&self) -> &ValueCounts;

    /// All metrics of `view`, including the adapter's own.
    fn scrape(self: &Arc<Self>, view: &dyn Instance) -> Scrape;

    /// See [`Admin::snapshot_fields`].
    fn snapshot_fields(&self) -> Value {
        json!({})
    }

    /// See [`Admin::explain`]. `bound` gives a rule's over-admission bound: how many hits the
    /// cluster may at present admit beyond a key's limit.
    fn explain(
        &self,
        domain: &str,
        descriptors: &[Descriptor],
        hits: u32,
        bound: &dyn Fn(usize, &Rule) -> Value,
    ) -> Value;

    /// Reads the configuration again. The result is the description of the reload, or the error.
    fn reload(self: &Arc<Self>) -> impl Future<Output = Result<String, Response>> + Send;
}

impl<P: Policy> Runtime<P> {
    /// Has this member answer the *inquiries* of peers: the questions that a peer's admin API puts
    /// to all members, for example about their health. The answers come from a view of `adapter`.
    pub fn respond_for(&self, adapter: &Arc<impl Adapter>) {
        // The adapter owns the runtime, so a strong reference would keep both alive for ever.
        let adapter = Arc::downgrade(adapter);
        let hasher = self.hasher.clone();
        let responder: Arc<Responder> = Arc::new(Box::new(move |inquiry, room| {
            let Some(adapter) = adapter.upgrade() else {
                return Vec::new();
            };
            // The empty set means that no rule is hidden from peers. `room` is the reply's size.
            respond(&View::of(adapter), &hasher, &BTreeSet::new(), inquiry, room)
        }));
        // A reload can start the driver later, and then takes the responder from here.
        self.responder.store(Some(Arc::clone(&responder)));
        if let Some(driver) = self.driver() {
            driver.set_responder(responder);
        }
    }
}

impl<P: Policy> Engine<P> {
    /// The counters of the active policy, for the console's chart.
    pub(super) fn readings(&self) -> Readings {
        let policy = self.policy();
        let Ruleset { events, rules, .. } = policy.ruleset();
        Readings::new(events.history(), rules, &self.warnings.tally, |index| {
            let last_match_s = policy.stats(index).and_then(|stats| stats.last_match_s());
            (policy.counts(index), last_match_s)
        })
    }
}

/// Runs `work` off the serving threads, if they are tokio's.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Response> {
    match tokio::runtime::Handle::try_current() {
        Ok(tokio) => tokio
            .spawn_blocking(work)
            .await
            .map_err(|_| Response::error(500, "internal error; please report it with the log")),
        Err(_) => Ok(work()),
    }
}

/// An adapter with one configuration and one snapshot of its gossip.
pub struct View<R: Deref<Target: Adapter>> {
    adapter: R,
    policy: Arc<<R::Target as Adapter>::Policy>,
    /// The driver's status; `None` without a cluster. It is taken when it is first needed, because
    /// that may wait for the driver, which a health probe must not.
    gossip: OnceLock<Option<Arc<DriverSnapshot>>>,
    /// The status of exact limits, under which one member owns each key. It is also taken lazily.
    exact: OnceLock<Value>,
}

impl<R: Deref<Target: Adapter>> View<R> {
    /// The adapter as it is now.
    pub fn of(adapter: R) -> Self {
        Self {
            policy: adapter.runtime().engine().policy(),
            gossip: OnceLock::new(),
            exact: OnceLock::new(),
            adapter,
        }
    }

    fn gossip(&self) -> Option<&DriverSnapshot> {
        let snapshot = || Some(self.adapter.runtime().gossip()?.snapshot());
        self.gossip.get_or_init(snapshot).as_deref()
    }
}

/// The state of a rule of `policy`.
///
/// The snapshot may be from before a reload, when `index` meant another rule. So the bound is
/// looked up with the rule's digest too.
pub(crate) fn rule_state<'p>(
    policy: &'p impl Policy,
    gossip: Option<&DriverSnapshot>,
    index: usize,
) -> RuleState<'p> {
    let ruleset = policy.ruleset();
    let rule = RuleIdx::try_from(index).ok();
    let gossip = gossip.zip(ruleset.rules.digests().get(index));
    RuleState {
        table: ruleset.counters.as_deref().zip(rule),
        generation: rule.map_or(0, |rule| ruleset.generation(rule)),
        counts: policy.counts(index),
        bound: gossip.and_then(|(gossip, digest)| gossip.bound(index, digest.0).copied()),
    }
}

impl<R: Deref<Target: Adapter>> Instance for View<R> {
    fn rules(&self) -> &RuleTable {
        &self.policy.ruleset().rules
    }

    fn rule_state(&self, index: usize) -> RuleState<'_> {
        rule_state(&*self.policy, self.gossip(), index)
    }

    fn events(&self) -> Option<&Events> {
        Some(&self.policy.ruleset().events)
    }

    fn last_match_s(&self, index: usize) -> Option<u64> {
        self.policy.stats(index)?.last_match_s()
    }

    fn overrides(&self) -> &[OverrideUnit] {
        self.policy.overrides()
    }

    fn now(&self) -> ClusterTime {
        self.adapter.runtime().engine().clock.now()
    }

    fn summary(&self) -> Summary {
        let runtime = self.adapter.runtime();
        let table = &self.policy.ruleset().counters;
        let state_file = runtime
            .persistence
            .as_ref()
            .map(|persistence| persistence.status.clone());
        let gossip = self.gossip().zip(runtime.gossip());
        let gossip = gossip.map(|(snapshot, driver)| {
            // The argument is the most peers to list.
            let mut status = snapshot.status(usize::MAX);
            driver.complete_status(&mut status);
            status
        });
        Summary {
            state: self.adapter.state(),
            uptime: runtime.uptime(),
            reloads: runtime.reloads(),
            notices: runtime.notices().to_vec(),
            tally: Arc::clone(&runtime.engine.warnings.tally),
            flags: runtime.flags(),
            // Only nginx has several tables, so this one has no name.
            tables: table.iter().map(|table| (None, table.stats())).collect(),
            state_file: state_file.unwrap_or_default(),
            gossip: gossip.unwrap_or_default(),
        }
    }

    fn samples(&self) -> Option<&Samples> {
        self.adapter.samples()
    }

    fn value_counts(&self) -> Option<&ValueCounts> {
        Some(self.adapter.value_counts())
    }

    fn slots(&self) -> Option<Usage> {
        let usage = Usage::of(self.policy.ruleset().slot_memory.table()?);
        #[cfg(feature = "exact")]
        if <R::Target as Adapter>::Policy::HAS_LEASES {
            let mut usage = usage;
            usage.leases = Some(self.adapter.runtime().engine().leases.ended());
            return Some(usage);
        }
        Some(usage)
    }

    fn exact(&self) -> &Value {
        let owners = &self.adapter.runtime().engine().owners;
        self.exact.get_or_init(|| owners.json())
    }
}

impl<A: Adapter> Admin for View<Arc<A>> {
    fn program(&self) -> &'static str {
        self.adapter.program()
    }

    fn scrape(&self) -> Scrape {
        self.adapter.scrape(self)
    }

    fn snapshot_fields(&self) -> Value {
        self.adapter.snapshot_fields()
    }

    fn explain(&self, domain: &str, descriptors: &[Descriptor], hits: u32) -> Value {
        let bound = |index, _: &Rule| gabion_admin::status::bound(self, index);
        self.adapter.explain(domain, descriptors, hits, &bound)
    }

    fn locate(&self, rule: usize) -> Option<(KeyHasher, RuleIdx)> {
        let hasher = self.policy.ruleset().hasher.clone();
        let (_, index) = self.rule_state(rule).table?;
        Some((hasher, index))
    }
}
