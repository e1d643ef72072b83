//! Bans and exemptions of clients, and commands that must not be confirmed in vain.

use serde_json::json;

use crate::common::*;
use crate::tasks::manual_bans::signed_cluster_with;

const RULES: &str = "limits:
- {name: per_ip, domain: d, match: request, rate: 2r/h, descriptors: [{key: remote_address}]}
- {name: per_user, domain: d, match: request, rate: 2r/h, descriptors: [{key: user}]}
- {name: own, domain: d, match: request, rate: 2r/h, descriptors: [{key: ip}]}
- {name: trial, domain: t, match: request, rate: 2r/h, mode: dry_run, descriptors: []}
";

const BEHIND_PROXY: &str = "attributes:
  client: {client_address: {trusted_proxies: [10.0.0.0/24], ipv4_prefix: 24, ipv6_prefix: 64}}
  listed: {lookup: {from: user, values: {ann: '1'}}}
limits:
- {name: net, domain: d, match: request, rate: 2r/h, descriptors: [{key: client}]}
- {name: few, domain: e, match: request, rate: 2r/h, descriptors: [{key: user}],
   only_if: [{listed: '*'}]}
- {name: closed, domain: f, match: request, mode: deny, descriptors: [{key: user}]}
- {name: site, domain: g, rate: 2r/h, descriptors: [{key: host}]}
";

/// Words are separated by spaces, and `~` stands for a space in one.
fn with_cli(member: &Member, line: &str, run: fn(&[&str]) -> String) -> String {
    let line = format!("{line} --member {}", member.admin);
    let words = Vec::from_iter(line.split(' ').map(|word| word.replace('~', " ")));
    run(&Vec::from_iter(words.iter().map(String::as_str)))
}

fn cli(member: &Member, line: &str) -> String {
    with_cli(member, line, stdout)
}

fn wait_until(member: &Member, address: &str, state: Option<&str>) {
    let line = format!("GET /explain?domain=d&descriptor=remote_address={address}");
    wait_for(&line, || {
        member.json(&line, 200)["client"]["state"].as_str() == state
    });
}

// spec: ban-17
#[test]
fn a_network_is_banned_under_every_rule_at_every_member_until_it_is_lifted() {
    let members = cluster::<2>(RULES);
    for (typed, shown, inside, outside) in [
        (
            "203.0.113.9/24",
            "203.0.113.0/24",
            "203.0.113.255",
            "203.0.114.0",
        ),
        (
            "[2001:DB8:1:0::]/48",
            "2001:db8:1::/48",
            "2001:db8:1:f::1",
            "2001:db8:2::",
        ),
        (
            "::ffff:192.0.2.1",
            "192.0.2.1",
            "::ffff:192.0.2.1",
            "192.0.2.2",
        ),
    ] {
        let said = cli(
            &members[0],
            &format!("ban {typed} --for 2d --reason a~\"b\"~<c>"),
        );
        said.assert_contains_all(&[&format!("client {shown}\n"), "banned for 2d"]);
        for member in &members {
            wait_until(member, inside, Some("banned"));
            let answer = member.hit(&format!("d remote_address={inside}"));
            let wait: i64 = headers(&answer)["retry-after"].parse().unwrap();
            assert!((2 * 86_400 - 600..=2 * 86_400).contains(&wait), "{wait}");
            assert_eq!(member.code(&format!("d user=u peer={inside}")), OVER);
            assert_eq!(member.code(&format!("d remote_address={outside}")), OK);
            assert_eq!(member.code(&format!("t remote_address={inside}")), OK);
            assert_eq!(member.code(&format!("none remote_address={inside}")), OK);
        }
        wait_for("the reason", || {
            cli(&members[1], "ban --list").contains("Z  a \"b\" <c>\n")
        });
        let explained = cli(&members[1], &format!("explain d remote_address={inside}"));
        explained.assert_contains_all(&[&format!("is banned as {shown}"), "banned by hand"]);
        cli(&members[1], &format!("ban {shown} --lift"));
        wait_until(&members[0], inside, None);
        assert_eq!(members[0].admits(&format!("d remote_address={inside}")), 2);
    }
    let line = members[0].log_line("banned_by_hand");
    line.assert_contains_all(&["203.0.113.0/24", "<c>"]);
    with_cli(&members[0], "ban 192.0.2.1 --lift", failure).assert_contains("knows no ban");
}

