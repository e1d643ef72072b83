//! Reloads in running members: what changes, what is kept and what is logged.

use std::path::Path;

use crate::common::*;

const TEN: &str = "{name: a, domain: d, rate: 10r/d, descriptors: [{key: k}]}";
const TWENTY: &str = "{name: a, domain: d, rate: 20r/d, descriptors: [{key: k}]}";
const OTHER: &str = "{name: b, domain: d, rate: 3r/d, descriptors: [{key: other}]}";

fn config(limits: &[&str]) -> String {
    format!("{PORTS}limits: [{}]\n", limits.join(", "))
}

/// Makes a change of several steps with the member stopped, so that it falls between two polls
/// however slow the test is. The watcher's unit tests cover polls in the middle of a change.
fn between_polls(member: &Member, change: impl FnOnce()) {
    member.freeze();
    change();
    member.thaw();
}

#[test]
fn a_raised_limit_gives_the_difference_and_a_lowered_one_denies_at_once() {
    let member = Member::start(&format!("limits: [{TEN}]\n"));
    assert_eq!(member.admits("d k=x"), 10);
    member.reload(&config(&[TWENTY]));
    let log = member.log();
    let line = "rule a of domain d: rate 10r/d -> 20r/d; its counts are kept";
    assert!(log.contains(line), "{log}");
    assert!(log.contains("all counters were kept"), "{log}");
    assert_eq!(member.admits("d k=x"), 10);
    // Adding a rule needs a new table.
    member.reload(&config(&[OTHER, TEN]));
    let log = member.log();
    assert!(log.contains("rule b of domain d: added"), "{log}");
    assert!(log.contains("the counts of 1 keys were carried"), "{log}");
    assert_eq!(member.admits("d k=x"), 0);
    assert_eq!(member.admits("d k=y"), 10);
    assert_eq!(member.admits("d other=x"), 3);
    member.reload(&config(&[TEN]));
    assert!(member.log().contains("rule b of domain d: removed"));
    assert_eq!(member.admits("d k=y"), 0);
    // The rule's statistics survive the table changes.
    let rule = &member.snapshot()["rules"][0];
    assert_eq!(rule["counts"]["allowed"], 30, "{rule}");
}

#[test]
fn a_mounted_config_map_and_secret_are_reloaded_when_they_are_swapped() {
    let key = |id: u32, byte: &str| format!("{id}:{}\n", byte.repeat(32));
    let policy = mounted(&[("policy.yaml", &format!("limits: [{TEN}]\n"))], "1");
    let keys = mounted(&[("gossip.keys", &key(1, "ab"))], "1");
    let member = Member::start(&format!(
        "rules_file: {}/policy.yaml\n\
         gossip: {{bind: '127.0.0.1:0', cluster_id: t, auth_key_file: {}/gossip.keys}}\n",
        policy.0.display(),
        keys.0.display()
    ));
    assert_eq!(member.admits("d k=x"), 10);
    // The kubelet sends no signal: it only swaps the link and removes the old version.
    let swap = |volume: &Scratch, name: &str, text: &str, version: &str, wanted: u64| {
        remount(volume, &[(name, text)], version);
        wait_for("the reload", || {
            member.reloads("done") + member.reloads("refused") >= wanted
        });
    };
    swap(
        &policy,
        "policy.yaml",
        &format!("limits: [{TWENTY}]\n"),
        "2",
        1,
    );
    std::fs::remove_dir_all(policy.0.join("..2026_1")).unwrap();
    assert_eq!(member.admits("d k=x"), 10);
    let both = key(2, "cd") + &key(1, "ab");
    swap(&keys, "gossip.keys", &both, "2", 2);
    assert_eq!(member.reloads("refused"), 0, "{}", member.log());
    swap(&keys, "gossip.keys", "no key\n", "3", 3);
    assert_eq!(member.reloads("refused"), 1, "{}", member.log());
    assert_eq!(member.admits("d k=y"), 20);
}

