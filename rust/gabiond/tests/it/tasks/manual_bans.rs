//! Bans and exemptions that an operator gives.

use crate::common::*;

const RULES: &str = "exact_timeout_min: 1m
attributes:
  client: {client_address: {ipv6_prefix: 64}}
limits:
- {name: window, domain: d, rate: 2r/h, descriptors: [{key: window}]}
- {name: bucket, domain: d, rate: 2r/d, burst: 2, descriptors: [{key: bucket}]}
- {name: exact, domain: d, rate: 2r/h, pace: exact, descriptors: [{key: exact}]}
- {name: strict, domain: d, rate: 2r/h, ban: 1h, descriptors: [{key: strict}]}
- {name: slots, domain: d, concurrency: 2, descriptors: [{key: slots}]}
- {name: free, domain: d, rate: 2r/h, mode: unlimited, descriptors: [{key: free}]}
- {name: tier, domain: d, match: request, rate: 2r/h, descriptors: [{key: tier}],
   tiers: {by: tier, rates: {a: unlimited}}}
- {name: per_client, domain: d, match: request, rate: 2r/h, descriptors: [{key: client}]}
";

fn cli(member: &Member, line: &str) -> String {
    let at = member.admin.to_string();
    stdout(&Vec::from_iter(line.split(' ').chain(["--member", &at])))
}

fn all_list(members: &[Member], route: &str, count: usize) {
    for member in members {
        wait_for(route, || {
            let (_, page) = member.get(route);
            page.matches("\"by_hand\":true").count() == count
        });
    }
}

fn used(member: &Member, rule: &str) -> Value {
    member.json(&format!("GET /usage?rule={rule}&entry={rule}=a"), 200)["usage"][0]["used"].clone()
}

pub(crate) fn signed_cluster_with<const N: usize>(keys: &Scratch, rules: &str) -> [Member; N] {
    stdout(&["keygen", text(&keys.0)]);
    let key_file = keys.0.join("gossip.keys");
    let members = [(); N].map(|()| {
        let scratch = directory(&[("peers", "")]);
        let config = format!(
            "{PORTS}gossip: {{bind: '127.0.0.1:0', auth_key_file: '{}'}}\n\
             discovery: {{file: '{}'}}\n{rules}",
            key_file.display(),
            scratch.0.join("peers").display()
        );
        let mut command = gabiond();
        command.arg(scratch.file("gabiond.yaml", &config));
        Member::spawn(command, scratch)
    });
    introduce(&members.each_ref());
    members
}

#[test]
fn a_ban_holds_under_any_rule_at_every_member_until_it_is_lifted() {
    let members = cluster::<3>(RULES);
    for rule in [
        "window", "bucket", "exact", "strict", "slots", "free", "tier",
    ] {
        let call = format!("d {rule}=a");
        cli(&members[0], &format!("ban {rule} a --for 2d")).assert_contains("banned for 2d");
        all_list(&members, "/bans", 1);
        for member in &members {
            let answer = member.hit(&call);
            assert_eq!(answer.overall_code(), OVER, "{rule}");
            let wait: i64 = headers(&answer)["retry-after"].parse().unwrap();
            assert!((2 * 86_400 - 600..=2 * 86_400).contains(&wait), "{wait}");
        }
        assert_eq!(members[1].code(&format!("d {rule}=b")), OK);
        cli(&members[1], "ban --list").assert_contains(&format!("hand  {rule}=a\n"));
        cli(&members[1], &format!("explain d {rule}=a")).assert_contains("banned by hand");
        match rule {
            "window" => cli(&members[2], "reset window a"),
            _ => cli(&members[2], &format!("ban {rule} {rule}=a --lift")),
        };
        all_list(&members, "/bans", 0);
        assert_eq!(members[0].code(&call), OK, "{rule}");
    }
    members[0]
        .log_line("banned_by_hand")
        .assert_contains("window=a");
    members[2].log_line("ban_lifted");
}

