//! Which settings build a rule, and the errors and notices for the others.

use super::*;
use crate::duration::DurationText;
use crate::error::{Notice, NoticeKind, RuleError};
use crate::limits::MAX_LIVE_BUCKETS;
use crate::pace::Pace;
use crate::rule::{Algorithm, Mode, Rule};
use proptest::prelude::*;

const SECOND: u64 = 1_000_000_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// A rule over `ip` with the options of `words`, like `rate=10r/s window=1m`.
fn read(words: &str) -> Result<RuleConfig, OptionError> {
    let options = words
        .split_whitespace()
        .map(|word| word.split_once('=').unwrap());
    Ok(RuleConfig {
        name: "r".into(),
        domain: Some("d".into()),
        descriptors: vec![DescriptorConfig::new("ip")],
        ..RuleConfig::from_options(&Vec::from_iter(options))?
    })
}

fn build(words: &str) -> (Rule, Vec<Notice>) {
    read(words).expect(words).build(&[]).expect(words)
}

/// The first error, of a single value or of the whole rule.
fn error(words: &str) -> OptionError {
    let errors = match read(words) {
        Ok(config) => config.build(&[]).expect_err(words),
        Err(error) => return error,
    };
    OptionError {
        key: errors[0].setting().to_owned(),
        message: errors[0].to_string(),
    }
}

/// Checks the error's text, and returns the option that it blames.
fn refuses(words: &str, part: &str) -> String {
    let error = error(words);
    assert!(error.message.contains(part), "{words}: {error}");
    error.key
}

fn window(words: &str) -> (u32, u64, u64, Sliding) {
    match build(words).0.algorithm {
        Algorithm::Window {
            limit,
            window_ns,
            bucket_ns,
            sliding,
        } => (limit, window_ns, bucket_ns, sliding),
        other => panic!("{other:?}"),
    }
}

#[test]
fn windows_default_to_the_unit_of_the_rate() {
    assert_eq!(window("rate=100r/s"), (100, SECOND, SECOND, Sliding::Live));
    assert_eq!(window("rate=600r/m"), (600, MINUTE, MINUTE, Sliding::Live));
    assert_eq!(window("rate=10/h"), (10, HOUR, HOUR, Sliding::Live));
    assert_eq!(window("rate=2.5r/s"), (2, SECOND, SECOND, Sliding::Live));
    assert_eq!(
        window("rate=2.5r/s window=2s"),
        (5, 2 * SECOND, 2 * SECOND, Sliding::Live)
    );
    assert_eq!(
        window("rate=600r/m window=1s"),
        (10, SECOND, SECOND, Sliding::Live)
    );
    let sliding = window("rate=60r/m bucket=1s sliding=strict");
    assert_eq!(sliding, (60, MINUTE, SECOND, Sliding::Strict));
}

#[test]
fn limits_at_the_edges_are_exact_or_refused_with_a_reason() {
    assert_eq!(window("rate=1r/d"), (1, DAY, DAY, Sliding::Live));
    assert_eq!(window("rate=700000r/s").0, 700_000);
    assert_eq!(window("rate=4294967295r/s").0, u32::MAX);
    for (words, advice) in [
        (
            "rate=200000000000000001r/s",
            "200000000000000001 hits, more than",
        ),
        ("rate=10T/s window=1d", "864000000000000000 hits"),
        ("rate=1r/d window=1h", "write window=1d or longer"),
        ("rate=0.5r/s", "write window=2s or longer"),
        ("rate=0r/s", "admits nothing"),
        ("rate=0r/s mode=disabled", "admits nothing"),
    ] {
        refuses(words, advice);
    }
    let burst = build("rate=1000r/s burst=1000").0.algorithm;
    assert_eq!(
        burst,
        Algorithm::TokenBucket {
            hits: 1,
            per_ns: 1_000_000,
            burst: 1000,
            epoch_ns: 1_024_000_000
        }
    );
    build("rate=4294967295r/s burst=4294967295");
    let range = "is out of range";
    assert_eq!(refuses("rate=4294967296r/s burst=1", range), "rate");
    assert_eq!(refuses("rate=1r/w burst=4294967295", range), "burst");
}

