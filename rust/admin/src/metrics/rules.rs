//! Metrics per rule. A policy can have thousands of rules, so only the first rules have their own
//! series, and the rest are summed into one. Families of features that no rule uses are left out.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use gabion_driver::GossipStatus;
use gabion_observe::overrides::OVERRIDE_DOMAIN;
use gabion_pipeline::exact::Waited;
use gabion_pipeline::prices::Settlements;
use gabion_pipeline::stats::{LEFT_OUT, RuleCounts};
use gabion_rule::denied::Scope;
use gabion_rule::{CounterIdentity, Rate, Rule};

use super::queues::Queues;
use super::{OTHERS, Page, label, seconds};
use crate::exact::{ExactReport, Exactness};
use crate::instance::{Instance, Limit, override_name};
use crate::slots::{LEASE_RESULTS, Usage};

/// A counter's name, help text and accessor.
pub(crate) type RuleCounter = (&'static str, &'static str, fn(&RuleCounts) -> u64);

/// The counters of a rule's decisions.
#[rustfmt::skip]
pub(crate) const RULE_COUNTERS: [RuleCounter; 5] = [
    ("allowed", "Requests that the rule admitted", |c| c.allowed),
    ("denied", "Requests that the rule denied", |c| c.denied),
    ("near_limit", "Requests admitted with 80% or more of the limit used", |c| c.near_limit),
    ("dry_run_denied", "Requests that the rule would have denied if enforced", |c| c.would_deny),
    ("hits", "Hits that the rule counted", |c| c.hits),
];

/// The values of one rule, or of all that share a series.
#[derive(Default)]
pub(super) struct Series {
    domain: String,
    rule: String,
    counts: RuleCounts,
    /// The most keys that its rules can hold.
    capacity: u64,
    /// The keys with unexpired hits.
    live: u64,
    /// The most hits that the cluster may at present admit beyond one key's limit.
    bound_hits: u64,
    /// The age of the oldest hit that a reachable member may lack.
    staleness_ns: u64,
    /// Whether a rule can skip requests, so that `gabion_rule_left_out` is worth exporting.
    conditional: bool,
    /// Whether all its rules with `pace: exact` are exact at present; `None` if it has no such
    /// rule.
    is_exact: Option<bool>,
    /// The slots or reserved hits of its rules, if any holds them.
    in_flight: Option<u64>,
    /// Set if any of its rules has a queue.
    queues: Option<Queues>,
    /// Set if any of its rules reserves.
    settlements: Option<Settlements>,
    /// Set if any of its rules has `ban`.
    bans: Option<Bans>,
    /// Set only for a rule with its own series.
    settings: Option<Settings>,
}

#[derive(Clone, Copy, Default)]
struct Bans {
    /// The keys that are banned now.
    keys: u64,
    /// The bans that this member has started.
    started: u64,
}

/// A rule's configured values, which are exported so that alerts can compare figures with them.
#[derive(Clone, Copy)]
struct Settings {
    /// The hits in a window, or a bucket's burst.
    limit: u64,
    /// Under a window with tiers, the largest limit of any key. The over-admission bound is stated
    /// for a key with that limit.
    largest_limit: Option<u64>,
    /// The fraction of the limit by which members' counts may differ.
    error_budget: f64,
    /// `None` unless the rule is a token bucket.
    refill_per_second: Option<f64>,
}

impl Settings {
    /// `largest` is the largest limit of a key that gossip has seen, as the table counts it.
    fn of(rule: &Rule, largest: Option<u64>) -> Self {
        let Rate { hits, per_ns, .. } = rule.rate;
        let is_bucket = rule.algorithm.burst().is_some();
        // The bound of a bucket is for a key at the rule's own rate.
        let has_larger = rule.tiers.is_some() && !is_bucket;
        Settings {
            limit: rule.full_limit(),
            largest_limit: has_larger.then(|| rule.full_limit().max(largest.unwrap_or(0))),
            error_budget: f64::from(rule.error_budget_ppm()) / 1e6,
            refill_per_second: is_bucket.then(|| hits as f64 / seconds(per_ns.max(1))),
        }
    }
}

impl Series {
    fn named(domain: String, rule: String) -> Self {
        Self {
            domain,
            rule,
            ..Self::default()
        }
    }

