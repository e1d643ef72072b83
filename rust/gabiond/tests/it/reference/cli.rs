//! The subcommands of `gabiond`, offline and against running members.

use crate::common::*;

const RULES: &str = "limits:\n- {name: ip, domain: edge, rate: 3r/h, descriptors: [{key: ip}]}\n";

#[test]
fn top_shows_a_member_s_rules_and_ends_after_its_pages() {
    let member = Member::start(RULES);
    let admin = member.admin.to_string();
    member.hit_times("edge ip=1.2.3.4", 4);
    let page = stdout(&["top", "--member", &admin, "-n", "1", "-d", "0.1"]);
    let version = concat!("gabiond ", env!("CARGO_PKG_VERSION"));
    for word in [version, "ready", "NAME", "\nip ", "counts alone"] {
        assert!(page.contains(word), "{word}: {page}");
    }
    let admin = format!("http://{admin}/");
    let two = stdout(&["top", "--member", &admin, "-n", "2", "-d", "0.1"]);
    assert_eq!(two.matches("DENIED/s").count(), 2, "{two}");
}

const LAYERS: &str = "limits:
- {name: ip, domain: edge, rate: 3r/h, descriptors: [{key: ip}]}
- {name: route, domain: edge, rate: 9r/h, descriptors: [{key: route, value: api}, {key: ip}]}
- {name: watched, domain: edge, rate: 2r/h, mode: dry_run, descriptors: [{key: ip}, {key: ip}]}
- {name: free, domain: edge, mode: unlimited, descriptors: [{key: tier, value: gold}]}
- {name: tier, domain: edge, rate: 1r/h, descriptors: [{key: tier}]}
- {name: other, domain: else, rate: 1r/h, descriptors: [{key: ip}]}
response_headers: always
";

#[test]
fn explain_says_what_would_happen_and_charges_nothing() {
    let member = Member::start(LAYERS);
    let admin = member.admin.to_string();
    let explain = |more: &[&str]| {
        let first = ["explain", "--member", &admin, "edge", "ip=1.2.3.4"];
        let all: Vec<&str> = first.iter().chain(more).copied().collect();
        stdout(&all)
    };
    for _ in 0..3 {
        let fresh = explain(&[]);
        assert!(fresh.contains("ip: allows (0 of 3 used, 3 left"), "{fresh}");
        fresh.assert_contains("route: does not apply: the descriptor lacks route");
        assert!(fresh.contains("answer: OK"), "{fresh}");
        assert!(!fresh.contains("other"), "{fresh}");
    }
    member.expect("edge*3 ip=1.2.3.4", "ip 0");
    let used = explain(&["ip=1.2.3.4,ip=5"]);
    assert!(used.contains("ip: denies (3 of 3 used, 0 left"), "{used}");
    assert!(used.contains("watched: allows (0 of 2"), "{used}");
    used.assert_contains_all(&["answer: OVER_LIMIT", "retry-after: "]);
    let many = explain(&["ip=1,ip=2", "--hits", "3"]);
    assert!(many.contains("watched: would deny: dry run"), "{many}");
    let gold = explain(&["tier=gold"]);
    assert!(gold.contains("free: allows: unlimited"), "{gold}");
    gold.assert_contains("tier: does not apply: the unlimited rule free exempts");
    let json: serde_json::Value = serde_json::from_str(&explain(&["--json"])).unwrap();
    assert_eq!(json["answer"]["code"], "OVER_LIMIT");
    member.snapshot()["decisions"].assert_fields("allowed=1 denied=0");
    let wrong = run(&["explain", "--member", &admin, "edge", "ip"]);
    assert!(ended_with(&wrong, 1).contains("write key=value,key=value"));
}

