//! Draws a rule out of all its options, the fields of its descriptors, and derived attributes.

use std::collections::BTreeSet;

use serde_json::json;

use super::Dice;
use crate::drawn::policy::{Alternative, Charge, Entry, Mode, Policy, Price, Rule, Term, Tiers};
use crate::drawn::policy::{EDGE, FLAG, SITE};

const RATES: [&str; 4] = ["3r/d", "6r/d", "9r/w", "9r/10d"];

/// Something that a rule can have, under its name in a policy file.
pub(in crate::drawn) struct Feature {
    pub(in crate::drawn) name: &'static str,
    /// The rule must also have one of these.
    needs: &'static [&'static str],
    add: fn(&mut Rule, &mut Draw<'_>),
}

struct Draw<'a> {
    dice: &'a mut Dice,
    /// The rules so far.
    policy: &'a Policy,
}

const fn feature(
    name: &'static str,
    needs: &'static [&'static str],
    add: fn(&mut Rule, &mut Draw<'_>),
) -> Feature {
    Feature { name, needs, add }
}

/// In the order in which they are added to a rule.
#[rustfmt::skip]
pub(in crate::drawn) static FEATURES: &[Feature] = &[
    feature("match", &[], matching),
    feature("limiter", &[], |r, _| r.limiter = Some(format!("{}_set", r.name))),
    feature("concurrency", &[], |r, d| r.concurrency = Some(1 + d.dice.below(2))),
    feature("rate", &[], |r, d| r.rate = Some(d.dice.pick(&RATES).into())),
    feature("window", &["rate"], window),
    feature("bucket", &["window"], bucket),
    feature("sliding", &["bucket"],
        |r, d| r.sliding = Some(d.dice.pick(&["live", "strict", "weighted"]).into())),
    feature("burst", &["rate"], burst),
    feature("delay", &["burst"], delay),
    feature("queue", &["concurrency", "rate"], |r, d| r.queue = Some(d.dice.pick(&[1, 2, 3]))),
    feature("queue_timeout", &["queue"], |r, _| r.queue_timeout = Some("1h".into())),
    feature("reserve", &["rate"], reserve),
    feature("estimate", &["reserve"], |r, d| r.estimate = Some(price_on_arrival(d))),
    feature("cost", &["rate"], cost),
    feature("expiry", &["concurrency", "reserve"], |r, _| r.expiry = Some("1h".into())),
    feature("overdraft", &["rate"], |r, _| r.overdraft = true),
    feature("charge", &["rate"], charge),
    feature("ban", &[], |r, d| r.ban = Some(d.dice.pick(&[Term::Hour, Term::Month]))),
    feature("ban_after", &["ban"], |r, d| r.ban_after = Some(2 + d.dice.below(2))),
    feature("notify", &["rate"], |r, _| r.notify = ["20%", "60%", "100%"].map(Into::into).into()),
    feature("cardinality", &["rate"], |r, _| r.cardinality = Some(1_000)),
    feature("pace", &[], pace),
    feature("error_budget", &[],
        |r, d| r.error_budget = Some(d.dice.pick(&["0%", "50%"]).into())),
    feature("if_flag", &[], |r, _| r.if_flag = Some(FLAG.into())),
    feature("unless_flag", &[], |r, _| r.unless_flag = Some(FLAG.into())),
    feature("last", &[], |r, _| r.last = true),
    feature("replaces", &[], replaces),
    feature("only_if", &[], |r, d| r.only_if = alternatives(r, d, 2)),
    feature("except_if", &[], |r, d| r.except_if = alternatives(r, d, 1)),
    feature("tiers", &[], tiers),
    feature("limit_from", &["lookup"], |r, _| r.limit_from = Some("quota".into())),
    feature("lookup", &[], lookup),
    feature("client_address", &[], |r, d| add_key(r, d, "client")),
    feature("capture", &[], |r, d| add_key(r, d, "project")),
    feature("value", &["capture"], |r, _| project(r).value = Some("p*".into())),
    feature("shared", &["value"], |r, _| project(r).shared = true),
    feature("fallback", &["capture"], |r, _| project(r).fallback = Some("other".into())),
    feature("known", &["fallback"], |r, _| project(r).known = vec!["p1".into()]),
    feature("queue_fair_by", &["queue"], fair_by),
    feature("metric_values", &[], metric_values),
    feature("log", &[], |r, _| r.log = Some(json!({"message": "over", "fields": ["user"]}))),
    feature("raw_body", &[], |r, _| r.raw_body = Some(format!("denied by {}", r.name))),
    feature("raw_body_type", &["raw_body"], |r, _| r.raw_body_type = Some("text/x-denial".into())),
    feature("raw_headers", &[],
        |r, _| r.raw_headers = Some([("x-denied-by".into(), r.name.clone())].into())),
    feature("mode", &[], mode),
];

