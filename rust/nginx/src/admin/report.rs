//! Presents an nginx instance to the library, and arranges its status by zone for `gabion_status`.
//!
//! Counts come straight from the zones, and the state of gossip from the JSON that the leader
//! publishes in the first zone, so any worker can report.

use std::sync::Arc;

use gabion_admin::instance::{FlagState, Instance, RuleState, State, Summary};
use gabion_admin::reader::Reader;
use gabion_admin::slots::Usage;
use gabion_admin::status::rule_statuses;
use gabion_admin::{exact, status};
use gabion_driver::{GossipStatus, memory_bound, unpacked};
use gabion_lists as lookups;
use gabion_node::ownership::ExactStatus;
use gabion_observe::events::Events;
use gabion_observe::sampling::Samples;
use gabion_pipeline::stats::Cause;
use gabion_rule::policy::FlagSpec;
use gabion_rule::{ClusterTime, KeyHasher, Monotonic, RuleTable, Share};
use gabion_table::RawMem;
use serde_json::{Value, json};

use crate::config::catalog::{Bound, Catalog};
use crate::config::settings::Settings;
use crate::memory::shared::Shared;
use crate::memory::zone::{STATS, Zone};

/// The fields of a rule that `gabion_status` takes from the admin API as they are.
const RULE_FIELDS: [&str; 12] = [
    "name",
    "domain",
    "limiter",
    "rule",
    "limit",
    "digest",
    "over_admission",
    "pace",
    "exact",
    "last_match_unix_s",
    "in_flight",
    "queue",
];

/// A configuration and its zones' memory, for reporting.
pub(crate) struct View<'v> {
    /// The settings.
    pub settings: &'v Settings,
    /// The rules.
    pub catalog: &'v Catalog,
    /// In the order of the catalog's zones; `None` for a zone without memory.
    pub zones: Vec<Option<Arc<Zone<RawMem>>>>,
    /// The nginx that the module was built for.
    pub built_for: &'v str,
    /// Process id of the responding worker.
    pub pid: u32,
    /// When the view was taken.
    pub now_mono: Monotonic,
}

