//! `gabiond replay`: its verdicts and suggestions against the ideal limiter, on generated logs.

use std::collections::BTreeMap;

use gabion_oracle::{Policy, Rule};

use crate::common::*;

/// 2026-03-01, in milliseconds.
const START_MS: u64 = 1_772_323_200_000;
const MS: u64 = 1_000_000;

/// The time in milliseconds, and the user.
type Request = (u64, String);

struct Random(u64);

impl Random {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = (self.0.wrapping_mul(6_364_136_223_846_793_005)).wrapping_add(1);
        (self.0 >> 33) % n
    }
}

/// Three minutes of visits, each a run of requests at its own pace.
fn traffic(seed: u64, users: u64) -> Vec<Request> {
    println!("seed {seed}");
    let mut random = Random(seed);
    let mut requests = Vec::new();
    for _ in 0..users * 2 {
        let user = random.below(users);
        let mut at_ms = START_MS + random.below(180_000);
        let pace_ms = 1 + random.below(400);
        let most = 2 << random.below(6);
        for _ in 0..=random.below(most) {
            at_ms += random.below(pace_ms);
            requests.push((at_ms, format!("u{user}")));
        }
    }
    requests.sort();
    requests
}

fn log<'r>(requests: impl IntoIterator<Item = &'r Request>) -> String {
    let line = |(ms, user): &Request| format!("{{\"ts\":{ms},\"user\":\"{user}\"}}\n");
    requests.into_iter().map(line).collect()
}

/// The report for these files, which `arguments` name.
pub(crate) fn replay(files: &[(&str, &str)], arguments: &str) -> Value {
    let scratch = directory(files);
    let mut command = gabiond();
    command.current_dir(&scratch.0).args(["replay", "--json"]);
    let output = command.args(arguments.split(' ')).output().unwrap();
    ended_with(&output, 0);
    serde_json::from_slice(&output.stdout).unwrap()
}

/// For each policy, the times at which it denies each user. A denied request charges none.
fn ideal(requests: &[Request], policies: &[Policy]) -> Vec<BTreeMap<String, Vec<u64>>> {
    let mut admitted = BTreeMap::<&str, Vec<(u64, u32)>>::new();
    let mut denials = vec![BTreeMap::<_, Vec<_>>::new(); policies.len()];
    for (at_ms, user) in requests {
        let history = admitted.entry(user).or_default();
        let mut is_admitted = true;
        for (policy, denials) in policies.iter().zip(&mut denials) {
            if !Rule::new(*policy).admits(history, 1, at_ms * MS) {
                denials.entry(user.clone()).or_default().push(*at_ms);
                is_admitted = false;
            }
        }
        history.extend(is_admitted.then_some((at_ms * MS, 1)));
    }
    denials
}

fn second(time: &Value) -> u64 {
    let time: jiff::Timestamp = time.as_str().unwrap().parse().unwrap();
    time.as_second().unsigned_abs()
}

/// Compares the denials of each client and of each interval.
fn assert_denials(report: &Value, rule: usize, expected: &BTreeMap<String, Vec<u64>>) {
    let step_s = report["interval_s"].as_u64().unwrap();
    let rule = &report["rules"][rule];
    assert!(!expected.is_empty(), "{}", rule["rule"]);
    assert_eq!(rule["clients_denied"], expected.len(), "{}", rule["rule"]);
    let clients = rule["top_clients"].as_array().unwrap();
    assert_eq!(clients.len(), expected.len());
    assert!(clients.is_sorted_by_key(|client| -client["denied"].as_i64().unwrap()));
    for client in clients {
        let times = &expected[client["client"].as_str().unwrap()];
        assert_eq!(client["denied"], times.len(), "{client}");
        assert_eq!(second(&client["first_denial"]), times[0] / 1_000);
        assert_eq!(
            second(&client["last_denial"]),
            times.last().unwrap() / 1_000
        );
    }
    let mut intervals = BTreeMap::new();
    for at_ms in expected.values().flatten() {
        *intervals
            .entry(at_ms / 1_000 / step_s * step_s)
            .or_default() += 1;
    }
    let timeline = rule["timeline"].as_array().unwrap().iter();
    let timeline = timeline.map(|one| (second(&one["start"]), one["denied"].as_u64().unwrap()));
    assert_eq!(
        BTreeMap::from_iter(timeline.filter(|(_, n)| *n > 0)),
        intervals
    );
}

