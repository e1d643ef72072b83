//! The console's verdict: what is wrong in the cluster, and what to do about it.
//!
//! Each peer reports what is wrong with its rules, reloads, lookups, state file, event delivery,
//! exact rules, clock and links, so the verdict covers every member.
//!
//! Members also report their [`totals`] of requests that were not counted and of counts that were
//! not shared. The console's script shows a total as a fault if it has risen in the last minute. It
//! does not compare totals across a restart of the member that answers.
//!
//! A rule's key has *stopped arriving* ([`silence`]) if 100 requests in a row have lacked it, over
//! at least 5 s. If more than a tenth as many lacked it before as had it, the key is optional. A
//! warning then takes ten minutes, and a run of such requests that is 1,000 times as long as usual.
//! A key from a lookup of networks is never reported, since clients that are not listed have none.
// defines: srv-7

mod silence;
pub(super) mod totals;

use std::collections::BTreeMap;

use gabion_driver::{Gap, GossipStatus};
use gabion_lists::{LookupStatus, WITHOUT_COPY};
use gabion_observe::events::{Events, Failure};
use gabion_observe::history::left_out;
use gabion_observe::unmatched::never_matched;
use gabion_pipeline::activity::UNMATCHED_MIN;
use gabion_rule::manual::Topic;
use gabion_rule::{Mode, queue};
use gabion_support::prose::{NAMES_SHOWN, listed};
use serde_json::{Value, json};

use crate::exact::{ExactReport, Exactness};
use crate::instance::{Instance, Limit, State, Summary};
use crate::keys::derived::is_for_listed_networks;
use crate::peers::concerns::ignored_client_address;
use crate::peers::counterparts::peers_with_other_rules;
use crate::peers::{Health, Replies, Report};
use crate::survey::{Survey, peers_with};

/// Clocks that differ by more put counts into the wrong windows.
const CLOCK_OFFSET_MAX_NS: u64 = 1_000_000_000;
/// A rule that had requests, and has had none for this long, is noted.
const IDLE_S: u64 = 600;

/// The messages of the verdict. An error means that some limit does not hold.
#[derive(Default)]
struct Findings {
    /// Problems that keep a limit from holding.
    errors: Vec<String>,
    /// Other problems that the operator should fix.
    warnings: Vec<String>,
    /// Observations that are often intended, such as a rule without traffic.
    notes: Vec<String>,
}

