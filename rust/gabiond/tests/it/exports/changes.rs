//! Exports of a period in which the policy, the list or the disk has changed.

use super::*;

/// Runs a member with a state file on a day of February, or of March from the 30th.
fn on_day(home: &Scratch, day: u64, policy: &str, act: impl FnOnce(&Member)) {
    let state = format!("storage: {{state_file: '{}/state'}}\n", home.0.display());
    let clock = clock_at(MARCH_S - 30 * DAY_S + day * DAY_S + 60);
    let mut member = launch(home, &clock, &(state + policy));
    act(&member);
    member.shut_down();
}

fn usage<const N: usize>(rows: [(&str, u64); N]) -> Usage {
    rows.map(|(key, used)| (key.to_owned(), used)).into()
}

// spec: use-3, use-9
#[test]
fn a_month_whose_count_began_again_says_so_and_the_next_is_whole() {
    let renamed = POLICY.replace("name: calls", "name: monthly");
    for (policy, reason) in [(POLICY, "reset"), (&*renamed, "rule_changed"), (POLICY, "")] {
        let home = directory(&[("plans.csv", &list(&["acme"]))]);
        on_day(&home, 2, POLICY, |member| drop(member.hit("d user=acme*7")));
        if reason.is_empty() {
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
            if reason.is_empty() {
                let said = ended_with(&export(member, &["--previous"]), 0);
                said.assert_contains("counting began at 2040-02-10T00:0");
            } else {
                assert_eq!(gaps(member, &["--previous"]).0, [reason]);
            }
        });
        on_day(&home, 62, policy, |member| {
            let page = complete(member, "previous");
            assert_eq!(used(&page), usage([("acme", 1)]));
            assert!(page["counted_since"].is_null(), "{page}");
        });
    }
}

// spec: use-7, use-10
#[test]
fn a_customer_who_has_left_outlasts_a_rename_and_is_missed_if_nobody_saw_it_leave() {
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
        let (reasons, errors) = gaps(member, &["--previous"]);
        assert_eq!(reasons, ["unlisted_keys"]);
        errors.assert_contains("80 more hits, in 1 of");
        change_list(&home, member, &["acme", "globex"]);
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

// spec: use-2, use-10
#[test]
fn the_usage_under_an_earlier_entry_is_listed_or_named_as_a_gap() {
    for (descriptors, new_org, is_listed) in [
        ("[{key: user}], only_if: [{plan: pro}]", "C", true),
        ("[{key: user}], except_if: [{plan: free}]", "C", true),
        ("[{key: org}], only_if: [{plan: pro}]", "C", true),
        ("[{key: org}, {key: user}]", "", true),
        ("[{key: org}, {key: user}]", "C", false),
    ] {
        let rule = format!("descriptors: {descriptors}");
        let policy = format!(
            "attributes:
  plan: {{lookup: {{from: user, file: plans.csv, column: plan, copy_dir: .}}}}
  org: {{lookup: {{from: user, file: plans.csv, column: org, copy_dir: .}}}}
limits:
- {{name: calls, domain: d, match: request, rate: 99r/mo, window: calendar_month, {rule}}}"
        );
        let home = directory(&[("plans.csv", "user,org,plan\na,A,pro\nb,B,pro\n")]);
        on_day(&home, 2, &policy, |member| {
            member.hit("d user=a*3 user=b*5");
            home.replace(
                "plans.csv",
                &format!("user,org,plan\na,{new_org},free\nb,B,pro\nc,C,free\nd,C,free\n"),
            );
            member.wait_state("/lookups/0/keys", 4);
            member.wait_state("/lookups/1/keys", if new_org.is_empty() { 3 } else { 4 });
        });
        on_day(&home, 31, &policy, |member| {
            if is_listed {
                let mut rows = used(&complete(member, "previous"));
                rows.retain(|_, hits| *hits > 0);
                assert_eq!(Vec::from_iter(rows.into_values()), [3, 5], "{rule}");
            } else {
                assert_eq!(gaps(member, &["--previous"]).0, ["unlisted_keys"]);
            }
        });
    }
}