fn bucket(rate: f64, burst: u32) -> Policy {
    Policy::TokenBucket { rate, burst }
}

fn window(limit: u32, bucket_ms: u64, buckets: u64, weighted: bool) -> Policy {
    let bucket_ns = bucket_ms * MS;
    Policy::Window {
        limit,
        bucket_ns,
        buckets,
        weighted,
    }
}

fn limits(rules: &[&str]) -> String {
    let rule = |(at, options)| {
        let key = "descriptors: [{key: user}]";
        format!("- {{name: r{at}, domain: d, {key}, {options}}}\n")
    };
    format!(
        "limits:\n{}",
        String::from_iter(rules.iter().enumerate().map(rule))
    )
}

#[test]
fn verdicts_and_peaks_equal_those_of_the_ideal_limiter() {
    type Sized = fn(u32) -> Policy;
    let cases: [(&str, u32, Sized); 6] = [
        ("rate: 10r/s, burst: 8, match: request", 8, |n| {
            bucket(10.0, n)
        }),
        ("rate: 30r/m, burst: 20", 20, |n| bucket(0.5, n)),
        ("rate: 12r/s, pace: strict, members: 3", 12, |n| {
            window(n, 1_000, 1, false)
        }),
        ("rate: 30r/m, pace: exact", 30, |n| {
            window(n, 60_000, 1, false)
        }),
        ("rate: 20r/10s, bucket: 1s", 20, |n| {
            window(n, 1_000, 10, false)
        }),
        ("rate: 20r/10s, bucket: 5s, sliding: weighted", 20, |n| {
            window(n, 5_000, 2, true)
        }),
    ];
    for ((options, limit, policy), seed) in cases.into_iter().zip(1..) {
        let requests = traffic(seed, 100);
        let files = [("a", &*log(&requests)), ("p", &*limits(&[options]))];
        let report = replay(&files, "--config p --top 100 a");
        assert_eq!(report["requests"], requests.len());
        assert_denials(&report, 0, &ideal(&requests, &[policy(limit)])[0]);
        for client in report["rules"][0]["top_clients"].as_array().unwrap() {
            let own = requests
                .iter()
                .filter(|(_, user)| client["client"] == *user);
            let own = Vec::from_iter(own.cloned());
            let peak = u32::try_from(client["peak"].as_u64().unwrap()).unwrap();
            assert!(ideal(&own, &[policy(peak)])[0].is_empty(), "{client}");
            assert!(!ideal(&own, &[policy(peak - 1)])[0].is_empty(), "{client}");
        }
    }
}

#[test]
fn rotated_and_parallel_logs_in_slight_disorder_give_the_same_verdicts() {
    let requests = traffic(7, 300);
    let mut random = Random(7);
    let mut logs = [const { Vec::new() }; 4];
    for request in &requests {
        let written_ms = request.0 + random.below(5_000);
        let is_older = written_ms < START_MS + 90_500;
        let server = usize::from(random.below(3) == 0);
        logs[server * 2 + usize::from(is_older)].push((written_ms, request));
    }
    let logs = logs.map(|mut lines| {
        lines.sort();
        log(lines.into_iter().map(|(_, request)| request))
    });
    let policy = limits(&["rate: 10r/s, burst: 8", "rate: 30r/m"]);
    let mut files = Vec::from_iter(
        ["a", "b", "c", "d"]
            .into_iter()
            .zip(logs.iter().map(|l| &**l)),
    );
    files.push(("p", &policy));
    let report = replay(&files, "--config p --top 300 --reorder 5s c a d b");
    report.assert_fields(&format!("requests={} skipped={{}}", requests.len()));
    let expected = ideal(&requests, &[bucket(10.0, 8), window(30, 60_000, 1, false)]);
    assert_denials(&report, 0, &expected[0]);
    assert_denials(&report, 1, &expected[1]);
}

#[test]
fn counts_stay_exact_when_the_table_grows_and_clients_move_to_disk() {
    let crowd = (0..105_000).map(|n| (START_MS + n, format!("once{n}")));
    let mut requests = traffic(8, 50);
    requests.extend(crowd);
    requests.sort();
    let arguments = "--key user --rate 1r/m --burst 10 --top 50 a";
    let report = replay(&[("a", &log(&requests))], arguments);
    let clients = std::collections::BTreeSet::from_iter(requests.iter().map(|(_, user)| user));
    report.assert_fields(&format!(
        "rules/0/clients={} rules/0/uncounted=0",
        clients.len()
    ));
    assert_denials(&report, 0, &ideal(&requests, &[bucket(1.0 / 60.0, 10)])[0]);
}

