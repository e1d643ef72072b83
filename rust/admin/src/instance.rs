//! The read-only view of a running limiter that metrics, status and the admin API are built on.
//!
//! nginx, Envoy, gabiond and the library keep their rules and counters in different places. Each
//! implements `Instance`, so that one piece of code can render the same pages for all of them.
//!
//! Besides the configured rules, a caller can send a limit of its own with a request. Such *limit
//! overrides* are counted together for each unit of time, such as `override:minute`. Pages treat
//! each unit as one more rule, and `Limit` is their common view of both kinds.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use gabion_driver::{GossipStatus, StateStatus};
use gabion_node::RuleBound;
use gabion_observe::events::Events;
pub use gabion_observe::overrides::OVERRIDE_DOMAIN;
use gabion_observe::sampling::Samples;
use gabion_observe::values::ValueCounts;
use gabion_pipeline::prices::Settlements;
use gabion_pipeline::stats::{RuleCounts, Tally};
use gabion_rule::denied::Scope;
use gabion_rule::policy::FlagSpec;
use gabion_rule::{
    ClusterTime, CounterIdentity, Mode, OverrideUnit, Pace, Rule, RuleIdx, RuleTable, Share,
    own_limits,
};
use gabion_table::denied::DeniedKeys;
use gabion_table::{RawMem, Table, TableStats};
use serde::ser::{Serialize, SerializeStruct, Serializer};
use serde_json::Value;

use crate::slots::Usage;

/// The maximum number of table rows that one request scans to count live keys.
pub(crate) const ROWS_PER_PAGE: u64 = 2 << 20;
/// The name under which the limit overrides of one unit are reported.
pub fn override_name(unit: OverrideUnit) -> String {
    format!("override:{}", unit.word())
}

/// A running limiter, seen under one loaded configuration.
pub trait Instance {
    /// The active rules.
    fn rules(&self) -> &RuleTable;

    /// The state of a rule. The indices after the last rule are those of [`Instance::overrides`].
    fn rule_state(&self, index: usize) -> RuleState<'_>;

    /// When a rule last matched a request at this member, in seconds since 1970.
    fn last_match_s(&self, _index: usize) -> Option<u64> {
        None
    }

    /// The units of the limit overrides that requests may carry.
    fn overrides(&self) -> &[OverrideUnit] {
        &[]
    }

    /// The present cluster time.
    fn now(&self) -> ClusterTime;

    /// The state that is not specific to one rule.
    fn summary(&self) -> Summary;
    /// The `gossip` object of the status page. nginx adds fields of its own.
    fn gossip_json(&self, gossip: &GossipStatus) -> Value {
        if gossip.is_configured {
            serde_json::json!(gossip)
        } else {
            Value::Null
        }
    }

    /// Samples of its decisions, if it takes any.
    fn samples(&self) -> Option<&Samples> {
        None
    }

    /// The verdicts of its rules with `metric_values`.
    fn value_counts(&self) -> Option<&ValueCounts> {
        Some(&self.samples()?.values)
    }

    /// What its requests in flight hold under rules with `concurrency` or `reserve`; `None` until a
    /// rule has needed that.
    fn slots(&self) -> Option<Usage> {
        None
    }

    /// The state of the rules with `pace: exact`, from [`crate::exact::json`]. It is null unless
    /// this member asks the owners of keys to decide requests.
    fn exact(&self) -> &Value {
        &Value::Null
    }

    /// Its events.
    fn events(&self) -> Option<&Events> {
        None
    }
}

/// The state of one rule.
#[derive(Debug)]
pub struct RuleState<'a> {
    /// The table that holds its counters, and its index there.
    pub table: Option<(&'a Table<RawMem>, RuleIdx)>,
    /// Its reset generation: a number that is hashed into its keys, and that a reset raises.
    pub generation: u32,
    /// Its decisions so far.
    pub counts: RuleCounts,
    /// How many hits the cluster may at present admit beyond a key's limit, as gossip reports it.
    pub bound: Option<RuleBound>,
}

