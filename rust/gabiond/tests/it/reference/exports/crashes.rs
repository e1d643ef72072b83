//! Crashes, and starts without earlier counts. spec: use-16

use super::*;

const NOON_S: u64 = MARCH_S + DAY_S / 2;

fn with_file(home: &Scratch, interval: &str) -> String {
    let state = home.0.join("state");
    format!("storage: {{state_file: {state:?}, state_interval: {interval}}}\n")
}

/// The only gap of a period, once the member has loaded its counts.
fn only_gap(member: &Member, period: &str) -> Value {
    until("one gap that lasts", || {
        let page = member.json(&format!("GET /usage?lookup=plan&period={period}"), 200);
        let missing = &page["missing"];
        let is_final = missing[1].is_null() && missing[0]["reason"] != "catching_up";
        (is_final && page["complete"] == false).then(|| missing[0].clone())
    })
}

#[test]
fn a_crash_is_a_gap_in_its_month_that_names_its_seconds_and_can_be_accepted() {
    let home = directory(&[("plans.csv", &list(&ALL))]);
    let settings = with_file(&home, "1h");
    let mut member = start(&home, &clock_at(NOON_S - 3_600), &settings);
    member.hit("d user=acme*50");
    let first = complete(&member, "current");
    let since = first["counted_since"].as_str().unwrap();
    since.assert_contains("2040-03-01T11:0");
    member.shut_down();

    let member = start(&home, &clock_at(NOON_S + 30), &settings);
    member.hit("d user=acme*200");
    assert_eq!(used(&complete(&member, "current"))["acme"], 250);
    drop(member);

    let mut member = start(&home, &clock_at(NOON_S + 3_600), &settings);
    let gap = only_gap(&member, "current");
    assert_eq!(gap["reason"], "crash");
    let [from, until] = ["from", "until"].map(|end| gap[end].as_str().unwrap());
    from.assert_contains("2040-03-01T12:0");
    until.assert_contains("2040-03-01T13:0");
    gaps(&member, &[]).1.assert_contains(from);
    ended_with(&export(&member, &["--allow-gaps"]), 0).assert_contains(until);
    let csv = "/usage?lookup=plan&format=csv";
    assert_eq!(member.get(csv).0, 503);
    assert_eq!(member.get(&format!("{csv}&allow_gaps=true")).0, 200);
    // A rule that no lookup bills has lost its hits too.
    let single = member.json("GET /usage?rule=address&entry=ip=a", 200);
    assert_eq!(single["missing"][0]["reason"], "crash");
    member.shut_down();

    let april = start(&home, &clock_at(NOON_S + 31 * DAY_S), &settings);
    complete(&april, "current");
    assert_eq!(only_gap(&april, "previous"), gap);
}

#[test]
fn peers_report_the_crash_of_a_member_that_never_returns() {
    let clock = &clock_at(NOON_S);
    let [first, second, mut stopped] = [(); 3].map(|()| Pod::start(&ALL, clock, ""));
    connect(&[&first, &second, &stopped]);
    stopped.member.shut_down();
    connect(&[&first, &second]);
    complete(&first.member, "current");

    drop(second);
    let has_crash = |pod: &Pod| {
        let page = pod.member.json("GET /usage?lookup=plan", 200);
        let mut missing = page["missing"].as_array().unwrap().iter();
        missing.any(|gap| gap["reason"] == "crash")
    };
    wait_for("the gap", || has_crash(&first));
    let new = Pod::start(&ALL, clock, "");
    new.home
        .replace("peers", &first.member.gossip.unwrap().to_string());
    wait_for("the gap at a later member", || has_crash(&new));
}

#[test]
fn members_that_share_a_file_do_not_take_each_other_for_crashed() {
    let clock = &clock_at(NOON_S);
    let shared = Scratch::new();
    let settings = with_file(&shared, "100ms");
    let [mut first, mut second] = [(); 2].map(|()| Pod::start(&ALL, clock, &settings));
    connect(&[&first, &second]);
    first.member.hit("d user=acme*3");
    second.member.hit("d user=acme*4");
    first.member.shut_down();
    second.member.shut_down();
    let third = Pod::start(&ALL, clock, &settings);
    assert_eq!(used(&complete(&third.member, "current"))["acme"], 7);
    for pod in [first, second, third] {
        assert!(!pod.member.log().contains("state_not_closed"));
    }
}

#[test]
fn a_start_without_the_file_that_an_earlier_run_has_written_is_a_gap() {
    let home = directory(&[("plans.csv", &list(&ALL))]);
    let settings = with_file(&home, "1h");
    let mut member = start(&home, &clock_at(NOON_S), &settings);
    member.hit("d user=acme*20");
    member.shut_down();
    std::fs::remove_file(home.0.join("state")).unwrap();
    for settings in [&*settings, "storage: {state_file: off}\n"] {
        let member = start(&home, &clock_at(NOON_S + DAY_S), settings);
        let gap = only_gap(&member, "current");
        assert_eq!(gap["reason"], "no_state");
        assert_eq!(gap["from"], "2040-03-01T00:00:00Z");
    }
}

#[test]
fn a_member_without_a_file_has_no_gap_once_it_has_a_peer_s_counts() {
    let old = Pod::start(&ALL, &clock_at(NOON_S), "");
    old.member.hit("d user=acme*20");
    let since = complete(&old.member, "current")["counted_since"].clone();
    // The new member must start in a later second.
    let uptime_ms = old.member.snapshot()["uptime_ms"].as_u64().unwrap();
    let clock = clock_at(NOON_S + uptime_ms / 1_000 + 3);
    let new = Pod::start(&ALL, &clock, "storage: {state_file: off}\n");
    assert_eq!(only_gap(&new.member, "current")["reason"], "no_state");
    connect(&[&old, &new]);
    new.await_exchanges();
    for pod in [&old, &new] {
        let page = complete(&pod.member, "current");
        assert_eq!((used(&page)["acme"], &page["counted_since"]), (20, &since));
    }
}
