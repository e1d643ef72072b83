//! Updates of a flag and a lookup that several teams declare.

use std::net::SocketAddr;

use gabion_envoy_e2e::doors::wire;
use gabion_testkit::wait::{until, wait_for};
use gabion_testkit::{Scratch, port};
use serde_json::Value;

use crate::module::listeners::{draining_for, following, gateway_of, named, publish};
use crate::module::proxy::{Backend, Proxy, plain_listener};

fn policy(quota: u64) -> String {
    format!(
        "response_headers: always\nbind: {{user: {{header: x-user}}}}\n\
         flags: {{f: {{default: {quota}%}}}}\n\
         attributes: {{quota: {{lookup: {{from: user, values: {{ann: {quota}}}}}}}}}\n\
         limits: [{{name: r, domain: edge, match: request, rate: 1000r/d, limit_from: quota, \
         descriptors: [{{key: user}}]}}]"
    )
}

fn limit(at: SocketAddr, team: usize) -> u64 {
    let ask = || wire::ask(at, &format!("GET /{team}/"), &[("x-user", "ann")]).ok();
    until("the listener", ask).number("x-ratelimit-limit")
}

/// The same lookup of another input, without a binding for the earlier one.
fn by_org(quota: u64) -> String {
    policy(quota)
        .replace("user", "org")
        .replace("x-org", "x-user")
}

#[test]
fn a_gateway_s_teams_get_their_own_declarations_and_a_warning_if_those_differ() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let at = port::reserve().unwrap();
    let update = |quotas: [u64; 2]| publish(&dir, &[gateway_of(at, &quotas.map(policy))]);
    update([10, 10]);
    let proxy = draining_for("3600", &backend, &dir);
    let log = &proxy.envoy.process;
    assert_eq!([limit(at, 0), limit(at, 1)], [10, 10]);
    // The other team is idle meanwhile.
    for (team, quota) in [(0, 20), (1, 30), (0, 10)] {
        update([quota; 2]);
        wait_for("the change", || limit(at, team) == quota);
    }
    assert!(!log.log().contains("filters_disagree"), "{}", log.log());
    for quotas in [[20, 10], [10, 20], [20, 30]] {
        update(quotas);
        wait_for("the change", || [limit(at, 0), limit(at, 1)] == quotas);
    }
    let warning = log.log_line("filters_disagree");
    assert!(
        warning.contains("for the domain team0 and for the domain team1"),
        "{warning}"
    );
    assert!(!log.log().contains("reload_refused"), "{}", log.log());
}

#[test]
fn a_removed_team_that_drains_holds_back_no_change() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let at = port::reserve().unwrap();
    publish(&dir, &[gateway_of(at, &[policy(10), policy(10)])]);
    let _proxy = draining_for("3600", &backend, &dir);
    assert_eq!([limit(at, 0), limit(at, 1)], [10, 10]);
    publish(&dir, &[gateway_of(at, &[by_org(20)])]);
    wait_for("the change", || limit(at, 0) == 20);
}

/// Starts Envoy with two teams that have a listener each, and returns their addresses.
fn two_teams(dir: &Scratch, backend: &Backend, policies: [&str; 2]) -> (Proxy, [SocketAddr; 2]) {
    let addresses = [(); 2].map(|()| port::reserve().unwrap());
    update_teams(dir, addresses, policies);
    (draining_for("3600", backend, dir), addresses)
}

fn update_teams(dir: &Scratch, addresses: [SocketAddr; 2], policies: [&str; 2]) {
    let teams = ["a", "b"].into_iter().zip(addresses).zip(policies);
    let listeners = teams
        .map(|((name, at), policy)| named(name, plain_listener(at, &policy.replace("edge", name))));
    publish(dir, &Vec::from_iter(listeners));
}