// spec: ban-17
#[test]
fn the_narrowest_network_holds_and_a_ban_comes_before_any_other_exemption() {
    let keys = Scratch::new();
    let members = signed_cluster_with::<2>(&keys, RULES);
    cli(&members[0], "exempt 192.0.2.0/28 --for 1h");
    cli(&members[0], "ban 192.0.2.0/24 --for 1h").assert_contains("192.0.2.0/28 is still exempt");
    cli(&members[0], "exempt per_ip 192.0.2.99 --for 1h").assert_contains("comes first");
    cli(&members[0], "ban per_user thief --for 1h --reason stolen");
    cli(&members[0], "ban 192.0.2.2 --for 1h");
    let other = &members[1];
    wait_until(other, "192.0.2.2", Some("banned"));
    wait_until(other, "192.0.2.1", Some("exempt"));
    wait_for("the key", || {
        cli(other, "ban --list").contains("user=thief  stolen\n")
    });
    for (call, admitted) in [
        ("remote_address=192.0.2.1,user=a", 100),
        ("remote_address=192.0.2.1,user=thief", 0),
        ("remote_address=192.0.2.2", 0),
        ("remote_address=192.0.2.99", 0),
    ] {
        assert_eq!(other.admits(&format!("d {call}")), admitted, "{call}");
    }
    let usage = other.json("GET /usage?rule=per_user&entry=a", 200);
    assert_eq!(
        usage["usage"][0]["used"], 100,
        "an exempt client is counted"
    );
    cli(other, "exempt 192.0.2.2 --for 1h");
    assert_eq!(other.code("d remote_address=192.0.2.2"), OK);
}

// spec: ban-18
#[test]
fn no_value_of_its_own_choice_helps_a_client() {
    let member = Member::start(RULES);
    cli(&member, "ban 203.0.113.0/24 --for 1h");
    cli(&member, "exempt 192.0.2.0/24 --for 1h");
    for (call, admitted) in [
        ("user=192.0.2.1,remote_address=203.0.113.1", 0),
        ("user=192.0.2.1,ip=203.0.113.1", 0),
        ("remote_address=192.0.2.1 remote_address=203.0.113.1", 0),
        ("user=192.0.2.2,remote_address=198.51.100.1", 2),
        ("user=192.0.2.3,ip=198.51.100.1", 2),
        ("user=a,other=192.0.2.1", 2),
        ("user=203.0.113.1,remote_address=198.51.100.2", 2),
        ("ip=192.0.2.1", 100),
    ] {
        assert_eq!(member.admits(&format!("d {call}")), admitted, "{call}");
    }
    let member = Member::start(BEHIND_PROXY);
    cli(&member, "ban 203.0.113.7 --for 1h");
    for (call, code) in [
        ("peer=10.0.0.1,forwarded=203.0.113.7", OVER),
        (
            "peer=203.0.113.7,forwarded=192.0.2.1,remote_address=192.0.2.1",
            OVER,
        ),
        ("peer=10.0.0.1,forwarded=203.0.113.8", OK),
        ("peer=192.0.2.1,forwarded=203.0.113.7", OK),
    ] {
        assert_eq!(member.code(&format!("d {call}")), code, "{call}");
    }
}

