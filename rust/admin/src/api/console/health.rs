//! Answers "is it working?" with what is wrong, and what to do about it.

mod silence;
pub(super) mod totals;

use std::collections::BTreeMap;

use gabion_driver::internal::Gap;
use gabion_lists as lookups;
use gabion_lists::WITHOUT_COPY;
use gabion_observe::events::{Events, Failure};
use gabion_observe::history::left_out;
use gabion_observe::unmatched::never_matched;
use gabion_pipeline::activity::UNMATCHED_MIN;
use gabion_rule::manual::Topic;
use gabion_rule::receiver::Receiver;
use gabion_rule::{Mode, OverrideUnit, queue};
use gabion_support::prose::{NAMES_SHOWN, listed};
use gabion_table::Mem;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::api::concerns::ignored_client_address;
use crate::api::derived::is_for_listed_networks;
use crate::api::inquiry::{Replies, Report};
use crate::api::keys::peers_with;
use crate::exact::Exactness;
use crate::instance::{Instance, Limit, State, Summary};
use crate::survey::Survey;

/// Clocks that differ by more put counts into the wrong windows.
const CLOCK_OFFSET_MAX_NS: u64 = 1_000_000_000;
/// A rule that had requests, and has had none for this long, is noted.
const IDLE_S: u64 = 600;

/// What a member tells its peers of itself. spec: srv-7
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::api) struct Health {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    errors: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
    totals: BTreeMap<String, u64>,
}

impl Health {
    /// Drops the least finding, unless it is the only one. Returns whether it has.
    pub(in crate::api) fn shorten(&mut self) -> bool {
        if self.errors.len() + self.warnings.len() < 2 {
            return false;
        }
        self.warnings.pop().or_else(|| self.errors.pop()).is_some()
    }
}

/// What is wrong: errors mean that some limit does not hold.
#[derive(Default)]
struct Findings {
    errors: Vec<String>,
    warnings: Vec<String>,
    /// What is often meant.
    notes: Vec<String>,
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn texts<'v>(array: &'v Value, field: &'v str) -> impl Iterator<Item = &'v str> {
    items(array).filter_map(move |item| item[field].as_str())
}

/// The peers that have a rule which this member lacks, apart from limit overrides.
pub(in crate::api) fn peers_with_other_rules(gossip: &Value) -> Vec<&str> {
    let overrides = OverrideUnit::ALL.map(|unit| format!("{:016x}", unit.identity().short()));
    items(&gossip["peers"])
        .filter(|peer| peer["up"] == true)
        .filter(|peer| {
            let mut others = texts(&peer["rules_not_here"], "short");
            others.any(|short| !overrides.iter().any(|own| own == short))
        })
        .filter_map(|peer| peer["address"].as_str())
        .collect()
}

/// How many requests a rule has left out for this reason.
fn skipped(limit: &Limit<'_, impl Mem>, reason: &str) -> Option<u64> {
    left_out(&limit.state.counts, reason)
}

/// Some peers, and some rules or lookups that are amiss at them.
#[derive(Default)]
struct Mismatches<'a> {
    peers: Vec<String>,
    names: Vec<&'a str>,
}

impl Mismatches<'_> {
    /// The lists of peers and of names; `None` if either is empty.
    fn listed(self) -> Option<(String, String)> {
        Some((listed(self.peers)?, listed(self.names)?))
    }
}

impl Findings {
    fn of_member(&mut self, instance: &impl Instance, summary: &Summary) {
        if instance.rules().rules().is_empty() {
            let text = "there are no rules, so nothing is limited; add one to the configuration";
            self.errors.push(text.to_owned());
        }
        if let Some(refusal) = &summary.reloads.last_refusal {
            self.warnings.push(format!(
                "the last reload was refused, so the earlier configuration is still active; fix \
                 this and reload again: {refusal}"
            ));
        }
        if summary.state_file.is_failing() {
            let text = "the state file was rejected or cannot be saved, so a restart loses \
                        counts; search the log for state_";
            self.warnings.push(text.to_owned());
        }
        let mut enforced = instance.rules().rules().iter();
        if enforced.len() > 0 && enforced.all(|rule| rule.mode == Mode::Disabled) {
            let text = "every rule is disabled, so nothing is limited";
            self.warnings.push(text.to_owned());
        }
        let peers = items(&summary.gossip["peers"]).filter(|peer| {
            let offset_ns = peer["clock_offset_ns"].as_i64().unwrap_or(0);
            peer["up"] == true && offset_ns.unsigned_abs() > CLOCK_OFFSET_MAX_NS
        });
        if let Some(peers) = listed(peers.filter_map(|peer| peer["address"].as_str())) {
            self.warnings.push(format!(
                "the clock differs by more than a second at {peers}; check NTP"
            ));
        }
    }