#[test]
fn rows_of_different_lengths_keep_their_counts_in_a_fresh_table() {
    let mut requests = traffic(9, 100);
    requests.extend((0..4_000).map(|n| (START_MS + n * 45, format!("once{n}"))));
    requests.sort();
    let policy = limits(&["rate: 10r/s, burst: 8", "rate: 30r/m, bucket: 1s"]);
    let report = replay(
        &[("a", &log(&requests)), ("p", &policy)],
        "--config p --top 100 a",
    );
    let expected = ideal(&requests, &[bucket(10.0, 8), window(30, 1_000, 60, false)]);
    assert_denials(&report, 0, &expected[0]);
    assert_denials(&report, 1, &expected[1]);
}

#[test]
fn a_gap_in_which_a_row_s_clock_wraps_does_not_revive_its_count() {
    let requests = [0, 1_000 << 22].map(|ms| (START_MS + ms, "u".to_owned()));
    let report = replay(&[("a", &log(&requests))], "--key user --rate 1r/s a");
    report.assert_fields("requests=2 denied=0");
}

#[test]
fn a_suggestion_spares_its_share_and_nothing_smaller_does() {
    for (seed, options, percent) in [
        (11, "", 99.9),
        (12, " --spare 90", 90.0),
        (13, " --spare 95% --burst 25", 95.0),
        (14, " --spare 100 --rate 7r/s", 100.0),
    ] {
        let requests = traffic(seed, 200);
        let lines = log(&requests);
        let report = replay(
            &[("a", &lines)],
            &format!("a --key user --suggest{options}"),
        );
        let suggestion = &report["suggestion"];
        let burst = u32::try_from(suggestion["burst"].as_u64().unwrap()).unwrap();
        let (hits, unit) = suggestion["rate"]
            .as_str()
            .unwrap()
            .split_once("r/")
            .unwrap();
        let step = if unit == "s" { 1.0 } else { 1.0 / 60.0 };
        let rate = hits.parse::<f64>().unwrap() * step;
        let clients = report["rules"][0]["clients"].as_f64().unwrap();
        let denied = |rate, burst| ideal(&requests, &[bucket(rate, burst)])[0].len();
        let spares =
            |rate, burst| (clients - denied(rate, burst) as f64) / clients >= percent / 1e2;
        assert!(spares(rate, burst), "{suggestion}");
        assert!(
            options.contains("burst") || !spares(rate, burst - 1),
            "{suggestion}"
        );
        assert!(
            options.contains("rate") || !spares(rate - step, burst),
            "{suggestion}"
        );
        assert!(!options.contains("burst") || burst == 25, "{suggestion}");
        assert!(!options.contains("rate") || rate == 7.0, "{suggestion}");

        let yaml = suggestion["yaml"].as_str().unwrap();
        check(yaml).unwrap().assert_contains("ok, 1 rule");
        let again = replay(&[("a", &lines), ("p", yaml)], "a --config p");
        assert_eq!(again["rules"], report["rules"]);
        assert_eq!(again["rules"][0]["clients_denied"], denied(rate, burst));
    }
}

const POLICY: &str = "attributes:
  client_ip: {client_address: {trusted_proxies: [10.0.0.0/8]}}
limits:
- {name: logins, domain: edge, match: request, descriptors: [{key: client_ip}], rate: 2r/m,
   only_if: [{path: /login, method: POST}], charge: {after: response, status: [401]}}
- {name: watched, domain: edge, descriptors: [{key: path}], rate: 1r/m, mode: dry_run}
- {name: tenants, domain: edge, match: request, descriptors: [{key: tenant}], rate: 1r/m}
- {name: open, domain: edge, match: request, descriptors: [{key: client_ip}], concurrency: 1}
- {name: plans, domain: edge, match: request, descriptors: [{key: client_ip}], rate: 9r/m,
   tiers: {by: plan, rates: {free: 1r/m}}}
- {name: users, domain: edge, match: request, descriptors: [{key: user}], rate: 9r/m}
- {name: other, domain: other, descriptors: [{key: path}], rate: 1r/m}
";