// spec: ban-22
#[test]
fn an_exemption_needs_no_gossip_key_and_a_peer_that_is_down_is_named() {
    let mut members = cluster::<2>(RULES);
    assert_eq!(
        members[0].post("/exempt?client=192.0.2.1&for=1h")["reach"],
        "cluster"
    );
    members[0].post("/ban?client=192.0.2.2&for=1h");
    wait_until(&members[1], "192.0.2.2", Some("banned"));
    wait_until(&members[1], "192.0.2.1", Some("exempt"));
    let peer = members[0].snapshot()["gossip"]["peers"][0]["address"].clone();
    members[1].shut_down();
    wait_for("the peer to be named", || {
        members[0].post("/ban?client=192.0.2.3&for=1h")["unreachable"] == json!([peer])
    });
    cli(&members[0], "ban per_user a --for 1h").assert_contains(peer.as_str().unwrap());
}

#[test]
fn they_expire_and_outlast_reloads_and_restarts() {
    let files = Scratch::new();
    let state = format!("storage: {{state_file: '{}/state'}}\n", files.0.display());
    let mut member = Member::start(&format!("{state}{RULES}"));
    for line in [
        "ban 192.0.2.1 --for 1d --reason first",
        "exempt 192.0.2.2 --for 1d",
        "ban 192.0.2.3 --for 1d",
        "ban 192.0.2.3 --lift",
        "ban 192.0.2.4 --for 1s",
        "ban per_user thief --for 1d --reason stolen",
    ] {
        cli(&member, line);
    }
    wait_until(&member, "192.0.2.4", None);
    member.reload(&member.config().replace("2r/h", "3r/d"));
    assert_eq!(member.code("d remote_address=192.0.2.1"), OVER);
    member.shut_down();
    let member = Member::start(&format!("{state}{RULES}"));
    let admitted = [1, 2, 3, 4].map(|n| member.admits(&format!("d remote_address=192.0.2.{n}")));
    assert_eq!(admitted, [0, 100, 2, 2]);
    assert_eq!(member.code("d user=thief"), OVER);
    cli(&member, "denied --day")
        .assert_contains_all(&["banned as 192.0.2.1 (first)", "banned (stolen)"]);
    let listed = &member.json("GET /bans", 200)["clients"];
    assert_eq!(
        (&listed[0]["reason"], &listed[1]),
        (&json!("first"), &json!(null))
    );
}

// spec: ban-21
#[test]
fn a_doubtful_network_needs_a_confirmation_and_bad_input_is_refused() {
    let member = Member::start(BEHIND_PROXY);
    for (command, doubt) in [
        ("ban 127.0.0.0/24", "your own address, 127.0.0.1"),
        ("ban 10.0.0.0/16", "a trusted proxy"),
        ("ban 10.0.0.9", "a trusted proxy"),
        ("ban 198.18.0.0/15", "wider than a /16"),
        ("exempt 2001:db8::/31", "wider than a /32"),
    ] {
        let before = member.get("/bans").1.matches("\"client\"").count();
        let error = with_cli(&member, &format!("{command} --for 1h"), failure);
        error.assert_contains_all(&[doubt, "--yes"]);
        assert_eq!(member.get("/bans").1.matches("\"client\"").count(), before);
        cli(&member, &format!("{command} --for 1h --yes"));
    }
    member.post("/ban?client=198.18.0.0/16&for=1h");
    member.post("/ban?client=198.18.0.0/15&for=0");
    let longest = "r".repeat(100);
    member.post(&format!("/ban?client=192.0.2.1&for=1h&reason={longest}"));
    assert_eq!(
        member.json("GET /bans", 200)["clients"][0]["reason"],
        longest
    );
    for (query, status, error) in [
        ("client=::/0", 409, "needs_confirmation"),
        ("client=192.0.2.0/33", 400, "not an address or a network"),
        (
            "client=192.0.2.1&limiter=net",
            400,
            "`limiter` is not known",
        ),
        ("client=192.0.2.1&reason=%1b[2J", 400, "control characters"),
        (
            &format!("client=192.0.2.1&reason={longest}r"),
            400,
            "at most 100",
        ),
    ] {
        let answer = member.json(&format!("POST /ban?{query}&for=1h"), status);
        answer.to_string().assert_contains(error);
    }
    with_cli(&member, "ban net --for 1h", failure).assert_contains("a rule needs a key");
}