/// How many requests a rule has skipped for this reason, or `None` for an unknown reason.
///
/// `flag` means that the rule's feature flag was off, and `absent` that the request lacked a value
/// for the rule's key. `only_if` and `except_if` are the rule's conditions.
fn skipped(limit: &Limit<'_>, reason: &str) -> Option<u64> {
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
    /// Checks this member's rules, its last reload, its state file and the peers' clocks.
    fn of_member(&mut self, instance: &dyn Instance, summary: &Summary, gossip: &GossipStatus) {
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
        if let Some(fault) = summary.state_file.fault() {
            self.warnings.push(fault.to_string());
        }
        let mut enforced = instance.rules().rules().iter();
        if enforced.len() > 0 && enforced.all(|rule| rule.mode == Mode::Disabled) {
            let text = "every rule is disabled, so nothing is limited";
            self.warnings.push(text.to_owned());
        }
        if let Some(senders) = listed(&gossip.unlisted_senders) {
            self.warnings.push(format!(
                "gossip from {senders} is ignored, because the list of peers lacks that address; \
                 if it is a member, list it, or give all members a gossip key"
            ));
        }
        let peers = gossip.peers.iter().filter(|peer| {
            let offset_ns = peer.clock_offset_ns.unwrap_or(0);
            peer.up && offset_ns.unsigned_abs() > CLOCK_OFFSET_MAX_NS
        });
        if let Some(peers) = listed(peers.map(|peer| &peer.address)) {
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

    /// Warns if the policy names a receiver for events, and their delivery is failing.
    fn of_events(&mut self, instance: &dyn Instance) {
        let receiver = instance.rules().receiver();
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

    /// Runs the checks whose results a member both shows and reports to its peers.
    fn of_own(&mut self, instance: &dyn Instance, summary: &Summary, gossip: &GossipStatus) {
        self.of_member(instance, summary, gossip);
        self.of_lookups(&gabion_lists::statuses(instance.rules(), gossip));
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
    }

    /// Reports peers that are silent, outdated or configured differently.
    fn of_peers(&mut self, gossip: &GossipStatus, survey: &Survey, replies: &Replies<Report>) {
        // Only the gravest of these three is reported. `problem` is the gossip thread's own
        // diagnosis of what has kept limits from being shared for some time.
        let silent = peers_with(survey, Gap::NoAnswer).into_iter();
        if let Some(problem) = &gossip.problem {
            self.errors.push(problem.clone());
        } else if let Some(peers) = listed(silent.chain(replies.lacking(Gap::NoAnswer))) {
            self.warnings.push(format!(
                "there is no answer from {peers}; unless that is a restart, check the process and \
                 that UDP passes both ways"
            ));
        } else if gossip.is_configured && survey.peers == 0 {
            let text = "gossip has no peers, so this member counts alone; check the list of \
                        peers or discovery";
            self.warnings.push(text.to_owned());
        }
        // The counter secret keys the hash of every counter, so such a peer has other counters.
        if let Some(peers) = listed(peers_with(survey, Gap::OtherSecret)) {
            self.errors.push(format!(
                "limits are not shared with {peers}; give all members the same counter secret"
            ));
        }
        let rules = listed(gossip.differences.iter().map(|difference| &difference.rule));
        let peers = listed(gossip.differences.iter().map(|difference| &difference.peer));
        if let (Some(rules), Some(peers)) = (rules, peers) {
            self.warnings.push(format!(
                "the configuration differs at {peers}; give all members the same rules, and \
                 reload them. This member has {rules}"
            ));
        }
    }

    /// Reports the rules whose counters a peer lacks.
    ///
    /// Gossip identifies a rule only by a hash, so a rule with another window or key looks like a
    /// different rule. If the peer also has rules that this member lacks, it may have such a
    /// variant (`split`), which is a warning. Otherwise the peer just lacks the rule (`missing`),
    /// which is a note.
    fn of_unshared(&mut self, instance: &dyn Instance, gossip: &GossipStatus, survey: &Survey) {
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

    /// Reports the lookups of which a peer has no copy, or another copy than this member.
    fn of_peers_lookups(&mut self, lookups: &[LookupStatus], gossip: &GossipStatus) {
        let mut empty = Mismatches::default();
        for difference in &gossip.lookup_differences {
            // A lookup without a copy has the digest 0.
            if difference.peer_digest == "0".repeat(16) {
                empty.peers.push(difference.peer.clone());
                empty.names.push(&difference.lookup);
            }
        }
        if let Some((peers, names)) = empty.listed() {
            self.errors.push(format!(
                "there is no copy of lookup {names} at {peers}, so {WITHOUT_COPY} there; \
                 open that member's console"
            ));
        }
        for lookup in lookups {
            let LookupStatus { name, source, .. } = lookup;
            if let Some(peers) = listed(&lookup.differs_at) {
                self.warnings.push(format!(
                    "lookup {name} has other entries at {peers}; check that all members can read \
                     {source}, and get the same"
                ));
            }
        }
    }

    /// Reports this member's lookups that are missing, incomplete or stale.
    fn of_lookups(&mut self, lookups: &[LookupStatus]) {
        for lookup in lookups {
            let LookupStatus { name, source, .. } = lookup;
            let error = lookup.error.as_deref();
            for warning in &lookup.warnings {
                self.warnings.push(format!("lookup {name}: {warning}"));
            }
            if !lookup.loaded {
                self.errors.push(format!(
                    "lookup {name} has no copy, so {WITHOUT_COPY}; check its source: {}",
                    error.unwrap_or("it has not answered yet")
                ));
            } else if lookup.partial {
                self.errors.push(format!(
                    "lookup {name} has only the good rows of a faulty list; check its source: {}",
                    error.unwrap_or(source)
                ));
            } else if let Some(error) = error {
                let age = lookup
                    .age_s
                    .map_or(String::new(), |seconds| format!(" from {seconds} s ago"));
                self.warnings.push(format!(
                    "lookup {name} is stale, and its last good copy{age} is used; check its \
                     source: {error}"
                ));
            }
        }
    }

    /// Reports the rules that no request has matched yet, and guesses whether that is a mistake.
    ///
    /// A rule is left out if it is disabled, or if its flag has skipped requests. It is `keyless`
    /// if many requests lacked its key. It is `suspect` if many requests matched no rule at all,
    /// since those may have been meant for it. Otherwise it is just `waiting` for traffic.
    fn of_unmatched(&mut self, instance: &dyn Instance, summary: &Summary) {
        let now = instance.now();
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
        // Counts are replicated, so a rule with live keys is in use at another member.
        let unused = others
            .into_iter()
            .filter(|limit| limit.live_keys(now, 0) == 0);
        // If a rule's conditions have rejected requests, then requests do reach it, and its domain
        // is right.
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

    /// Warns of queues with `fair_by` whose waiting requests have no value for that attribute.
    fn of_queues(&mut self, instance: &dyn Instance) {
        let Some(events) = instance.events() else {
            return;
        };
        let rules = instance.rules();
        let unfair = queue::rules(rules)
            .filter_map(|(rule, _)| events.history().missing_tenants(rules, rule));
        self.warnings.extend(unfair.take(NAMES_SHOWN));
    }

    /// Warns if networks are banned or exempt, but requests lack the address to compare.
    fn of_clients(&mut self, instance: &dyn Instance) {
        let keys = Limit::all(instance).find_map(|limit| limit.denied_keys());
        let (Some(keys), Some(events)) = (keys, instance.events()) else {
            return;
        };
        let now_ms = instance.now().as_millis();
        // `missed` is set if no sampled request had a client's address. `ignored` is set if the
        // policy has a second way to find that address, which bans do not use.
        let missed = events.history().why_all_are_missed();
        let ignored = ignored_client_address(instance.rules());
        // Neither matters unless some network is banned or exempt at present.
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

    /// Notes the rules that have had no request lately. This is only a note, because a proxy that
    /// has stopped sending a rule's descriptor cannot be told from a lack of traffic.
    fn of_idle(&mut self, instance: &dyn Instance) {
        let now_s = instance.now().as_secs();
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

    /// Warns of rules that should be decided by one member for each key, but are not at present. A
    /// rule that is only `starting` is left out.
    fn of_exact(&mut self, instance: &dyn Instance) {
        let exact = ExactReport::of(instance);
        let inexact = Limit::all(instance).filter(|limit| {
            let reason = Exactness::of(instance.rules(), exact.as_ref(), limit.index)
                .filter(|rule| !rule.is_shared_with_local_peer())
                .and_then(|rule| rule.reason());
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

/// The verdict on the cluster, from this member's state and the peers' `replies`.
pub(super) fn findings(
    instance: &dyn Instance,
    summary: &Summary,
    gossip: &GossipStatus,
    survey: &Survey,
    replies: &Replies<Report>,
) -> Value {
    let mut all = Findings::default();
    all.of_state(summary.state);
    all.of_peers(gossip, survey, replies);
    all.of_own(instance, summary, gossip);
    all.of_reports(replies);
    all.of_unshared(instance, gossip, survey);
    all.of_peers_lookups(&gabion_lists::statuses(instance.rules(), gossip), gossip);
    all.of_idle(instance);
    all.notes.extend_from_slice(&summary.notices);
    json!({"errors": all.errors, "warnings": all.warnings, "notes": all.notes})
}

/// What this member reports to a peer whose console is open.
pub(crate) fn own(instance: &dyn Instance) -> Health {
    let summary = instance.summary();
    let gossip = &summary.gossip;
    let mut all = Findings::default();
    all.of_own(instance, &summary, gossip);
    // If this member cannot reach some peer, the asking member may still reach both. It would then
    // not notice the broken link by itself.
    all.warnings.extend(gossip.problem.clone());
    Health {
        errors: all.errors,
        warnings: all.warnings,
        totals: totals::own(instance, &summary, gossip),
    }
}