    fn of_state(&mut self, state: State) {
        let state = match state {
            State::Starting => "this member is still starting, and may lack its peers' counts",
            State::Draining => "this member is stopping; open the console of another",
            State::Ready => return,
        };
        self.warnings.push(state.to_owned());
    }

    fn of_events(&mut self, instance: &impl Instance) {
        let receiver = Receiver::of(instance.rules().attributes().attributes());
        let failure = instance.events().and_then(Events::failure);
        let (Some(receiver), Some(failure)) = (receiver, failure) else {
            return;
        };
        let why = match failure {
            Failure::NoAnswer => "cannot be reached".to_owned(),
            Failure::Status(status) => format!("answers {status}"),
        };
        self.warnings.push(format!(
            "events are not delivered, because {} {why}; search the log for events_undelivered",
            receiver.origin()
        ));
    }

    /// What a member's console and those of its peers all show.
    fn of_own(&mut self, instance: &impl Instance, summary: &Summary) {
        self.of_member(instance, summary);
        self.of_lookups(&lookups::json(instance.rules(), &summary.gossip));
        self.of_unmatched(instance, summary);
        self.warnings
            .extend(silence::warnings(instance).take(NAMES_SHOWN));
        self.of_exact(instance);
        self.of_queues(instance);
        self.of_clients(instance);
        self.of_events(instance);
    }

    /// Adds what the peers say of themselves, each finding once.
    fn of_reports(&mut self, replies: &Replies<Report>) {
        let mut errors = BTreeMap::<_, Vec<_>>::new();
        let mut warnings = BTreeMap::<_, Vec<_>>::new();
        for (peer, report) in &replies.all {
            for text in &report.health.errors {
                errors.entry(text).or_default().push(peer);
            }
            for text in &report.health.warnings {
                warnings.entry(text).or_default().push(peer);
            }
        }
        for (own, of_peers) in [(&mut self.errors, errors), (&mut self.warnings, warnings)] {
            for (text, peers) in of_peers {
                let peers = listed(peers).unwrap_or_default();
                match own.iter_mut().find(|known| *known == text) {
                    Some(known) => *known += &format!(" (also at {peers})"),
                    None => own.push(format!("at {peers}, {text}")),
                }
            }
        }
        if let Some(peers) = listed(replies.lacking(Gap::EarlierRelease)) {
            self.warnings.push(format!(
                "the earlier release at {peers} cannot say whether its limits work, and ignores \
                 bans of networks; look at it yourself, or finish the upgrade"
            ));
        }
    }

    fn of_peers(&mut self, gossip: &Value, survey: &Survey, replies: &Replies<Report>) {
        let silent = peers_with(survey, Gap::NoAnswer).into_iter();
        if let Some(problem) = gossip["problem"].as_str() {
            self.errors.push(problem.to_owned());
        } else if let Some(peers) = listed(silent.chain(replies.lacking(Gap::NoAnswer))) {
            self.warnings.push(format!(
                "there is no answer from {peers}; unless that is a restart, check the process and \
                 that UDP passes both ways"
            ));
        } else if !gossip.is_null() && survey.peers == 0 {
            let text = "gossip has no peers, so this member counts alone; check the list of \
                        peers or discovery";
            self.warnings.push(text.to_owned());
        }
        if let Some(peers) = listed(peers_with(survey, Gap::OtherSecret)) {
            self.errors.push(format!(
                "limits are not shared with {peers}; give all members the same counter secret"
            ));
        }
        if let Some(peers) = listed(peers_with(survey, Gap::EarlierRelease)) {
            self.warnings.push(format!(
                "an earlier release runs at {peers}, and ignores bans and exemptions by hand; \
                 finish the upgrade"
            ));
        }
        let differences = &gossip["differences"];
        let rules = listed(texts(differences, "rule"));
        let peers = listed(texts(differences, "peer"));
        if let (Some(rules), Some(peers)) = (rules, peers) {
            self.warnings.push(format!(
                "the configuration differs at {peers}; give all members the same rules, and \
                 reload them. This member has {rules}"
            ));
        }
    }

