//! Ordinary spellings of values and files, and the options that must survive printing.

use gabion_rule::config::differences;
use gabion_rule::policy::{Policy, parse_file, parse_limits, policy_to_yaml};
use gabion_rule::reference::{self, Options, SourceFile};
use gabion_rule::{Algorithm, Overdraft, Rule, RuleTable, parse_duration_ns, parse_size_bytes};

fn policy(settings: &str) -> String {
    format!("limits:\n- {{name: a, domain: d, descriptors: [{{key: k}}], {settings}}}\n")
}

/// Checks that a rule loads again from its printed form.
fn round_trip(policy: &Policy) -> Rule {
    let printed = policy_to_yaml(policy).expect("YAML");
    let rule = &policy.rules[0];
    let mut again = parse_limits("p.yaml", &printed).expect(&printed);
    again.rules[0].place.clone_from(&rule.place);
    assert_eq!(
        (&again.rules[0], &again.attributes),
        (rule, &policy.attributes)
    );
    rule.clone()
}

fn load(settings: &str) -> Policy {
    parse_limits("p.yaml", &policy(settings)).expect(settings)
}

fn rule(settings: &str) -> Rule {
    round_trip(&load(settings))
}

fn fingerprint(policy: Policy) -> u64 {
    RuleTable::with_attributes(policy.rules, &policy.attributes)
        .expect("valid rules")
        .fingerprint()
}

fn error(settings: &str) -> String {
    parse_limits("p.yaml", &policy(settings)).expect_err(settings)[0].to_string()
}

#[test]
fn a_rate_gives_the_limit_and_window_that_were_written() {
    for (text, hits, window_ms) in [
        ("100/min", 100, 60_000),
        ("100 requests / Minute", 100, 60_000),
        ("100 per hour", 100, 3_600_000),
        ("100req/sec", 100, 1_000),
        ("100rps", 100, 1_000),
        ("100 RPM", 100, 60_000),
        ("1_000/day", 1_000, 86_400_000),
        ("2.5k/month", 2_500, 2_592_000_000),
        ("6000/1s", 6_000, 1_000),
        ("10r/30s", 10, 30_000),
        ("7r/500ms", 7, 500),
        ("7r/1h30m", 7, 5_400_000),
        ("7 per 15 minutes", 7, 900_000),
        // These have the same ratio as a decimal rate per unit, but another window.
        ("5r/10s", 5, 10_000),
        ("10r/10s", 10, 10_000),
        ("15r/10s", 15, 10_000),
        ("250r/100m", 250, 6_000_000),
        ("1.5r/s", 1, 1_000),
    ] {
        let Algorithm::Window {
            limit, window_ns, ..
        } = rule(&format!("rate: {text}")).algorithm
        else {
            panic!("{text} is not a window");
        };
        assert_eq!((limit, window_ns), (hits, window_ms * 1_000_000), "{text}");
    }
}

#[test]
fn the_spelling_of_a_rate_changes_neither_counters_nor_digest() {
    for (new, old) in [
        ("100/60s", "100r/m"),
        ("10r/30s", "20r/m, window: 30s"),
        ("10r/30s, burst: 1_000", "20r/m, burst: 1000"),
    ] {
        let [new, old] = [new, old].map(|text| rule(&format!("rate: {text}")));
        assert_eq!(
            (new.identity(), new.digest()),
            (old.identity(), old.digest())
        );
    }
}

#[test]
fn ambiguous_or_impossible_rates_are_refused_at_their_key() {
    for text in [
        "1r/M",
        "1r/30",
        "1r/0s",
        "1r/2y",
        "1r/10us",
        "1m/s",
        "'1,000/s'",
    ] {
        let error = error(&format!("rate: {text}"));
        assert!(
            error.starts_with("p.yaml:2:55: limits[0].rate: "),
            "{error}"
        );
    }
}

#[test]
fn durations_take_words_spaces_and_fractions() {
    for (text, ms) in [
        ("5min", 300_000),
        ("1.5h", 5_400_000),
        ("1 hour 30 mins", 5_400_000),
        ("0.25s", 250),
        ("24H", 86_400_000),
        ("1mo", 2_592_000_000),
        ("1000µs", 1),
    ] {
        assert_eq!(
            parse_duration_ns("window", text),
            Ok(ms * 1_000_000),
            "{text}"
        );
    }
}

#[test]
fn sizes_take_nginx_and_kubernetes_units() {
    for text in [
        "64m", "64M", "64Mi", "64 MiB", "64MB", "65_536Ki", "0.0625Gi", "67108864",
    ] {
        assert_eq!(parse_size_bytes(text), Some(64 << 20), "{text}");
    }
    for text in [
        "",
        "Mi",
        "-1m",
        "1.5",
        "1..5m",
        "1_m",
        "64i",
        "64mm",
        "16777216Ti",
    ] {
        assert_eq!(parse_size_bytes(text), None, "{text}");
    }
}

