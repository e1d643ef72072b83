//! Exports across an upgrade from the last release, and a rollback to it.

use super::changes::{on_day, usage};
use super::names::{await_usage, inline, state_in};
use super::*;

const CREDENTIAL: &str = "sk_live_4eC39HqLyjWDarjtT1zdp7dc";

fn earlier() -> Command {
    gabion_testkit::process::without_settings(gabion_testkit::last_release().join("gabiond"))
}

/// As [`on_day`], with the last release.
fn on_earlier_day(home: &Scratch, day: u64, policy: &str, act: impl FnOnce(&Member)) {
    let clock = clock_at(MARCH_S - 30 * DAY_S + day * DAY_S + 60);
    let mut member = launch_program(earlier(), home, &clock, &(state_in(home) + policy));
    act(&member);
    member.shut_down();
}

// spec: use-11, use-12
#[test]
#[ignore = "needs the last release: ./tools/suite upgrades"]
fn customers_who_leave_before_during_and_after_an_upgrade_are_exported_also_after_a_rollback() {
    let all = [
        "acme", CREDENTIAL, "before", "during", "after", "unseen", "new",
    ];
    let home = directory(&[("plans.csv", &list(&all))]);
    on_earlier_day(&home, 2, POLICY, |member| {
        member.hit("d user=acme*7 user=before*1 user=during*2 user=after*3 user=unseen*1");
        member.hit(&format!("d user={CREDENTIAL}*2 user=stranger*1"));
        change_list(&home, member, &["acme", "during", "after", "unseen", "new"]);
    });
    home.replace("plans.csv", &list(&["acme", "after", "unseen", "new"]));
    let rows = [
        ("acme", 7),
        (CREDENTIAL, 2),
        ("before", 1),
        ("during", 2),
        ("after", 3),
        ("unseen", 1),
        ("new", 2),
    ];
    on_day(&home, 3, POLICY, |member| {
        member.hit("d user=new*2");
        assert_eq!(used(&complete(member, "current")), usage(rows));
        change_list(&home, member, &["acme", "unseen"]);
    });
    home.replace("plans.csv", &list(&["acme"]));
    let moved = POLICY.replace("copy_dir: .", "copy_dir: new");
    on_day(&home, 4, &moved, |member| {
        assert_eq!(used(&complete(member, "current")), usage(rows));
    });
    on_earlier_day(&home, 31, POLICY, |member| {
        member.hit("d user=acme*1");
        assert_eq!(used(&complete(member, "previous")), usage(rows));
    });
    on_day(&home, 32, POLICY, |member| {
        assert_eq!(used(&complete(member, "previous")), usage(rows));
    });
}

// spec: use-11
#[test]
#[ignore = "needs the last release: ./tools/suite upgrades"]
fn values_that_change_with_the_upgrade_are_no_gap_even_after_a_rollback() {
    let [both, one] = ["acme: pro, globex: pro", "acme: pro"].map(inline);
    let home = Scratch::new();
    let is_whole = |member: &Member| {
        let expected = usage([("acme", 7), ("globex", 2)]);
        assert_eq!(used(&complete(member, "current")), expected);
    };
    on_earlier_day(&home, 2, &both, |member| {
        member.hit("d user=acme*7 user=globex*2 user=stranger*1");
    });
    on_day(&home, 3, &one, is_whole);
    on_earlier_day(&home, 4, &one, is_whole);
    on_day(&home, 5, &one, is_whole);
}

// spec: use-11, use-12
#[test]
#[ignore = "needs the last release: ./tools/suite upgrades"]
fn members_of_both_releases_export_each_other_s_customers() {
    let clock = &clock_at(MARCH_S + DAY_S);
    let all = ["acme", "globex", "hooli", "initech"];
    let home = directory(&[("plans.csv", &list(&all))]);
    let mut old = Pod::launch_program(earlier(), home, clock, POLICY);
    let mut new = Pod::start(&all, clock, "");
    connect(&[&old, &new]);
    old.member
        .hit("d user=acme*7 user=globex*2 user=stranger*1");
    new.member.hit("d user=hooli*3");
    for pod in [&new, &old] {
        change_list(&pod.home, &pod.member, &["acme", "initech"]);
    }
    for pod in [&old, &new] {
        await_usage(
            &pod.member,
            [("acme", 7), ("globex", 2), ("hooli", 3), ("initech", 0)],
        );
    }
    old.member.hit("d user=initech*1");
    old.member.shut_down();
    connect(&[&new]);
    let rows = [("acme", 7), ("globex", 2), ("hooli", 3), ("initech", 1)];
    await_usage(&new.member, rows);
    let last = Pod::start(&["acme"], clock, "");
    connect(&[&new, &last]);
    new.member.shut_down();
    connect(&[&last]);
    await_usage(&last.member, rows);
}