#[test]
fn off_and_deny_are_different_words_and_need_no_rate() {
    assert_eq!(build("mode=disabled").0.mode, Mode::Disabled);
    assert_eq!(build("mode=deny").0.mode, Mode::DenyAll);
    assert_eq!(build("rate=1r/s mode=dry_run").0.mode, Mode::DryRun);
    let (_, notices) = build("rate=1r/s mode=deny");
    assert_eq!(notices[0].kind, NoticeKind::RateUnused { mode: "deny" });
    refuses("mode=dry_run", "rate is missing");
}

#[test]
fn fractional_token_buckets_are_exact() {
    let algorithm = build("rate=0.5r/s burst=3").0.algorithm;
    let epoch_ns = 8_192_000_000; // 6 s to fill
    let expected = Algorithm::TokenBucket {
        hits: 1,
        per_ns: 2 * SECOND,
        burst: 3,
        epoch_ns,
    };
    assert_eq!(algorithm, expected);
    // 1r/d: a day for one hit, so the epoch is the next power of two above 86,400,000 ms.
    let Algorithm::TokenBucket { epoch_ns, .. } = build("rate=1r/d burst=1").0.algorithm else {
        panic!()
    };
    assert_eq!(epoch_ns, 134_217_728 * 1_000_000);
}

#[test]
fn burst_excludes_window_bucket_and_sliding() {
    for other in ["window=1s", "bucket=1s", "sliding=strict"] {
        let error = error(&format!("rate=1r/s burst=1 {other}"));
        assert!(error.message.starts_with("burst and "), "{error}");
    }
    assert_eq!(error("rate=1r/s burst=0").key, "burst");
}

#[test]
fn buckets_are_at_most_the_window_and_at_least_a_millisecond() {
    assert_eq!(error("rate=100r/s bucket=2s").key, "bucket");
    assert_eq!(error("rate=100r/s bucket=999us").key, "bucket");
    assert_eq!(error("rate=100r/s bucket=0s").key, "bucket");
    assert_eq!(error("rate=100r/s window=401d").key, "window");
    assert_eq!(error("rate=100r/s window=30").key, "window");
    assert_eq!(window("rate=10000r/s window=1ms").0, 10);
    assert_eq!(window("rate=1000r/s window=64ms bucket=1ms").2, 1_000_000);
}

#[test]
fn buckets_finer_than_the_table_are_coarsened_with_a_notice() {
    let (rule, notices) = build("rate=1000r/h bucket=30s");
    assert_eq!(rule.algorithm.buckets(), 60);
    assert_eq!(
        notices[0].kind,
        NoticeKind::BucketCoarsened {
            from_ns: 30 * SECOND,
            to_ns: MINUTE,
            window_ns: HOUR
        }
    );
    assert!(
        notices[0].to_string().contains("would need 120 buckets"),
        "{}",
        notices[0]
    );
    // 64 buckets are live as they are, but not with one more to close.
    for (seconds, sliding, buckets) in [(64, "live", 64), (64, "strict", 32), (63, "strict", 63)] {
        let words = format!("rate=1r/s window={seconds}s bucket=1s sliding={sliding}");
        assert_eq!(build(&words).0.algorithm.buckets(), buckets);
    }
    let (rule, notices) = build("rate=1r/s window=1m bucket=7s");
    assert_eq!(rule.algorithm.buckets(), 9);
    assert_eq!(
        notices[0].kind,
        NoticeKind::WindowRoundedUp {
            window_ns: MINUTE,
            counted_ns: 63 * SECOND
        }
    );
}

#[test]
fn unknown_keywords_are_rejected_with_a_suggestion() {
    refuses("rate=1r/s mode=dry-run", "did you mean dry_run?");
    refuses("rate=1r/s sliding=strickt", "did you mean strict?");
    refuses(
        "rate=1r/s pace=slow",
        "pace=slow is not one of: fast, exact, strict",
    );
    assert_eq!(build("rate=1r/s pace=fast").0.pace, Pace::Fast);
}