#[test]
fn an_exemption_spares_a_key_and_only_a_window_counts_it() {
    let keys = Scratch::new();
    let members = signed_cluster_with::<2>(&keys, RULES);
    for rule in ["window", "bucket", "exact", "strict", "slots"] {
        let call = format!("d {rule}=a");
        members[0].hit(&call);
        cli(&members[0], &format!("exempt {rule} a --for 1h")).assert_contains("every member");
        all_list(&members, "/exemptions", 1);
        assert_eq!(members[1].admits(&call), 100, "{rule}");
        cli(&members[1], "exempt --list").assert_contains(&format!("{rule}=a"));
        cli(&members[1], &format!("exempt {rule} a --lift"));
        all_list(&members, "/exemptions", 0);
        if ["bucket", "slots"].contains(&rule) {
            members[0].expect(&call, &format!("{rule} 0"));
        } else {
            wait_for("its hits", || used(&members[0], rule) == 101);
            members[0].expect(&call, &format!("{rule} 0 OVER"));
        }
    }
    // The rule bans this key. Of two decisions by hand, the later holds.
    assert_eq!(members[0].code("d strict=a"), OVER);
    for (command, code) in [("exempt", OK), ("ban", OVER), ("exempt", OK)] {
        cli(&members[0], &format!("{command} strict a --for 1h"));
        assert_eq!(members[0].code("d strict=a"), code);
    }
}

#[test]
fn an_exempt_key_is_counted_past_what_its_row_holds() {
    let member = Member::start(RULES);
    member.post("/exempt?limiter=window&entry=window=a&for=1h");
    let mut sum = 0;
    for hits in [[5_000_001; 8], [3_000_000_007u64; 8]].concat() {
        assert_eq!(member.code(&format!("d window=a*{hits}")), OK);
        sum += hits;
        assert_eq!(used(&member, "window"), sum);
    }
    let (_, denied) = member.get("/denied");
    assert!(!denied.contains("window=a"), "{denied}");
}

#[test]
fn an_exemption_reaches_every_member_without_a_gossip_key() {
    let members = cluster::<2>(RULES);
    let answer = members[0].post("/exempt?limiter=window&entry=window=a&for=1h");
    assert_eq!(answer["reach"], "cluster");
    // Registers travel in order, so the exemption arrives before this ban.
    members[0].post("/ban?limiter=window&entry=b&for=1h");
    all_list(&members, "/bans", 1);
    assert_eq!(members[1].admits("d window=a"), 100);
}

#[test]
fn they_expire_and_outlast_restarts() {
    let files = Scratch::new();
    let config = format!(
        "storage: {{state_file: '{}/state'}}\n{RULES}",
        files.0.display()
    );
    let mut member = Member::start(&config);
    for line in [
        "ban window a --for 1d",
        "exempt window b --for 1d",
        "ban window c --for 1d",
        "ban window c --lift",
        "ban window d --for 1s",
    ] {
        cli(&member, line);
    }
    wait_for("the ban to end", || member.code("d window=d") == OK);
    member.shut_down();
    let member = Member::start(&config);
    let admitted = ["a", "b", "c"].map(|key| member.admits(&format!("d window={key}")));
    assert_eq!(admitted, [0, 100, 2]);
    cli(&member, "ban --list").assert_contains("window=a");
    let members = cluster::<1>(RULES);
    cli(&members[0], "ban window a --for 1d");
    let joining = Member::start_gossiping(RULES);
    introduce(&[&members[0], &joining]);
    all_list(&[joining], "/bans", 1);
}

#[test]
fn a_key_is_understood_as_an_operator_writes_it() {
    let member = Member::start(RULES);
    for (command, call) in [
        ("ban per_client 192.0.2.1", "d peer=192.0.2.1"),
        ("ban per_client 2001:db8::1", "d peer=2001:db8::2"),
        (
            "ban per_client client=2001:db8:1::/64",
            "d peer=2001:db8:1::9",
        ),
        ("ban window YQ==", "d window=YQ=="),
    ] {
        cli(&member, &format!("{command} --for 90m"));
        assert_eq!(member.code(call), OVER, "{command}");
    }
    for (query, status, error) in [
        ("limiter=window&entry=a", 400, "for how long?"),
        ("limiter=window&for=1h", 400, "which key?"),
        ("limiter=window&entry=a&for=31d", 400, "at most 30d"),
        ("limiter=window&entry=a&for=soon", 400, "soon"),
        ("limiter=window&entry=user=a&for=1h", 404, "window=VALUE"),
        ("limiter=nope&entry=a&for=1h", 404, "GET /rules"),
    ] {
        let answer = member.json(&format!("POST /ban?{query}"), status);
        answer["error"].to_string().assert_contains(error);
    }
}