#[test]
fn explain_reads_a_configuration_without_a_member() {
    let scratch = Scratch::new();
    let file = scratch.file("dry.yaml", LAYERS);
    let output = stdout(&["explain", "--config", text(&file), "edge", "route=api,ip=1"]);
    output.assert_contains("route: allows (0 of 9 used, 9 left");
    assert!(
        !output.contains("over-admission"),
        "it counts alone: {output}"
    );
    let shared = "gossip: {bind: '127.0.0.1:7946', cluster_id: x}\n\
                  discovery: {static: ['10.0.0.2:7946', '10.0.0.3:7946']}\n";
    let both = scratch.file("both.yaml", &format!("{LAYERS}{shared}"));
    let output = stdout(&["explain", "--config", text(&both), "edge", "route=api,ip=1"]);
    let law = "over-admission: at most 2 hits while all 3 members reach each other, 18 when none";
    assert!(output.contains(law), "{output}");
    let none = stdout(&["explain", "--config", text(&file), "nowhere", "a=b"]);
    assert!(none.contains("this domain has no rules"), "{none}");
}

const REGISTRY: &str = "[api.rate_limit]
global_rps = 9
per_ip_rps = 2
burst = 3
trusted_proxies = ['127.0.0.1']
";

const BESIDE: &str = "flags: {strict: {default: off}}
attributes:
  team: {lookup: {from: user, values: {ann: core}}}
limits:
- {name: pulls, domain: registry, match: request, descriptors: [{key: client_ip}], rate: 5r/h,
   only_if: [{path: '/v2/*'}], except_if: [{client_ip: {networks: [10.0.0.0/8]}}]}
- {name: strict, domain: registry, match: request, descriptors: [{key: team, fallback: none}],
   rate: 1r/h, if_flag: strict}
- {name: teams, domain: registry, match: request, descriptors: [{key: client_ip}], rate: 5r/h,
   tiers: {by: team, rates: {core: 50r/h}}}
- {name: failed, domain: registry, match: request, descriptors: [{key: client_ip}], rate: 5r/h,
   charge: {after: response, status: ['401']}}
";

#[test]
fn explain_reads_policy_files_without_a_member() {
    let scratch = Scratch::new();
    scratch.file("registry.toml", REGISTRY);
    scratch.file("beside.yaml", BESIDE);
    let file = scratch.file("g.yaml", "rules_file: [registry.toml, beside.yaml]\n");
    let explain = |more: &[&str]| {
        let first = ["explain", "--config", text(&file), "registry"];
        stdout(&[&first, more].concat())
    };
    let pull = "path=/v2/a/manifests/x?y=1,peer=192.0.2.7,user=ann";
    let denied = explain(&[pull, "--hits", "4"]);
    denied.assert_contains_all(&[
        "registry_global: denies (0 of 3 used, 3 left, reset in 0 s; the request costs 4 \
             hits)",
        "one counter for all, key ",
        "counter of client_ip=192.0.2.7, key ",
        "admin_global: does not apply: only_if does not hold: path=/admin/* (path is \
             \"/v2/a/manifests/x\")",
        "strict: does not apply: if_flag: the flag strict is off for this request",
        "teams: allows (0 of 50 used",
        "counter of client_ip=192.0.2.7, limit by team, key ",
        "failed: allows; charged when the response is known",
        "answer: OVER_LIMIT",
        "docker-distribution-api-version: registry/2.0",
    ]);
    assert!(explain(&[pull]).contains("answer: OK"));
    let exempt = explain(&["path=/v2/a,peer=127.0.0.1,forwarded=10.1.2.3"]);
    exempt.assert_contains_all(&[
        "pulls: does not apply: except_if holds: client_ip in 10.0.0.0/8",
        "counter of client_ip=10.1.2.3, key ",
        "teams: allows (0 of 5 used",
        "answer: OK",
    ]);
    let late = explain(&["path=/v2/a,peer=192.0.2.7,status=401"]);
    late.assert_contains_all(&[
        "pulls: does not apply: the response is known, and the rule was charged before it",
        "failed: charged: the response is known (0 of 5 used",
    ]);
    let unknown = explain(&["user=bob"]);
    unknown.assert_contains_all(&[
        "pulls: does not apply: only_if does not hold: path=/v2/* (path is absent)",
        "teams: does not apply: the request has no client_ip",
    ]);
}

