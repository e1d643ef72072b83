//! Shows lookups in the status and in metrics.

use std::fmt;
use std::time::SystemTime;

use gabion_driver::monotonic_ns;
use gabion_rule::internal::lists::followed;
use gabion_rule::{RuleError, RuleIdx, RuleTable};
use serde_json::{json, Value};

use crate::internal::masking::masked_message;
use crate::metrics::{label, Page};
use crate::runtime::Throttle;

/// The state of each lookup that follows a source. `gossip` is that of the status.
pub fn json(rules: &RuleTable, gossip: &Value) -> Value {
    let now_s = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |d| d.as_secs());
    let differences = gossip["lookup_differences"].as_array();
    let all = followed(rules.attributes().attributes()).map(|lookup| {
        let copy = lookup.list.snapshot();
        let status = lookup.list.status();
        let own = differences.into_iter().flatten();
        let own = own.filter(|difference| difference["lookup"] == lookup.name);
        json!({
            "name": lookup.name,
            "source": masked_message(&lookup.source.shown()),
            "loaded": copy.is_some(),
            "keys": copy.as_ref().map_or(0, |copy| copy.count()),
            "digest": copy.map(|copy| format!("{:016x}", copy.digest())),
            "age_s": status.confirmed_unix_s.map(|at_s| now_s.saturating_sub(at_s)),
            "error": status.error,
            "differs_at": own.map(|difference| difference["peer"].clone()).collect::<Value>(),
        })
    });
    all.collect()
}

/// The name and help of each gauge, and its value in an element of [`json`].
type Gauge = (&'static str, &'static str, fn(&Value) -> Option<u64>);

const GAUGES: [Gauge; 5] = [
    (
        "gabion_lookup_loaded",
        "1 if the lookup has a copy; without one its rules are skipped",
        |lookup| lookup["loaded"].as_bool().map(u64::from),
    ),
    (
        "gabion_lookup_keys",
        "Keys in the lookup's copy",
        |lookup| lookup["keys"].as_u64(),
    ),
    (
        "gabion_lookup_age_seconds",
        "Time since the lookup's source was last found good",
        |lookup| lookup["age_s"].as_u64(),
    ),
    (
        "gabion_lookup_failing",
        "1 if the last attempt to read the lookup's source failed",
        |lookup| Some(lookup["error"].is_string().into()),
    ),
    (
        "gabion_lookup_differing_peers",
        "Peers whose copy of the lookup has differed for some time",
        |lookup| Some(lookup["differs_at"].as_array()?.len() as u64),
    ),
];

/// Writes the families of the lookups in a result of [`json`], if there are any.
pub(crate) fn write_metrics(lookups: &Value, page: &mut Page<'_, '_>) -> fmt::Result {
    let lookups = lookups.as_array().map_or(&[][..], Vec::as_slice);
    if lookups.is_empty() {
        return Ok(());
    }
    for (name, help, value) in &GAUGES {
        let series = lookups.iter().filter_map(|lookup| {
            Some((
                [("lookup", label(lookup["name"].as_str()?))],
                value(lookup)?,
            ))
        });
        page.gauges(name, help, series)?;
    }
    Ok(())
}

/// Implements [`crate::pipeline::Rules::report_invalid_limit`].
#[cold]
pub fn report_invalid_limit(rules: &RuleTable, rule: RuleIdx, error: &RuleError) {
    static THROTTLE: Throttle = Throttle::new();
    let Some(rule) = rules.rule(rule) else {
        return;
    };
    if THROTTLE.pass(monotonic_ns()) {
        // The value may be a client's text.
        let error =
            masked_message(&error.to_string()).replace(crate::sampling::text::is_unprintable, "?");
        tracing::warn!(
            event = "invalid_limit",
            "rule {}: a request's limit_from is not a limit, so it was ignored: {error}",
            rule.name
        );
    }
}
