//! The configuration that a reload replaces.
//!
//! A [`Policy`] never changes, so each request is decided by one configuration. Its [`Ruleset`]
//! binds the rules to the [`Resources`] that the runtime keeps over reloads, and implements the
//! traits through which the pipeline reads both.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gabion_admin::control::{Registry, Switches};
use gabion_driver::ClusterClock;
use gabion_lists::report_invalid_limit;
use gabion_observe::events::{Decided, Events};
use gabion_observe::history::History;
use gabion_pipeline::former_keys::Stored;
use gabion_pipeline::lifecycle::{Catalog, Host};
use gabion_rule::Key;
use gabion_rule::policy::FlagSpec;
use gabion_rule::program::FormerKey;
use gabion_rule::queue::Tenant;
use gabion_rule::{
    ClusterTime, FlagIdx, KeyHasher, OverrideUnit, RuleError, RuleIdx, RuleTable, Share,
};
use gabion_table::denied::DeniedKeys;
use gabion_table::in_flight::Slots;
use gabion_table::{RawMem, Table};

use crate::in_flight::SlotMemory;
use gabion_pipeline::stats::{RuleCounts, RuleStats};
use gabion_pipeline::{Check, Finding, Rules, Store};

/// A counter table in the memory of this process.
pub type Counters = Table<RawMem>;

/// One configuration: a [`Ruleset`], and what an adapter derives from it.
pub trait Policy: Send + Sync + 'static {
    /// Whether the adapter keeps slots for remote callers, who may never release them. Each such
    /// slot is kept under a lease, which expires.
    const HAS_LEASES: bool = false;

    /// The rules and their counters.
    fn ruleset(&self) -> &Ruleset;

    /// The statistics at an index. The rules come first, and then the limit overrides.
    fn stats(&self, rule: usize) -> Option<&RuleStats>;

    /// The decisions so far, by the index of [`Policy::stats`].
    fn counts(&self, rule: usize) -> RuleCounts {
        self.stats(rule).map(RuleStats::counts).unwrap_or_default()
    }

    /// The time units, such as a minute, of the limit overrides that requests may bring.
    fn overrides(&self) -> &[OverrideUnit] {
        &[]
    }

    /// The gossip ids of the counters for which a request must ask the member that owns its key.
    fn exact_names(&self) -> BTreeSet<u64> {
        crate::exact::names(&self.ruleset().rules)
    }

    /// The same configuration, with the same statistics, on another table.
    fn moved_to(&self, resources: Resources) -> Self;
}

/// What the runtime gives a new policy.
#[derive(Debug)]
pub struct Resources {
    /// Hashes values into counter keys.
    pub hasher: KeyHasher,
    /// `None` if there is nothing to count.
    pub counters: Option<Arc<Counters>>,
    /// What operators have commanded: flag overrides, and reset generations. A rule's generation
    /// is hashed into its keys, so raising it resets all of the rule's counters.
    pub registry: Arc<Registry>,
    /// The slots in use.
    pub slot_memory: Arc<SlotMemory>,
    /// The denied and banned keys. Without them, rules ban nobody.
    pub denied_keys: Option<Arc<DeniedKeys>>,
    /// The cluster's clock.
    pub clock: Arc<ClusterClock>,
}

/// The part of a policy that every adapter has.
#[derive(Debug)]
#[non_exhaustive]
pub struct Ruleset {
    /// The rules.
    pub rules: Arc<RuleTable>,
    /// The declared flags.
    pub flags: Vec<FlagSpec>,
    /// Hashes values into counter keys.
    pub hasher: KeyHasher,
    /// In the order of the rules; `None` if there is nothing to count.
    pub counters: Option<Arc<Counters>>,
    /// The slots in use.
    pub slot_memory: Arc<SlotMemory>,
    /// The denied and banned keys.
    pub denied_keys: Option<Arc<DeniedKeys>>,
    /// The registry's reset generations and flag overrides, indexed for these rules.
    switches: Arc<Switches>,
    /// The member's events, such as bans and thresholds, and its history. They outlive reloads.
    pub(crate) events: Arc<Events>,
    clock: Arc<ClusterClock>,
}

