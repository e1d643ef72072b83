//! Compares the thresholds that the receiver has got with those of the ideal limiter.

use std::collections::{BTreeMap, BTreeSet};

use gabion_testkit::Webhook;
use serde_json::Value;

use super::draw::CREDENTIAL;
use super::ideal::select::Check;
use super::ideal::{Ideal, Outcome, Verdict};
use super::reports::is_key_of;
use super::run::{Finding, about};
use super::scenario::{Request, Step};

/// The day on which a period starts or ends, numbered from 1970.
fn day_of(time: &Value) -> u64 {
    let date = time.as_str().unwrap().strip_suffix("T00:00:00Z").unwrap();
    let numbers = Vec::from_iter(date.split('-').map(|part| part.parse::<u64>().unwrap()));
    let [year, month, day] = numbers[..] else {
        panic!("{date} is no date");
    };
    // Right until 2100.
    let leap_days = (year - u64::from(month <= 2) - 1968) / 4;
    let lengths = [31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30];
    let earlier = (1..month).zip(lengths).map(|(_, length)| length);
    (year - 1970) * 365 + leap_days + earlier.sum::<u64>() + day - 1
}

/// An event's key, with the one credential that clients send in place of its mask.
fn unmasked(key: &Value) -> Value {
    let text = key.as_str().unwrap();
    assert!(!text.contains(CREDENTIAL), "{text} is not masked");
    let (text, _id) = text.split_once('#').unwrap_or((text, ""));
    text.replace("***", CREDENTIAL).into()
}

/// A share of its limit that a key may have reached on some day.
#[derive(Debug)]
struct Reached {
    check: Check,
    percent: u64,
    day: u64,
    /// Whether a request has certainly found it so.
    is_due: bool,
}

/// What the steps so far allow and require. spec: evt-2, evt-3
#[derive(Default)]
pub(super) struct Expected {
    reached: Vec<Reached>,
    /// Every check so far of a rule with `notify`.
    checks: Vec<Check>,
    /// By id.
    requests: BTreeMap<u64, Request>,
    /// The largest cost of a request so far.
    hits_max: u64,
    /// The steps that can have made a threshold new.
    renewals: usize,
}

impl Expected {
    /// Follows a step that the ideal limiter has just taken.
    pub(super) fn follow(&mut self, ideal: &Ideal, step: &Step, outcome: &Outcome) {
        let own = outcome.checks.iter();
        let own = Vec::from_iter(own.filter(|check| !check.rule.notify.is_empty()));
        self.checks.extend(own.iter().copied().cloned());
        match step {
            Step::Reset { .. } | Step::Reload { .. } => self.renewals += 1,
            // gabiond selects the rules that count a status anew, for the call that has it.
            Step::End { id, .. } => {
                let request = &self.requests[id];
                for rule in ideal.rules_at(request.at) {
                    if rule.charge.is_some() && !rule.notify.is_empty() {
                        let named = [rule.limiter().to_owned()];
                        self.checks
                            .extend(ideal.select(request, &rule.domain, Some(&named)));
                    }
                }
            }
            Step::Send { id, request } => {
                self.requests.insert(*id, request.clone());
                self.hits_max = self.hits_max.max(request.all_hits());
                for check in &own {
                    let least = certain_level(ideal, request, check, outcome);
                    self.note(ideal, check, least, true);
                }
            }
            _ => {}
        }
        // An operation can end a request, which is then charged.
        for check in self.checks.clone() {
            // A request that is refunded has raised the level first.
            let refunded = ideal.counter(&check).map_or(0, |own| own.refunded);
            let most = ideal.used(ideal.members[0], &check).most + refunded;
            let limit = check.limit.unwrap_or(0);
            let is_decided = own
                .iter()
                .any(|own| own.rule == check.rule && own.key == check.key);
            let may_be_denied = is_decided && most + self.hits_max > limit;
            self.note(
                ideal,
                &check,
                if may_be_denied { limit } else { most },
                false,
            );
        }
    }

    fn note(&mut self, ideal: &Ideal, check: &Check, used: u64, is_due: bool) {
        let (Some(limit @ 1..), true) = (check.limit, check.rule.counts()) else {
            return;
        };
        for share in &check.rule.notify {
            let percent: u64 = share.trim_end_matches('%').parse().unwrap();
            if used * 100 >= percent * limit {
                self.reached.push(Reached {
                    check: check.clone(),
                    percent,
                    day: ideal.today,
                    is_due,
                });
            }
        }
    }

    /// A rule that is renamed keeps its counters, and so does not report again.
    fn is_event_of(&self, event: &Value, reached: &Reached) -> bool {
        let check = &reached.check;
        let mut rules = self.checks.iter().map(|own| &own.rule);
        event["threshold"] == reached.percent
            && event["limit"].as_u64() == check.limit
            && event["dry_run"] == check.rule.is_dry_run()
            && is_key_of(check, &unmasked(&event["key"]))
            && (day_of(&event["period_start"])..day_of(&event["period_end"])).contains(&reached.day)
            && rules.any(|own| event["rule"] == *own.name && own.limiter() == check.rule.limiter())
    }

    pub(super) fn check(&self, webhook: &Webhook) -> Result<(), Finding> {
        let events = webhook.events("threshold_reached");
        for reached in self.reached.iter().filter(|own| own.is_due) {
            if !events.iter().any(|event| self.is_event_of(event, reached)) {
                return Err(about("events")(format!("no event for {reached:?}")));
            }
        }
        let mut ids = BTreeMap::<_, BTreeSet<_>>::new();
        for event in &events {
            let Some(at) = self
                .reached
                .iter()
                .position(|own| self.is_event_of(event, own))
            else {
                return Err(about("events")(format!("no key has reached {event}")));
            };
            let own = ids.entry(at).or_default();
            own.insert(event["id"].as_str());
            if own.len() > 1 + self.renewals {
                return Err(about("events")(format!("{event} has several ids: {own:?}")));
            }
        }
        Ok(())
    }
}

/// The hits that a new request has certainly found at its member: the limit, if that alone has
/// denied it. What reservations add to a count is no part of them, so those rules have none.
fn certain_level(ideal: &Ideal, request: &Request, check: &Check, outcome: &Outcome) -> u64 {
    let rule = &check.rule;
    let has_standing = ideal
        .counter(check)
        .is_some_and(|own| own.standing().is_some());
    let has_standing = has_standing || ideal.by_hand(request, check).is_some();
    if rule.reserve || has_standing || ideal.cut.is_some() {
        return 0;
    }
    match &outcome.verdict {
        Some(Verdict::Admitted) => ideal.used(request.at, check).least,
        Some(Verdict::Denied { by }) if by[..] == [rule.clone()] => {
            let limit = check.limit.filter(|limit| request.all_hits() <= *limit);
            limit.unwrap_or(0)
        }
        _ => 0,
    }
}
