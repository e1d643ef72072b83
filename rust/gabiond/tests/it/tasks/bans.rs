//! `ban` in real processes: every kind of rule, clusters, reloads, restarts and dry runs.

use crate::common::*;

/// A call of 3 hits overflows these limits without charging, so only a ban denies the next one.
fn rules(options: &str) -> String {
    format!(
        "limits:\n\
         - {{name: window, domain: d, rate: 2r/h, descriptors: [{{key: window}}], {options}}}\n\
         - {{name: bucket, domain: d, rate: 2r/h, burst: 2, descriptors: [{{key: bucket}}], \
             {options}}}\n\
         - {{name: exact, domain: d, rate: 2r/h, pace: exact, descriptors: [{{key: exact}}], \
             {options}}}\n\
         - {{name: other, domain: d, rate: 9r/h, descriptors: [{{key: other}}]}}\n"
    )
}

fn banned(member: &Member) -> Vec<String> {
    let page = member.json("GET /bans", 200);
    let rules = page["rules"].as_array().unwrap().iter();
    let keys = rules.flat_map(|rule| rule["keys"].as_array().unwrap());
    Vec::from_iter(keys.map(|key| key["key"].as_str().unwrap().to_owned()))
}

fn all_list(members: &[Member], keys: &[&str]) {
    for member in members {
        wait_for("the list of bans", || banned(member) == keys);
    }
}

#[test]
fn a_ban_blocks_one_key_everywhere_until_it_is_reset() {
    let members = cluster::<3>(&rules("ban: 2d"));
    for rule in ["window", "bucket", "exact"] {
        let key = format!("{rule}=a");
        let first = members[0].hit(&format!("d*3 {key}"));
        assert_eq!(reset(&first), 2 * 86_400);
        all_list(&members, &[&key]);
        for member in &members {
            let answer = member.expect(
                &format!("d {key} other={rule}"),
                &format!("{rule} 0 OVER, other 9"),
            );
            let wait: i64 = headers(&answer)["retry-after"].parse().unwrap();
            assert!((2 * 86_400 - 600..=2 * 86_400).contains(&wait), "{wait}");
            assert_eq!(member.code(&format!("d*1 {rule}=b{}", member.id())), OK);
        }
        let at = members[1].admin.to_string();
        stdout(&["explain", "d", &key, "--member", &at]).assert_contains("denies: banned");
        stdout(&["denied", "--bans", "--member", &at]).assert_contains(&format!("enforce {key}\n"));
        let series = format!(" domain=d,rule={rule}");
        assert_eq!(
            members[2].metric(&format!("gabion_rule_banned_keys{series}")),
            1.0
        );
        let started = |member: &Member| member.metric(&format!("gabion_rule_bans_total{series}"));
        assert_eq!(members.each_ref().map(started), [1.0, 0.0, 0.0]);
        stdout(&["reset", rule, &key, "--member", &at]).assert_contains("its ban lifted");
        all_list(&members, &[]);
        assert_eq!(members[2].code(&format!("d {key}")), OK);
    }
    wait_for("the log", || {
        members[0].log().matches("banned").count() >= 3
    });
    members[0].hit("d*3 window=c");
    all_list(&members, &["window=c"]);
    members[2].post("/reset?limiter=window");
    all_list(&members, &[]);
    assert_eq!(members[0].code("d window=c"), OK);
}

#[test]
fn denials_at_different_members_add_up_to_a_ban() {
    let members = cluster::<3>(&rules("ban: 2d, ban_after: 3"));
    for (denials, member) in (1..).zip(&members[..2]) {
        assert!(reset(&member.hit("d*3 window=a window=a")) <= 3_600);
        wait_for("the denial arrives", || {
            let page = members[2].json("GET /denied?rule=window", 200);
            page["rules"][0]["keys"][0]["over_limit"].as_u64() >= Some(2 * denials)
        });
    }
    assert_eq!(members[2].code("d window=a"), OK);
    assert_eq!(reset(&members[2].hit("d*3 window=a")), 2 * 86_400);
    all_list(&members, &["window=a"]);
}