impl View<'_> {
    /// The response body of `gabion_status`.
    pub(crate) fn json(&self) -> String {
        let member = Member::new(self, None, None);
        let summary = member.summary();
        let mut report = member.own_fields(true);
        report["lookups"] = lookups::json(&self.catalog.table, &summary.gossip);
        report["gossip"] = member.gossip.clone();
        report["exact"] = member.exact.clone();
        report["fail_open"] = status::fail_open(&summary.tally);
        report["flags"] = summary.flags.iter().map(status::flag).collect();
        report["untrusted_forwarded_requests"] =
            summary.tally.of_cause(Cause::UntrustedForwarded).into();
        report["notices"] = summary.notices.into();
        let mut text = serde_json::to_string_pretty(&report).unwrap_or_else(|_| "{}".to_owned());
        text.push('\n');
        text
    }

    /// Whether this instance has loaded its lookups (lists from files or URLs) and its peers'
    /// counts, or has stopped waiting for them. Without gossip or without rules, there are no
    /// counts to wait for.
    pub(crate) fn is_ready(&self) -> bool {
        let idle = self.catalog.zones.iter().all(|zone| zone.rules.is_empty());
        (self.settings.gossip_bind().is_none()
            || idle
            || self.lead().is_some_and(Zone::is_caught_up))
            && !lookups::is_awaited(&self.catalog.table)
    }

    /// The first zone with memory, where the gossip worker posts its status.
    fn lead(&self) -> Option<&Zone<RawMem>> {
        self.zones.iter().flatten().next().map(Arc::as_ref)
    }

    /// The upper bound of the memory for counters: the zones, plus the heap of the one worker that
    /// runs gossip.
    pub(crate) fn memory(&self) -> Value {
        let (table_bytes, rules) = self.catalog.capacity_specs();
        // The bytes for denied keys: those of their table, and those that the driver needs to
        // replicate or save them.
        let (denied, shared) = if self.settings.lists_denials(&self.catalog.table) {
            gabion_observe::denied::memory_bound(&self.catalog.table)
        } else {
            (0, 0)
        };
        let total_bytes = if self.settings.needs_driver() && !rules.is_empty() {
            memory_bound(table_bytes, &rules, &self.settings.tunables) + denied + shared
        } else {
            table_bytes + denied
        };
        json!({ "table_bytes": table_bytes, "total_bytes": total_bytes })
    }

    /// Every declared flag with its current setting.
    pub(crate) fn flag_states(&self) -> Vec<FlagState> {
        let flags = self.settings.flags.iter();
        flags
            .map(|flag| FlagState::new(flag, self.flag_override(flag)))
            .collect()
    }

    /// What an operator has set a flag to: on, off or a percentage. `None` if it has its default.
    fn flag_override(&self, flag: &FlagSpec) -> Option<Share> {
        let names = self.catalog.table.flags();
        // No rule stores a flag that it does not use, so such a flag is read from the last command.
        let Some(at) = names.iter().position(|named| named.name == flag.name) else {
            let keys = self.zones.iter().flatten().next()?.table.denied_keys()?;
            return crate::memory::commands::last_share(keys, gabion_rule::flag_name(&flag.name));
        };
        // Every rule with this flag stores the same setting, so one rule's copy is read.
        let place = self.catalog.flags.get(at)?;
        let zone = self.zones.get(place.zone)?.as_ref()?;
        zone.control_state(usize::from(place.index), place.flag_index, place.name)
            .share()
    }

    /// The attributes that rules use: bound ones with their templates, and derived ones.
    fn attributes(&self) -> Value {
        let sources = self.catalog.sources.iter();
        let bound = sources.map(|source| (source.name.clone(), source.template.as_str().into()));
        let derived = self.settings.attributes.iter().map(|a| a.name.as_str());
        json!({
            "bound": bound.collect::<serde_json::Map<String, Value>>(),
            "derived": derived.collect::<Vec<_>>(),
        })
    }

    pub(crate) fn zone_of(&self, rule: &Bound) -> Option<&Zone<RawMem>> {
        self.zones.get(rule.zone)?.as_deref()
    }

    /// A rule's counts under the names of release 0.1.
    pub(crate) fn results(&self, rule: &Bound) -> [(&'static str, u64); STATS.len()] {
        let zone = self.zone_of(rule);
        STATS.map(|(stat, name)| (name, zone.map_or(0, |z| z.count(rule.index.into(), stat))))
    }

    /// The requests that a rule delayed, and those it would have in a dry run.
    pub(crate) fn delays(&self, rule: &Bound) -> [u64; 2] {
        let zone = self.zone_of(rule);
        zone.map_or([0; 2], |zone| zone.delays(rule.index.into()))
    }

    /// The status of the exact rules. `posted` is that part of the leader's gossip status, if there
    /// is one. Null if no rule asks an owner or shares its requests in flight.
    fn exact(&self, posted: Option<Value>) -> Value {
        let settings = &self.settings.exact;
        let lead = match self.lead() {
            Some(lead) if settings.is_asking() => lead,
            _ => return Value::Null,
        };
        // The wait for one owner at a round trip of zero. It is shown only until the leader has
        // posted a status.
        let timeout_ns = settings.timeout.for_claims(1, 0);
        // Without gossip there is no `posted`, so the status is read from the zone. While the
        // leader starts, the zone has none either, and an empty status stands in.
        let mut state = posted
            .or_else(|| Some(lead.posted(true).ok()?.get_mut("exact")?.take()))
            .unwrap_or_else(|| exact::json(&ExactStatus::default(), lead.waits(), timeout_ns));
        // Every worker counts how its waits ended, so these come from shared memory.
        state["decisions"] = exact::decisions(lead.waits());
        state
    }

    /// The status that the gossip worker published last, and which worker that is. Null when gossip
    /// is not configured.
    pub(crate) fn gossip(&self) -> Value {
        let Some(bind) = self.settings.gossip_bind() else {
            return Value::Null;
        };
        let lead = self.lead();
        let posted = lead.map_or(Err("there is no rule"), |zone| {
            zone.note_status_read(self.now_mono);
            zone.posted(true)
        });
        let mut state = posted.unwrap_or_else(|why| json!({ "state": why }));
        let (pid, takeovers) = lead.map(|zone| zone.leader()).unwrap_or_default();
        // A monotonic time means nothing to the reader, so the status's age replaces it.
        if let Some(taken_at) = state["taken_mono_ns"].as_u64().map(Monotonic::from_nanos) {
            state["age_ms"] = (self.now_mono.nanos_since(taken_at) / 1_000_000).into();
        }
        if let Value::Object(state) = &mut state {
            state.remove("taken_mono_ns");
        }
        state["bind"] = bind.to_string().into();
        state["cluster"] = self.settings.member.gossip.cluster().text().into();
        state["authenticated"] = self.settings.member.gossip.auth_key_file.is_some().into();
        state["leader_pid"] = pid.into();
        state["takeovers"] = takeovers.into();
        state
    }
}

