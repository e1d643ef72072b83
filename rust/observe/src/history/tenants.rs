//! Notices a queue whose `fair_by` has no value for any request, as when it is misspelt.
//!
//! Such a queue serves its waiters in one line, instead of in turns for each value. A rule is
//! reported as not fair if its first ten waiters at this member, or its last hundred, had no value.
//! The member then logs `queue_not_fair`, and the console warns until a waiter has a value.
// defines: que-15

use gabion_rule::queue::Tenant;
use gabion_rule::{RuleIdx, RuleTable};

use super::{History, rule_id};
use crate::sampling::text::fnv1a;

/// How many waiters in a row must lack a value. Fewer may all be anonymous by chance.
const WAITERS_MIN: u64 = 10;
/// The same for a queue whose waiters used to have values.
const WAITERS_MIN_AFTER_TENANTS: u64 = 100;

/// The id under which a queue's waiters are counted. It includes the attribute, so that the count
/// starts over if a reload changes `fair_by`. The lowest bit is set, since 0 marks an unused row.
fn queue_id(rules: &RuleTable, rule: RuleIdx, attribute: &str) -> u64 {
    fnv1a(rule_id(rules, rule), attribute.as_bytes()) | 1
}

impl History {
    fn waiters_min(&self, queue: u64) -> u64 {
        if self.rules.has_had_tenant(queue) {
            WAITERS_MIN_AFTER_TENANTS
        } else {
            WAITERS_MIN
        }
    }

    pub(super) fn note_tenant(&self, rules: &RuleTable, rule: RuleIdx, tenant: Tenant) {
        let Some(attribute) = rules.fair_by(rule) else {
            return;
        };
        let queue = queue_id(rules, rule, attribute);
        // Only the waiter that reaches the minimum logs, so the line appears once.
        if self.rules.add_waiter(queue, tenant != Tenant::NONE) != self.waiters_min(queue) {
            return;
        }
        if let Some(text) = self.missing_tenants(rules, rule) {
            tracing::warn!(event = "queue_not_fair", "{text}");
        }
    }

    /// The warning for a rule whose waiters all share one turn, if they do.
    pub fn missing_tenants(&self, rules: &RuleTable, rule: RuleIdx) -> Option<String> {
        let attribute = rules.fair_by(rule)?;
        let queue = queue_id(rules, rule, attribute);
        if self.rules.without_tenant(queue) < self.waiters_min(queue) {
            return None;
        }
        Some(format!(
            "the queue of rule {} is not fair, because its waiters have no value for fair_by; \
             check that name, and where its value comes from",
            rules.rule(rule)?.name
        ))
    }
}