    /// Peers tell each other no names, so a rule with another window or key looks like two rules.
    fn of_unshared(&mut self, instance: &impl Instance, gossip: &Value, survey: &Survey) {
        let with_others = peers_with_other_rules(gossip);
        let names = Limit::all(instance).filter(|limit| limit.rule.is_some());
        let names = BTreeMap::from_iter(names.map(|limit| (limit.counter_name, limit.name)));
        let mut split = Mismatches::default();
        let mut missing = Mismatches::default();
        for (peer, counters) in &survey.lacking {
            let Some(name) = names.get(counters) else {
                continue;
            };
            let peer = peer.to_string();
            let mismatches = if with_others.contains(&peer.as_str()) {
                &mut split
            } else {
                &mut missing
            };
            mismatches.peers.push(peer);
            mismatches.names.push(name);
        }
        if let Some((peers, rules)) = split.listed() {
            self.warnings.push(format!(
                "counts and bans of {rules} are not shared with {peers}, where the rules differ; \
                 if they should be, give each rule the same name, domain, key and window there"
            ));
        }
        if let Some((peers, rules)) = missing.listed() {
            self.notes
                .push(format!("there is no rule like {rules} at {peers}"));
        }
    }

    fn of_peers_lookups(&mut self, lookups: &Value, gossip: &Value) {
        let mut empty = Mismatches::default();
        for difference in items(&gossip["lookup_differences"]) {
            if difference["peer_digest"] == "0".repeat(16) {
                empty
                    .peers
                    .extend(difference["peer"].as_str().map(str::to_owned));
                empty.names.extend(difference["lookup"].as_str());
            }
        }
        if let Some((peers, names)) = empty.listed() {
            self.errors.push(format!(
                "there is no copy of lookup {names} at {peers}, so {WITHOUT_COPY} there; \
                 open that member's console"
            ));
        }
        for lookup in items(lookups) {
            let name = lookup["name"].as_str().unwrap_or_default();
            let source = lookup["source"].as_str().unwrap_or_default();
            if let Some(peers) = listed(items(&lookup["differs_at"]).filter_map(Value::as_str)) {
                self.warnings.push(format!(
                    "lookup {name} has other entries at {peers}; check that all members can read \
                     {source}, and get the same"
                ));
            }
        }
    }

    fn of_lookups(&mut self, lookups: &Value) {
        for lookup in items(lookups) {
            let name = lookup["name"].as_str().unwrap_or_default();
            let source = lookup["source"].as_str().unwrap_or_default();
            let error = lookup["error"].as_str();
            for warning in items(&lookup["warnings"]).filter_map(Value::as_str) {
                self.warnings.push(format!("lookup {name}: {warning}"));
            }
            if lookup["loaded"] != true {
                self.errors.push(format!(
                    "lookup {name} has no copy, so {WITHOUT_COPY}; check its source: {}",
                    error.unwrap_or("it has not answered yet")
                ));
            } else if lookup["partial"] == true {
                self.errors.push(format!(
                    "lookup {name} has only the good rows of a faulty list; check its source: {}",
                    error.unwrap_or(source)
                ));
            } else if let Some(error) = error {
                let age = lookup["age_s"].as_u64();
                let age = age.map_or(String::new(), |seconds| format!(" from {seconds} s ago"));
                self.warnings.push(format!(
                    "lookup {name} is stale, and its last good copy{age} is used; check its \
                     source: {error}"
                ));
            }
        }
    }