/// The state of a limiter as a whole.
#[derive(Default)]
pub struct Summary {
    /// Whether it is ready for traffic.
    pub state: State,
    /// The time since it started.
    pub uptime: Duration,
    /// Its configuration reloads.
    pub reloads: ReloadRecord,
    /// Warnings about the configuration, for the operator.
    pub notices: Vec<String>,
    /// Its decisions so far.
    pub tally: Arc<Tally>,
    /// The declared flags.
    pub flags: Vec<FlagState>,
    /// Each counter table, with its zone's name if it has one.
    pub tables: Vec<(Option<String>, TableStats)>,
    /// Statistics of the state file; all zeros without one.
    pub state_file: StateStatus,
    /// The status of gossip; the default without gossip.
    pub gossip: GossipStatus,
}

/// A member's lifecycle phase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    /// Still initializing, or waiting for first contact with its peers.
    #[default]
    Starting,
    /// Serving.
    Ready,
    /// Shutting down, and finishing requests in flight.
    Draining,
}

impl State {
    /// Its name in snapshots and metrics.
    pub fn word(self) -> &'static str {
        match self {
            State::Starting => "starting",
            State::Ready => "ready",
            State::Draining => "draining",
        }
    }
}

/// The outcomes of a process's configuration reloads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReloadRecord {
    /// Configurations that were applied after the first.
    pub done: u64,
    /// Configurations that were rejected.
    pub refused: u64,
    /// Why the last one was rejected; `None` when the last one is active.
    pub last_refusal: Option<String>,
}

impl Serialize for ReloadRecord {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut record = serializer.serialize_struct("ReloadRecord", 3)?;
        record.serialize_field("done", &self.done)?;
        record.serialize_field("refused", &self.refused)?;
        record.serialize_field("last_refusal", &self.last_refusal)?;
        record.end()
    }
}

/// A declared feature flag and its current setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlagState {
    /// Its name.
    pub name: String,
    /// The default from its declaration.
    pub default: Share,
    /// The request attribute whose value decides whether a partial rollout applies.
    pub by: Option<String>,
    /// The override set at run time, if any.
    pub set: Option<Share>,
}

impl FlagState {
    /// A declared flag with its override.
    pub fn new(declared: &FlagSpec, set: Option<Share>) -> Self {
        Self {
            name: declared.name.clone(),
            default: declared.default,
            by: declared.by.clone(),
            set,
        }
    }

    /// The active value.
    pub fn share(&self) -> Share {
        self.set.unwrap_or(self.default)
    }
}

/// Converts a token bucket's bound from parts to hits, for a key at the rule's own rate.
///
/// A bucket whose keys have different limits counts fractions of its burst, called parts, and a hit
/// takes `scale` parts. At a scale of 1,000, a bound of 2,500 parts is reported as 3 hits.
fn in_hits(bound: RuleBound, scale: u64) -> RuleBound {
    RuleBound {
        bound_hits: bound.bound_hits.div_ceil(scale),
        held_back_hits: bound.held_back_hits / scale,
        under_way_hits: bound.under_way_hits.div_ceil(scale),
        unreachable_hits: bound.unreachable_hits / scale,
        ..bound
    }
}

/// A rule or a unit of limit overrides, with its state.
///
/// Its counters have three names. `identity` is the full hash, and `counters()` is its first 64
/// bits. `counter_name` has 64 bits too, and differs from those only for a token bucket, where it
/// can be independent of the rate so that a change of rate keeps the counts.
pub(crate) struct Limit<'a> {
    /// Its position among the rules, which the units of overrides follow.
    pub(crate) index: usize,
    pub(crate) name: Cow<'a, str>,
    pub(crate) domain: &'a str,
    /// The hash that identifies its counters.
    pub(crate) identity: CounterIdentity,
    /// The name of its counters on the wire.
    pub(crate) counter_name: u64,
    /// `None` for a unit of limit overrides.
    pub(crate) rule: Option<&'a Rule>,
    pub(crate) state: RuleState<'a>,
}

