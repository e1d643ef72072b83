//! Copies the member's main counters to Envoy's statistics once a second, so that requests pay
//! nothing for them. The member keeps totals, whereas Envoy's counters take increments.

use std::collections::HashMap;

use gabion::proxy::Member;
use gabion_pipeline::stats::Cause;

use crate::ffi::{HostFilter, Metric};

/// The most rules that get statistics of their own. Later rules count only in the totals.
const RULES_MAX: usize = 512;
/// The names of each rule's counters, in the order of the totals in `Stats::report`.
const OF_RULES: [&str; 4] = ["allowed", "denied", "dry_run_denied", "near_limit"];

/// The totals that Envoy has been given, by name and labels. They are kept with the member, because
/// Envoy replaces filters at each update, and a new filter must not add the totals again.
#[derive(Default)]
pub(crate) struct Reported(HashMap<Vec<String>, u64>);

/// The metrics of one filter.
pub(crate) struct Stats {
    requests: Metric,
    /// Requests that were admitted without being counted, by cause.
    fail_open: Metric,
    of_rules: [Metric; OF_RULES.len()],
    members: Metric,
    unreachable_peers: Metric,
}

impl Stats {
    pub(crate) fn define(host: &HostFilter<'_>, prefix: &str) -> Self {
        Stats {
            requests: host.counter(&format!("{prefix}_requests"), ["decision"]),
            fail_open: host.counter(&format!("{prefix}_fail_open"), ["cause"]),
            of_rules: OF_RULES
                .map(|name| host.counter(&format!("{prefix}_rule_{name}"), ["domain", "rule"])),
            members: host.gauge(&format!("{prefix}_members")),
            unreachable_peers: host.gauge(&format!("{prefix}_unreachable_peers")),
        }
    }

    /// Adds to Envoy's counters what the member has counted since `reported`, and sets the gauges.
    pub(crate) fn report(&self, host: &HostFilter<'_>, member: &Member, reported: &mut Reported) {
        // The map is rebuilt, which forgets the rules that are gone.
        let before = std::mem::take(&mut reported.0);
        let mut report = |metric, name: &str, labels: &[&str], total: u64| {
            let key = Vec::from_iter([name].iter().chain(labels).map(|part| part.to_string()));
            // A total that has fallen belongs to a rule that was removed and restored, and so
            // counts from zero again. All of that total is new.
            let known = before.get(&key).copied().filter(|known| *known <= total);
            host.add(metric, labels, total - known.unwrap_or(0));
            reported.0.insert(key, total);
        };
        let tally = &member.warnings().tally;
        report(self.requests, "requests", &["allowed"], tally.allowed.get());
        report(self.requests, "requests", &["denied"], tally.denied.get());
        for cause in Cause::ALL {
            let total = tally.of_cause(cause);
            // A cause gets its series only once it has occurred.
            if total > 0 {
                report(self.fail_open, "fail_open", &[cause.name()], total);
            }
        }
        member.each_rule(RULES_MAX, |domain, rule, counts| {
            let totals = [
                counts.allowed,
                counts.denied,
                counts.would_deny,
                counts.near_limit,
            ];
            for ((metric, name), total) in self.of_rules.into_iter().zip(OF_RULES).zip(totals) {
                report(metric, name, &[domain, rule], total);
            }
        });
        let (members, unreachable) = member.members();
        host.set(self.members, members);
        host.set(self.unreachable_peers, unreachable);
    }
}
