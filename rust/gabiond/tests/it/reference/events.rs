//! Events of running members: thresholds, commands, and receivers that fail.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use gabion_testkit::wait::avoid_midnight;
use gabion_testkit::{Webhook, retry_after_stall};

use crate::adapter::protocol::metadata;
use crate::common::*;

const THRESHOLD: &str = "threshold_reached";
const TOKEN: &str = "the-token-of-the-receiver";
const SECRET: &str = "example_0000aaaa1111bbbb2222";
const RULES: &str = "exact_timeout_min: 1m
flags: {beta: }
limits:
- {name: plain, domain: d, rate: 10r/d, notify: [80%, 100%], descriptors: [{key: k}]}
- {name: dry, domain: d, rate: 10r/d, notify: 100%, mode: dry_run, descriptors: [{key: dry}]}
- {name: exact, domain: d, rate: 10r/d, notify: 100%, pace: exact, descriptors: [{key: exact}]}
- {name: huge, domain: d, rate: 10TB/d, notify: 80%, descriptors: [{key: huge}]}
- {name: late, domain: d, rate: 10r/d, notify: [50%, 100%], reserve: true,
   descriptors: [{key: late}]}
- {name: strict, domain: d, rate: 1r/d, ban: 1h, descriptors: [{key: strict}]}
- {name: tier, domain: t, match: request, rate: 10r/d, notify: 80%, descriptors: [{key: user}],
   tiers: {by: plan, rates: {pro: 20r/d, staff: unlimited, blocked: 0}}}
";

fn config(webhook: &Webhook) -> String {
    avoid_midnight(120);
    format!("events: {{url: '{}'}}\n{RULES}", webhook.url())
}

/// Ends a test: events keep their order, so none can follow that of the last request.
#[track_caller]
fn assert_thresholds(member: &Member, webhook: &Webhook, expected: &[&str]) {
    member.hit("d k=zz*8");
    let mut found = webhook.thresholds(expected.len() + 1);
    found.retain(|line| !line.starts_with("k=zz"));
    assert_eq!(found, expected);
}

// spec: evt-2
#[test]
fn a_key_reports_each_share_of_its_own_limit_once() {
    let webhook = Webhook::start();
    let member = Member::start(&config(&webhook));
    member.hit_times("d k=steps", 15);
    member.hit("d k=jump*10");
    member.hit_times("d k=large*7", 2);
    assert_eq!(member.code("d k=oversized*11"), OVER);
    member.hit_times("d dry=a*6", 3);
    member.hit("d huge=a*7999999999999");
    member.hit("d huge=a");
    assert_eq!(member.code("d k=spared*9 k=steps"), OVER);
    member.post("/exempt?limiter=plain&entry=exempt&for=1h");
    member.post("/ban?limiter=plain&entry=banned&for=1h");
    for call in ["d k=exempt*9", "d k=banned*9"] {
        member.hit(call);
    }
    for call in ["free*8", "pro*7", "pro", "staff*99", "blocked"] {
        member.hit(&format!("t user=a,plan={call}"));
    }
    let expected = [
        "dry=a 100% 12/10",
        "huge=a 80% 8000000000000/10000000000000",
        "k=jump 100% 10/10",
        "k=jump 80% 10/10",
        "k=large 100% 7/10",
        "k=large 80% 7/10",
        "k=steps 100% 10/10",
        "k=steps 80% 8/10",
        "user=a 80% 16/20",
        "user=a 80% 8/10",
    ];
    assert_thresholds(&member, &webhook, &expected);
    assert_eq!(webhook.repeats(THRESHOLD), [1; 11]);
    let ahead_s: i64 = clock_shift().1.trim_end_matches('s').parse().unwrap();
    let today = (jiff::Timestamp::now().as_second() + ahead_s) / 86_400 * 86_400;
    let midnight = |second| jiff::Timestamp::from_second(second).unwrap().to_string();
    for event in webhook.events(THRESHOLD) {
        assert_eq!(event["dry_run"], event["rule"] == "dry");
        assert_eq!(event["period_start"], midnight(today));
        assert_eq!(event["period_end"], midnight(today + 86_400));
        member.log_line(&format!("id={}", event["id"]));
    }
}

#[test]
fn a_reservation_counts_when_it_is_settled_and_only_with_its_cost() {
    let webhook = Webhook::start();
    let member = Member::start(&config(&webhook).replace("exact_timeout_min: 1m", ""));
    for (key, cost) in [("cheap", 4), ("dear", 6)] {
        let call = format!("d late={key}*10");
        let slot = metadata(&member.hit(&call)).remove("slot").unwrap();
        assert_eq!(member.code(&call), OVER, "only the estimate denies it");
        member.hit(&format!("d gabion_slot={slot}*{cost}"));
    }
    assert_thresholds(&member, &webhook, &["late=dear 50% 6/10"]);
}