#[test]
fn shares_need_a_window_and_strict_ones_a_number_of_members_and_hits_for_each() {
    assert_eq!(build("rate=1r/s pace=exact").0.pace, Pace::Exact);
    let strict = build("rate=16r/s pace=strict members=4").0;
    assert_eq!(
        strict.pace,
        Pace::Strict {
            members: 4,
            place: None
        }
    );
    assert!(
        strict.describe().ends_with("pace=strict members=4"),
        "{strict}"
    );
    assert_eq!(RuleConfig::of(&strict).build(&[]).unwrap().0, strict);
    let fast = build("rate=16r/s").0;
    assert_eq!(fast.identity(), strict.identity());
    let three = build("rate=16r/s pace=strict members=3").0;
    let digests = [&fast, &strict, &three].map(Rule::digest);
    assert!(digests[0] != digests[1] && digests[1] != digests[2]);
    for (words, why) in [
        ("pace=strict members=4", "16 in total, but its limit is 15"),
        ("pace=strict", "members=4"),
        ("pace=strict members=0", "1 to"),
        ("pace=strict members=two", "digits"),
        ("window=1d pace=strict members=70000", "1 to 65535"),
        ("pace=exact members=2", "only pace=strict"),
        ("members=2", "only pace=strict"),
    ] {
        assert_eq!(refuses(&format!("rate=15r/s {words}"), why), "members");
    }
    let words = "rate=99r/s burst=99 pace=strict members=2";
    assert_eq!(refuses(words, "no window"), "pace");
}

#[test]
fn numbers_beyond_their_range_are_refused_not_truncated() {
    for (words, setting) in [
        ("rate=1r/s cardinality=0", "cardinality"),
        ("rate=1r/s cardinality=4294967296", "cardinality"),
        ("rate=1r/s cardinality=-1", "cardinality"),
        ("rate=1r/s cardinality=0x10", "cardinality"),
        ("rate=1r/s burst=4294967296", "burst"),
        ("rate=1r/s error_budget=100.0001%", "error_budget"),
        ("rate=1r/s error_budget=4294967296%", "error_budget"),
        ("rate=1r/s error_budget=0.00001%", "error_budget"),
        ("rate=1r/s error_budget=1", "error_budget"),
        ("rate=1r/s error_budget=.5%", "error_budget"),
    ] {
        assert_eq!(error(words).key, setting, "{words}");
    }
    for (text, ppm) in [
        ("1%", 10_000),
        ("0.5%", 5_000),
        ("100bps", 10_000),
        ("1ppm", 1),
        ("100%", 1_000_000),
        ("0%", 0),
        ("12.34bps", 1_234),
        ("0.0001%", 1),
    ] {
        assert_eq!(
            build(&format!("rate=1r/s error_budget={text}"))
                .0
                .error_budget_ppm(),
            ppm,
            "{text}"
        );
    }
    assert_eq!(
        build("rate=1r/s cardinality=4294967295").0.cardinality,
        Some(u32::MAX)
    );
}

#[test]
fn all_errors_in_names_and_descriptors_are_reported_at_once() {
    let mut bad = read("pace=strict queue_timeout=1s").unwrap();
    bad.domain = None;
    bad.name = "a\u{7}b".into();
    bad.descriptors = Vec::new();
    let errors = bad.build(&[]).unwrap_err();
    let settings: Vec<_> = errors.iter().map(RuleError::setting).collect();
    let expected = ["name", "descriptors", "rate", "members", "queue"];
    assert_eq!(settings, expected);
    let mut many = read("rate=1r/s").unwrap();
    many.descriptors = vec![many.descriptors[0].clone(); 33];
    assert_eq!(many.build(&[]).unwrap_err()[0].setting(), "descriptors");
}

#[test]
fn literal_values_that_look_like_wildcards_get_a_notice() {
    let mut odd = read("rate=1r/s").unwrap();
    for value in ["", "a*b", "*a*", "plain", "a*"] {
        odd.descriptors.push(DescriptorConfig {
            value: Some(value.into()),
            ..DescriptorConfig::new("k")
        });
    }
    let kinds: Vec<_> = odd
        .build(&[])
        .unwrap()
        .1
        .into_iter()
        .map(|n| n.kind)
        .collect();
    let star = |value: &str| NoticeKind::LiteralStar {
        key: "k".into(),
        value: value.into(),
    };
    let empty = NoticeKind::EmptyValue { key: "k".into() };
    assert_eq!(kinds, [empty, star("a*b"), star("*a*")]);
}

#[test]
fn the_description_shows_the_whole_rule() {
    let (mut rule, _) =
        build("rate=600r/m bucket=1s cardinality=1000 mode=dry_run error_budget=2%");
    rule.limiter = "shared".into();
    assert_eq!(
        rule.describe(),
        "r domain=d limiter=shared [ip=*] rate=600r/m window=1m bucket=1s sliding=live \
         (limit 600) cardinality=1000 mode=dry_run pace=fast error_budget=20000ppm"
    );
    let (rule, _) = build("rate=0.5r/s burst=3");
    assert_eq!(
        rule.describe(),
        "r domain=d [ip=*] rate=0.5r/s burst=3 mode=enforce pace=fast"
    );
}

