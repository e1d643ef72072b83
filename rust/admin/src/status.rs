//! A limiter's state as JSON: the `/snapshot` page and its parts.
//!
//! The fields that the command-line client reads are built as the structs of `reply`, and merged
//! with plain JSON. A policy can have thousands of rules, so they are serialized one at a time. A
//! rule can name a client, so its description depends on the `Reader`.
//!
//! A rule has three hashes in its status. `identity` names its counters, `short` is the first 64
//! bits of that, and `digest` lets members compare their settings of the rule.

use std::collections::BTreeMap;

use gabion_driver::bound_json;
use gabion_lists as lookups;
use gabion_pipeline::stats::{Cause, LEFT_OUT, RuleCounts, Tally};
use gabion_rule::RuleIdx;
use gabion_table::TableStats;
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::{Value, json};

use crate::exact::{ExactReport, Exactness};
use crate::instance::{FlagState, Instance, Limit};
use crate::metrics::table_counters;
use crate::queues;
use crate::reader::Reader;
use crate::reply::{Bound, Counts, Decisions, RuleStatus, Status, merged};

/// A JSON array whose items are built one at a time, so that only its text is held in memory.
pub(crate) struct Streamed<I>(pub(crate) I);

impl<I: Iterator<Item = Value> + Clone> Serialize for Streamed<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.clone())
    }
}

/// One JSON object: the fields of `common`, those of `extra`, then `rules`.
struct Snapshot<R> {
    common: Value,
    extra: Value,
    rules: R,
}

impl<R: Serialize> Serialize for Snapshot<R> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        let objects = [self.common.as_object(), self.extra.as_object()];
        for (name, value) in objects.into_iter().flatten().flatten() {
            map.serialize_entry(name, value)?;
        }
        map.serialize_entry("rules", &self.rules)?;
        map.end()
    }
}

/// The whole state, plus the fields of the object `extra`. Rules are described as to a reader
/// without the token.
pub fn snapshot(instance: &dyn Instance, extra: Value) -> impl Serialize + '_ {
    snapshot_for(instance, extra, Reader::Anonymous)
}

pub(crate) fn snapshot_for(
    instance: &dyn Instance,
    extra: Value,
    reader: Reader,
) -> impl Serialize + '_ {
    let summary = instance.summary();
    let count = instance.rules().rules().len();
    // The indices after the last rule are the units of the limits that callers send with requests.
    let overrides = (count..).map_while(|index| Limit::at(instance, index));
    let overrides = overrides.map(|limit| {
        json!({
            "name": limit.name,
            "short": format!("{:016x}", limit.identity.short()),
            "capacity_keys": limit.capacity(),
            "counts": counts(limit.state.counts),
        })
    });
    let tally = &summary.tally;
    let status = Status {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        state: summary.state.word().to_owned(),
        uptime_ms: summary.uptime.as_millis().try_into().unwrap_or(u64::MAX),
        decisions: Decisions {
            allowed: tally.allowed.get(),
            denied: tally.denied.get(),
            descriptors: tally.descriptors.get(),
            unmatched_descriptors: tally.unmatched.get(),
        },
        fail_open: by_cause(tally),
    };
    let others = json!({
        // This is a string because JavaScript's numbers cannot hold it exactly.
        "cluster_time_ns": instance.now().as_nanos().to_string(),
        "config": {
            "rules": count,
            "rules_fingerprint": format!("{:016x}", instance.rules().fingerprint()),
            "notices": summary.notices,
            "reloads": summary.reloads,
        },
        "flags": summary.flags.iter().map(flag).collect::<Value>(),
        "overrides": (!instance.overrides().is_empty()).then(|| overrides.collect::<Value>()),
        "table": tables(summary.tables.iter().map(|(_, stats)| stats)),
        "lookups": lookups::json(instance.rules(), &summary.gossip),
        "gossip": instance.gossip_json(&summary.gossip),
        "exact": instance.exact(),
        "slots": instance.slots().map(|slots| slots.json()),
    });
    let exact = ExactReport::of(instance);
    let rules = Streamed(
        (0..count).filter_map(move |index| rule_for(instance, exact.as_ref(), index, reader)),
    );
    Snapshot {
        common: merged(status, others),
        extra,
        rules,
    }
}

/// One rule with its counts, masked as in [`snapshot`].
pub fn rule(instance: &dyn Instance, index: usize) -> Option<Value> {
    let exact = ExactReport::of(instance);
    rule_for(instance, exact.as_ref(), index, Reader::Anonymous)
}