#[test]
fn owners_can_change_a_lookup_and_its_input_together_or_in_turn() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let owned = |policy: String| format!("owner: edge\n{policy}");
    let (_proxy, teams) = two_teams(&dir, &backend, [&owned(policy(10)); 2]);
    let limits = || teams.map(|at| limit(at, 0));
    assert_eq!(limits(), [10, 10]);
    for (of_a, of_b, expected) in [
        (by_org(20), by_org(20), [20, 20]),
        (policy(30), by_org(20), [30, 20]),
        (policy(30), policy(30), [30, 30]),
    ] {
        update_teams(&dir, teams, [&owned(of_a), &owned(of_b)]);
        wait_for("the change", || limits() == expected);
    }
}

#[test]
fn a_joint_change_applies_to_an_idle_team_too() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let deriving = |name, quota| {
        format!(
            "admin_bind: 127.0.0.1:0\n{}",
            policy(quota).replace("quota", name)
        )
    };
    let taking = |name| {
        format!(
            "admin_bind: 127.0.0.1:0\nresponse_headers: always\n\
             bind: {{user: {{header: x-user}}, {name}: off}}\n\
             limits: [{{name: r, domain: edge, match: request, rate: 1000r/d, \
             limit_from: {name}, descriptors: [{{key: user}}]}}]"
        )
    };
    let (proxy, [a, b]) = two_teams(&dir, &backend, [&taking("old"), &deriving("old", 10)]);
    assert_eq!([a, b].map(|at| limit(at, 0)), [10, 10]);
    for (of_a, quota) in [(taking("new"), 20), (deriving("new", 30), 30)] {
        update_teams(&dir, [a, b], [&of_a, &deriving("new", quota)]);
        wait_for("the change", || limit(a, 0) == quota);
        let of_b = proxy.json("/usage?domain=b&lookup=new");
        assert_eq!(of_b["usage"][0]["limit"], quota);
    }
}

#[test]
fn an_idle_filter_with_other_bindings_or_a_successor_does_not_follow_a_joint_change() {
    let with_admin = |policy: String| format!("admin_bind: 127.0.0.1:0\n{policy}");
    let [old, new] = [10, 20].map(policy).map(with_admin);
    let rebound = new.replace("x-user", "x-key");
    let reading_more = new.replace("from: user", "from: host");
    for updates_of_b in [vec![&rebound], vec![&reading_more], vec![&new, &old]] {
        let backend = Backend::start();
        let dir = Scratch::new();
        let (proxy, [a, b]) = two_teams(&dir, &backend, [&old; 2]);
        assert_eq!([a, b].map(|at| limit(at, 0)), [10, 10]);
        for (count, of_b) in (2..).zip(updates_of_b) {
            update_teams(&dir, [a, b], [&new, of_b]);
            proxy.wait_for_stat("lds.update_success", count);
        }
        wait_for("the change", || limit(a, 0) == 20);
        assert_eq!(
            rows(&proxy.json("/usage?domain=b&lookup=quota")),
            ["ann 10 1"]
        );
    }
}

#[test]
fn an_idle_team_s_old_attribute_hides_none_that_the_others_have_moved_to() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let old = policy(10).replace("quota", "host");
    let new = "response_headers: always\nlimits: [{name: r, domain: edge, match: request, \
               rate: 20r/d, descriptors: [{key: host}]}]";
    let (_proxy, [a, b]) = two_teams(&dir, &backend, [&old; 2]);
    assert_eq!([a, b].map(|at| limit(at, 0)), [10, 10]);
    update_teams(&dir, [a, b], [new; 2]);
    wait_for("the change", || limit(a, 0) == 20);
}

/// The key, the limit and the usage in each row of an export.
fn rows(page: &Value) -> Vec<String> {
    let rows = page["usage"].as_array().unwrap().iter();
    let rows = rows.map(|row| {
        format!(
            "{} {} {}",
            row["key"].as_str().unwrap(),
            row["limit"],
            row["used"]
        )
    });
    let mut rows = Vec::from_iter(rows);
    rows.sort();
    rows
}