fn any_pattern_text() -> impl Strategy<Value = Option<String>> {
    proptest::option::of(r"([*\\a]|\PC){0,6}")
}

fn any_duration() -> impl Strategy<Value = String> {
    (1u64..=40_000_000).prop_map(|ms| DurationText(ms * 1_000_000).to_string())
}

proptest! {
    #[test]
    fn print_and_build_again_is_identity(
        hits in 1u64..=5_000_000, unit in "[smhdw]", fraction in 0u32..1000,
        window in proptest::option::of(any_duration()),
        bucket in proptest::option::of(any_duration()),
        sliding in proptest::option::of(prop_oneof!["live", "strict", "weighted"]),
        burst in proptest::option::of(1u32..),
        entries in proptest::collection::vec(("[a-c]{1,2}", any_pattern_text()), 1..4),
        mode in prop_oneof!["enforce", "dry_run", "disabled", "deny"],
    ) {
        let mut words = format!("rate={hits}.{fraction:03}r/{unit} mode={mode}");
        words.extend(window.map(|window| format!(" window={window}")));
        words.extend(bucket.map(|bucket| format!(" bucket={bucket}")));
        words.extend(sliding.map(|sliding| format!(" sliding={sliding}")));
        words.extend(burst.map(|burst| format!(" burst={burst}")));
        let mut config = read(&words).unwrap();
        config.descriptors = entries
            .into_iter()
            .map(|(key, value)| DescriptorConfig { value, ..DescriptorConfig::new(key) })
            .collect();
        if let Ok((rule, _)) = config.build(&[]) {
            let (again, _) = RuleConfig::of(&rule).build(&[]).unwrap();
            prop_assert_eq!(&again, &rule);
            prop_assert_eq!(again.identity(), rule.identity());
            prop_assert_eq!(again.digest(), rule.digest());
            let extra = match rule.algorithm {
                Algorithm::Window { sliding: Sliding::Live, .. } => 0,
                _ => 1,
            };
            prop_assert!(rule.algorithm.buckets() + extra <= MAX_LIVE_BUCKETS);
        }
    }

    #[test]
    fn any_words_build_or_are_refused(
        options in proptest::collection::btree_map(
            proptest::sample::select(&DIRECTIVE_OPTIONS[..]),
            "\\PC{0,12}|[0-9.rsmhd/%]{0,8}|[1-9](r/s|s|%)?",
            0..4,
        )
    ) {
        let options = Vec::from_iter(options.iter().map(|(key, text)| (*key, text.as_str())));
        let Ok(mut config) = RuleConfig::from_options(&options) else { return Ok(()) };
        config.name = "r".into();
        config.domain = Some("d".into());
        config.descriptors.push(DescriptorConfig::new("ip"));
        match config.build(&[]) {
            Ok((rule, _)) => prop_assert!(rule.algorithm.limit() >= 1),
            Err(errors) => prop_assert!(!errors.is_empty()),
        }
    }

    #[test]
    fn coarsened_buckets_are_multiples_that_fit_and_no_coarser_than_needed(
        (window_ms, bucket_ms) in (10_000u64..=34_560_000_000)
            .prop_flat_map(|window_ms| (Just(window_ms), 1..=window_ms)),
        strict in any::<bool>(),
    ) {
        let sliding = if strict { "strict" } else { "live" };
        let words = format!("window={window_ms}ms bucket={bucket_ms}ms sliding={sliding}");
        let (rule, _) = build(&format!("rate=0.1r/s {words}"));
        let Algorithm::Window { window_ns, bucket_ns, .. } = rule.algorithm else {
            return Err(TestCaseError::fail("not a window"));
        };
        prop_assert_eq!(window_ns, window_ms * 1_000_000);
        prop_assert_eq!(bucket_ns % (bucket_ms * 1_000_000), 0);
        let most = MAX_LIVE_BUCKETS - u64::from(strict);
        prop_assert!(window_ns.div_ceil(bucket_ns) <= most);
        let factor = bucket_ns / (bucket_ms * 1_000_000);
        let least = window_ms.div_ceil(bucket_ms).div_ceil(most);
        prop_assert!(factor >= least && factor <= 2 * least, "{} of {}", factor, least);
    }
}