    fn of_unmatched<I: Instance>(&mut self, instance: &I, summary: &Summary) {
        let now_ns = instance.now_ns();
        let unmatched = Limit::all(instance).filter(|limit| {
            limit.rule.is_some_and(|rule| rule.mode != Mode::Disabled)
                && instance.last_match_s(limit.index).is_none()
                && skipped(limit, "flag") == Some(0)
        });
        let (keyless, others): (Vec<_>, Vec<_>) =
            unmatched.partition(|limit| skipped(limit, "absent") >= Some(UNMATCHED_MIN));
        let keyless = keyless.iter().filter_map(|limit| limit.rule);
        let keyless = keyless.filter(|rule| !is_for_listed_networks(instance.rules(), rule));
        self.warnings
            .extend(keyless.take(NAMES_SHOWN).map(never_matched));
        // A rule that only other members apply has their keys.
        let unused = others
            .into_iter()
            .filter(|limit| limit.live_keys(now_ns, 0) == 0);
        // A rule whose conditions have left requests out has its domain right.
        let (suspect, waiting): (Vec<_>, Vec<_>) = unused.partition(|limit| {
            summary.tally.unmatched.get() >= UNMATCHED_MIN
                && skipped(limit, "only_if") == Some(0)
                && skipped(limit, "except_if") == Some(0)
        });
        if let Some(rules) = listed(suspect.iter().map(|limit| &limit.name)) {
            self.warnings.push(format!(
                "some requests match no rule here, and none has matched {rules}; if they should, \
                 check the domain and the key"
            ));
        }
        if let Some(rules) = listed(waiting.iter().map(|limit| &limit.name)) {
            self.notes
                .push(format!("no request has matched {rules} at this member"));
        }
    }

    fn of_queues(&mut self, instance: &impl Instance) {
        let Some(events) = instance.events() else {
            return;
        };
        let rules = instance.rules();
        let unfair = queue::rules(rules)
            .filter_map(|(rule, _)| events.history().missing_tenants(rules, rule));
        self.warnings.extend(unfair.take(NAMES_SHOWN));
    }

    fn of_clients(&mut self, instance: &impl Instance) {
        let keys = Limit::all(instance).find_map(|limit| limit.denied_keys());
        let (Some(keys), Some(events)) = (keys, instance.events()) else {
            return;
        };
        let now_ms = instance.now_ns() / 1_000_000;
        let missed = events.history().why_all_are_missed();
        let ignored = ignored_client_address(instance.rules());
        let is_in_doubt = missed.is_some() || ignored.is_some();
        if !is_in_doubt || !keys.has_clients() || keys.all_manual(Topic::Client, now_ms).is_empty()
        {
            return;
        }
        self.warnings.extend(ignored);
        if let Some(why) = missed {
            let text = format!("bans and exemptions of networks have no effect, because {why}");
            self.warnings.push(text);
        }
    }

    /// A proxy that no longer sends a descriptor looks like one without such requests.
    fn of_idle(&mut self, instance: &impl Instance) {
        let now_s = instance.now_ns() / 1_000_000_000;
        let idle = Limit::all(instance).filter(|limit| {
            let last_match_s = instance.last_match_s(limit.index);
            limit.rule.is_some() && last_match_s.is_some_and(|last_s| last_s + IDLE_S < now_s)
        });
        if let Some(rules) = listed(idle.map(|limit| limit.name)) {
            self.notes.push(format!(
                "no request has matched {rules} at this member for more than ten minutes"
            ));
        }
    }

    fn of_exact(&mut self, instance: &impl Instance) {
        let inexact = Limit::all(instance).filter(|limit| {
            let reason = Exactness::of(instance, limit.index).and_then(|own| own.reason());
            reason.is_some_and(|reason| reason != "starting")
        });
        if let Some(rules) = listed(inexact.map(|limit| limit.name)) {
            self.warnings.push(format!(
                "pace: exact is not assured for {rules} at present; check that all members run, \
                 and have the same exact rules"
            ));
        }
    }
}

pub(super) fn findings(
    instance: &impl Instance,
    summary: &Summary,
    survey: &Survey,
    replies: &Replies<Report>,
) -> Value {
    let gossip = &summary.gossip;
    let mut all = Findings::default();
    all.of_state(summary.state);
    all.of_peers(gossip, survey, replies);
    all.of_own(instance, summary);
    all.of_reports(replies);
    all.of_unshared(instance, gossip, survey);
    all.of_peers_lookups(&lookups::json(instance.rules(), gossip), gossip);
    all.of_idle(instance);
    all.notes.extend_from_slice(&summary.notices);
    json!({"errors": all.errors, "warnings": all.warnings, "notes": all.notes})
}

pub(in crate::api) fn own(instance: &impl Instance) -> Health {
    let summary = instance.summary();
    let mut all = Findings::default();
    all.of_own(instance, &summary);
    // The asker may share its counts with both ends of a broken link.
    let problem = summary.gossip["problem"].as_str();
    all.warnings.extend(problem.map(str::to_owned));
    Health {
        errors: all.errors,
        warnings: all.warnings,
        totals: totals::own(instance, &summary),
    }
}