// spec: attr-15
#[test]
fn lists_of_one_name_are_checked_and_reported_for_their_own_domains() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let with = |name: &str, list: &str, options: &str| {
        format!(
            "admin_bind: 127.0.0.1:0\nresponse_headers: always\n\
             bind: {{user: {{header: x-user}}}}\n\
             attributes: {{plan: {{lookup: {{from: user, file: '{}'}}}}}}\n\
             limits: [{{name: r, domain: edge, match: request, rate: 1000r/d, {options}, \
             descriptors: [{{key: user}}]}}]",
            dir.file(name, list).display()
        )
    };
    let numbers = with("numbers", "ann 10\nbob 11\n", "limit_from: plan");
    let tiers = with(
        "tiers",
        "ann gold\n",
        "tiers: {by: plan, rates: {gold: 20}}",
    );
    let (proxy, teams) = two_teams(&dir, &backend, [&numbers; 2]);
    let await_limits = |expected: [u64; 2]| {
        wait_for("the limits", || {
            let of = |team| proxy.json(&format!("/usage?domain={team}&lookup=plan"));
            let pages = ["a", "b"].map(of);
            pages.map(|page| page["usage"][0]["limit"].as_u64()) == expected.map(Some)
        });
    };
    await_limits([10, 10]);
    assert_eq!(limit(teams[0], 0), 10);

    update_teams(&dir, teams, [&numbers, &tiers]);
    await_limits([10, 20]);
    assert_eq!(teams.map(|at| limit(at, 0)), [10, 20]);
    let export = |team: &str| rows(&proxy.json(&format!("/usage?domain={team}&lookup=plan")));
    assert_eq!(export("a"), ["ann 10 2", "bob 11 0"]);
    assert_eq!(export("b"), ["ann 20 1"]);
    assert_eq!(proxy.admin("GET /usage?lookup=plan", &[]).status, 503);
    let metrics = proxy.admin("GET /metrics", &[]).body;
    let failing = metrics
        .lines()
        .filter(|line| line.starts_with("gabion_lookup_failing"));
    assert_eq!(
        Vec::from_iter(failing),
        ["gabion_lookup_failing{lookup=\"plan\"} 0"]
    );

    // A customer of the old list alone is billed after its domain has followed.
    dir.replace("numbers", "ann 10\ndee 12\n");
    wait_for("the customer", || export("a").contains(&"dee 12 0".into()));
    wire::ask(teams[0], "GET /", &[("x-user", "dee")]).unwrap();
    update_teams(&dir, teams, [&tiers; 2]);
    wait_for("a's change", || limit(teams[0], 0) == 20);
    let billed = export("a");
    assert!(
        billed
            .iter()
            .any(|row| row.starts_with("dee ") && row.ends_with(" 1")),
        "{billed:?}"
    );
}

// spec: ban-18
#[test]
fn a_ban_goes_by_the_client_address_of_the_request_s_domain() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let behind = |header: &str, quota| {
        let client = format!(
            "attributes: {{client: {{client_address: \
             {{trusted_proxies: [127.0.0.1], forwarded: {header}}}}}, "
        );
        let bind = format!("admin_bind: 127.0.0.1:0\nbind: {{{header}: {{header: {header}}}, ");
        policy(quota)
            .replace("attributes: {", &client)
            .replace("bind: {", &bind)
    };
    let (proxy, teams) = two_teams(&dir, &backend, [&behind("x-old", 90); 2]);
    let ban = proxy.admin("POST /ban?client=203.0.113.0/24&for=1h", &[]);
    assert_eq!(ban.status, 200);
    update_teams(&dir, teams, [&behind("x-old", 90), &behind("x-new", 99)]);
    proxy.wait_for_stat("lds.update_success", 2);
    for (header, expected) in [("x-new", [200, 429]), ("x-old", [429, 200])] {
        let headers = [("x-user", "bob"), (header, "203.0.113.1")];
        let status = |at| wire::ask(at, "GET /", &headers).unwrap().status;
        wait_for("the update", || teams.map(status) == expected);
    }
}