// spec: evt-3
#[test]
fn members_agree_on_ids_and_a_reset_makes_a_threshold_new() {
    let webhook = Webhook::start();
    let members = cluster::<2>(&config(&webhook));
    let resets = ["/reset?limiter=plain&entry=a", "/reset?limiter=plain", ""];
    for (round, reset) in (1..).zip(resets) {
        members[round % 2].hit("d k=a*8");
        all_see(&members, "d k=a", 2);
        // A member learns of a reset just after its counter does.
        wait_for("both members' events", || {
            all_see(&members, "d k=a", 2);
            webhook.repeats(THRESHOLD) == vec![2; round]
        });
        if !reset.is_empty() {
            members[0].post(reset);
            all_see(&members, "d k=a", 10);
        }
    }
    members[0].hit_times("d exact=a*6", 2);
    assert_eq!(webhook.thresholds(7)[0], "exact=a 100% 6/10");
}

// spec: evt-10
#[test]
fn a_threshold_that_members_reach_together_is_reported_without_another_request() {
    let webhook = Webhook::start();
    let config = config(&webhook).replace("10r/d, notify: [80%", "1000r/d, notify: [80%");
    // Only the first has `notify`, and its own request comes before the others'.
    let silent = config.replace("notify: [80%, 100%],", "");
    let members = [&config, &silent, &silent].map(|own| Member::start_gossiping(own));
    introduce(&members.each_ref());
    let mut round = 0;
    retry_after_stall(|| {
        round += 1;
        let start = Instant::now();
        for (member, [b, c]) in members.iter().zip([[400, 1], [400, 1], [0, 797]]) {
            member.hit(&format!("d k=a{round}*300 k=b{round}*{b} k=c{round}*{c}"));
        }
        if start.elapsed() > Duration::from_secs(1) {
            return Err("the requests were too far apart".to_owned());
        }
        Ok(())
    });
    let expected = [
        format!("k=a{round} 80% 900/1000"),
        format!("k=b{round} 80% 800/1000"),
    ];
    wait_for("both thresholds", || {
        let mut found = webhook.thresholds(0);
        found.retain(|line| line.contains(&format!("{round} 80%")));
        found == expected
    });
}

#[test]
fn commands_bans_reloads_and_lookups_are_posted_with_what_they_concern() {
    let webhook = Webhook::start();
    let files = directory(&[("list", "a\n")]);
    let config = format!(
        "{PORTS}attributes: {{known: {{lookup: {{from: k, file: '{0}/list', \
         copy_dir: '{0}'}}}}}}\n{1}",
        files.0.display(),
        config(&webhook)
    );
    let member = Member::start_with(&config, &[]);
    member.hit_times("d strict=a", 3);
    member.hit("d k=a*8");
    for route in ["ban", "exempt"] {
        for term in ["1h", "0"] {
            member.post(&format!("/{route}?limiter=plain&entry=a&for={term}"));
        }
    }
    member.post("/reset?limiter=plain&entry=a");
    member.hit("d k=a*8");
    member.post("/reset?limiter=plain");
    member.post("/flags/beta?value=on");
    files.replace("list", "");
    webhook.wait_for("lookup_failed", 1);
    files.replace("list", "b\n");
    webhook.wait_for("lookup_recovered", 1);
    member.reload(&config.replace("[80%, 100%]", "90%"));
    member.put("limits: 1");
    for (kind, fields) in [
        ("banned", "rule=strict key=strict=a seconds=3600 domain=d"),
        ("banned_by_hand", "rule=plain key=k=a seconds=3600"),
        ("ban_lifted", "key=k=a"),
        ("exempted", "key=k=a"),
        ("exemption_lifted", "key=k=a"),
        ("key_reset", "limiter=plain key=k=a"),
        ("limiter_reset", "limiter=plain domain=d"),
        ("flag_set", "flag=beta reach=local"),
        ("lookup_failed", "lookup=known"),
        ("lookup_recovered", "lookup=known"),
        ("reloaded", "type=reloaded"),
        ("reload_refused", "type=reload_refused"),
    ] {
        let event = &webhook.wait_for(kind, 1)[0];
        event.assert_fields(fields);
        member.log_line(&format!("id={}", event["id"]));
    }
    webhook.wait_for(THRESHOLD, 2);
    assert_eq!(webhook.repeats(THRESHOLD), [1, 1]);
    assert_eq!(member.log().matches("event=\"key_reset\"").count(), 1);
}

