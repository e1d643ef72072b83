//! Configuration as people type it and as editors save it.

use crate::common::*;
use gabion_server::config::{Config, Variables};

fn rule(options: &str) -> String {
    format!("limits:\n- {{name: a, domain: d, descriptors: [{{key: k}}], {options}}}\n")
}

#[test]
fn typed_rates_are_reported_to_envoy_in_a_unit_that_is_true() {
    for (rate, shown, remaining) in [
        ("100/min", (100, Unit::Minute), 99),
        ("6000/1s", (6_000, Unit::Second), 5_999),
        ("10r/30s", (20, Unit::Minute), 9),
        ("7r/5m", (84, Unit::Hour), 6),
        ("7r/500ms", (14, Unit::Second), 6),
        ("5r/11s", (5, Unit::Unknown), 4),
    ] {
        let member = in_process(&(rule(&format!("rate: {rate}")) + "---\n"));
        let answer = member.hit("d k=v");
        assert_eq!(limit(&answer), shown, "{rate}");
        assert_eq!(answer.statuses[0].limit_remaining, remaining, "{rate}");
    }
}

#[test]
fn an_explicit_error_budget_wins_over_the_members_default() {
    let gossip = "gossip: {bind: '127.0.0.1:0', target_err_bps: 2000}\n";
    for (options, ppm) in [
        ("rate: 1r/h", 200_000),
        ("rate: 1r/h, error_budget: 1%", 10_000),
    ] {
        let policy = in_process(&(rule(options) + gossip)).limiter().policy();
        assert_eq!(policy.rules().rules()[0].error_budget_ppm(), ppm);
    }
}

#[test]
fn every_file_may_have_a_byte_order_mark_and_windows_line_ends() {
    const SECRET: &str = "0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f";
    let encodings: [fn(&str) -> Vec<u8>; 3] = [
        |text| text.into(),
        |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ];
    let tls = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    for encode in encodings {
        let scratch = Scratch::new();
        let save = |name: &str, content: &str| {
            let path = scratch.0.join(name);
            let content = format!("\u{feff}{content}\n").replace('\n', "\r\n");
            std::fs::write(&path, encode(&content)).unwrap();
            text(&path).to_owned()
        };
        save(
            "d.yaml",
            "domain: r\ndescriptors: [{key: k, rate_limit: {unlimited: true}}]",
        );
        let secret = save("secret", SECRET);
        let pem = format!(
            "{}\u{feff}{}",
            tls.cert.pem(),
            tls.signing_key.serialize_pem()
        );
        let config = format!(
            "rules_file: {}\nreference: {{directory: {}}}\nadmin_token_file: {secret}\n\
             gossip: {{bind: '127.0.0.1:0', auth_key_file: {}, key_secret_file: {secret}}}\n\
             tls: {{cert_file: {pem}, key_file: {pem}}}\n",
            save("rules", &rule("rate: 1r/h, limiter: a")),
            text(&scratch.0),
            save("keys", &format!("1:{}", "0123456789abcdef".repeat(4))),
            pem = save("pem", &pem),
        );
        let loaded = Config::load(save("config", &config).as_ref(), &Variables::default()).unwrap();
        assert_eq!(loaded.rules.rules().len(), 2);
        assert_eq!(loaded.gossip.unwrap().key_secret, Some([0x0f; 16]));
        assert!(loaded.admin_token.unwrap().is(SECRET.as_bytes()));
        let member = Member::start(&config);
        let admin = member.admin.to_string();
        stdout(&["reset", "a", "--member", &admin, "--token-file", &secret]);
    }
}

#[test]
fn peers_are_found_by_host_name_and_by_several_dns_names() {
    let config = rule("rate: 1r/h") + GOSSIP;
    let peers = [(); 3].map(|()| Member::start(&config));
    let [a, b, c] = peers
        .each_ref()
        .map(|peer| format!("'localhost:{}'", peer.gossip.unwrap().port()));
    let member = Member::start(&format!(
        "{config}discovery: {{static: [{a}], dns: [{b}, {c}]}}"
    ));
    until("three peers are up", || {
        let snapshot = member.snapshot();
        let peers = snapshot["gossip"]["peers"].as_array()?.iter();
        (peers.filter(|peer| peer["up"] == true).count() == 3).then_some(())
    });
}

#[test]
fn key_and_peer_files_may_end_their_lines_with_a_carriage_return() {
    let scratch = Scratch::new();
    let keys = scratch.file(
        "keys",
        &format!("# keys\r1:{}\r", "0123456789abcdef".repeat(4)),
    );
    let gossip = format!(
        "gossip: {{bind: '127.0.0.1:0', auth_key_file: {}}}\n",
        text(&keys)
    );
    let config = rule("rate: 1r/h") + &gossip;
    let peer = Member::start(&config);
    let peers = scratch.file("peers", &format!("# peers\r{}\r", peer.gossip.unwrap()));
    let member = Member::start(&format!("{config}discovery: {{file: {}}}", text(&peers)));
    member.wait_state("/gossip/peers/0/up", true);
}

#[test]
fn a_no_break_space_is_named_with_its_line() {
    let pasted = "drain_timeout:\u{a0}5s\nlimits: []\n";
    let error = Config::parse("g", pasted, &Variables::default())
        .unwrap_err()
        .to_string();
    assert!(error.contains("line 1 has a no-break space"), "{error}");
}

#[test]
fn check_reads_the_environment_of_the_reference_service() {
    let scratch = Scratch::new();
    std::fs::create_dir_all(scratch.0.join("rl/config")).unwrap();
    scratch.file(
        "rl/config/d.yaml",
        "domain: d\ndescriptors: [{key: k, rate_limit: {unlimited: true}}]",
    );
    let mut check = gabiond();
    check
        .args(["check", "--reference-env"])
        .env("RUNTIME_ROOT", &scratch.0)
        .env("RUNTIME_SUBDIRECTORY", "rl");
    assert!(check.output().unwrap().stdout.ends_with(b": ok, 1 rule\n"));
    let clash = check
        .envs([("PORT", "8081"), ("GRPC_PORT", "8081")])
        .output()
        .unwrap();
    assert!(ended_with(&clash, 1).contains("beside envoy_bind"));
}

#[test]
fn check_warns_of_a_socket_in_a_missing_directory() {
    let scratch = Scratch::new();
    let bind = format!("envoy_bind: unix:{}/run/rls.sock\n", scratch.0.display());
    let output = || check(&format!("{bind}limits: []")).unwrap();
    let warns = || output().contains("warning: envoy_bind: gabiond will not start");
    assert!(warns());
    std::fs::create_dir(scratch.0.join("run")).unwrap();
    assert!(!warns());
}
