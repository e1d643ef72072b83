//! Exports of a period in which the policy, the list or the disk has changed.

use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::TestRunner;

use super::*;

/// Runs a member with a state file on a day of February, or of March from the 30th.
pub(super) fn on_day(home: &Scratch, day: u64, policy: &str, act: impl FnOnce(&Member)) {
    let state = format!("storage: {{state_file: '{}/state'}}\n", home.0.display());
    let clock = clock_at(MARCH_S - 30 * DAY_S + day * DAY_S + 60);
    let mut member = launch(home, &clock, &(state + policy));
    act(&member);
    member.shut_down();
}

pub(super) fn usage<const N: usize>(rows: [(&str, u64); N]) -> Usage {
    rows.map(|(key, used)| (key.to_owned(), used)).into()
}

// spec: use-3, use-9
#[test]
fn a_month_whose_count_began_again_says_so_and_the_next_is_whole() {
    let renamed = POLICY.replace("name: calls", "name: monthly");
    for (policy, reason) in [
        (POLICY, "reset"),
        (&*renamed, "rule_changed"),
        (POLICY, "no_state"),
    ] {
        let home = directory(&[("plans.csv", &list(&["acme"]))]);
        on_day(&home, 2, POLICY, |member| drop(member.hit("d user=acme*7")));
        if reason == "no_state" {
            std::fs::remove_file(home.0.join("state")).unwrap();
        }
        on_day(&home, 10, policy, |member| {
            if reason == "reset" {
                member.post("/reset?limiter=calls");
            }
            member.hit("d user=acme*2");
        });
        on_day(&home, 31, policy, |member| {
            member.hit("d user=acme*1");
            assert_eq!(gaps(member, &["--previous"]).0, [reason]);
        });
        on_day(&home, 62, policy, |member| {
            let page = complete(member, "previous");
            assert_eq!(used(&page), usage([("acme", 1)]));
            assert!(page["counted_since"].is_null(), "{page}");
        });
    }
}

// spec: use-7
#[test]
fn a_customer_who_has_left_outlasts_a_rename_even_if_nobody_saw_it_leave() {
    let home = directory(&[("plans.csv", &list(&ALL))]);
    let before = POLICY
        .replace("plan:", "tier:")
        .replace("by: plan", "by: tier");
    let before = before.replace("from: user", "from: user, column: plan");
    on_day(&home, 2, &before, |member| {
        member.hit("d user=acme*7 user=globex*80 user=hooli*9 user=stranger*3");
        change_list(&home, member, &["acme", "globex"]);
    });
    home.replace("plans.csv", &list(&["acme"]));
    let after = POLICY.replace("copy_dir: .", "copy_dir: new");
    on_day(&home, 31, &after, |member| {
        let expected = usage([("acme", 7), ("globex", 80), ("hooli", 9)]);
        assert_eq!(used(&complete(member, "previous")), expected);
    });
}

// spec: use-7
#[test]
fn an_organisation_whose_last_key_has_moved_is_invoiced() {
    let policy =
        "attributes: {plan: {lookup: {from: key, column: org, file: orgs.csv, copy_dir: .}}}
limits: [{name: calls, domain: d, match: request, descriptors: [{key: plan}], rate: 9r/d}]";
    let home = directory(&[("orgs.csv", "key,org\nk1,acme\nk2,hooli\n")]);
    on_day(&home, 2, policy, |member| {
        member.hit("d key=k1*4 key=k2*2");
        home.replace("orgs.csv", "key,org\nk1,acme\nk2,acme\nk3,acme\n");
        member.wait_state("/lookups/0/keys", 3);
        member.hit("d key=k2*1");
        home.replace("orgs.csv", "key,org\nk1,acme\n");
        member.wait_state("/lookups/0/keys", 1);
    });
    on_day(&home, 3, policy, |member| {
        let page = complete(member, "previous");
        assert_eq!(used(&page), usage([("acme", 5), ("hooli", 2)]));
    });
}