#[test]
fn byte_order_marks_crlf_and_empty_documents_are_ignored() {
    let body = policy("rate: 1/s");
    let digest = rule("rate: 1/s").digest();
    for before in ["", "\u{feff}", "\u{feff}---\n", "---\n# comment\n---\n"] {
        for after in ["", "---", "---\n", "...\n", "---\n# comment\n---\n"] {
            for newline in ["\n", "\r\n"] {
                let text = format!("{before}{body}{after}").replace('\n', newline);
                let rules = parse_limits("p.yaml", &text).expect(&text).rules;
                assert_eq!(rules[0].digest(), digest);
            }
        }
    }
    let errors = parse_limits("p.yaml", &format!("{body}---\n---\n{body}")).unwrap_err();
    assert!(
        errors[0]
            .to_string()
            .starts_with("p.yaml:5:1: a second document")
    );
    let toml = parse_file("p.toml", "\u{feff}burst = 7\r\n").unwrap();
    assert_eq!(toml.rules[0].algorithm.limit(), 7);
}

#[test]
fn an_explicit_default_error_budget_is_not_overridden() {
    for (budget, ppm) in [
        ("", 500),
        ("error_budget: 1%", 10_000),
        ("error_budget: 2%", 20_000),
    ] {
        let mut rule = round_trip(&load(&format!("rate: 9/s, {budget}")));
        rule.inherit_error_budget(500);
        assert_eq!(rule.error_budget_ppm(), ppm);
    }
}

#[test]
fn a_diff_names_only_the_option_that_changed() {
    for (base, added, expected) in [
        ("", "pace: exact", "pace fast -> exact"),
        ("", "overdraft: on", "overdraft auto -> true"),
        ("burst: 5,", "delay: 0", "delay none -> 0"),
        ("", "raw_body: wait", "raw_body none -> wait"),
        (
            "",
            "only_if: [{k: a}, {k: b}]",
            "only_if none -> [{k: [a]}, {k: [b]}]",
        ),
    ] {
        let [old, new] = ["", added].map(|s| round_trip(&load(&format!("rate: 9/s, {base} {s}"))));
        let diff = differences(&old, &new).into_iter();
        let diff: Vec<_> = diff
            .map(|one| format!("{} {} -> {}", one.setting, one.old, one.new))
            .collect();
        assert_eq!(diff, [expected]);
    }
}

#[test]
fn exact_has_the_counters_and_the_digest_of_fast() {
    let fast = load("rate: 9/m");
    let exact = load("rate: 9/m, pace: exact");
    assert_eq!(exact.rules[0].identity(), fast.rules[0].identity());
    assert_eq!(fingerprint(exact), fingerprint(fast));
}

#[test]
fn paced_is_an_unknown_pace() {
    let error = error("rate: 9/m, pace: paced");
    let expected = "limits[0].pace: paced is not one of: fast, exact, strict";
    assert!(error.ends_with(expected), "{error}");
}

#[test]
fn delay_needs_a_count_and_a_token_bucket() {
    for bad in ["delay: 1", "burst: 5, delay: 1s"] {
        assert!(error(&format!("rate: 9/m, {bad}")).contains("limits[0].delay: "));
    }
}

#[test]
fn overdraft_works_with_every_algorithm_and_keeps_the_counters() {
    for limit in ["rate: 9/m", "rate: 9/m, bucket: 1s", "rate: 9/m, burst: 3"] {
        let off = load(limit);
        let on = load(&format!("{limit}, overdraft: true"));
        assert_eq!(load(&format!("{limit}, overdraft: auto")), off);
        let rule = round_trip(&on);
        let plain = &off.rules[0];
        assert_eq!(
            rule,
            Rule {
                overdraft: Overdraft::On,
                ..plain.clone()
            }
        );
        assert_eq!(rule.describe(), format!("{plain} overdraft"));
        assert_ne!(fingerprint(on), fingerprint(off));
    }
    for bad in ["maybe", "true, pace: strict, members: 2"] {
        let error = error(&format!("rate: 9/m, overdraft: {bad}"));
        assert!(error.contains("limits[0].overdraft: "), "{error}");
    }
}

#[test]
fn reference_rules_are_marked_and_keep_their_digest() {
    let text = "domain: d\ndescriptors: [{key: k, rate_limit: {unit: day, requests_per_unit: 9}}]";
    let file = SourceFile {
        name: "d.yaml".into(),
        bytes: format!("\u{feff}{text}\n---\n").into(),
    };
    let read = reference::read(&[file], Options::default()).unwrap();
    assert_eq!(round_trip(&read).overdraft, Overdraft::Reference);
    assert_eq!(
        fingerprint(read),
        fingerprint(load("rate: 9/d, limiter: k, match: path"))
    );
}