#[test]
fn check_says_what_a_reload_would_change() {
    let scratch = Scratch::new();
    let old = scratch.file("old.yaml", &format!("{PORTS}{LAYERS}"));
    let changed = LAYERS.replace("rate: 3r/h", "rate: 5r/h").replace(
        "- {name: other, domain: else, rate: 1r/h, descriptors: [{key: ip}]}\n",
        "",
    );
    let new = scratch.file("new.yaml", &format!("{PORTS}drain_timeout: 9s\n{changed}"));
    let output = stdout(&["check", text(&new), "--diff", text(&old)]);
    for word in [
        "rule ip of domain edge: ",
        "; its counts are kept",
        "rule other of domain else: removed",
        "takes effect at the next start only: drain_timeout",
    ] {
        assert!(output.contains(word), "{word}: {output}");
    }
    assert_eq!(output.lines().count(), 3, "{output}");
    let same = stdout(&["check", text(&old), "--diff", text(&old)]);
    assert_eq!(same, "no rule changes\n");
    let bad = scratch.file("bad.yaml", "limits: 7\n");
    assert!(failure(&["check", text(&old), "--diff", text(&bad)]).contains("bad.yaml"));
}

const MAIL: &str = "domain: mail
descriptors:
- {key: to, rate_limit: {unit: day, requests_per_unit: 3}}
- {key: kind, value: a*, rate_limit: {unit: day, requests_per_unit: 3}}
- {key: kind, value: ab*, rate_limit: {unit: day, requests_per_unit: 9}}
";

#[test]
fn check_and_import_read_a_directory_of_the_reference_service() {
    let good = Scratch::new();
    good.file("mail.yaml", MAIL);
    let wider = Scratch::new();
    wider.file(
        "mail.yaml",
        &MAIL.replace("requests_per_unit: 3", "requests_per_unit: 4"),
    );
    let output = stdout(&["check", "--reference", text(&good.0)]);
    assert!(output.ends_with(": ok, 2 rules\n"), "{output}");
    let hidden = "mail.yaml:5:3: rule kind_ab*: it never matches";
    assert!(output.contains(hidden), "{output}");
    let native = stdout(&["import", text(&good.0)]);
    assert!(native.contains(hidden), "{native}");
    let diff = |old: &str| stdout(&["check", "--reference", text(&good.0), "--diff", old]);
    assert_eq!(diff(text(&good.0)), "no rule changes\n");
    assert_eq!(
        diff(text(&good.file("native.conf", &native))),
        "no rule changes\n"
    );
    let changed = diff(text(&wider.0));
    changed.assert_contains("rule to of domain mail: rate 4r/d -> 3r/d");
    let dry = stdout(&["explain", "--reference", text(&good.0), "mail", "to=x"]);
    assert!(dry.contains("to: allows (0 of 3 used"), "{dry}");
}

#[test]
fn the_errors_in_all_files_of_a_directory_are_reported_together() {
    let bad = Scratch::new();
    bad.file(
        "one.yaml",
        "domain: a\ndescriptors:\n- {kee: x}\n- {key: y, share_threshold: true}\n",
    );
    bad.file(
        "two.yaml",
        "domain: b\ndescriptors:\n- {key: z, rate_limit: {unit: fortnight}}\n",
    );
    for command in [&["check", "--reference"][..], &["import"]] {
        let all: Vec<&str> = command.iter().copied().chain([text(&bad.0)]).collect();
        let stderr = failure(&all);
        for error in [
            "one.yaml:3:4: descriptors[0].kee: unknown key; did you mean key?",
            "one.yaml:4:29: descriptors[1].share_threshold: ",
            "two.yaml:3:31: descriptors[0].rate_limit.unit: fortnight is not one of",
        ] {
            assert!(stderr.contains(error), "{error}: {stderr}");
        }
    }
}