// spec: evt-6
#[test]
fn a_key_stays_text_and_is_masked_unless_the_setting_shows_it() {
    for (values, is_shown) in [("masked", false), ("shown", true), ("hashed", false)] {
        let webhook = Webhook::start();
        let settings = format!("observe: {{values: {values}}}\nlog: {{format: json}}\n");
        let member = Member::start(&(settings + &config(&webhook)));
        let mut odd = call("d k=x*8");
        odd.descriptors[0].entries[0].value = b"a\"\n\\\xff"[..].into();
        block_on(member.evaluate(odd));
        member.hit(&format!("d k={SECRET}*8"));
        let slot = metadata(&member.hit(&format!("d late={SECRET}"))).remove("slot");
        member.hit(&format!("d gabion_slot={}*5", slot.unwrap()));
        let events = webhook.wait_for(THRESHOLD, 3);
        for event in &events {
            let line: Value = member.log_line(&event["id"].to_string()).parse().unwrap();
            assert_eq!(line["key"], event["key"]);
        }
        assert_eq!(events[0]["key"] == r#"k=a"\x0a\\xff"#, values != "hashed");
        for event in &events[1..] {
            assert_eq!(event.to_string().contains(SECRET), is_shown, "{event}");
        }
        assert_eq!(member.log().contains(SECRET), is_shown);
    }
}

// spec: evt-7
#[test]
fn events_wait_for_a_receiver_that_fails_and_its_secrets_stay_out_of_sight() {
    let webhook = Webhook::start();
    let files = directory(&[("token", TOKEN)]);
    let member = Member::start(&format!(
        "events: {{url: '{}/hunter2?key=hunter2', token_file: '{}/token'}}\n{RULES}",
        webhook.url(),
        files.0.display()
    ));
    let pages = || ["/ui/state", "/snapshot", "/metrics"].map(|page| member.get(page).1);
    for (round, status) in (1..).zip([503, 401, 307]) {
        webhook.answer(Some(status));
        member.hit(&format!("d k={status}*8"));
        let finding = format!(
            "events are not delivered, because {} answers",
            webhook.url()
        );
        wait_for(&finding, || {
            pages()[0].contains(&format!("{finding} {status}"))
        });
        assert_eq!(member.metric("gabion_events_failing"), 1.0);
        let shown = pages().concat() + &member.log();
        assert!(!shown.contains("hunter2") && !shown.contains(TOKEN));
        webhook.answer(Some(204));
        assert_eq!(webhook.thresholds(round).len(), round);
    }
    member.log_line("events_undelivered").assert_contains("503");
    wait_for("the count", || {
        member.metric("gabion_events_delivered_total") == 3.0
    });
    assert_eq!(member.metric("gabion_events_emitted_total"), 3.0);
    assert_eq!(member.metric("gabion_events_failing"), 0.0);
    for head in webhook.heads() {
        head.assert_contains_all(&["POST /hunter2?key=hunter2 ", &format!("Bearer {TOKEN}")]);
    }
}

// spec: evt-8
#[test]
fn a_receiver_that_hangs_delays_neither_the_log_nor_a_reload_nor_a_stop() {
    let webhook = Webhook::start();
    webhook.answer(None);
    let mut member = Member::start(&config(&webhook));
    member.hit("d k=first*8");
    wait_for("the post", || !webhook.heads().is_empty());
    member.hit("d k=second*8");
    member.log_line("k=second");
    member.reload(&member.config().replace("1r/d", "2r/d"));
    member.hit("d k=last*8");
    member.shut_down();
    member.log_line("k=last");
    member.log_line("4 events have not reached their receiver");
}

#[test]
fn what_a_dead_receiver_has_missed_goes_to_the_one_that_a_reload_names() {
    let dead = format!("http://{}", gabion_testkit::port::reserve().unwrap());
    let webhook = Webhook::start();
    let mut member = Member::start(&config(&webhook).replace(webhook.url(), &dead));
    member.hit("d k=a*8");
    member.log_line("events_undelivered");
    member.reload(&member.config().replace(&dead, webhook.url()));
    webhook.wait_for(THRESHOLD, 1);
    member.hit("d k=b*8");
    member.shut_down();
    assert_eq!(webhook.thresholds(2), ["k=a 80% 8/10", "k=b 80% 8/10"]);
}

#[test]
fn a_burst_of_a_hundred_thousand_keys_is_logged_and_delivered_whole() {
    const KEYS: usize = 100_000;
    let webhook = Webhook::start();
    let member = Member::start(&config(&webhook));
    let keys = Vec::from_iter((0..KEYS).map(|key| format!("k={key}")));
    for some in keys.chunks(500) {
        assert_eq!(member.code(&format!("d*8 {}", some.join(" "))), OK);
    }
    // Each part has its own deadline, so that only a stall fails the test on a busy machine.
    for count in (0..=KEYS).step_by(5_000) {
        wait_for(&format!("{count} events"), || webhook.count() >= count);
    }
    let events = webhook.events(THRESHOLD);
    let named = BTreeSet::from_iter(events.iter().map(|event| event["key"].as_str().unwrap()));
    assert!(named == BTreeSet::from_iter(keys.iter().map(String::as_str)));
    assert!(webhook.repeats(THRESHOLD) == [1; KEYS]);
    wait_for("all lines", || {
        member.log().matches("threshold_reached").count() == KEYS
    });
}