/// A [`View`] with the gossip state of one moment.
pub(crate) struct Member<'a> {
    pub(crate) view: &'a View<'a>,
    /// Turns a request's values into counter keys, for the admin API's questions about one key.
    pub(crate) hasher: Option<&'a KeyHasher>,
    /// The uptime, reloads and samples. That memory exists only with metrics or the admin API.
    shared: Option<&'a Shared>,
    /// The leader's status, without the two parts that follow.
    gossip: Value,
    exact: Value,
    /// For each rule, the packed bound on how far the cluster can exceed its limit. They are in the
    /// order of `driver_index`.
    bounds: Value,
    /// The driver's index of each zone's first rule.
    offsets: Vec<usize>,
}

impl<'a> Member<'a> {
    /// Reads the gossip state. Only the admin API needs the `hasher`.
    pub(crate) fn new(
        view: &'a View<'a>,
        hasher: Option<&'a KeyHasher>,
        shared: Option<&'a Shared>,
    ) -> Self {
        let mut gossip = view.gossip();
        let [bounds, exact] = ["bounds", "exact"].map(|key| gossip.as_object_mut()?.remove(key));
        let mut offsets = Vec::new();
        let mut next = 0;
        for zone in &view.catalog.zones {
            offsets.push(next);
            next += zone.rules.len();
        }
        Self {
            view,
            hasher,
            shared,
            gossip,
            exact: view.exact(exact),
            bounds: bounds.unwrap_or_default(),
            offsets,
        }
    }

    /// The driver numbers the rules of all zones in a row. If the first zone has 3 rules, rule 1 of
    /// the second zone has the index 4.
    pub(crate) fn driver_index(&self, rule: &Bound) -> usize {
        self.offsets[rule.zone] + usize::from(rule.index)
    }

    /// The status fields that only nginx has.
    pub(crate) fn own_fields(&self, with_rules: bool) -> Value {
        let view = self.view;
        // `gabion_status` checks no token.
        let status_of = rule_statuses(self, Reader::Anonymous);
        let zones = view.catalog.zones.iter().zip(&view.zones);
        let zones = zones
            .filter(|(plan, _)| !plan.is_hidden())
            .map(|(plan, zone)| {
                let mut shown = json!({ "name": plan.name, "bytes": plan.bytes });
                if let Some(zone) = zone {
                    // The incarnation identifies one run of this member's counts, and the session
                    // numbers its drivers.
                    let kept = zone.kept();
                    shown["node"] = format!("{:016x}", kept.node).into();
                    shown["incarnation"] = format!("{:016x}", kept.incarnation).into();
                    shown["session"] = kept.session.into();
                    shown["clock_offset_ns"] = kept.offset_ns.into();
                    shown["table"] = status::tables([&zone.table_stats()]);
                }
                if with_rules {
                    shown["rules"] = plan
                        .rules
                        .iter()
                        .filter_map(|&index| Some(self.rule(index, status_of(index)?)))
                        .collect();
                }
                shown
            });
        json!({
            "module": { "version": env!("CARGO_PKG_VERSION"), "built_for": view.built_for },
            "pid": view.pid,
            "zones": zones.collect::<Value>(),
            "memory": view.memory(),
            "attributes": view.attributes(),
        })
    }

