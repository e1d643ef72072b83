//! Fails when the product gains something that the oracle does not draw.

use std::collections::{BTreeMap, BTreeSet};

use gabion_admin::api::routes::{Method, ROUTES, Route};
use gabion_rule::RuleConfig;
use gabion_rule::policy::keys_of;
use gabion_testkit::process::without_settings;
use gabion_testkit::{Scratch, source_root};

use super::draw;
use super::draw::defaults::VARIATIONS;
use super::draw::rules::FEATURES;
use super::draw::steps::{OPERATIONS, operation_of};
use super::fleet::files;
use super::ideal::{Ideal, Verdict};
use super::policy::Rule;
use super::scenario::{Member, Scenario, Step, word};

/// Options that the generator leaves out, and why.
const NOT_DRAWN: [(&str, &str); 7] = [
    ("status", "the stories about billing have it"),
    ("name", "every rule has one"),
    ("domain", "every rule has one"),
    (
        "descriptors",
        "every rule has them, and their fields are drawn",
    ),
    (
        "members",
        "`pace: strict` denies until a whole window has passed; the simulator checks it",
    ),
    (
        "reference",
        "the suite `reference` compares it with envoyproxy/ratelimit",
    ),
    ("metadata", "as `reference`, without which it has no effect"),
];

/// Each write of the admin API, and the operation that makes it.
const WRITES: [(Route, &str); 4] = [
    (Route::SetFlag, "set a flag"),
    (Route::Reset, "reset a key"),
    (Route::Ban, "ban by hand"),
    (Route::Exempt, "exempt"),
];

fn drawn() -> Vec<Scenario> {
    Vec::from_iter((1..=24).map(draw::scenario))
}

fn is_feature(name: &str) -> bool {
    FEATURES.iter().any(|feature| feature.name == name) || VARIATIONS.contains(&name)
}

#[test]
fn every_rule_option_is_drawn_or_has_a_reason() {
    for &option in keys_of::<RuleConfig>() {
        let has_reason = NOT_DRAWN.iter().any(|(key, _)| *key == option);
        assert!(
            is_feature(option) != has_reason,
            "`{option}` needs a row in FEATURES of draw/rules.rs, or else in NOT_DRAWN"
        );
    }
}

/// Other tests compare the manual's tables with the code.
#[test]
fn every_descriptor_field_and_derived_attribute_is_drawn() {
    let manual = std::fs::read_to_string(source_root().join("docs/reference/rules.md")).unwrap();
    for heading in ["| Descriptor field |", "| Kind |"] {
        let table = manual.lines().skip_while(|line| !line.starts_with(heading));
        let rows = table.skip(2).take_while(|line| line.starts_with('|'));
        let names = Vec::from_iter(rows.filter_map(|row| row.split('`').nth(1)));
        assert!(!names.is_empty(), "{heading}");
        for name in names {
            let is_drawn = name == "key" || is_feature(name);
            assert!(
                is_drawn,
                "`{name}` needs a row in FEATURES of draw/rules.rs"
            );
        }
    }
}

#[test]
fn every_admin_write_is_drawn() {
    // Every adapter is reloaded in its own way.
    let posts = ROUTES
        .iter()
        .filter(|spec| spec.method == Method::Post && !spec.needs_runtime);
    let mut posts = Vec::from_iter(posts.map(|spec| spec.route));
    // The stories about billing draw these.
    posts.retain(|route| ![Route::Grant, Route::Correct].contains(route));
    assert_eq!(posts, WRITES.map(|(route, _)| route));
    let steps = drawn().into_iter().flat_map(|scenario| scenario.steps);
    let done = BTreeSet::from_iter(steps.filter_map(|step| operation_of(&step)));
    assert_eq!(done, OPERATIONS.iter().map(|own| own.name).collect());
    assert!(WRITES.iter().all(|(_, name)| done.contains(name)));
}

/// The defaults that decide a request of a scenario.
fn defaults_met(scenario: &Scenario) -> BTreeSet<&'static str> {
    let mut ideal = Ideal::new(&scenario.setup).unwrap();
    let policy = &scenario.setup.policy;
    let mut met = BTreeSet::new();
    for step in &scenario.steps {
        let outcome = ideal.apply(step).unwrap();
        let Step::Send { request, .. } = step else {
            continue;
        };
        let client = &request.client;
        let reads = |rule: &Rule, name: &str| rule.attributes().contains(&name);
        for check in &outcome.checks {
            let rule = &check.rule;
            let has_network = check.key.iter().any(|(_, value)| value.ends_with("/64"));
            let is_lowered = policy.lowers_projects && client.folder.ends_with("/P1");
            let cases = [
                ("the default pace", rule.is_exact_by_default()),
                ("an implied queue", rule.has_implied_queue()),
                ("a /64", policy.omits_ipv6_prefix && has_network),
                (
                    "a spelling",
                    client.spelling.is_some() && reads(rule, "path"),
                ),
                ("normalize", is_lowered && reads(rule, "project")),
                ("by", policy.is_terse && files::is_short(rule)),
            ];
            met.extend(cases.iter().filter(|case| case.1).map(|case| case.0));
        }
    }
    met
}