/// Features that one rule cannot have together.
const EXCLUSIONS: &[(&str, &[&str])] = &[
    ("concurrency", &["rate"]),
    ("burst", &["window", "notify"]),
    ("delay", &["tiers", "limit_from", "reserve", "charge"]),
    ("overdraft", &["reserve", "charge"]),
    ("queue", &["delay", "overdraft"]),
    ("queue_fair_by", &["match"]),
    ("estimate", &["match"]),
    ("cost", &["match", "delay"]),
    ("if_flag", &["unless_flag"]),
    ("value", &["fallback"]),
    ("match", &["charge", "lookup", "client_address", "capture"]),
];

fn matching(rule: &mut Rule, draw: &mut Draw<'_>) {
    rule.domain = SITE.into();
    // Of several, only the first would apply.
    let has_path = draw.policy.rules.iter().any(|own| own.matching == "path");
    let is_path = !has_path && draw.dice.one_in(3);
    rule.matching = if is_path { "path" } else { "all" }.into();
}

fn window(rule: &mut Rule, draw: &mut Draw<'_>) {
    let (rate, window) = draw
        .dice
        .pick(&[("2r/d", "2d"), ("7r/mo", "calendar_month")]);
    rule.rate = Some(rate.into());
    rule.window = Some(window.into());
}

fn bucket(rule: &mut Rule, _: &mut Draw<'_>) {
    rule.rate = Some("3r/d".into());
    rule.window = Some("2d".into());
    rule.bucket = Some("1d".into());
}

fn burst(rule: &mut Rule, _: &mut Draw<'_>) {
    rule.burst = Some(rule.number());
    rule.rate = Some(format!("{}r/y", rule.number()));
}

fn delay(rule: &mut Rule, _: &mut Draw<'_>) {
    rule.rate = Some("2r/s".into());
    rule.burst = Some(1_000);
    rule.delay = Some(0);
}

fn reserve(rule: &mut Rule, _: &mut Draw<'_>) {
    rule.reserve = true;
    // Requests wait only where reservations fill the limit.
    if rule.queue.is_none() {
        rule.set_number(3 * rule.number());
    }
}

fn weighted(attribute: &str, draw: &mut Draw<'_>) -> Price {
    let weight = draw.dice.pick(&["1", "weight", "by_path"]);
    Price::Sum([(attribute.into(), weight.into())].into())
}

fn price_on_arrival(draw: &mut Draw<'_>) -> Price {
    if draw.dice.one_in(4) {
        return Price::Fixed(1);
    }
    weighted("size", draw)
}

fn cost(rule: &mut Rule, draw: &mut Draw<'_>) {
    rule.cost = Some(if rule.reserve {
        weighted("used", draw)
    } else {
        price_on_arrival(draw)
    });
}

fn charge(rule: &mut Rule, draw: &mut Draw<'_>) {
    rule.charge = Some(Charge {
        after: "response".into(),
        status: draw.dice.pick(&[vec![401], vec![200], vec![200, 500]]),
    });
}

fn pace(rule: &mut Rule, _: &mut Draw<'_>) {
    rule.pace = Some("exact".into());
}

fn replaces(rule: &mut Rule, draw: &mut Draw<'_>) {
    let others = draw.policy.rules.iter();
    let others = Vec::from_iter(others.filter(|own| own.domain == rule.domain));
    rule.replaces = Vec::from_iter(draw.dice.any(&others).map(|own| own.limiter().into()));
}

fn alternatives(rule: &Rule, draw: &mut Draw<'_>, count: usize) -> Vec<Alternative> {
    let tests: &[&[(&str, &str)]] = match &*rule.domain {
        SITE => &[&[("user", "a*")], &[("user", "bob")]],
        _ => &[
            &[("method", "POST")],
            &[("method", "GET")],
            &[("path", "/api/*")],
            &[("path", "/login/*"), ("method", "POST")],
            &[("client", "192.0.2.0/24")],
            &[("user", "bob")],
        ],
    };
    let mut alternatives = Vec::new();
    for _ in 0..count {
        let tests = draw.dice.pick(tests).iter();
        alternatives.push(Alternative::from_iter(
            tests.map(|&(name, pattern)| (name.into(), pattern.into())),
        ));
    }
    alternatives.dedup();
    alternatives
}

fn tiers(rule: &mut Rule, _: &mut Draw<'_>) {
    let more = (2 * rule.number() + 1).to_string();
    let (by, rates) = match &*rule.domain {
        SITE => ("user", vec![("ann", &*more), ("42", "unlimited")]),
        _ => (
            "plan",
            vec![("pro", &*more), ("suspended", "0"), ("vip", "unlimited")],
        ),
    };
    rule.tiers = Some(Tiers {
        by: by.into(),
        rates: rates.iter().map(|&(a, b)| (a.into(), b.into())).collect(),
    });
}