    /// A rule with the fields that `gabion_status` had in release 0.1, and gabiond's counts.
    /// `all` is the rule's status in the admin API.
    fn rule(&self, index: usize, mut all: Value) -> Value {
        let bound = &self.view.catalog.rules[index];
        let mut rule = json!({ "identity": all["short"], "capacity": all["capacity_keys"] });
        for key in RULE_FIELDS {
            rule[key] = all[key].take();
        }
        rule["local"] = self
            .view
            .settings
            .is_local(&bound.rule.name, bound.zone)
            .into();
        rule["mode"] = bound.rule.mode.word().into();
        rule["counts"] = Value::from_iter(self.view.results(bound));
        for key in ["allowed", "denied", "would_deny", "near_limit", "hits"] {
            rule["counts"][key] = all["counts"][key].take();
        }
        let [delayed, dry_run] = self.view.delays(bound);
        rule["counts"]["delayed"] = delayed.into();
        rule["counts"]["delayed_dry_run"] = dry_run.into();
        rule
    }
}

impl Instance for Member<'_> {
    fn rules(&self) -> &RuleTable {
        &self.view.catalog.table
    }

    fn events(&self) -> Option<&Events> {
        crate::memory::events::get()
    }

    fn last_match_s(&self, index: usize) -> Option<u64> {
        let rule = self.view.catalog.rules.get(index)?;
        self.view.zone_of(rule)?.last_match_s(rule.index.into())
    }

    fn rule_state(&self, index: usize) -> RuleState<'_> {
        let rule = &self.view.catalog.rules[index];
        let zone = self.view.zone_of(rule);
        let at = usize::from(rule.index);
        RuleState {
            table: zone.map(|zone| (&*zone.table, rule.index)),
            generation: zone.map_or(0, |zone| zone.reset_generation(at)),
            counts: zone.map(|zone| zone.rule_counts(at)).unwrap_or_default(),
            bound: unpacked(&self.bounds[self.driver_index(rule)]),
        }
    }

    // Cluster time, which the counters use.
    fn now(&self) -> ClusterTime {
        let mono = self.view.now_mono;
        match self.view.lead() {
            Some(zone) => zone.cluster_time(mono),
            // Without a zone there is no offset, and no counter to read at this time.
            None => ClusterTime::from_nanos(mono.as_nanos()),
        }
    }

    fn gossip_json(&self, _: &GossipStatus) -> Value {
        self.gossip.clone()
    }

    fn summary(&self) -> Summary {
        let view = self.view;
        // The first zone holds the status of the state file, if one is configured.
        let saving = view.settings.state_file().and(view.lead());
        let mut summary = Summary {
            uptime: self.shared.map(Shared::uptime).unwrap_or_default(),
            reloads: self.shared.map(Shared::reloads).unwrap_or_default(),
            notices: [&*view.settings.notices, &*view.catalog.notices].concat(),
            flags: view.flag_states(),
            state_file: saving
                .map(crate::leader::state::snapshot)
                .unwrap_or_default(),
            gossip: GossipStatus::read(&self.gossip),
            ..Summary::default()
        };
        if view.is_ready() {
            summary.state = State::Ready;
        }
        for (plan, zone) in view.catalog.zones.iter().zip(&view.zones) {
            let Some(zone) = zone else { continue };
            // Requests count from every zone, but a hidden zone's table is not listed.
            zone.add_to(&summary.tally);
            if plan.is_hidden() {
                continue;
            }
            summary
                .tables
                .push((Some(plan.name.clone()), zone.table_stats()));
        }
        summary
    }

    fn samples(&self) -> Option<&Samples> {
        self.shared.map(|shared| &shared.samples)
    }

    fn slots(&self) -> Option<Usage> {
        Some(Usage::of(self.view.settings.exact.slots.get()?))
    }

    fn exact(&self) -> &Value {
        &self.exact
    }
}