#[test]
fn a_ban_outlasts_reloads_and_restarts_and_then_ends() {
    let disk = Scratch::new();
    let config = |bytes: &str, options: &str| {
        let file = disk.0.join("state");
        format!(
            "storage: {{table_bytes: {bytes}, state_file: {file:?}}}\n{}",
            rules(options)
        )
    };
    let mut member = Member::start(&config("2m", "ban: 2d"));
    member.hit("d*3 window=a bucket=a");
    let retuned = config("4m", "ban: 1s").replace("2r/h", "1r/h");
    member.reload(&format!("{PORTS}{retuned}"));
    for _ in 0..2 {
        member.expect("d window=a bucket=a", "window 0 OVER, bucket 0 OVER");
        member.shut_down();
        member = Member::start(&retuned);
    }
    let shown = banned(&member).remove(0);
    assert!(shown.starts_with("id=#"), "the file holds no text: {shown}");
    stdout(&[
        "reset",
        "window",
        &shown,
        "--member",
        &member.admin.to_string(),
    ]);
    member.shut_down();
    member = Member::start(&retuned);
    member.expect("d window=a", "window 0");
    assert_eq!(member.code("d*3 exact=b"), OVER);
    wait_for("the ban ends although the client keeps trying", || {
        member.code("d exact=b") == OK
    });
}

#[test]
fn a_dry_run_reports_a_ban_and_blocks_nobody() {
    let members = ["ban: 2d, mode: dry_run", "ban: 2d"].map(|o| Member::start_gossiping(&rules(o)));
    introduce(&members.each_ref());
    (0..3).for_each(|_| assert_eq!(members[0].code("d window=a"), OK));
    all_list(&members, &["window=a"]);
    let key = &members[1].json("GET /bans", 200)["rules"][0]["keys"][0];
    assert_eq!(key["dry_run"], true);
    wait_for("the log", || members[0].log().contains("would be banned"));
    let explained = members[1].get("/explain?domain=d&descriptor=window=a").1;
    assert!(!explained.contains("banned"), "{explained}");
    members[1].hit("d*3 bucket=b");
    members[1].reload(&members[1].config().replace("ban: 2d", ""));
    assert!(members[1].code("d bucket=b") == OK && banned(&members[1]).is_empty());
}

#[test]
fn wrong_options_are_named_with_their_line() {
    for (options, error) in [
        ("ban: 31d", "1s to 30d"),
        ("ban: 1500ms", "whole number of seconds"),
        ("ban: soon", "soon"),
        ("ban: 1m, ban_after: 0", "ban_after"),
        ("ban_after: 2", "the length of the ban"),
    ] {
        let found = check(&format!("{PORTS}{}", rules(options))).unwrap_err();
        assert!(
            found.contains("g.yaml:4") && found.contains(error),
            "{found}"
        );
    }
}

#[test]
fn only_a_limit_on_concurrency_bans_for_requests_in_flight() {
    let members = cluster::<2>(
        "exact_timeout_min: 300ms\nexact_timeout_max: 300ms\nlimits:\n\
         - {name: login, domain: d, match: request, rate: 1r/h, pace: exact, ban: 2d, \
            descriptors: [{key: user}], charge: {after: response, status: [401]}}\n\
         - {name: tokens, domain: d, rate: 9r/h, reserve: true, ban: 2d, \
            descriptors: [{key: tokens}]}\n\
         - {name: open, domain: d, concurrency: 1, ban: 2d, descriptors: [{key: open}]}\n",
    );
    crate::reference::exact::await_owners(&members, 3);
    for call in ["d user=a", "d*9 tokens=a", "d open=a"] {
        assert_eq!(members[0].code(call), OK);
        wait_for(call, || members[0].code(call) == OVER);
    }
    assert_eq!(banned(&members[0]), ["open=a"]);
    assert_eq!(members[0].code("d*10 tokens=b"), OVER);
    members[0].hit("d user=b,status=401");
    assert_eq!(members[0].code("d user=b"), OVER);
    all_list(&members, &["user=b", "tokens=b", "open=a"]);
}