impl Ruleset {
    /// Binds rules to a runtime.
    pub fn new(rules: Arc<RuleTable>, flags: Vec<FlagSpec>, resources: Resources) -> Self {
        // The memory for slots is allocated only when a configuration first needs it.
        resources.slot_memory.allocate_for(&rules);
        if let (Some(counters), Some(keys)) = (&resources.counters, &resources.denied_keys) {
            counters.set_denied_keys(Arc::clone(keys));
        }
        Self {
            denied_keys: resources.denied_keys,
            slot_memory: resources.slot_memory,
            switches: resources.registry.board(&rules),
            events: Arc::clone(&resources.registry.events),
            rules,
            flags,
            hasher: resources.hasher,
            counters: resources.counters,
            clock: resources.clock,
        }
    }

    /// The same rules on another table.
    #[must_use]
    pub(crate) fn moved_to(&self, resources: Resources) -> Self {
        Self::new(Arc::clone(&self.rules), self.flags.clone(), resources)
    }

    /// Makes the state for each rule, such as its statistics. A rule that has the domain and name
    /// of a rule in `before` shares that rule's state, so that counters in metrics never fall.
    pub fn inherit<T: Default>(&self, before: Option<(&Ruleset, &[Arc<T>])>) -> Vec<Arc<T>> {
        let mut kept = BTreeMap::new();
        if let Some((before, states)) = before {
            for (rule, state) in before.rules.rules().iter().zip(states) {
                kept.insert((&rule.domain, &rule.name), state);
            }
        }
        // Each old state is taken only once, so two rules of the same name are counted apart.
        let mut states = Vec::with_capacity(self.rules.rules().len());
        for rule in self.rules.rules() {
            let state = kept.remove(&(&rule.domain, &rule.name));
            states.push(state.cloned().unwrap_or_default());
        }
        states
    }

    /// The member's history of recent denials, waits and clients.
    pub fn history(&self) -> &History {
        self.events.history()
    }

    /// Reports the thresholds of `notify` that the charge at a request's end has reached.
    #[cold]
    pub(super) fn notify(&self, finding: Finding<'_>, now: ClusterTime) {
        let decided = Decided {
            rules: &self.rules,
            finding,
            now,
            name: None,
        };
        self.events.notify(decided, self);
    }
}

impl Rules for Ruleset {
    #[inline]
    fn table(&self) -> &RuleTable {
        &self.rules
    }

    #[inline]
    fn hasher(&self) -> &KeyHasher {
        &self.hasher
    }

    #[inline]
    fn generation(&self, rule: RuleIdx) -> u32 {
        self.switches.generation(rule.into())
    }

    #[inline]
    fn flag(&self, flag: FlagIdx) -> Option<Share> {
        self.switches.flag(flag)
    }

    fn kept_key(&self, rule: RuleIdx, key: Key, former: FormerKey<'_>) -> Option<Key> {
        let table = self.counters.as_deref()?;
        let stored = Stored {
            rules: &self.rules,
            rule,
            generation: self.generation(rule),
            table,
            index: rule,
        };
        stored.kept_key(key, former, || self.clock.now())
    }

    fn report_invalid_limit(&self, rule: RuleIdx, error: &RuleError) {
        report_invalid_limit(&self.rules, rule, error);
    }

    fn report_invalid_price(&self, rule: RuleIdx, attribute: &str) {
        gabion_observe::cost::report_invalid_price(&self.rules, rule, attribute);
    }
}

impl Store for Ruleset {
    type Mem = RawMem;

    /// Only nginx has several tables (zones), so the zone is ignored.
    #[inline]
    fn counters(&self, _zone: u16) -> Option<&Counters> {
        self.counters.as_deref()
    }

    fn slots(&self) -> Option<&dyn Slots> {
        Some(&**self.slot_memory.table()?)
    }
}

impl Host for Ruleset {
    fn note_wait(&self, check: &Check, tenant: Tenant, waited_ns: u64) {
        self.history()
            .note_wait(&self.rules, check, tenant, waited_ns);
    }

    fn catalog(&self) -> &impl Catalog {
        self
    }
}