#[test]
fn a_bad_configuration_changes_nothing_and_is_reported_once() {
    let member = Member::start(&format!("limits: [{TEN}]\n"));
    assert_eq!(member.admits("d k=x"), 10);
    // A misspelt key, duplicate counters, an error on the last line, and a table that is too small.
    let misspelt = config(&["{name: a, domain: d, rate: 20r/d, descripters: [{key: k}]}"]);
    let twice = config(&[TWENTY, &TEN.replace("name: a", "name: c, limiter: a")]);
    let late = config(&[TWENTY]) + "storage: {table_bytes: 1}\n";
    let huge = TWENTY.replace("rate:", "cardinality: 4000000000, rate:");
    let small = config(&[&huge]) + "storage: {table_bytes: 64KiB}\n";
    for (n, (text, word)) in (1..).zip([
        (&misspelt, "descriptors"),
        (&twice, "limiter"),
        (&late, "table_bytes"),
        (&small, "bytes"),
    ]) {
        member.put(text);
        wait_for("it is refused", || member.reloads("refused") == n);
        let output = member.snapshot()["config"]["reloads"]["last_refusal"].to_string();
        assert!(output.contains(word), "{output}");
        assert_eq!(member.admits("d k=x"), 0, "the old limit holds: {text}");
    }
    let lines = || member.log().matches("was refused").count();
    assert_eq!(lines(), 4, "{}", member.log());
    // The watcher does not report the same bad content again, but an explicit reload does.
    member.put(&small);
    let (status, _, body) = member.send("POST", "/reload", "Content-Length: 0\r\n");
    assert_eq!(status, 409, "{body}");
    assert_eq!(lines(), 5);
    member.put(&config(&[TWENTY]));
    wait_for("good again", || member.reloads("done") == 1);
    assert_eq!(member.admits("d k=x"), 10);
    assert_eq!(lines(), 5);
    let reloads = &member.snapshot()["config"]["reloads"];
    assert!(reloads["last_refusal"].is_null(), "{reloads}");
}

#[test]
fn every_way_of_changing_the_file_is_picked_up_once_and_whole() {
    let member = Member::start(&format!("limits: [{TEN}]\n"));
    let at = member.scratch.0.join("gabiond.yaml");
    let limits = |n: u32| config(&[&TEN.replace("10", &n.to_string())]);
    let expect_applied = |n: u32, reloads: u64| {
        // The new rules are visible before the reload is counted, so wait for the count.
        wait_for("the reload", || member.reloads("done") >= reloads);
        assert_eq!(member.snapshot()["rules"][0]["limit"], n);
        assert_eq!(member.reloads("done"), reloads);
    };
    member.put(&limits(11));
    expect_applied(11, 1);
    // Write in place, in two parts. The first part alone must not be loaded.
    let text = limits(12).replace("limits:", "# a comment\nlimits:");
    let (first, second) = text.split_at(text.len() / 2);
    between_polls(&member, || {
        let mut file = std::fs::File::create(&at).unwrap();
        std::io::Write::write_all(&mut file, first.as_bytes()).unwrap();
        std::io::Write::write_all(&mut file, second.as_bytes()).unwrap();
    });
    expect_applied(12, 2);
    // A link that points elsewhere.
    let versions = ["one", "two"].map(|name| member.scratch.0.join(name));
    std::fs::write(&versions[0], limits(13)).unwrap();
    std::fs::write(&versions[1], limits(14)).unwrap();
    let link = |to: &Path| {
        let part = member.scratch.0.join("link.part");
        std::os::unix::fs::symlink(to, &part).unwrap();
        std::fs::rename(part, &at).unwrap();
    };
    link(&versions[0]);
    expect_applied(13, 3);
    link(&versions[1]);
    expect_applied(14, 4);
    // Identical content causes no reload. The next change shows that the watcher has seen it.
    between_polls(&member, || {
        std::fs::write(&versions[1], limits(14)).unwrap()
    });
    link(&versions[1]);
    member.put(&limits(15));
    expect_applied(15, 5);
    assert_eq!(member.reloads("refused"), 0, "{}", member.log());
}

#[test]
fn an_unreadable_or_empty_file_is_rejected_with_a_reason() {
    let member = Member::start(&format!("limits: [{TEN}]\n"));
    let at = member.scratch.0.join("gabiond.yaml");
    let wanted: [(&str, &dyn Fn()); 4] = [
        ("empty", &|| member.put("\n# nothing\n")),
        ("UTF-8", &|| {
            std::fs::write(at.with_extension("part"), b"limits: [\xff\xfe]\n").unwrap();
            std::fs::rename(at.with_extension("part"), &at).unwrap();
        }),
        ("a directory", &|| {
            std::fs::remove_file(&at).unwrap();
            std::fs::create_dir(&at).unwrap();
        }),
        ("cannot be read", &|| std::fs::remove_dir(&at).unwrap()),
    ];
    for (n, (word, change)) in (1..).zip(wanted) {
        between_polls(&member, change);
        wait_for("it is refused", || member.reloads("refused") == n);
        let output = member.snapshot()["config"]["reloads"]["last_refusal"].to_string();
        assert!(output.contains(word), "{word}: {output}");
    }
    assert_eq!(member.admits("d k=x"), 10);
    member.put(&config(&[TWENTY]));
    wait_for("good again", || member.reloads("done") == 1);
    assert_eq!(member.admits("d k=x"), 10);
}

