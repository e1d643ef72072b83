//! Updates of a flag and a lookup that several teams declare.

use std::net::SocketAddr;

use gabion_envoy_e2e::doors::wire;
use gabion_testkit::wait::{until, wait_for};
use gabion_testkit::{port, Scratch};

use crate::module::listeners::{draining_for, following, gateway_of, named, publish};
use crate::module::proxy::{plain_listener, Backend, Proxy};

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

#[test]
fn a_gateway_s_update_applies_exactly_if_its_teams_agree() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let at = port::reserve().unwrap();
    let update = |quotas: [u64; 2]| publish(&dir, &[gateway_of(at, &quotas.map(policy))]);
    update([10, 10]);
    let proxy = draining_for("3600", &backend, &dir);
    assert_eq!([limit(at, 0), limit(at, 1)], [10, 10]);
    for (quotas, rejections) in [[20, 10], [10, 20], [20, 30]].into_iter().zip(1..) {
        update(quotas);
        proxy.wait_for_stat("lds.update_rejected", rejections);
        assert_eq!([limit(at, 0), limit(at, 1)], [10, 10]);
    }
    // The other team is idle meanwhile.
    for (team, quota) in [(0, 20), (1, 30), (0, 10)] {
        update([quota; 2]);
        wait_for("the change", || limit(at, team) == quota);
    }
    let log = proxy.envoy.process.log();
    assert!(
        !log.contains("reload_refused") && !log.contains("filters_disagree"),
        "{log}"
    );
}

#[test]
fn a_change_on_one_listener_waits_for_the_other_and_holds_back_nobody_else() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let [a, b, c] = [(); 3].map(|()| port::reserve().unwrap());
    let update = |policies: [String; 3]| {
        let teams = [("a", a), ("b", b), ("c", c)].into_iter().zip(policies);
        let listeners = teams.map(|((name, at), policy)| {
            named(name, plain_listener(at, &policy.replace("edge", name)))
        });
        publish(&dir, &Vec::from_iter(listeners));
    };
    let unrelated = |quota| policy(quota).replace("quota", "own").replace("{f:", "{g:");
    update([policy(10), policy(10), unrelated(5)]);
    let proxy = following(&backend, &dir);
    let limits = || [a, b, c].map(|at| limit(at, 0));
    assert_eq!(limits(), [10, 10, 5]);

    // Its old rules and the earlier lookup would both lack their attribute.
    update([policy(20).replace("user", "org"), policy(10), unrelated(5)]);
    proxy.wait_for_stat("lds.update_rejected", 1);

    update([policy(20), policy(10), unrelated(5)]);
    proxy.envoy.process.log_line("filters_disagree");
    proxy.envoy.process.log_line("reload_refused");
    assert_eq!(limits(), [10, 10, 5]);

    update([
        policy(20),
        policy(10).replace("1000r", "900r"),
        unrelated(6),
    ]);
    wait_for("the unrelated change", || limit(c, 0) == 6);
    assert_eq!(limits(), [10, 10, 6]);

    update([policy(20), policy(20), unrelated(6)]);
    wait_for("the shared change", || limits() == [20, 20, 6]);

    // a and b change their lookup together, but b also changes a flag that it shares with c.
    let linked =
        |quota, share| policy(quota).replace("{f:", &format!("{{g: {{default: {share}%}}, f:"));
    update([policy(30), linked(30, 6), unrelated(6)]);
    wait_for("the link", || limits() == [30, 30, 6]);
    let raised = unrelated(6).replace("ann: 6", "ann: 7");
    update([policy(40), linked(40, 50), unrelated(6)]);
    proxy.wait_for_stat("lds.update_success", 6);
    update([policy(40), linked(40, 50), raised]);
    wait_for("c's change alone", || limits() == [30, 30, 7]);
}