#[test]
fn they_need_the_admin_token() {
    let token = directory(&[("token", "0123456789abcdef")]);
    let member = Member::start(&format!(
        "admin_token_file: '{}/token'\n{RULES}",
        token.0.display()
    ));
    for line in [
        "POST /ban?limiter=window&entry=a&for=1h",
        "POST /exempt?limiter=window&entry=a&for=1h",
        "GET /usage?rule=window&entry=a",
    ] {
        member.json(line, 401);
    }
    assert_eq!(member.admits("d window=a"), 2);
}

#[test]
fn a_key_that_would_affect_others_or_nobody_is_refused() {
    let member = Member::start(&format!(
        "{RULES}- {{name: all, domain: e, match: request, rate: 9r/h, descriptors: []}}\n"
    ));
    for (query, status, says) in [
        ("all&entry=192.0.2.1", 404, "one counter for all requests"),
        ("all&entry=ip=192.0.2.1", 400, "does not count by this ip"),
        (
            "tier&entry=tier=b&entry=user=c",
            400,
            "does not count by this user",
        ),
        ("window&entry=192.0.2.0/24", 400, "is a network"),
        ("window&entry=192.0.2.999", 400, "is not an address"),
        ("window&entry=192.0.2.1%20", 400, "is not an address"),
        ("windwo&entry=a", 404, "did you mean window?"),
    ] {
        for route in ["ban", "exempt"] {
            let line = format!("POST /{route}?for=1h&rule={query}");
            member.json(&line, status)["error"].assert_contains(says);
        }
    }
    assert_eq!(member.code("e ip=192.0.2.1"), OK);
    cli(&member, "ban window 2001:DB8:0::1 --for 1h");
    assert_eq!(member.code("d window=2001:db8::1"), OVER);
    cli(&member, "usage window 2001:db8::1").assert_contains("banned");
}

#[test]
fn a_banned_key_without_a_limit_is_told_a_limit_of_zero() {
    let member = Member::start(RULES);
    for rule in ["free", "tier"] {
        cli(&member, &format!("ban {rule} a --for 1h"));
        let answer = member.hit(&format!("d {rule}=a"));
        assert_eq!(headers(&answer)["x-ratelimit-limit"], "0", "{rule}");
    }
}

#[test]
fn a_shared_counter_is_shown_by_its_pattern_and_a_fallback_takes_no_single_ban() {
    let member = Member::start(
        "limits:
- {name: partners, domain: d, match: request, rate: 1r/y, burst: 1,
   descriptors: [{key: user, value: 'p-*', shared: true}]}
- {name: agents, domain: d, match: request, rate: 9r/h,
   descriptors: [{key: agent, known: [curl], fallback: other}]}",
    );
    member.hit_times("d user=p-ann", 2);
    member.hit("d user=p-bob");
    let denied = member.json("GET /denied?rule=partners", 200);
    assert_eq!(denied["rules"][0]["keys"][0]["key"], "user=p-*");
    let found = |key: &str| member.json(&format!("GET /history?key={key}"), 200)["keys"].take();
    assert_eq!(found("p-bob")[0]["key"], "user=p-*");
    assert_eq!(found("zoe"), json!([]));
    cli(&member, "ban partners p-bob --for 1h").assert_contains("covers every user=p-*");
    let refusal = member.json("POST /ban?limiter=agents&entry=scrapy&for=1h", 400);
    refusal["error"]
        .to_string()
        .assert_contains("other clients");
}