/// The status of one rule as `reader` may see it. `exact` is the member's report, which callers
/// read once for all rules.
pub(crate) fn rule_for(
    instance: &dyn Instance,
    exact: Option<&ExactReport>,
    index: usize,
    reader: Reader,
) -> Option<Value> {
    let limit = Limit::at(instance, index)?;
    let rule = limit.rule?;
    let rules = instance.rules();
    let at = RuleIdx::try_from(index).ok()?;
    let window = rule.algorithm.window_ns().zip(rule.algorithm.bucket_ns());
    let (kind, window) = if rule.is_concurrency() {
        ("concurrency", None)
    } else if window.is_some() {
        ("window", window)
    } else {
        ("token_bucket", None)
    };
    // A rule without a meter only counts hits, so its requests in flight hold nothing.
    let slots = rules.meter(at).and_then(|_| instance.slots());
    let status = RuleStatus {
        name: rule.name.clone(),
        domain: rule.domain.clone(),
        rule: reader.description(rule),
        mode: rule.mode_word().to_owned(),
        counts: counts(limit.state.counts),
        over_admission: limit.state.bound.map(|bound| Bound {
            bound_hits: bound.bound_hits,
            held_back_hits: bound.held_back_hits,
            under_way_hits: bound.under_way_hits,
            unreachable_hits: bound.unreachable_hits,
            staleness_ns: bound.staleness_ns,
        }),
    };
    let others = json!({
        "limiter": reader.limiter(rule),
        "identity": format!("{:032x}", u128::from_be_bytes(limit.identity.0)),
        "short": format!("{:016x}", limit.identity.short()),
        "digest": format!("{:016x}", rules.digests()[index].0),
        "kind": kind,
        "limit": rule.full_limit(),
        "rate": (!rule.is_concurrency()).then(|| rule.rate_text()),
        "in_flight": slots.and_then(|slots| slots.of_rule(rules, at)),
        "queue": queues::State::of(instance, exact, &limit).map(|queue| queue.json()),
        "window_ms": window.map(|(ns, _)| ns / 1_000_000),
        // A window is counted in buckets of this length. They have nothing to do with token
        // buckets.
        "bucket_ms": window.map(|(_, ns)| ns / 1_000_000),
        "pace": rule.pace.word(),
        "exact": Exactness::of(rules, exact, index).map(|exact| exact.json()),
        "overdraft": rule.overdraft.is_stated(),
        "error_budget_ppm": rule.error_budget_ppm(),
        "capacity_keys": limit.capacity(),
        "last_match_unix_s": instance.last_match_s(index),
    });
    Some(merged(status, others))
}

/// How far the cluster may at present exceed a rule's limit; null while gossip reports no bound.
pub fn bound(instance: &dyn Instance, index: usize) -> Value {
    let bound = Limit::at(instance, index).and_then(|limit| limit.state.bound);
    bound.as_ref().map(bound_json).into()
}

/// One flag.
pub fn flag(flag: &FlagState) -> Value {
    json!({
        "name": flag.name,
        "value": flag.share().to_string(),
        "default": flag.default.to_string(),
        "set": flag.set.map(|share| share.to_string()),
        "by": flag.by,
    })
}

/// The requests that were let through because they could not be decided, by cause.
pub fn fail_open(tally: &Tally) -> Value {
    json!(by_cause(tally))
}

fn by_cause(tally: &Tally) -> BTreeMap<String, u64> {
    BTreeMap::from(Cause::ALL.map(|cause| (cause.name().to_owned(), tally.of_cause(cause))))
}

/// The summed statistics of some tables; null for none.
pub fn tables<'a>(all: impl IntoIterator<Item = &'a TableStats>) -> Value {
    let mut sums = Value::Null;
    for stats in all {
        let counters = table_counters(stats).map(|(name, _, count)| (name, count));
        let gauges = [("rows", stats.rows), ("live", stats.live)];
        for (name, count) in gauges.into_iter().chain(counters) {
            sums[name] = (sums[name].as_u64().unwrap_or(0) + count).into();
        }
    }
    sums
}

fn counts(counts: RuleCounts) -> Counts {
    let reasons = LEFT_OUT.into_iter().map(str::to_owned);
    Counts {
        allowed: counts.allowed,
        denied: counts.denied,
        would_deny: counts.would_deny,
        near_limit: counts.near_limit,
        hits: counts.hits,
        left_out: reasons.zip(counts.left_out).collect(),
    }
}

/// Returns a function that gives the status of the rule at an index, masked for `reader`.
///
/// The status is that of [`rule`]. The state of the rules with `pace: exact` has to
/// be parsed from JSON, so it is read once here, and not once for each rule.
pub fn rule_statuses(instance: &dyn Instance, reader: Reader) -> impl Fn(usize) -> Option<Value> {
    let exact = ExactReport::of(instance);
    move |index| rule_for(instance, exact.as_ref(), index, reader)
}