fn lookup(rule: &mut Rule, draw: &mut Draw<'_>) {
    if !rule.has_own_limits() {
        let (name, pattern) = draw.dice.pick(&[("blocked", "*"), ("plan", "vip")]);
        rule.except_if.push([(name.into(), pattern.into())].into());
    }
}

/// Counts by another attribute as well, or instead. A key with a limit of its own keeps its user.
fn add_key(rule: &mut Rule, draw: &mut Draw<'_>, attribute: &str) {
    if !rule.has_own_limits() && draw.dice.one_in(2) {
        rule.descriptors.retain(|entry| entry.key != "user");
    }
    rule.descriptors.push(Entry::of(attribute));
}

fn project(rule: &mut Rule) -> &mut Entry {
    rule.descriptors.last_mut().unwrap()
}

/// An attribute that tells apart those who share a counter.
fn fair_by(rule: &mut Rule, draw: &mut Draw<'_>) {
    let mut names = vec!["user", "method", "project", "client", "plan"];
    names.retain(|name| rule.descriptors.iter().all(|entry| entry.key != *name));
    rule.queue_fair_by = Some(draw.dice.pick(&names).into());
}

fn metric_values(rule: &mut Rule, _: &mut Draw<'_>) {
    let varying = rule.descriptors.iter().find(|entry| !entry.shared);
    rule.metric_values = Vec::from_iter(varying.map(|entry| entry.key.clone()));
}

fn mode(rule: &mut Rule, draw: &mut Draw<'_>) {
    let mut modes = vec![Mode::Enforce, Mode::DryRun, Mode::DryRun, Mode::Quota];
    let is_plain = rule.rate.is_some() && rule.burst.is_none() && !rule.has_own_limits();
    let has_counting_option = rule.reserve || rule.overdraft || rule.charge.is_some();
    let has_consequence = rule.ban.is_some() || rule.queue.is_some();
    if is_plain && !has_counting_option && !has_consequence && rule.domain == EDGE {
        modes.extend([Mode::Unlimited, Mode::Disabled]);
        if !rule.only_if.is_empty() {
            modes.push(Mode::Deny);
        }
    }
    rule.mode = Some(draw.dice.pick(&modes));
}

fn named(name: &str) -> &'static Feature {
    FEATURES.iter().find(|own| own.name == name).unwrap()
}

fn is_consistent(set: &BTreeSet<&str>) -> bool {
    EXCLUSIONS.iter().all(|(name, others)| {
        !set.contains(name) || !others.iter().any(|other| set.contains(other))
    })
}

/// `set` with a feature and all that it needs; `None` if they exclude each other.
fn with(set: &BTreeSet<&'static str>, name: &'static str) -> Option<BTreeSet<&'static str>> {
    let needs = named(name).needs;
    let mut larger = match needs.is_empty() || needs.iter().any(|need| set.contains(need)) {
        true => set.clone(),
        false => needs.iter().find_map(|need| with(set, need))?,
    };
    larger.insert(name);
    Some(larger).filter(is_consistent)
}

/// Whether one rule can have both features.
pub(in crate::drawn) fn can_share_a_rule(a: &'static str, b: &'static str) -> bool {
    [[a, b], [b, a]].iter().any(|[first, second]| {
        let set = with(&BTreeSet::new(), first);
        set.is_some_and(|set| with(&set, second).is_some())
    })
}

pub(super) fn draw(dice: &mut Dice, name: &str, policy: &Policy) -> Rule {
    // Without a head start these would be rare, since so many features exclude them.
    let head_starts: [&[&str]; 12] = [
        &["concurrency"],
        &["queue"],
        &["queue_fair_by"],
        &["rate", "queue"],
        &["rate", "queue_fair_by"],
        &["reserve", "queue_fair_by"],
        &["burst"],
        &["reserve"],
        &["match"],
        &["match"],
        &[],
        &[],
    ];
    let mut wanted = dice.pick(&head_starts).to_vec();
    let rarity = dice.pick(&[4, 7, 20]);
    wanted.extend(dice.some(FEATURES.iter().map(|own| own.name), rarity));
    wanted.push("rate");
    let mut set = BTreeSet::new();
    for name in wanted {
        if let Some(larger) = with(&set, name) {
            set = larger;
        }
    }
    // A waiter must not time out, nor a slot expire, however slowly the machine runs.
    if set.contains("queue") {
        set.insert("queue_timeout");
    }
    if set.contains("concurrency") || set.contains("reserve") {
        set.insert("expiry");
    }
    let mut rule = Rule {
        name: name.into(),
        domain: EDGE.into(),
        matching: "request".into(),
        descriptors: vec![Entry::of("user")],
        ..Rule::default()
    };
    let mut draw = Draw { dice, policy };
    for feature in FEATURES.iter().filter(|own| set.contains(own.name)) {
        (feature.add)(&mut rule, &mut draw);
    }
    rule
}