#[test]
fn settings_that_need_a_restart_are_named_and_not_applied() {
    let member = Member::start(&format!("limits: [{TEN}]\n"));
    let other = "envoy_bind: 127.0.0.1:1\nadmin_bind: 127.0.0.1:0\nruntime: {worker_threads: 1}\n\
                 log: {format: json}\nobserve: {sample: 3}\n\
                 traces: {endpoint: 'http://127.0.0.1:1'}\n";
    member.reload(&format!("{other}{GOSSIP}limits: [{TWENTY}]\n"));
    let log = member.log();
    let line = "takes effect at the next start only: gossip, envoy_bind, runtime, log, \
                observe, traces";
    assert!(log.contains(line), "{log}");
    assert_eq!(member.admits("d k=x"), 20, "the rules are applied");
    assert!(member.snapshot()["gossip"].is_null());
}

#[test]
fn a_member_reloads_as_the_same_origin_and_its_peers_keep_its_counts() {
    let [a, b] = cluster(&format!("limits: [{TWENTY}]\n"));
    assert_eq!([a.code("d*8 k=x"), b.code("d k=x")], [OK; 2]);
    all_see([&a, &b], "d k=x", 11);
    let origin = || ["node", "incarnation", "bound"].map(|key| a.snapshot()["gossip"][key].clone());
    let before = origin();
    let one = a.config();
    let two = one.replace(TWENTY, &format!("{OTHER}, {TWENTY}"));
    for (config, call) in [(two, "d*2 k=x"), (one, "d*3 k=x")] {
        a.reload(&config);
        assert_eq!([a.code(call), b.code("d k=x")], [OK; 2]);
    }
    all_see([&a, &b], "d k=x", 4);
    assert_eq!(origin(), before);
    a.log().assert_contains("gossip paused for");
}

// spec: pol-14, pol-20
#[test]
fn tiers_that_come_change_and_go_keep_the_counters() {
    let tiered = |tiers: &str| {
        let rule = "{name: a, domain: d, match: request, rate: 10r/d, descriptors: [{key: k}]";
        let tiers = match tiers {
            "" => String::new(),
            rates => format!(", tiers: {{by: plan, rates: {{{rates}}}}}"),
        };
        config(&[&format!("{rule}{tiers}}}")])
    };
    let limits = tiered("").replacen(PORTS, "", 1);
    let member = Member::start(&limits);
    assert_eq!(member.admits("d k=x,plan=gold"), 10, "no tiers yet");

    member.reload(&tiered("gold: 30r/d, free: 4r/d"));
    let log = member.log();
    assert!(log.contains("rule a of domain d: "), "{log}");
    assert!(log.contains("its counts are kept"), "{log}");
    assert_eq!(member.admits("d k=x,plan=free"), 0, "10 are used");
    assert_eq!(member.admits("d k=x,plan=gold"), 20);
    assert_eq!(member.admits("d k=x"), 0);
    assert_eq!(member.admits("d k=y,plan=free"), 4);
    assert_eq!(member.admits("d k=y"), 6);

    member.reload(&tiered("gold: 35r/d, free: 12r/d"));
    assert_eq!(member.admits("d k=x,plan=gold"), 5);
    assert_eq!(member.admits("d k=y,plan=free"), 2);

    member.reload(&tiered(""));
    assert_eq!(member.admits("d k=x,plan=gold"), 0, "35 are used");
    assert_eq!(member.admits("d k=y,plan=gold"), 0, "12 are used");
    assert_eq!(member.admits("d k=z,plan=gold"), 10);

    // Adding a rule needs a new table; change the tiers in the same reload.
    let both = tiered("gold: 40r/d").replacen("limits: [", &format!("limits: [{OTHER}, "), 1);
    member.reload(&both);
    assert_eq!(member.admits("d k=x,plan=gold"), 5);
    assert_eq!(member.admits("d k=z,plan=free"), 0);
    let output = member.log();
    let kept = output.matches("its counts are kept").count();
    assert_eq!(kept, 4, "{output}");
}