// spec: use-7
#[test]
fn so_is_one_that_another_lookup_of_the_same_keys_names() {
    let policy = "attributes:
  plan: {lookup: {from: key, column: plan, file: keys.csv, copy_dir: .}}
  org: {lookup: {from: key, column: org, file: keys.csv, copy_dir: .}}
limits: [{name: calls, domain: d, match: request, descriptors: [{key: org, fallback: none}],
          rate: 1r/d, tiers: {by: plan, rates: {pro: 9r/d}}}]";
    let home = directory(&[("keys.csv", "key,org,plan\nk1,acme,pro\n")]);
    on_day(&home, 2, policy, |member| {
        member.hit("d key=k1*3");
        for (keys, rows, hits) in [
            (2, "k1,beta,pro\nk2,zeta,pro\n", 5),
            (1, "k1,gamma,pro\n", 7),
        ] {
            home.replace("keys.csv", &format!("key,org,plan\n{rows}"));
            member.wait_state("/lookups/0/keys", keys);
            member.wait_state("/lookups/1/keys", keys);
            member.hit(&format!("d key=k1*{hits}"));
        }
    });
    on_day(&home, 3, policy, |member| {
        let expected = usage([("acme", 3), ("beta", 5), ("gamma", 7)]);
        let page = complete(member, "previous");
        assert_eq!(used(&page), expected);
        for row in page["usage"].as_array().unwrap() {
            let plan = if row["state"] == "removed" { "" } else { "pro" };
            assert_eq!(row["value"], plan, "{row}");
        }
    });
}

// spec: use-9
#[test]
fn a_gap_outlasts_a_rollback_and_a_restart() {
    let renamed = &*POLICY.replace("name: calls", "name: monthly");
    let rekeyed = &*POLICY.replace("user", "customer");
    for (between, last, reason) in [
        (renamed, POLICY, "rule_changed"),
        (rekeyed, rekeyed, "rule_changed"),
        (POLICY, POLICY, "no_state"),
    ] {
        let home = directory(&[("plans.csv", "acme pro\n")]);
        let call = |member: &Member| drop(member.hit("d user=acme,customer=acme"));
        on_day(&home, 2, POLICY, call);
        if reason == "no_state" {
            home.replace("state", "damaged");
        }
        on_day(&home, 10, between, call);
        if reason == "no_state" {
            std::fs::remove_file(home.0.join("state")).unwrap();
        }
        on_day(&home, 12, last, call);
        on_day(&home, 31, last, |member| {
            call(member);
            assert_eq!(gaps(member, &["--previous"]).0, [reason]);
        });
        on_day(&home, 62, last, |member| {
            assert_eq!(used(&complete(member, "previous")), usage([("acme", 1)]));
        });
    }
}

// spec: use-10
#[test]
fn more_usage_than_a_key_without_an_entry_can_have_is_a_gap_until_it_is_listed() {
    let home = directory(&[("plans.csv", &list(&["acme"]))]);
    on_day(
        &home,
        2,
        &POLICY.replace("rate: 3r/mo", "rate: 99r/mo"),
        |member| {
            member.hit("d user=acme*7 user=globex*80 user=stranger*3");
        },
    );
    on_day(&home, 31, POLICY, |member| {
        let (reasons, errors) = gaps(member, &["--previous"]);
        assert_eq!(reasons, ["unlisted_keys"]);
        errors.assert_contains("80 more hits, in 1 of");
        change_list(&home, member, &["acme", "globex"]);
        assert_eq!(
            used(&complete(member, "previous")),
            usage([("acme", 7), ("globex", 80)])
        );
    });
}

// spec: use-10
#[test]
fn refunds_are_not_taken_for_the_usage_of_an_unlisted_key() {
    let home = directory(&[("plans.csv", &list(&["acme"]))]);
    on_day(&home, 2, POLICY, |member| {
        for _ in 0..20 {
            member.hit("d user=acme*2");
            member.hit("d -user=acme*1");
        }
    });
    on_day(&home, 31, POLICY, |member| {
        assert_eq!(used(&complete(member, "previous")), usage([("acme", 20)]));
    });
}

// spec: use-7
#[test]
fn a_short_window_without_tiers_lists_a_customer_who_has_left() {
    let policy = "attributes: {plan: {lookup: {from: user, file: plans.csv, copy_dir: .}}}
limits:
- {name: calls, domain: d, match: request, descriptors: [{key: user}], rate: 100r/30m,
   only_if: [{plan: pro}]}";
    let home = directory(&[("plans.csv", &list(&ALL))]);
    let member = launch(&home, &clock_at(MARCH_S), policy);
    member.hit("d user=acme*7 user=globex*8");
    change_list(&home, &member, &["acme"]);
    let expected = usage([("acme", 7), ("globex", 8)]);
    assert_eq!(used(&complete(&member, "current")), expected);
}