    fn add_totals(&mut self, limit: &Limit<'_>) {
        let bound = limit.state.bound.unwrap_or_default();
        self.counts.add(limit.state.counts);
        self.capacity += limit.capacity();
        // The bound is per key and the staleness is an age, so a shared series takes the worst.
        self.bound_hits = self.bound_hits.max(bound.bound_hits);
        self.staleness_ns = self.staleness_ns.max(bound.staleness_ns);
    }

    fn labels(&self) -> [(&'static str, &str); 2] {
        [("domain", &self.domain), ("rule", &self.rule)]
    }

    /// Adds a rule's reservations and its queue.
    fn add_flights(
        &mut self,
        instance: &dyn Instance,
        exact: Option<&ExactReport>,
        limit: &Limit<'_>,
    ) {
        if let Some(own) = crate::instance::settlements(instance, limit) {
            let sum = self.settlements.get_or_insert_default();
            sum.by_cost += own.by_cost;
            sum.by_estimate += own.by_estimate;
        }
        if let Some(queue) = crate::queues::State::of(instance, exact, limit) {
            self.queues.get_or_insert_default().add(&queue);
        }
    }
}

/// Reads every rule into its series. The first `series_max` rules have their own series, unless
/// their labels are taken. So does each unit of the limits that callers send with requests.
///
/// `table_rows` is the size of the counter table, which caps the capacity of the shared series.
///
/// A series is `conditional` if a rule can skip requests: it reads attributes that may be absent,
/// has conditions, a flag or tiers (is not *plain*), or may be overridden by a rule with `replaces`
/// or `last` (`any_aside`). So is any series whose rule has skipped a request.
pub(super) fn gather(
    instance: &dyn Instance,
    slots: Option<&Usage>,
    gossip: &GossipStatus,
    exact: Option<&ExactReport>,
    series_max: usize,
    table_rows: u64,
) -> Vec<Series> {
    let rules = instance.rules();
    let now = instance.now();
    let rows_max = Limit::scan_budget(Limit::all(instance), now);
    // Prometheus rejects a page that repeats a set of labels.
    let mut taken = BTreeSet::from([(OTHERS.to_owned(), OTHERS.to_owned())]);
    let units = instance.overrides().iter();
    taken.extend(units.map(|unit| (OVERRIDE_DOMAIN.to_owned(), override_name(*unit))));
    let mut all = Vec::new();
    let mut shared = None;
    // Counting banned keys takes a scan, so it is done at most once, and only if a rule can ban.
    let banned = OnceCell::new();
    for (limit, index) in Limit::all(instance).zip(0..=u16::MAX) {
        let domain = label(limit.domain);
        let name = label(&limit.name);
        let next = all.len();
        let has_own_series = if limit.rule.is_none() {
            true
        } else if next < series_max {
            taken.insert((domain.clone(), name.clone()))
        } else {
            false
        };
        let series = if has_own_series {
            all.push(Series::named(domain, name));
            let largest = largest_limit(gossip, limit.identity);
            all[next].settings = limit.rule.map(|rule| Settings::of(rule, largest));
            &mut all[next]
        } else {
            shared.get_or_insert_with(|| Series::named(OTHERS.to_owned(), OTHERS.to_owned()))
        };
        series.add_totals(&limit);
        series.live += limit.live_keys(now, rows_max);
        let exactness = Exactness::of(rules, exact, limit.index);
        if let Some(exact) = exactness.filter(|exact| !exact.is_shared_with_local_peer()) {
            series.is_exact = Some(series.is_exact != Some(false) && exact.reason().is_none());
        }
        if let Some(held) = slots.and_then(|slots| slots.of_rule(rules, index)) {
            *series.in_flight.get_or_insert(0) += held;
        }
        series.add_flights(instance, exact, &limit);
        if limit.may_ban(rules)
            && let Some(keys) = limit.denied_keys()
        {
            let bans = series.bans.get_or_insert_default();
            let banned = banned.get_or_init(|| banned_by_scope(instance));
            bans.keys += banned.get(&limit.scope()).unwrap_or(&0);
            bans.started += keys.bans_started(limit.counter_name);
        }
        series.conditional |= limit.rule.is_some_and(|rule| {
            rule.matching == gabion_rule::Matching::Request
                || !rules.is_plain(index)
                || rules.any_aside()
                || limit.state.counts.left_out != [0; LEFT_OUT.len()]
        });
    }
    if let Some(mut shared) = shared {
        // Rules draw on one pool, so their capacities overlap.
        shared.capacity = shared.capacity.min(table_rows);
        all.push(shared);
    }
    all
}

/// Writes the families that every policy has. `rules` is the number of configured rules.
pub(super) fn write(all: &[Series], rules: usize, page: &mut Page<'_, '_>) -> fmt::Result {
    let settings = all.iter().filter_map(|s| Some((s.labels(), s.settings?)));
    page.gauge(
        "gabion_rules",
        "Rules in the active configuration",
        rules as u64,
    )?;
    page.gauge(
        "gabion_rules_sharing_a_series",
        "Rules that are summed into the series (others)",
        (rules - settings.clone().count()) as u64,
    )?;
    for (name, help, value) in RULE_COUNTERS {
        let series = all.iter().map(|s| (s.labels(), value(&s.counts)));
        page.counters(&format!("gabion_rule_{name}"), help, series)?;
    }
    let skipped = all.iter().filter(|s| s.conditional).flat_map(|series| {
        let [domain, rule] = series.labels();
        let labels = LEFT_OUT.map(|why| [domain, rule, ("why", why)]);
        labels.into_iter().zip(series.counts.left_out)
    });
    page.counters(
        "gabion_rule_left_out",
        "Requests that the rule skipped",
        skipped,
    )?;
    page.gauges(
        "gabion_rule_capacity_keys",
        "Keys that the rule can hold; do not sum, because rules share one table",
        all.iter().map(|s| (s.labels(), s.capacity)),
    )?;
    page.gauges(
        "gabion_rule_live_keys",
        "Keys with unexpired hits; estimated when the table is large",
        all.iter().map(|s| (s.labels(), s.live)),
    )?;
    page.gauges(
        "gabion_rule_over_admission_bound_hits",
        "Hits that the cluster may currently admit beyond one key's limit",
        all.iter().map(|s| (s.labels(), s.bound_hits)),
    )?;
    page.gauges(
        "gabion_rule_staleness_seconds",
        "Age of the oldest hit that a reachable member may lack",
        all.iter().map(|s| (s.labels(), seconds(s.staleness_ns))),
    )?;
    page.gauges(
        "gabion_rule_limit_hits",
        "The rule's limit per window, or the burst of its token bucket",
        settings.clone().map(|(labels, rule)| (labels, rule.limit)),
    )?;
    page.gauges(
        "gabion_rule_largest_limit_hits",
        "With tiers or limit_from, the largest limit in use; the bound refers to it",
        (settings.clone()).filter_map(|(labels, rule)| Some((labels, rule.largest_limit?))),
    )?;
    page.gauges(
        "gabion_rule_error_budget_ratio",
        "Fraction of the limit by which members' counts may differ",
        settings
            .clone()
            .map(|(labels, rule)| (labels, rule.error_budget)),
    )?;
    page.gauges(
        "gabion_rule_refill_hits_per_second",
        "Refill rate of the rule's token bucket",
        settings.filter_map(|(labels, rule)| Some((labels, rule.refill_per_second?))),
    )
}

/// Writes the families of slots and reservations.
pub(super) fn write_slots(all: &[Series], slots: &Usage, page: &mut Page<'_, '_>) -> fmt::Result {
    let rules = all.iter().filter_map(|s| Some((s.labels(), s.in_flight?)));
    let help = "Slots, or reserved hits, that this member's requests hold";
    page.gauges("gabion_rule_in_flight", help, rules)?;
    let help = "Keys that can hold slots at one time";
    page.gauge("gabion_slots_capacity_keys", help, slots.table.capacity())?;
    let Some(ended) = slots.leases else {
        return Ok(());
    };
    let results = LEASE_RESULTS
        .map(|name| [("result", name)])
        .into_iter()
        .zip(ended);
    let help = "Slots that ended, and releases of an unknown slot; gabiond only";
    page.counters("gabion_slot_ends", help, results)
}

/// Writes nothing unless a rule reserves.
pub(super) fn write_settlements(all: &[Series], page: &mut Page<'_, '_>) -> fmt::Result {
    let mut values = Vec::new();
    for series in all {
        if let Some(own) = series.settlements {
            let [domain, rule] = series.labels();
            values.push(([domain, rule, ("by", "cost")], own.by_cost));
            values.push(([domain, rule, ("by", "estimate")], own.by_estimate));
        }
    }
    if values.is_empty() {
        return Ok(());
    }
    let help = "Reservations that were charged, by their real cost or by their estimate";
    page.counters("gabion_rule_settled", help, values)
}

/// The series that have a queue, with their labels.
pub(super) fn queues(all: &[Series]) -> Vec<([(&'static str, &str); 2], &Queues)> {
    let all = all.iter();
    Vec::from_iter(all.filter_map(|s| Some((s.labels(), s.queues.as_ref()?))))
}

/// Writes the families of `ban`, if any rule has it.
pub(super) fn write_bans(all: &[Series], dropped: u64, page: &mut Page<'_, '_>) -> fmt::Result {
    let rules = all.iter().filter_map(|s| Some((s.labels(), s.bans?)));
    if rules.clone().next().is_none() {
        return Ok(());
    }
    let help = "Keys that are banned in the cluster; do not sum over members";
    let keys = rules.clone().map(|(labels, bans)| (labels, bans.keys));
    page.gauges("gabion_rule_banned_keys", help, keys)?;
    let started = rules.map(|(labels, bans)| (labels, bans.started));
    page.counters("gabion_rule_bans", "Bans that this member started", started)?;
    let help = "Bans that were not stored because too many keys are banned";
    page.counter("gabion_bans_dropped", help, dropped)
}

/// Writes the families of `pace: exact`, under which the one member that owns a key decides its
/// requests. They are left out unless a rule or the report `exact` shows that owners are in use.
pub(super) fn write_exact(
    all: &[Series],
    exact: Option<&ExactReport>,
    page: &mut Page<'_, '_>,
) -> fmt::Result {
    let rules = all
        .iter()
        .filter_map(|s| Some((s.labels(), u64::from(s.is_exact?))));
    if rules.clone().next().is_some() {
        let help = "1 while the rule is exact; the status JSON gives the reason for a 0";
        page.gauges("gabion_rule_exact", help, rules)?;
    } else if exact.is_none() {
        return Ok(());
    }
    let results = Waited::ALL.map(|(_, name)| {
        let count = exact.map_or(0, |exact| exact.decisions.get(name));
        ([("result", name)], count)
    });
    let help =
        "Requests sent to an owner; results other than granted and denied were decided locally";
    page.counters("gabion_exact_decisions", help, results)?;
    let timeouts = exact.map_or(0, |exact| exact.peer_timeouts);
    let help = "Times that a peer fell silent, so that its keys may have had two owners";
    page.counter("gabion_exact_peer_timeouts", help, timeouts)?;
    let owners = exact.map_or(1, |exact| exact.owners.len()) as u64;
    page.gauge("gabion_exact_owners", "Members that own keys", owners)?;
    let timeout = exact.map_or(0, |exact| exact.timeout_ms) as f64 / 1e3;
    let help = "How long a request now waits for one owner";
    page.gauge("gabion_exact_timeout_seconds", help, timeout)
}

/// Counts the keys that rules have banned. This scans the table of denied keys.
fn banned_by_scope(instance: &dyn Instance) -> BTreeMap<Scope, u64> {
    let now_ms = instance.now().as_millis();
    let mut counts = BTreeMap::new();
    if let Some(keys) = Limit::all(instance).find_map(|limit| limit.denied_keys()) {
        for entry in keys.entries(now_ms) {
            *counts.entry(entry.own.scope.base()).or_default() +=
                u64::from(entry.banned_for_ms(now_ms).is_some());
        }
    }
    counts
}

/// The largest limit under which any member has charged a key of a rule.
fn largest_limit(gossip: &GossipStatus, identity: CounterIdentity) -> Option<u64> {
    let all = gossip.largest_limits.as_ref()?;
    all.get(&format!("{:016x}", identity.short())).copied()
}