#[test]
fn check_warns_of_rules_that_never_apply() {
    let scratch = Scratch::new();
    let rules = "limits:
- {name: all, domain: d, mode: unlimited, descriptors: [{key: k}]}
- {name: lost, domain: d, rate: 1r/s, descriptors: [{key: k}]}
";
    let file = scratch.file("never.yaml", rules);
    let output = stdout(&["check", text(&file)]);
    let want = "never.yaml:3:3: lost: never applies: the unlimited rule all exempts the request";
    assert!(
        output.contains("warning: ") && output.contains(want),
        "{output}"
    );
}

#[test]
fn an_unreachable_member_is_reported_with_advice() {
    let address = gabion_testkit::port::reserve().unwrap().to_string();
    for command in [&["top", "-n", "1"][..], &["reset", "x"]] {
        let stderr = failure(&[command, &["--member", &address]].concat());
        assert!(stderr.contains("Is the member running"), "{stderr}");
    }
    let stderr = ended_with(&run(&["top", "--member", "nowhere"]), 2);
    assert!(stderr.contains("write HOST:PORT"), "{stderr}");
    let missing = run(&[
        "reset",
        "x",
        "--token-file",
        "/no/such",
        "--member",
        &address,
    ]);
    assert!(ended_with(&missing, 1).contains("the token cannot be read"));
}

#[test]
fn completions_and_man_pages_know_every_command() {
    let help = stdout(&["--help"]);
    help.assert_contains_all(&["--ports-file", "GABION_GOSSIP_BIND"]);
    ended_with(&run(&[]), 2);
    let scratch = Scratch::new();
    stdout(&["man", text(&scratch.0)]);
    let page = stdout(&["man"]);
    for command in ["check", "explain", "top", "reset", "completions", "man"] {
        assert!(help.contains(command), "{help}");
        for shell in ["bash", "zsh", "fish"] {
            let script = stdout(&["completions", shell]);
            assert!(script.contains(command), "{shell}: {command}");
        }
        assert!(page.contains(command), "{command}");
        let own = scratch.0.join(format!("gabiond-{command}.1"));
        assert!(std::fs::read_to_string(own).unwrap().contains(command));
    }
    assert!(failure(&["man", "/no/such/folder"]).contains("/no/such/folder"));
}

#[test]
fn the_version_says_what_it_was_built_from() {
    let version = stdout(&["--version"]);
    let target = std::env::consts::ARCH;
    version.assert_contains_all(&[target, concat!(env!("CARGO_PKG_VERSION"), " (")]);
}

#[test]
fn errors_of_a_member_are_put_in_terms_of_the_command_line() {
    let member = Member::start(&format!("{RULES}json_bind: 127.0.0.1:0"));
    let usage = "400: limit overrides can only be reset one by one\nusage: gabiond reset ";
    for (port, expected) in [("admin", usage), ("json", "not from the admin API")] {
        let address = member.ports.get(port).unwrap().to_string();
        let error = failure(&["reset", "override:day", "--member", &address]);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_limit_of_zero_shows_no_placeholder_rate() {
    let old = Scratch::new();
    let new = Scratch::new();
    old.file("mail.yaml", MAIL);
    new.file("mail.yaml", &MAIL.replace(": 3", ": 0"));
    let check = ["check", "--reference", text(&new.0), "--diff", text(&old.0)];
    assert!(stdout(&check[..3]).contains("[to=*] mode=deny"));
    assert!(stdout(&check).contains("rate 3r/d -> none, mode enforce -> deny"));
    let member = Member::start(&format!("reference: {{directory: {:?}}}", new.0));
    assert_eq!(member.snapshot()["rules"][0]["limit"], 0);
}