#[test]
fn a_policy_sees_paths_statuses_and_proxies_and_says_what_it_cannot_replay() {
    let line = |(status, user)| {
        format!(
            "10.0.0.1 - {user} [01/Mar/2026:00:00:00 +0000] \"POST //login?a HTTP/1.1\" {status} 1 \
             \"-\" \"-\" \"192.0.2.7, 10.0.0.2\"\n"
        )
    };
    let lines = [
        (200, "ann"),
        (401, "-"),
        (200, "-"),
        (401, "-"),
        (401, "-"),
        (200, "-"),
    ];
    let lines = lines.map(line).concat();
    let files = [("a", &*lines), ("p", POLICY)];
    let report = replay(&files, "--config p --domain edge a");
    report.assert_fields("denied=2 rules/0/denied=2 rules/0/top_clients/0/client=192.0.2.7");
    report.assert_fields("rules/1/top_clients/0/client=/login rules/1/denied=5");
    report.assert_fields("rules/2/replayed=false rules/3/replayed=false rules/4/replayed=true");
    let scratch = directory(&files);
    let [log, policy] = ["a", "p"].map(|name| scratch.0.join(name));
    let arguments = [
        "replay",
        text(&log),
        "--config",
        text(&policy),
        "--domain",
        "edge",
    ];
    stdout(&arguments).assert_contains_all(&[
        "Denied 2 of 6 requests (33.33%), leaving out 2 rules",
        "Note: a dry run",
        "these requests\n  Note: the logs have no tenant; --bind tenant=FIELD",
        "these requests\n  Note: it limits requests in flight",
        "Note: the logs have no plan",
        "Note: 5 requests skipped for lack of a key",
    ]);
    failure(&arguments[..4]).assert_contains("choose with --domain one of: edge, other");
}

#[test]
fn bans_equal_those_of_the_ideal_limiter() {
    let requests = traffic(9, 3_000);
    let policy = bucket(2.0, 4);
    let mut users = BTreeMap::<&str, (Vec<(u64, u32)>, Vec<u64>, u64)>::new();
    let mut expected = BTreeMap::<_, Vec<_>>::new();
    let mut bans = 0;
    for (at_ms, user) in &requests {
        let (admitted, strikes, until_ms) = users.entry(user).or_default();
        if at_ms >= until_ms && Rule::new(policy).admits(admitted, 1, at_ms * MS) {
            admitted.push((at_ms * MS, 1));
            continue;
        }
        expected.entry(user.clone()).or_default().push(*at_ms);
        if at_ms >= until_ms {
            if strikes.first().is_some_and(|first| at_ms - first >= 30_000) {
                strikes.clear();
            }
            strikes.push(*at_ms);
            if strikes.len() == 3 {
                *strikes = Vec::new();
                *until_ms = at_ms + 30_000;
                bans += 1;
            }
        }
    }
    assert_ne!(expected, ideal(&requests, &[policy])[0]);
    let config = limits(&["rate: 2r/s, burst: 4, ban: 30s, ban_after: 3"]);
    let files = [("a.log", &*log(&requests)), ("g.yaml", &config)];
    let report = replay(&files, "--config g.yaml --top 9999 a.log");
    assert_denials(&report, 0, &expected);
    assert_eq!(report["rules"][0]["bans"], bans);
}

#[test]
fn a_bound_address_is_suggested_as_the_one_that_nginx_has() {
    let combined = "10.0.0.1 - - [01/Mar/2026:12:00:00] \"GET / HTTP/1.1\" 200 1 \"-\" \"-\" \
                    \"198.51.100.1, 192.0.2.1\"";
    let json = r#"{"time":"2026-03-01T12:00:00Z","req":{"ip":"192.0.2.1"}}"#;
    for (line, field) in [(combined, "forwarded"), (json, "req.ip")] {
        let files = [("a.log", &*format!("{line}\n{line}\n"))];
        let report = replay(
            &files,
            &format!("--rate 1r/m --bind client_ip={field} a.log"),
        );
        assert_eq!(report["rules"][0]["top_clients"][0]["client"], "192.0.2.1");
        let report = replay(&files, &format!("--suggest --bind client_ip={field} a.log"));
        let nginx = report["suggestion"]["nginx"].as_str().unwrap();
        assert!(nginx.contains(" client_ip:$remote_addr "), "{nginx}");
    }
}