// spec: ban-22
#[test]
fn a_ban_names_the_flag_or_the_rule_by_which_its_key_gets_past() {
    for matching in ["request", "all"] {
        let member = Member::start(&format!(
            "flags: {{another: {{default: 'on'}}, new: {{default: 'off'}}}}
limits:
- {{name: flagged, domain: d, match: {matching}, rate: 9r/h, if_flag: new,
   descriptors: [{{key: f}}]}}
- {{name: user, domain: d, match: {matching}, rate: 9r/h, descriptors: [{{key: user}}]}}
- {{name: partner, domain: d, match: {matching}, rate: 99r/h, replaces: [user],
   descriptors: [{{key: user, value: acme}}]}}"
        ));
        let check = |rule: &str, entry: &str| {
            let answer = cli(&member, &format!("ban {rule} {entry} --for 1h"));
            let is_stopped = member.code(&format!("d {entry}")) == OVER;
            assert_eq!(answer.contains("skips the rule"), !is_stopped, "{answer}");
            is_stopped
        };
        assert!(check("user", "user=bob"));
        assert!(!check("user", "user=acme"));
        assert!(!check("flagged", "f=a"));
        member.post("/flags/new?value=on");
        assert!(check("flagged", "f=b"));
    }
}

// spec: ban-22
#[test]
fn a_ban_names_the_peers_at_which_its_rule_differs() {
    let [member, peer] = &cluster(RULES);
    let other = RULES
        .replace(
            "window, domain: d, rate: 2r/h",
            "window, domain: d, rate: 2r/d",
        )
        .replace("name: strict,", "name: renamed,")
        .replace("name: bucket,", "name: bucket, mode: dry_run,");
    peer.reload(&peer.config().replace(RULES, &other));
    for (asked, rule, expected) in [
        (member, "window", "another window or key there"),
        (member, "strict", "only another rule counts that key there"),
        (member, "bucket", "is a dry run there"),
        (peer, "bucket", "is enforced there"),
    ] {
        // The members exchange their lists of rules after the reload.
        wait_for(expected, || {
            cli(asked, &format!("ban {rule} a --for 1h")).contains(expected)
        });
    }
    assert!(!cli(member, "ban exact a --for 1h").contains("; but"));
}

#[test]
fn an_exemption_says_so_if_a_window_goes_on_counting() {
    const WARNING: &str = "over its quota when the exemption ends";
    let member = Member::start(RULES);
    for (subject, is_warned) in [
        ("window a", true),
        ("exact a", true),
        ("tier b", true),
        ("203.0.113.7 --yes", true),
        ("tier a", false),
        ("bucket a", false),
        ("slots a", false),
        ("free a", false),
    ] {
        let given = cli(&member, &format!("exempt {subject} --for 1h"));
        assert_eq!(given.contains(WARNING), is_warned, "{given}");
        let lifted = cli(&member, &format!("exempt {subject} --lift"));
        assert!(!lifted.contains(WARNING), "{lifted}");
    }
    assert!(!cli(&member, "ban window a --for 1h").contains(WARNING));
    let rule = "{name: b, domain: d, rate: 2r/d, burst: 2, descriptors: [{key: b}]}";
    let buckets = Member::start(&format!("limits: [{rule}]"));
    assert!(!cli(&buckets, "exempt 203.0.113.7 --yes --for 1h").contains(WARNING));
}

#[test]
fn the_lists_are_printed_as_json() {
    let member = Member::start(RULES);
    for (command, field) in [("ban", "banned_s"), ("exempt", "exempt_s")] {
        let list = || -> Value {
            serde_json::from_str(&cli(&member, &format!("{command} --list --json"))).unwrap()
        };
        assert_eq!(list()["rules"], serde_json::json!([]));
        cli(&member, &format!("{command} window {command} --for 1h"));
        cli(&member, &format!("{command} 203.0.113.0/24 --for 1h --yes"));
        let page = list();
        let key = &page["rules"][0]["keys"][0];
        assert_eq!(key["key"], format!("window={command}"));
        assert!((3_000..=3_600).contains(&key[field].as_u64().unwrap()));
        assert_eq!(page["clients"][0]["client"], "203.0.113.0/24");
        let misused = run(&[command, "window", "a", "--for", "1h", "--json"]);
        ended_with(&misused, 2).assert_contains("--json");
    }
}