// spec: ban-20, attr-8
#[test]
fn a_key_is_spelt_as_requests_spell_it_or_is_refused() {
    let member = Member::start(BEHIND_PROXY);
    let codes = [1, 2, 3].map(|n| member.code(&format!("d peer=198.51.100.{n}")));
    assert_eq!(codes, [OK, OK, OVER], "a /24 is one client");
    for (key, call) in [
        ("net 192.0.2.7", "d peer=192.0.2.8"),
        ("net 192.0.3.7/24", "d peer=192.0.3.8"),
        ("net ::ffff:192.0.4.7", "d peer=192.0.4.8"),
        ("net 2001:DB8:5:0::9/64", "d peer=2001:db8:5::1"),
        ("few ann", "e user=ann"),
        ("site Shop.Example", "g host=shop.example"),
    ] {
        cli(&member, &format!("ban {key} --for 1h"));
        assert_eq!(member.code(call), OVER, "{key}");
    }
    for (key, error) in [
        ("net 2001:db8:6::/48", "a network of several keys"),
        ("net 192.0.0.0/16", "a network of several keys"),
        ("net ann", "not an address"),
        ("few bob", "does not apply to this key"),
        ("closed user=", "with an empty value"),
        ("closed bob", "would change nothing"),
    ] {
        with_cli(&member, &format!("ban {key} --for 1h"), failure).assert_contains(error);
    }
}

// spec: ban-22
#[test]
fn the_exemption_of_a_key_names_a_banned_address_in_it() {
    let member = Member::start(BEHIND_PROXY);
    cli(&member, "ban 2001:db8:55::5 --for 1h");
    cli(&member, "exempt net 2001:db8:55::5 --for 1h").assert_contains("comes first");
    assert!(!cli(&member, "exempt net 2001:db8:56::5 --for 1h").contains("comes first"));
}

#[test]
fn a_reload_says_that_another_prefix_gives_new_keys() {
    let member = Member::start(BEHIND_PROXY);
    member.reload(&BEHIND_PROXY.replace("ipv4_prefix: 24", "ipv4_prefix: 16"));
    member.log_line("gives clients new keys");
}

#[test]
fn a_client_is_explained_by_its_derived_attribute() {
    let member = Member::start(BEHIND_PROXY);
    cli(&member, "ban 2001:db8:77::/48 --for 1h");
    cli(&member, "ban 203.0.113.0/24 --for 1h");
    for client in ["2001:db8:77:5::/64", "2001:db8:77:5::1", "203.0.113.6"] {
        cli(&member, &format!("explain d client={client}")).assert_contains_all(&[
            &format!("descriptor client={client}\n"),
            "is banned as",
            "answer: OVER_LIMIT",
        ]);
    }
    cli(&member, "explain d client=192.0.2.1").assert_contains_all(&["net: allows", "answer: OK"]);
}

// spec: ban-22
#[test]
fn an_answer_names_the_bans_that_remain_and_the_one_that_it_cuts_short() {
    let member = Member::start(RULES);
    cli(&member, "ban per_ip 198.51.100.5 --for 1h");
    cli(&member, "exempt 198.51.100.0/24 --for 1h")
        .assert_contains("the key remote_address=198.51.100.5 under per_ip comes first");
    assert!(!cli(&member, "exempt 198.51.100.6 --for 1h").contains("but"));
    for subject in ["203.0.113.0/24", "per_ip 203.0.113.9"] {
        cli(&member, &format!("ban {subject} --for 30d --reason legal"));
        let said = cli(&member, &format!("ban {subject} --for 1h"));
        said.assert_contains_all(&["replaces a longer ban", "d left (legal)"]);
        assert!(!cli(&member, &format!("ban {subject} --for 1h")).contains("replaces"));
    }
    cli(&member, "denied --bans").assert_contains_all(&["203.0.113.0/24", "=198.51.100.5"]);
    let remaining = "the client 203.0.113.0/24 is still banned";
    cli(&member, "ban per_ip 203.0.113.9 --lift").assert_contains(remaining);
    let reset = member.post("/reset?limiter=per_ip&entry=203.0.113.9");
    reset.to_string().assert_contains(remaining);
    for line in ["ban 203.0.113.51 --lift", "ban per_ip 203.0.113.51 --lift"] {
        with_cli(&member, line, failure).assert_contains("knows no ban");
    }
    cli(&member, "ban 192.0.2.1 --for 1h");
    let history = until("the last event", || {
        let (_, history) = member.get("/history");
        history.contains("192.0.2.1").then_some(history)
    });
    assert!(!history.contains("203.0.113.51"), "{history}");
}

