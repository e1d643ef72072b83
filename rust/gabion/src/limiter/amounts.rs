//! Looks up the estimates and costs that a program gives by rule name, as in
//! `Limiter::reserve_each` and `Guard::settle_each`.

use gabion_driver::monotonic_now;
use gabion_rule::RuleTable;
use gabion_support::throttle::Throttle;

/// Rule names, each with a number of hits.
pub(super) type Amounts<'a> = &'a [(&'a str, u64)];

pub(super) fn of_rule(amounts: Amounts<'_>, rule: &str) -> Option<u64> {
    let found = amounts.iter().find(|(name, _)| *name == rule);
    found.map(|(_, hits)| *hits)
}

/// Warns of a name that no rule has. A misspelt name would otherwise be ignored silently, and its
/// rule would not be charged the amount that the program meant.
pub(super) fn warn_of_unknown(amounts: Amounts<'_>, rules: &RuleTable, domain: &str) {
    static THROTTLE: Throttle = Throttle::new();
    let mut names = amounts.iter().map(|(name, _)| *name);
    let Some(rule) = names.find(|name| rules.by_name(domain, name).is_none()) else {
        return;
    };
    if THROTTLE.pass(monotonic_now()) {
        let text = "an estimate or a cost was ignored because the policy has no such rule";
        tracing::warn!(event = "cost_invalid", rule, "{text}");
    }
}
