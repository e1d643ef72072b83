//! Records a denial among the denied keys and in the history, and the start of a ban as an event.

use gabion_pipeline::bans::BanState;
use gabion_pipeline::clients::Client;
use gabion_pipeline::{Finding, Rules};
use gabion_rule::denied::Scope;
use gabion_rule::{ClusterTime, Rule, RuleTable};
use gabion_support::throttle::Throttle;
use gabion_table::denied::DeniedKeys;

use crate::events::{self, Event, Events, Kind};
use crate::history::Occasion;
use crate::masking::Name;
use crate::overrides::override_unit_at;
use crate::seal::seal;

/// The `tracing` target under which this module was released, and by which users filter logs.
const TARGET: &str = "gabion::denied";

/// The most bytes that denied keys and bans take: first in their table, and second to replicate or
/// save them. Rules with `ban` need room for the bans as well.
pub fn memory_bound(rules: &RuleTable) -> (u64, u64) {
    const MIB: u64 = 1 << 20;
    if rules.any_bans() {
        (14 * MIB, 21 * MIB)
    } else {
        (5 * MIB, 5 * MIB)
    }
}

/// A denial, or one that a dry run reports.
pub(crate) struct Denial<'a> {
    /// The rule's verdict.
    pub(crate) finding: Finding<'a>,
    /// The client, if an operator's ban of its network caused the denial.
    pub(crate) banned_client: Option<Client>,
    /// Whether peers learn of it, which they do not for a rule that is local to this member.
    pub(crate) is_shared: bool,
    /// The time of the decision.
    pub(crate) now: ClusterTime,
}

impl Denial<'_> {
    /// Adds it to `keys`, and logs a ban that it starts. With `events`, the denial also enters the
    /// history, and a ban goes to the webhook as well as the log. `key_name` gives the key's text
    /// if that may be kept, and is called only while a table lacks the text, or for a new ban.
    #[inline(never)]
    pub(crate) fn record(
        &self,
        keys: &DeniedKeys,
        rules: &impl Rules,
        events: Option<&Events>,
        key_name: &dyn Fn() -> Option<Name>,
    ) {
        let check = self.finding.check;
        let table = rules.table();
        // The id by which all members know the rule's counters.
        let of_override = || Some(override_unit_at(table, check.rule)?.identity().short());
        let Some(name) = table.counter_name(check.rule).or_else(of_override) else {
            return;
        };
        // The scope includes the rule's reset generation, so entries from before a reset stay
        // apart. Dry runs and local rules have scopes of their own.
        let scope = Scope::new(name, rules.generation(check.rule));
        let seconds = table.ban_seconds(check.rule).unwrap_or(0);
        keys.record(
            (scope.with(check.is_dry_run(), self.is_shared), check.key),
            self.finding.charge.verdict.reading.limit,
            seconds,
            self.now.as_millis(),
            || seal(rules.hasher(), check.key, &key_name()?.text),
        );
        if let Some(events) = events {
            let occasion = Occasion {
                rules: table,
                rule: check.rule,
                key: check.key,
                now: self.now,
                name: key_name,
            };
            let network = self.banned_client.map(Client::network);
            events
                .history()
                .note_denial(occasion, self.finding, network);
        }
        // This request has started a ban, or would have if the table had had space (`Dropped`).
        if matches!(check.ban, BanState::Began | BanState::Dropped)
            && let Some(rule) = table.rule(check.rule)
        {
            if check.ban == BanState::Began {
                keys.count_ban(name);
            }
            self.report(rule, seconds, events, key_name);
        }
    }

    /// Emits the event of a ban that has begun, or warns that the table had no space for the ban.
    #[cold]
    fn report(
        &self,
        rule: &Rule,
        seconds: u32,
        events: Option<&Events>,
        key_name: &dyn Fn() -> Option<Name>,
    ) {
        static DROPPED: Throttle = Throttle::new();
        let check = self.finding.check;
        if check.ban == BanState::Dropped {
            if DROPPED.pass_by_cluster_time(self.now) {
                let text = "too many keys are banned, so this one is only limited; shorten ban";
                tracing::warn!(target: TARGET, event = "ban_dropped", rule = rule.name, "{text}");
            }
            return;
        }
        let (kind, message) = if check.is_dry_run() {
            (Kind::WouldBan, "would be banned")
        } else {
            (Kind::Banned, "banned")
        };
        let key = key_name().map(|name| name.shown(check.key, rule));
        // Members that begin the same ban before they hear of each other do so within moments. The
        // event's id has only the whole second, so their events mostly get the same id, and a
        // receiver can drop the repeats. spec: evt-5
        let second = self.now.as_secs();
        let time_ns = self.now.as_nanos();
        let event = Event::new(kind, message, time_ns, &check.key.to_bytes(), &[second])
            .about(&rule.domain, &rule.name, key.unwrap_or_default())
            .lasting(seconds, check.is_dry_run());
        match events {
            Some(events) => events.report_ban(event),
            None => events::emit(None, event),
        }
    }
}
