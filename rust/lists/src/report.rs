//! Reports the state of lookups to operators, in the status, the metrics and warnings.

use std::time::SystemTime;

use gabion_driver::{GossipStatus, monotonic_now};
use gabion_observe::masking::masked_message;
use gabion_rule::lists::followed;
use gabion_rule::{RuleError, RuleIdx, RuleTable};
use gabion_support::throttle::Throttle;
use serde::Serialize;
use serde_json::{Value, json};

/// The state of one lookup that follows a file or a URL, as the status shows it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct LookupStatus {
    /// The lookup's name.
    pub name: String,
    /// Its file or URL, with credentials masked.
    pub source: String,
    /// Whether this member has a copy of the list.
    pub loaded: bool,
    /// Whether that copy has only the good rows of a faulty list.
    pub partial: bool,
    /// The number of keys in the copy.
    pub keys: u64,
    /// The digest of the copy, by which members compare their copies.
    pub digest: Option<String>,
    /// The time since the source was last found good.
    pub age_s: Option<u64>,
    /// Why the last attempt to read the source failed, if it did.
    pub error: Option<String>,
    /// Warnings about rows that may have been misread, and about suspicious changes.
    pub warnings: Vec<String>,
    /// The peers whose copies have differed for some time.
    pub differs_at: Vec<String>,
}

/// The state of each lookup that follows a source.
pub fn statuses(rules: &RuleTable, gossip: &GossipStatus) -> Vec<LookupStatus> {
    let now_s = SystemTime::UNIX_EPOCH
        .elapsed()
        .map_or(0, |time| time.as_secs());
    let all = followed(rules.attributes().attributes()).map(|lookup| {
        let copy = lookup.list.snapshot();
        let status = lookup.list.status();
        let differences = gossip.lookup_differences.iter();
        let differences = differences.filter(|difference| difference.lookup == lookup.name);
        LookupStatus {
            name: lookup.name.to_owned(),
            source: masked_message(&lookup.source.shown()),
            loaded: copy.is_some(),
            partial: copy.as_ref().is_some_and(|copy| copy.is_partial()),
            keys: copy.as_ref().map_or(0, |copy| copy.count()),
            digest: copy.map(|copy| format!("{:016x}", copy.digest())),
            age_s: status
                .confirmed_unix_s
                .map(|at_s| now_s.saturating_sub(at_s)),
            error: status.error.clone(),
            warnings: status.warnings.clone(),
            differs_at: differences
                .map(|difference| difference.peer.clone())
                .collect(),
        }
    });
    all.collect()
}

/// [`statuses`] as the `lookups` array of the status. `gossip` is the status's object of that name,
/// which says which peers have other copies.
pub fn json(rules: &RuleTable, gossip: &GossipStatus) -> Value {
    json!(statuses(rules, gossip))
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
///
/// Any request can cause this warning, so all rules share one throttle.
#[cold]
pub fn report_invalid_limit(rules: &RuleTable, rule: RuleIdx, error: &RuleError) {
    static THROTTLE: Throttle = Throttle::new();
    let Some(rule) = rules.rule(rule) else {
        return;
    };
    if !THROTTLE.pass(monotonic_now()) {
        return;
    }
    // The value may be a client's text.
    let why = masked_message(&error.to_string())
        .replace(gabion_observe::sampling::text::is_unprintable, "?");
    if error.setting().starts_with("window.") {
        tracing::warn!(
            event = "invalid_period",
            "rule {}: a request's date or zone is unreadable, so the rule's own applies: {why}",
            rule.name
        );
    } else if *error == RuleError::LimitApproximated {
        // Such a value is not ignored: the request gets the nearest limit that the rule can count.
        tracing::warn!(
            event = "invalid_limit",
            "rule {}: a request's limit_from is too large or too small: {error}",
            rule.name
        );
    } else {
        tracing::warn!(
            event = "invalid_limit",
            "rule {}: a request's limit_from is not a limit, so it was ignored: {why}",
            rule.name
        );
    }
}