#[test]
fn a_filter_without_rules_to_keep_borrows_the_declaration_and_reports_that() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let [a, b] = [(); 2].map(|()| port::reserve().unwrap());
    let update = |policies: &[String]| {
        let teams = [("a", a), ("b", b)].into_iter().zip(policies);
        let listeners = teams.map(|((name, at), policy)| {
            named(name, plain_listener(at, &policy.replace("edge", name)))
        });
        publish(&dir, &Vec::from_iter(listeners));
    };
    update(&[policy(10)]);
    let proxy = following(&backend, &dir);
    let log = &proxy.envoy.process;
    assert_eq!(limit(a, 0), 10);

    update(&[policy(10), policy(20)]);
    let refusal = log.log_line("reload_refused");
    assert!(refusal.contains("The rules of b read another filter's declaration of f, quota"));
    assert_eq!([limit(b, 0), limit(a, 0)], [10, 10]);

    // Its rules go on changing.
    update(&[policy(10), policy(20).replace("limit_from: quota, ", "")]);
    wait_for("b's own rate", || limit(b, 0) == 1000);
    assert_eq!(limit(a, 0), 10);
    update(&[policy(10), policy(20)]);
    wait_for("b's lookup", || limit(b, 0) == 10);

    // The declaration stays with a, whatever else that changes.
    let own_rate = |rate| policy(10).replace("1000r/d, limit_from: quota", rate);
    for (of_a, expected) in [
        (own_rate("70r/d"), 70),
        (own_rate("60r/d"), 60),
        (format!("reject_status: 503\n{}", policy(10)), 10),
    ] {
        update(&[of_a, policy(20)]);
        wait_for("a's change", || {
            [limit(b, 0), limit(a, 0)] == [10, expected]
        });
    }

    update(&[policy(20), policy(20)]);
    wait_for("the agreement", || limit(a, 0) == 20);
    assert_eq!(limit(b, 0), 20);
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
fn an_idle_team_holds_back_no_change_that_its_old_filter_can_run() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let (_proxy, [a, b]) = two_teams(&dir, &backend, [&policy(10), &policy(10)]);
    assert_eq!([a, b].map(|at| limit(at, 0)), [10, 10]);
    let of_b = format!("reject_status: 503\n{}", policy(20));
    update_teams(&dir, [a, b], [&policy(20), &of_b]);
    wait_for("a's change", || limit(a, 0) == 20);
}

#[test]
fn a_filter_must_be_able_to_run_with_the_declaration_in_force_and_no_other() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let (proxy, [a, b]) = two_teams(&dir, &backend, [&policy(10), &policy(10)]);
    let limits = || [b, a].map(|at| limit(at, 0));
    assert_eq!(limits(), [10, 10]);

    // a's new filter may never serve, and b's lacks the input of the lookup that a's old one has.
    let by_org = policy(20).replace("user", "org").replace("x-org", "x-user");
    let with_both = by_org.replace("bind: {", "bind: {user: {header: x-user}, ");
    update_teams(&dir, [a, b], [&with_both, &by_org]);
    proxy.wait_for_stat("lds.update_rejected", 1);
    wait_for("a's filter", || {
        limits() == [10, 10] && proxy.envoy.process.log().contains("rules of a read")
    });

    // b lacks the input of a's lookup, which is not in force.
    let of_b = policy(10).replace("1000r/d, limit_from: quota", "70r/d");
    update_teams(
        &dir,
        [a, b],
        [&with_both, &format!("reject_status: 503\n{of_b}")],
    );
    wait_for("b's change", || limits() == [70, 10]);
}

#[test]
fn an_edit_that_cannot_run_with_a_borrowed_lookup_is_refused() {
    let rules = |value: &str, options: &str| {
        format!(
            "attributes: {{plan: {{lookup: {{from: method, values: {{GET: {value}}}}}}}}}\n\
             limits: [{{name: r, domain: edge, match: request, descriptors: [{{key: method}}], \
             {options}}}]"
        )
    };
    let backend = Backend::start();
    let dir = Scratch::new();
    let with_headers = |yaml: &str| format!("response_headers: always\n{yaml}");
    let of_a = with_headers(&rules("gold", "rate: 10r/d"));
    let (proxy, [a, b]) = two_teams(&dir, &backend, [&of_a, &of_a]);
    assert_eq!([a, b].map(|at| limit(at, 0)), [10, 10]);
    let file = dir.file("b", &rules("50", "rate: 20r/d").replace("edge", "b"));
    let of_b = with_headers(&format!("domain: b\nrules_file: '{}'", file.display()));
    update_teams(&dir, [a, b], [&of_a, &of_b]);
    wait_for("b's file", || limit(b, 0) == 20);
    dir.replace(
        "b",
        &rules("50", "rate: 30r/d, limit_from: plan").replace("edge", "b"),
    );
    wait_for("the refusal", || proxy.envoy.process.log().contains("gold"));
    assert_eq!([a, b].map(|at| limit(at, 0)), [10, 20]);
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
    // In the last two, b borrows a's lookup.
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
    wait_for("the inline change to be held back", || {
        limits() == [500; 3] && disagreements() > 0
    });
    dir.replace("a", &rules("a", "off"));
    wait_for("the whole change", || limits() == [700; 3]);

    // The file had this value when its filter came.
    let before = disagreements();
    update("off", "on");
    wait_for("c to be held back", || {
        limits()[2] == 700 && disagreements() > before
    });
    assert_eq!(limits(), [700; 3]);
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