#[test]
fn every_default_is_drawn() {
    let scenarios = (1..=120).map(draw::scenario);
    let met = BTreeSet::from_iter(scenarios.flat_map(|scenario| defaults_met(&scenario)));
    assert_eq!(met.len(), 6, "{met:?}");
}

/// What the waiters of a scenario go through.
fn waits(scenario: &Scenario) -> BTreeSet<&'static str> {
    let mut ideal = Ideal::new(&scenario.setup).unwrap();
    let mut met = BTreeSet::new();
    for step in &scenario.steps {
        let outcome = ideal.apply(step).unwrap();
        for waiter in &ideal.waiters {
            let rule = &waiter.line.rule;
            met.insert(match rule.concurrency {
                Some(_) => "waits for a slot",
                None if rule.reserve => "waits for a reservation",
                None => "waits for midnight",
            });
            if !waiter.turns.is_empty() {
                met.insert("keeps a turn");
            }
        }
        for (_, verdict) in &outcome.woken {
            met.insert(match step {
                Step::Send { .. } => "is displaced",
                Step::End { .. } => "follows an end",
                Step::Reload { .. } => "follows a reload",
                _ if *verdict == Verdict::Admitted => "is admitted after a command",
                _ => "is denied after a command",
            });
        }
    }
    met
}

#[test]
fn every_kind_of_wait_is_drawn() {
    let mut seeds = BTreeMap::<_, Vec<u64>>::new();
    for seed in 1..=120 {
        for wait in waits(&draw::scenario(seed)) {
            seeds.entry(wait).or_default().push(seed);
        }
    }
    println!("{seeds:?}");
    assert_eq!(seeds.len(), 9);
}

/// An adapter is a crate that is built on the library, or a listener of gabiond.
#[test]
fn every_adapter_is_drawn_or_has_a_reason() {
    let mut adapters = BTreeSet::from(["gabion".to_owned()]);
    for entry in std::fs::read_dir(source_root().join("rust")).unwrap() {
        let folder = entry.unwrap().path();
        let manifest = std::fs::read_to_string(folder.join("Cargo.toml")).unwrap_or_default();
        let mut lines = manifest.lines();
        if lines.any(|line| line.starts_with("gabion =") || line.starts_with("gabion.")) {
            adapters.insert(folder.file_name().unwrap().to_string_lossy().into_owned());
        }
    }
    let manual = source_root().join("docs/reference/configuration.md");
    for line in std::fs::read_to_string(manual).unwrap().lines() {
        let setting = line
            .strip_prefix("Syntax:  ")
            .and_then(|own| own.split(':').next());
        adapters.extend(
            setting
                .filter(|own| own.ends_with("_bind"))
                .map(String::from),
        );
    }
    // These take no requests.
    for name in ["admin_bind", "workspace-hack"] {
        assert!(adapters.remove(name), "{name}");
    }
    let mut asked = BTreeSet::new();
    for step in drawn().into_iter().flat_map(|scenario| scenario.steps) {
        let Step::Send { request, .. } = step else {
            continue;
        };
        asked.insert(match request.at {
            Member::Nginx => "nginx".to_owned(),
            Member::Module => "envoy".to_owned(),
            Member::Layer => "gabion".to_owned(),
            _ => "gabiond".to_owned(),
        });
        let port = request
            .port
            .map(|port| word(&port).replace("grpc", "envoy"));
        asked.extend(port.map(|port| port + "_bind"));
    }
    assert_eq!(asked, adapters);
}

#[test]
fn every_drawn_policy_is_valid_and_a_scenario_reads_back() {
    let dir = Scratch::new();
    for scenario in drawn() {
        assert_eq!(scenario.to_string().parse(), Ok(scenario.clone()));
        let ideal = Ideal::new(&scenario.setup).unwrap();
        dir.file(files::LIST, &files::list(&ideal));
        let server = "127.0.0.1:1".parse().unwrap();
        let policy = files::policy(&ideal, Member::Gabiond1, &dir.0, server);
        let mut check = without_settings(gabion_envoy_e2e::gabiond().unwrap());
        let output = check.arg("check").arg(dir.file("policy.yaml", &policy));
        let output = output.output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{scenario}{errors}");
    }
}