#[test]
fn a_filter_and_its_rules_file_can_change_together() {
    let rules = |domain: &str, key: &str, quota: u64, rate: u64| {
        format!(
            "attributes: {{quota: {{lookup: {{from: id, values: {{ann: {quota}}}}}}}}}\n\
             limits: [{{name: r, domain: {domain}, match: request, rate: {rate}r/d, \
             descriptors: [{{key: {key}}}]}}]"
        )
    };
    let backend = Backend::start();
    let dir = Scratch::new();
    let file = dir.file("b", &rules("b", "user", 1, 10));
    let of_b = |domain: &str, key: &str| {
        format!(
            "response_headers: always\ndomain: {domain}\nrules_file: '{}'\n\
             bind: {{id: {{header: x-user}}, {key}: {{header: x-user}}}}",
            file.display()
        )
    };
    // b need not bind what only a's other attribute reads.
    let own = "attributes: {team: {capture: {from: token, pattern: 't-{}'}}, ";
    let of_a = format!(
        "response_headers: always\n\
         bind: {{id: {{header: x-user}}, token: {{header: x-token}}}}\n{}",
        rules("a", "id", 1, 5).replace("attributes: {", own)
    );
    let (proxy, [a, b]) = two_teams(&dir, &backend, [&of_a, &of_b("b", "user")]);
    assert_eq!([a, b].map(|at| limit(at, 0)), [5, 10]);
    // In the last two, b's lookup differs from a's.
    for (count, (domain, key, quota, rate)) in (2..).zip([
        ("c", "user", 1, 20),
        ("c", "uid", 2, 30),
        ("d", "uid", 2, 40),
    ]) {
        dir.replace("b", &rules(domain, key, quota, rate));
        update_teams(&dir, [a, b], [&of_a, &of_b(domain, key)]);
        proxy.wait_for_stat("lds.update_success", count);
        wait_for("the change", || limit(b, 0) == rate);
    }
    assert_eq!(limit(a, 0), 5);
}

#[test]
fn a_rules_file_and_inline_policies_change_a_flag_together_in_any_order() {
    let rules = |domain: &str, flag: &str| {
        let rule = |name, rate, condition| {
            format!(
                "{{name: {name}, domain: {domain}, match: request, rate: {rate}r/d, \
                 {condition}: f, descriptors: [{{key: method}}]}}"
            )
        };
        let limits = [rule("a", 500, "if_flag"), rule("b", 700, "unless_flag")].join(", ");
        format!("flags: {{f: {{default: '{flag}'}}}}\nlimits: [{limits}]")
    };
    let backend = Backend::start();
    let dir = Scratch::new();
    let [a, b, c] = [(); 3].map(|()| port::reserve().unwrap());
    let file = format!("rules_file: '{}'", dir.0.join("a").display());
    let update = |of_b: &str, of_c: &str| {
        let teams = [
            ("a", a, file.clone()),
            ("b", b, rules("b", of_b)),
            ("c", c, rules("c", of_c)),
        ];
        let listeners = teams.map(|(name, at, yaml)| {
            named(
                name,
                plain_listener(at, &format!("response_headers: always\n{yaml}")),
            )
        });
        publish(&dir, &listeners);
    };
    dir.replace("a", &rules("a", "on"));
    update("on", "on");
    let proxy = following(&backend, &dir);
    let log = &proxy.envoy.process;
    let limits = || [a, b, c].map(|at| limit(at, 0));
    let disagreements = || log.log().matches("filters_disagree").count();
    assert_eq!(limits(), [500; 3]);

    update("off", "off");
    wait_for("the inline change", || {
        limits() == [500, 700, 700] && disagreements() > 0
    });
    dir.replace("a", &rules("a", "off"));
    wait_for("the whole change", || limits() == [700; 3]);

    // The file had this value when its filter came.
    let before = disagreements();
    update("off", "on");
    wait_for("c to differ", || {
        limits() == [700, 700, 500] && disagreements() > before
    });
    assert!(!log.log().contains("removed"), "{}", log.log());
}