impl<'a> Limit<'a> {
    /// The rule at `index`, or the unit of overrides if `index` is past the last rule.
    pub(crate) fn at(instance: &'a dyn Instance, index: usize) -> Option<Self> {
        let rules = instance.rules();
        let rule = rules.rules().get(index);
        let (name, domain, identity) = match rule {
            Some(rule) => (
                Cow::from(&rule.name),
                &*rule.domain,
                rules.identities()[index],
            ),
            None => {
                let unit = instance.overrides().get(index - rules.rules().len())?;
                (
                    override_name(*unit).into(),
                    OVERRIDE_DOMAIN,
                    unit.identity(),
                )
            }
        };
        let mut state = instance.rule_state(index);
        // Under `pace: strict` each member admits only its own share, so the bound is 0.
        if rule.is_some_and(|rule| matches!(rule.pace, Pace::Strict { .. })) {
            state.bound = state.bound.map(|bound| bound.strict());
        }
        // At a scale of 1 the bound is in hits already.
        if let Some(scale @ 2..) = rule.map(own_limits::default_scale) {
            state.bound = state.bound.map(|bound| in_hits(bound, scale.into()));
        }
        Some(Self {
            index,
            name,
            domain,
            identity,
            // A unit of overrides is not in the rule table, and is named by its identity.
            counter_name: RuleIdx::try_from(index)
                .ok()
                .and_then(|index| rules.counter_name(index))
                .unwrap_or(identity.short()),
            rule,
            state,
        })
    }

    /// The name of its counters in samples of busy keys, and in the surveys that ask peers for
    /// them.
    pub(crate) fn counters(&self) -> u64 {
        self.identity.short().max(1)
    }

    /// The id under which its denials and bans are recorded. A reset changes the id, and so ends
    /// the bans.
    pub(crate) fn scope(&self) -> Scope {
        Scope::new(self.counter_name, self.state.generation)
    }

    /// The store of denials, bans and exemptions, which lies beside the counter table.
    pub(crate) fn denied_keys(&self) -> Option<&'a DeniedKeys> {
        let (table, _) = self.state.table?;
        Some(table.denied_keys()?)
    }

    pub(crate) fn is_dry_run(&self) -> bool {
        self.rule.is_some_and(|rule| rule.mode == Mode::DryRun)
    }

    /// Whether the rule has `ban`, and so bans keys by itself after repeated denials.
    pub(crate) fn may_ban(&self, rules: &RuleTable) -> bool {
        let index = RuleIdx::try_from(self.index);
        index.is_ok_and(|index| rules.ban_seconds(index).is_some())
    }

    /// The rules in configuration order, then the overrides.
    pub(crate) fn all(instance: &'a dyn Instance) -> impl Iterator<Item = Self> + Clone {
        (0..).map_while(move |index| Self::at(instance, index))
    }

    /// The most rows that it can have in the counter table.
    pub(crate) fn capacity(&self) -> u64 {
        self.state.table.map_or(0, |(table, at)| table.capacity(at))
    }

    /// Whether counting its keys requires a table scan. An idle rule needs none.
    pub(crate) fn needs_scan(&self, now: ClusterTime) -> bool {
        let table = self.state.table;
        // The table knows without a scan when a rule has no rows, and then reports its whole
        // capacity as examined, even with a budget of 0.
        table.is_some_and(|(table, at)| table.occupancy(at, now, 0).looked_at < self.capacity())
    }

    /// How many rows each of `limits` may scan for one request. The limits that need a scan share
    /// `ROWS_PER_PAGE` equally, so more rules do not make the page scan more.
    pub(crate) fn scan_budget(limits: impl Iterator<Item = Self>, now: ClusterTime) -> u64 {
        let busy = limits.filter(|limit| limit.needs_scan(now));
        ROWS_PER_PAGE / (busy.count() as u64).max(1)
    }

    /// Its keys with unexpired hits, estimated from a scan of about `rows_max` rows.
    pub(crate) fn live_keys(&self, now: ClusterTime, rows_max: u64) -> u64 {
        let table = self.state.table;
        table.map_or(0, |(table, at)| table.live_keys(at, now, rows_max))
    }
}

/// How many of a rule's reservations this member has charged at their real cost, and how many at
/// their estimate. `None` unless the rule reserves an estimate when it admits a request.
pub(crate) fn settlements(instance: &dyn Instance, limit: &Limit<'_>) -> Option<Settlements> {
    if !instance.rules().reserves(limit.index.try_into().ok()?) {
        return None;
    }
    Some(Settlements::read(limit.denied_keys()?, limit.counter_name))
}
