//! Shows lookups in the status, and logs their invalid limits.

use std::time::SystemTime;

use gabion_driver::monotonic_ns;
use gabion_observe::masking::masked_message;
use gabion_rule::lists::followed;
use gabion_rule::{RuleError, RuleIdx, RuleTable};
use gabion_support::throttle::Throttle;
use serde_json::{Value, json};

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
            "partial": copy.as_ref().is_some_and(|copy| copy.is_partial()),
            "keys": copy.as_ref().map_or(0, |copy| copy.count()),
            "digest": copy.map(|copy| format!("{:016x}", copy.digest())),
            "age_s": status.confirmed_unix_s.map(|at_s| now_s.saturating_sub(at_s)),
            "error": status.error,
            "warnings": status.warnings,
            "differs_at": own.map(|difference| difference["peer"].clone()).collect::<Value>(),
        })
    });
    all.collect()
}

/// A warning for each lookup that does not have the present version of its source.
pub fn failures(rules: &RuleTable) -> Vec<String> {
    let mut all = Vec::new();
    for lookup in followed(rules.attributes().attributes()) {
        if let Some(error) = &lookup.list.status().error {
            all.push(format!(
                "warning: lookup {} is not current: {error}",
                lookup.name
            ));
        }
    }
    all
}

/// Implements [`gabion_pipeline::Rules::report_invalid_limit`].
#[cold]
pub fn report_invalid_limit(rules: &RuleTable, rule: RuleIdx, error: &RuleError) {
    static THROTTLE: Throttle = Throttle::new();
    let Some(rule) = rules.rule(rule) else {
        return;
    };
    if !THROTTLE.pass(monotonic_ns()) {
        return;
    }
    if *error == RuleError::LimitApproximated {
        tracing::warn!(
            event = "invalid_limit",
            "rule {}: a request's limit_from is too large or too small: {error}",
            rule.name
        );
    } else {
        // The value may be a client's text.
        let error = masked_message(&error.to_string())
            .replace(gabion_observe::sampling::text::is_unprintable, "?");
        tracing::warn!(
            event = "invalid_limit",
            "rule {}: a request's limit_from is not a limit, so it was ignored: {error}",
            rule.name
        );
    }
}