fn rules_of(domains: &[(&str, u64)]) -> String {
    let rules = domains.iter().map(|(domain, rate)| {
        format!(
            "{{name: r, domain: {domain}, match: request, rate: {rate}r/d, \
             descriptors: [{{key: method}}]}}"
        )
    });
    format!("limits: [{}]", Vec::from_iter(rules).join(", "))
}

#[test]
fn an_owner_has_the_domains_that_its_file_has_now() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let [a, b] = [(); 2].map(|()| port::reserve().unwrap());
    let file = format!("rules_file: '{}'", dir.0.join("a").display());
    let update = |of_b: &[(&str, u64)]| {
        let teams = [("a", a, file.clone()), ("b", b, rules_of(of_b))];
        let listeners = teams.map(|(name, at, yaml)| {
            let yaml = format!("response_headers: always\nowner: {name}\ndomain: {name}\n{yaml}");
            named(name, plain_listener(at, &yaml))
        });
        publish(&dir, &listeners);
    };
    let limits = || [a, b].map(|at| limit(at, 0));
    dir.replace("a", &rules_of(&[("a", 100), ("old", 1)]));
    update(&[("b", 200)]);
    let proxy = following(&backend, &dir);
    assert_eq!(limits(), [100, 200]);

    dir.replace("a", &rules_of(&[("a", 101), ("b", 1)]));
    wait_for("the refusal", || {
        proxy.envoy.process.log().contains("which the owner b has")
    });
    assert_eq!(limits(), [100, 200]);

    dir.replace("a", &rules_of(&[("a", 102), ("new", 1)]));
    wait_for("the edit", || limits() == [102, 200]);
    update(&[("b", 201), ("new", 1)]);
    proxy.wait_for_stat("lds.update_rejected", 1);
    update(&[("b", 202), ("old", 1)]);
    wait_for("the update", || limits() == [102, 202]);
}

#[test]
fn filters_with_one_file_can_have_limits_of_their_own() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let [a, b] = [(); 2].map(|()| port::reserve().unwrap());
    let file = dir.file("common", &rules_of(&[("common", 1)]));
    let listeners = [("a", a, 100), ("b", b, 200)].map(|(name, at, rate)| {
        let (file, own) = (file.display(), rules_of(&[(name, rate)]));
        let yaml = format!("response_headers: always\ndomain: {name}\nrules_file: '{file}'\n{own}");
        named(name, plain_listener(at, &yaml))
    });
    publish(&dir, &listeners);
    let _proxy = following(&backend, &dir);
    assert_eq!([a, b].map(|at| limit(at, 0)), [100, 200]);
}

#[test]
fn a_file_that_names_another_owner_s_domain_holds_back_no_other_file() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let [a, b] = [(); 2].map(|()| port::reserve().unwrap());
    let listeners = [("a", a), ("b", b)].map(|(name, at)| {
        let file = dir.file(name, &rules_of(&[(name, 100)]));
        let yaml = format!(
            "response_headers: always\nowner: {name}\ndomain: {name}\nrules_file: '{}'",
            file.display()
        );
        named(name, plain_listener(at, &yaml))
    });
    publish(&dir, &listeners);
    let _proxy = following(&backend, &dir);
    let limits = || [a, b].map(|at| limit(at, 0));
    assert_eq!(limits(), [100, 100]);
    dir.replace("a", &rules_of(&[("a", 101), ("b", 1)]));
    dir.replace("b", &rules_of(&[("b", 200)]));
    wait_for("b's edit alone", || limits() == [100, 200]);
}