/// A user's organisation, region and plan, of which the first may be empty.
type Row = [&'static str; 3];

const RULES: [&str; 11] = [
    "[{key: user}], only_if: [{plan: pro}]",
    "[{key: user}], except_if: [{plan: free}]",
    "[{key: user}, {key: plan, value: pro}]",
    "[{key: org}], only_if: [{plan: pro}]",
    "[{key: org}, {key: user}]",
    "[{key: org, fallback: none}, {key: user}]",
    "[{key: org}, {key: region}]",
    "[{key: org}, {key: region}, {key: user}]",
    "[{key: group}]",
    "[{key: group, fallback: none}, {key: user}]",
    "[{key: group}, {key: region}]",
];

/// The counter of a call under each of those.
fn counters_of(user: &str, [org, region, plan]: Row, group: &str) -> [(bool, String); 11] {
    let is_pro = plan == "pro";
    let has_org = !org.is_empty();
    [
        (is_pro, user.to_owned()),
        (is_pro, user.to_owned()),
        (is_pro, user.to_owned()),
        (is_pro && has_org, org.to_owned()),
        (has_org, format!("{org} {user}")),
        (true, format!("{org} {user}")),
        (has_org, format!("{org} {region}")),
        (has_org, format!("{org} {region} {user}")),
        (has_org, group.to_owned()),
        (true, format!("{group} {user}")),
        (has_org, format!("{group} {region}")),
    ]
}

fn assert_exported(member: &Member, period: &str, expected: &[Usage]) {
    let page = complete(member, period);
    for (n, ideal) in expected.iter().enumerate() {
        let mut rows = page["usage"].as_array().unwrap().clone();
        rows.retain(|row| row["rule"] == format!("r{n}") && row["used"] != 0);
        if period == "current" {
            let mut seen = std::collections::BTreeSet::new();
            rows.retain(|row| row["counter"].is_null() || seen.insert(row["counter"].to_string()));
        }
        let mut found = Vec::from_iter(rows.iter().map(|row| row["used"].as_u64().unwrap()));
        let mut ideal = Vec::from_iter(ideal.values().copied());
        found.sort_unstable();
        ideal.sort_unstable();
        assert_eq!(found, ideal, "{period} {}", RULES[n]);
    }
}

/// Gives each organisation a group, and waits until the member has them.
fn change_groups(
    home: &Scratch,
    member: &Member,
    round: usize,
    below: &mut impl FnMut(usize) -> usize,
) -> BTreeMap<&'static str, &'static str> {
    let groups = ["A", "B", "C"].map(|org| (org, ["u", "v", "w", "x", "y"][below(5)]));
    let mut text = String::from_iter(groups.map(|(org, group)| format!("{org} {group}\n")));
    text.extend((0..round).map(|n| format!("idle{n} z\n")));
    home.replace("groups.txt", &(text + "Z z\n"));
    member.wait_state("/lookups/3/keys", 4 + round);
    groups.into()
}

// spec: use-2, use-7, use-10
#[test]
fn every_counter_that_a_changing_list_has_led_to_is_exported_once() {
    let mut policy = "attributes:\n".to_owned();
    for name in ["plan", "region", "org"] {
        policy += &format!(
            "  {name}: {{lookup: {{from: user, file: plans.csv, column: {name}, copy_dir: .}}}}\n"
        );
    }
    policy += "  group: {lookup: {from: org, file: groups.txt, copy_dir: .}}\nlimits:\n";
    for (n, rule) in RULES.iter().enumerate() {
        policy += &format!(
            "- {{name: r{n}, domain: d, match: request, rate: 9999r/d, descriptors: {rule}}}\n"
        );
    }
    let mut runner = TestRunner::deterministic();
    let mut below = |end: usize| (0..end).new_tree(&mut runner).unwrap().current();
    let mut expected = RULES.map(|_| Usage::new());
    let header = "user,org,region,plan\n";
    let home = directory(&[("plans.csv", &format!("{header}idle,Z,eu,pro\n"))]);
    home.replace("groups.txt", "Z z\n");
    on_day(&home, 2, &policy, |member| {
        for round in 1..=5 {
            let mut rows = Vec::new();
            for user in ["a", "b", "c", "d", "e", "f", "g", "h"] {
                let choices: [&[&str]; 3] = [&["", "A", "B", "C"], &["eu", "us"], &["free", "pro"]];
                if below(4) > 0 {
                    rows.push((user, choices.map(|all| all[below(all.len())])));
                }
            }
            let mut text = header.to_owned();
            for (user, row) in &rows {
                text += &format!("{user},{}\n", row.join(","));
            }
            // The number of keys tells the versions apart.
            let idle = round * 10;
            text.extend((0..idle).map(|n| format!("idle{n},Z,eu,pro\n")));
            home.replace("plans.csv", &text);
            for (lookup, column) in [2, 1, 0].into_iter().enumerate() {
                let keys = rows
                    .iter()
                    .filter(|(_, row)| !row[column].is_empty())
                    .count();
                member.wait_state(&format!("/lookups/{lookup}/keys"), keys + idle);
            }
            let groups = change_groups(&home, member, round, &mut below);
            for (user, row) in rows {
                let counters = counters_of(user, row, groups.get(row[0]).unwrap_or(&""));
                let hits = 1 + below(50) as u64;
                member.hit(&format!("d user={user}*{hits}"));
                for (usage, (applies, counter)) in expected.iter_mut().zip(counters) {
                    if applies {
                        *usage.entry(counter).or_default() += hits;
                    }
                }
            }
            assert_exported(member, "current", &expected);
        }
    });
    // Only the state file knows the earlier entries now.
    let policy = policy.replace("copy_dir: .", "copy_dir: new");
    on_day(&home, 3, &policy, |member| {
        assert_exported(member, "previous", &expected)
    });
}

// spec: use-7
#[test]
fn a_new_lookup_lists_those_who_have_left_one_with_the_same_keys() {
    let policy = |more: &str| {
        format!(
            "attributes:
  {{tier: {{lookup: {{from: user, file: plans.csv, column: plan, copy_dir: .}}}}{more}}}
limits: [{{name: calls, domain: d, match: request, descriptors: [{{key: user}}], rate: 99r/d,
           tiers: {{by: tier, rates: {{pro: 999r/d}}}}}}]"
        )
    };
    for (values, expected) in [
        (
            "acme: a, hooli: h",
            usage([("acme", 7), ("globex", 8), ("hooli", 9)]),
        ),
        ("acme: a", usage([("acme", 7)])),
    ] {
        let home = directory(&[("plans.csv", &list(&ALL))]);
        on_day(&home, 2, &policy(""), |member| {
            member.hit("d user=acme*7 user=globex*8 user=hooli*9");
            change_list(&home, member, &["acme", "hooli"]);
        });
        let more = format!(", plan: {{lookup: {{from: user, values: {{{values}}}}}}}");
        on_day(&home, 3, &policy(&more), |member| {
            assert_eq!(used(&complete(member, "previous")), expected);
        });
    }
}

// spec: use-7
#[test]
fn an_invoice_has_the_fallback_that_a_customer_used_before_its_entry() {
    let policy = "attributes: {plan: {lookup: {from: user, file: plans.csv, copy_dir: .}}}
limits:
- {name: calls, domain: d, match: request, descriptors: [{key: plan, fallback: none}], rate: 9r/d}";
    let home = directory(&[("plans.csv", &list(&["acme"]))]);
    on_day(&home, 2, policy, |member| {
        member.hit("d user=acme*2 user=globex*3");
        change_list(&home, member, &["acme", "globex"]);
    });
    on_day(&home, 3, policy, |member| {
        assert_eq!(
            used(&complete(member, "previous")),
            usage([("none", 3), ("pro", 2)])
        );
    });
}

// spec: use-9
#[test]
fn a_rename_that_reaches_the_last_member_within_a_period_is_a_gap_in_it() {
    let renamed = &*POLICY.replace("name: calls", "name: monthly");
    let run = |homes: [Scratch; 2], day: u64, policies: [&str; 2]| {
        let clock = clock_at(MARCH_S + day * DAY_S);
        let mut policies = policies.into_iter();
        let mut pods = homes.map(|home| {
            let state = home.0.join("state");
            let policy = policies.next().unwrap();
            Pod::launch(
                home,
                &clock,
                &format!("storage: {{state_file: {state:?}}}\n{policy}"),
            )
        });
        connect(&pods.each_ref());
        for pod in &pods {
            pod.member.hit("d user=acme");
            pod.await_exchanges();
        }
        for pod in &mut pods {
            pod.member.shut_down();
        }
        pods.map(|pod| pod.home)
    };
    let homes = [(); 2].map(|()| directory(&[("plans.csv", "acme pro\n")]));
    let homes = run(homes, 2, [POLICY, POLICY]);
    let homes = run(homes, 32, [renamed, POLICY]);
    let [home, _] = run(homes, 62, [renamed, POLICY]);
    // The rule has been counted since April, and the other member is gone in June.
    let settings = format!(
        "{GOSSIP}storage: {{state_file: {:?}}}\n",
        home.0.join("state")
    );
    let on = |day| {
        launch(
            &home,
            &clock_at(MARCH_S + day * DAY_S),
            &format!("{settings}{renamed}"),
        )
    };
    let mut member = on(93);
    assert_eq!(gaps(&member, &["--previous"]).0, ["rule_changed"]);
    member.hit("d user=acme");
    member.shut_down();
    complete(&on(123), "previous");
}