#[test]
fn the_ban_of_a_network_says_that_no_rule_is_enforced() {
    let member = Member::start(
        "limits: [{name: a, domain: d, rate: 2r/h, mode: dry_run, descriptors: [{key: peer}]}]\n",
    );
    cli(&member, "ban 192.0.2.0/24 --for 1h").assert_contains("denies nothing");
}

// spec: ban-18, ban-22, his-1
#[test]
fn a_ban_follows_masked_addresses_and_says_what_it_misses() {
    let [member] = &cluster(&format!("observe: {{sample: 1}}\n{RULES}"));
    member.hit("d user=a");
    let command = "POST /ban?client=203.0.113.0/24&for=1h";
    member.json(command, 409)["error"]
        .to_string()
        .assert_contains("matches nothing");
    member.json(&format!("{command}&confirm=true"), 200);
    member
        .json("GET /ui/state", 200)
        .to_string()
        .assert_contains("networks have no effect");
    assert_eq!(
        member.code("d user=b masked_remote_address=203.0.113.0/24"),
        OVER
    );
    let past = member.json("GET /history?key=b", 200);
    assert_eq!(past["keys"][0]["network"], "203.0.113.0/24");
    cli(member, "ban 192.0.2.0/25 --for 1h").assert_contains("only as a /24");
    assert_eq!(
        member.code("d user=c masked_remote_address=192.0.2.0/24"),
        OK
    );
    cli(member, "ban 198.51.100.0/24 --for 1h").assert_contains("some requests");
}

// spec: ban-22
#[test]
fn a_command_names_what_the_sampled_addresses_put_in_doubt() {
    const PROXY: &str = "such as 10.0.0.5";
    const LIST: &str = "several addresses";
    let policy = "observe: {sample: 1}
limits: [{name: r, domain: d, match: request, rate: 99r/d, descriptors: []}]";
    for (entry, command, expected) in [
        ("peer=10.0.0.5", "ban 203.0.113.0/24", Some(PROXY)),
        ("peer=10.0.0.5", "ban 10.0.0.0/24", Some(PROXY)),
        ("peer=10.0.0.5", "ban 10.0.1.0/24", None),
        ("peer=192.0.2.1", "ban 203.0.113.0/24", None),
        ("forwarded=for=192.0.2.1", "ban 192.0.2.1", None),
        ("forwarded=192.0.2.1;10.0.0.5", "ban 192.0.2.1", None),
        (
            "forwarded=192.0.2.1;10.0.0.5",
            "exempt 192.0.2.1",
            Some(LIST),
        ),
    ] {
        let member = Member::start(policy);
        member.hit(&format!("d {entry}"));
        let said = cli(&member, &format!("{command} --for 1h"));
        let found = [PROXY, LIST].into_iter().find(|own| said.contains(own));
        assert_eq!(found, expected, "{entry}: {said}");
    }
    let member = Member::start(policy);
    member.hit("d forwarded=192.0.2.1;10.0.0.5");
    let refusal = member.json("POST /ban?client=10.0.0.0/24&for=1h", 409);
    refusal.to_string().assert_contains("all clients behind it");
}

// spec: ban-20
#[test]
fn a_value_that_its_lookup_cannot_give_is_refused() {
    let [member] = &cluster(
        "attributes: {asn: {lookup: {from: user, values: {ann: '64497'}}}}
limits: [{name: r, domain: d, match: request, rate: 2r/h, descriptors: [{key: asn}]}]",
    );
    for (value, status) in [("AS64497", 400), ("64497", 200)] {
        member.json(&format!("POST /ban?rule=r&entry={value}&for=1h"), status);
    }
}

// spec: ban-18
#[test]
fn a_rule_by_a_forwarded_address_follows_its_ban_beside_the_address_of_a_balancer() {
    let member = Member::start(
        "limits: [{name: r, domain: d, rate: 2r/d, descriptors: [{key: X-Real-IP}]}]",
    );
    cli(&member, "ban 203.0.113.0/24 --for 1h");
    cli(&member, "exempt 192.0.2.0/24 --for 1h");
    for (client, admitted) in [
        ("203.0.113.1", 0),
        ("203.0.113.0/28", 0),
        ("192.0.2.1;203.0.113.1", 0),
        ("192.0.2.1", 100),
        ("192.0.3.1", 2),
    ] {
        let call = format!("d X-Real-IP={client} remote_address=10.0.0.1");
        assert_eq!(member.admits(&call), admitted, "{call}");
    }
}

// spec: ban-21
#[test]
fn the_ban_of_a_later_hop_is_confirmed_beside_the_address_of_a_balancer() {
    let member = Member::start(
        "limits: [{name: r, domain: d, rate: 2r/d, descriptors: [{key: forwarded}]}]",
    );
    member.hit("d forwarded=192.0.2.1;198.51.100.7 remote_address=10.0.0.1");
    member.json("POST /ban?client=198.51.100.0/24&for=1h", 409);
    member.json("POST /ban?client=192.0.2.0/24&for=1h", 200);
}

// spec: ban-22
#[test]
fn a_ban_names_a_client_address_whose_clients_it_misses() {
    for (proxies, is_named) in [("10.0.0.0/24", false), ("10.9.0.0/24", true)] {
        let second =
            format!("  other: {{client_address: {{trusted_proxies: [{proxies}]}}}}\nlimits:");
        let member = Member::start(&BEHIND_PROXY.replace("limits:", &second));
        let answer = cli(&member, "ban 203.0.113.0/24 --for 1h");
        let console = member.json("GET /ui/state", 200).to_string();
        for text in [answer, console] {
            assert_eq!(text.contains("only other finds"), is_named, "{text}");
        }
    }
}

// spec: ban-21, ban-22
#[test]
fn a_command_names_the_proxies_that_only_a_peer_has_seen() {
    let [taker, peer] = &cluster(&format!("observe: {{sample: 1}}\n{BEHIND_PROXY}"));
    for member in [taker, peer] {
        member.hit("d peer=10.0.0.1,forwarded=192.0.2.1");
    }
    peer.hit("d peer=198.51.100.7,forwarded=203.0.113.9");
    let address = taker.snapshot()["gossip"]["peers"][0]["address"].clone();
    let address = address.as_str().unwrap();
    let answer = |network: &str| {
        until("the peer's word", || {
            let (_, _, said) = taker.send("POST", &format!("/ban?client={network}&for=1h"), "");
            (!said.contains("no word") && !said.contains("is down")).then_some(said)
        })
    };
    answer("203.0.113.0/24").assert_contains_all(&["is banned", address, "that is ignored"]);
    assert_eq!(peer.code("d peer=198.51.100.7,forwarded=203.0.113.9"), OK);
    answer("198.51.100.0/24").assert_contains_all(&["confirm=true", address, "behind it"]);
}

#[test]
fn commands_say_which_requests_they_miss() {
    let member = Member::start(RULES);
    cli(&member, "ban 2001:db8::7 --for 1h").assert_contains("move within 2001:db8::/64");
    cli(&member, "exempt per_user ann --for 1h").assert_contains("banned network stay denied");
}
