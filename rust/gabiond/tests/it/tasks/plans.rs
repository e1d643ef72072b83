//! Limits that differ by customer: `tiers`, `limit_from`, limit overrides, and their usage.

use crate::common::*;

/// One rule for each kind of limit, counted by the attribute of its name. No bucket refills a hit
/// during a test.
fn rules(options: &str) -> String {
    let rule = |name: &str, limit: &str| {
        format!(
            "- {{name: {name}, domain: d, match: request, descriptors: [{{key: {name}}}], {limit}, \
             limit_from: limit, tiers: {{by: plan, rates: {{pro: 6, off: 0, staff: unlimited}}}}, \
             {options}}}\n"
        )
    };
    let all = [("window", "rate: 3r/h"), ("bucket", "rate: 3r/d, burst: 3")];
    "limits:\n".to_owned() + &all.map(|(name, limit)| rule(name, limit)).concat()
}

#[test]
fn each_key_gets_its_own_limit() {
    let member = Member::start(&rules(""));
    for rule in ["window", "bucket"] {
        for (at, (attributes, admitted)) in [
            ("plan=unknown", 3),
            ("plan=pro", 6),
            ("plan=off", 0),
            ("plan=staff", 100),
            ("limit=17", 17),
            ("limit=1,plan=pro", 1),
            ("limit=0", 0),
            ("limit=Unlimited,plan=off", 100),
            ("limit=lots,plan=pro", 6),
        ]
        .into_iter()
        .enumerate()
        {
            let call = format!("d {rule}=k{at},{attributes}");
            assert_eq!(member.admits(&call), admitted, "{call}");
        }
    }
    assert_eq!(member.admits("d window=a,limit=48r/d"), 2);
    assert_eq!(member.admits("d bucket=a,limit=1r/h"), 24);
    member.log_line("invalid_limit").assert_contains("lots");
    assert_eq!(limit(&member.hit("d window=a,plan=off")).0, 0);
}

/// The oracle is a bucket's arithmetic: it holds `limit` hits, and one refills in `1d / limit`.
#[test]
fn a_bucket_reports_in_the_hits_of_its_key() {
    let member = Member::start(&rules(""));
    for own in [1, 2, 7, 48, 1_000] {
        let call = format!("d bucket=k{own},limit={own}");
        let answer = member.expect(&call, &format!("bucket {}", own - 1));
        let refill_s = 86_400 / i64::from(own);
        assert_eq!(limit(&answer).0, own);
        assert!((refill_s - 60..=refill_s + 1).contains(&reset(&answer)));
        member.expect(&format!("{call}*{}", own - 1), "bucket 0");
        let wait: i64 = headers(&member.expect(&call, "bucket 0 OVER"))["retry-after"]
            .parse()
            .unwrap();
        assert!((refill_s - 60..=refill_s + 1).contains(&wait), "{wait}");
    }
}

#[test]
fn usage_is_kept_when_a_limit_changes() {
    let member = Member::start(&rules(""));
    assert_eq!(member.admits("d window=a"), 3);
    assert_eq!(member.admits("d window=a,plan=pro"), 3);
    member.hit_times("d window=a,plan=staff", 4);
    assert_eq!(member.admits("d window=a,limit=12"), 2);
    member.hit_times("d bucket=a,plan=pro", 3);
    assert_eq!(member.admits("d bucket=a,limit=20"), 17);
    // As in envoyproxy/ratelimit, whose key has no limit in it.
    assert_eq!(member.admits("d k=a@5/HOUR"), 5);
    assert_eq!(member.admits("d k=a@8/HOUR"), 3);
    assert_eq!(member.admits("d k=a@2/HOUR"), 0);
    member.post("/reset?limiter=override:hour&domain=d&entry=k=a");
    assert_eq!(member.admits("d k=a@2/HOUR"), 2);
}

#[test]
fn members_share_each_keys_limit() {
    for pace in ["fast", "exact"] {
        let members = cluster::<2>(&format!(
            "exact_timeout_min: 1m\n{}",
            rules(&format!("pace: {pace}"))
        ));
        for rule in ["window", "bucket"] {
            let call = format!("d {rule}=a,limit=40");
            members[0].hit_times(&call, 25);
            all_see(&members, &call, 15);
            assert_eq!(members[1].admits(&call), 15, "{pace} {rule}");
            all_see(&members, &call, 0);
            assert_eq!(members[0].admits(&call), 0);
            assert_eq!(members[0].admits(&format!("d {rule}=b,plan=off")), 0);
            assert_eq!(members[1].admits(&format!("d {rule}=c,plan=staff")), 100);
        }
    }
}

fn used(member: &Member, rule: &str, limit: u64) -> Value {
    let path = format!("GET /usage?rule={rule}&entry={rule}=a&entry=limit={limit}");
    member.json(&path, 200)["usage"][0]["used"].clone()
}

fn all_report(members: &[Member], rule: &str, limit: u64, hits: u64) {
    for member in members {
        let what = format!("{hits} of {limit}");
        wait_for(&what, || used(member, rule, limit) == hits);
    }
}

#[test]
fn a_bucket_keeps_its_hits_at_members_that_never_saw_the_old_plan() {
    for options in ["pace: fast", "pace: exact"] {
        let members = cluster::<3>(&format!("exact_timeout_min: 1m\n{}", rules(options)));
        assert_eq!(members[0].admits("d bucket=a,limit=10"), 10);
        all_report(&members, "bucket", 5_000, 10);
        // The hits owed are far less than a hundredth of the new burst.
        for (at, member) in (1..).zip(&members[1..]) {
            assert_eq!(member.code("d bucket=a,limit=5000*3"), OK);
            all_report(&members, "bucket", 5_000, 10 + 3 * at);
        }
        assert_eq!(members[0].admits("d bucket=a,limit=20"), 4, "{options}");
        all_report(&members, "bucket", 20, 20);
        all_report(&members, "bucket", 5_000, 20);
        assert_eq!(members[1].admits("d bucket=a,limit=10"), 0);
        members[2].post("/reset?rule=bucket&entry=bucket=a");
        all_report(&members, "bucket", 5_000, 0);
        all_report(&members, "bucket", 20, 0);
        assert_eq!(members[1].admits("d bucket=a,limit=20"), 20);
    }
}

#[test]
fn a_bucket_keeps_its_hits_through_reloads_and_restarts() {
    let files = Scratch::new();
    let storage = format!("storage: {{state_file: '{}/state'}}\n", files.0.display());
    for storage in ["", &storage] {
        let config = |limit: &str, pro: &str| {
            let rules = rules("").replace("rate: 3r/d, burst: 3", limit);
            format!("{storage}{}", rules.replace("pro: 6", pro))
        };
        let mut member = Member::start(&config("rate: 3r/d, burst: 3", "pro: 6"));
        let calls = ["d bucket=a", "d bucket=b,plan=pro"];
        assert_eq!(calls.map(|call| member.admits(call)), [3, 6]);
        let raised = config("rate: 3r/d, burst: 30", "pro: 9");
        member.reload(&format!("{PORTS}{raised}"));
        assert_eq!(member.left(calls[0]), 26);
        if !storage.is_empty() {
            member.shut_down();
            member = Member::start(&raised);
        }
        assert_eq!(calls.map(|call| member.admits(call)), [26, 84]);
    }
}

#[test]
fn a_limit_of_any_size_holds_on_one_count() {
    const GB: u64 = 1_000_000_000;
    for options in ["pace: fast", "pace: exact"] {
        let members = cluster::<2>(&format!("exact_timeout_min: 1m\n{}", rules(options)));
        let mut sum = 0;
        for (at, (limit, hits, code)) in [
            (4 * GB, 3 * GB / 2 + 1, OK),
            (5 * GB, 3 * GB + 23, OK),
            (5 * GB, GB / 2 - 23, OVER),
            (5 * GB, GB / 2 - 24, OK),
            (5 * GB, 1, OVER),
            (4 * GB, 1, OVER),
            (10_000 * GB, 9_000 * GB + 7, OK),
            (10_000 * GB, 996 * GB, OVER),
        ]
        .into_iter()
        .enumerate()
        {
            let call = format!("d window=a,limit={limit}*{hits}");
            assert_eq!(members[at % 2].code(&call), code, "{options}: {call}");
            sum += if code == OK { hits } else { 0 };
            all_report(&members, "window", limit, sum);
        }
        let answer = members[0].hit(&format!("d -window=a,limit={}*{}", 10_000 * GB, sum - 5));
        assert_eq!(answer.overall_code(), OK);
        all_report(&members, "window", 5 * GB, 5);
        members[1].hit(&format!("d window=a,plan=staff*{}", 7 * GB));
        all_report(&members, "window", 5 * GB, 7 * GB + 5);
        members[0].post("/reset?rule=window&entry=window=a");
        all_report(&members, "window", 5 * GB, 0);
    }
}

#[test]
fn a_small_limit_is_shared_to_the_hit_under_a_large_unit() {
    let members = cluster::<2>(&rules("").replace("3r/h", "5T/h").replace("pro: 6, ", ""));
    members[0].hit_times("d window=a,limit=50", 20);
    all_report(&members, "window", 50, 20);
    assert_eq!(members[1].admits("d window=a,limit=50"), 30);
    all_report(&members, "window", 5_000_000_000, 50);
}

#[test]
fn a_limit_that_cannot_be_counted_gives_the_nearest_and_a_warning() {
    let member = with_plans("user,plan\nann,1r/d\nbob,900000T/h\ncy,5\n");
    let admitted = ["ann", "bob", "cy"].map(|user| member.admits(&format!("d user={user}")));
    assert_eq!(admitted, [1, 100, 4]);
    member.log_line("line 2 has a limit that is too large or too small");
    member.log_line("invalid_limit").assert_contains("nearest");
}

/// Frames are counted, so a busy machine only lowers the figure.
#[test]
fn a_small_tier_does_not_make_a_large_key_urgent() {
    let members = cluster::<2>(&rules(""));
    let published = || members[0].snapshot()["gossip"]["node_counters"]["rounds"].as_u64();
    members[0].hit("d window=a,limit=1000000*200");
    all_see(&members, "d window=a,limit=1000000", 999_800);
    let before = published().unwrap();
    members[0].hit_times("d window=a,limit=1000000*5", 200);
    all_see(&members, "d window=a,limit=1000000", 998_800);
    assert!(published().unwrap() - before <= 2);
}

const CUSTOMERS: &str = "attributes:
  plan: {lookup: {from: user, file: plans.csv, copy_dir: .}}
limits:
- {name: hourly, domain: d, match: request, descriptors: [{key: user}], rate: 3r/h,
   limit_from: plan, tiers: {by: plan, rates: {pro: 10r/h, staff: unlimited}}}
- {name: trial, domain: d, match: request, descriptors: [{key: user}], rate: 4r/d, burst: 4,
   only_if: [{plan: '5'}]}
- {name: other, domain: d, descriptors: [{key: ip}], rate: 1r/h}
";

fn with_plans(plans: &str) -> Member {
    let scratch = directory(&[("plans.csv", plans)]);
    let mut command = gabiond();
    command.arg(scratch.file("gabiond.yaml", &format!("{PORTS}{CUSTOMERS}")));
    let member = Member::spawn(command, scratch);
    member.wait_state("/state", "ready");
    member
}

#[test]
fn usage_is_read_without_charging() {
    let member = with_plans("user,plan\nann,pro\n=1+1,5\n007,staff\n");
    member.hit_times("d user=ann", 4);
    member.hit_times("d user=007", 20);
    let at = member.admin.to_string();
    let usage = |arguments: &[&str]| stdout(&[&["usage", "--member", &at], arguments].concat());
    let csv = usage(&["--lookup", "plan", "--csv"]);
    let rows = Vec::from_iter(csv.lines().map(|row| row.rsplitn(7, ',').last().unwrap()));
    assert_eq!(
        rows,
        [
            "key,value,domain,rule,used,limit,remaining",
            r#""ann","pro","d","hourly",4,10,6"#,
            r#""'=1+1","'5","d","hourly",0,5,5"#,
            r#""'=1+1","'5","d","trial",0,4,4"#,
            r#""'007","staff","d","hourly",20,unlimited,"#,
        ]
    );
    let (_, head, body) = member.send("GET", "/usage?lookup=plan&format=csv", "");
    head.assert_contains("text/csv");
    assert_eq!(body.lines().count(), 5);
    let one: Value = serde_json::from_str(&usage(&["hourly", "ann", "--json"])).unwrap();
    let one = &one["usage"][0];
    assert_eq!([&one["used"], &one["limit"]], [4, 10]);
    assert_eq!(one["reset_unix_s"].as_u64().unwrap() % 3_600, 0);
    usage(&["hourly", "user=nobody"]).assert_contains("hourly  0     3");
    assert_eq!(member.admits("d user=ann"), 6);
    member.json("GET /usage?lookup=plna", 404)["error"]
        .to_string()
        .assert_contains("mean plan?");
    member.json("GET /usage?lookup=plan&rule=other", 404);
    member.json("GET /usage?rule=hourly", 400);
}

#[test]
fn a_long_lookup_is_read_in_pages() {
    let member = with_plans(&String::from_iter(
        (0..10_001).map(|n| format!("u{n},pro\n")),
    ));
    member.json("GET /usage?lookup=plan&format=csv", 400);
    let at = member.admin.to_string();
    let csv = stdout(&["usage", "--lookup", "plan", "--csv", "--member", &at]);
    let keys = csv
        .lines()
        .skip(1)
        .map(|row| row.split(',').next().unwrap());
    assert!(keys.eq((0..10_001).map(|n| format!("\"u{n}\""))));
}

/// The limit that every list gives for the only key of a rule. The console's is null for none.
fn listed_limit(member: &Member, rule: &str) -> u64 {
    let page = |route: &str| member.json(&format!("GET {route}?rule={rule}"), 200);
    let limit = page("/keys")["rules"][0]["keys"][0]["limit"].take();
    assert_eq!(page("/denied")["rules"][0]["keys"][0]["limit"], limit);
    let limit = limit.as_u64().unwrap();
    let in_console = page("/ui/state")[0]["keys"]["denied"][0]["limit"].as_u64();
    assert_eq!(in_console.unwrap_or(u32::MAX.into()), limit);
    limit
}

// spec: srv-8
#[test]
fn lists_show_the_limit_that_a_reload_has_set() {
    let config = |limit: u32, tier: &str| {
        format!(
            "limits:
- {{name: window, domain: d, rate: {limit}r/y, descriptors: [{{key: window}}]}}
- {{name: bucket, domain: d, rate: 1r/d, burst: {limit}, descriptors: [{{key: bucket}}]}}
- {{name: tier, domain: d, match: request, rate: 1r/y, descriptors: [{{key: tier}}],
   tiers: {{by: tier, rates: {{a: {tier}}}}}}}
"
        )
    };
    let member = Member::start(&config(5, "5"));
    let limits = || ["window", "bucket", "tier"].map(|rule| listed_limit(&member, rule));
    for rule in ["window", "bucket", "tier"] {
        assert_eq!(member.admits(&format!("d {rule}=a")), 5);
    }
    member.reload(&config(20, "20"));
    assert_eq!(limits(), [20, 20, 20]);
    member.reload(&config(3, "unlimited"));
    assert_eq!(limits(), [3, 3, u32::MAX.into()]);
    let at = member.admin.to_string();
    let top = stdout(&["top", "-n", "1", "-d", "0.1", "--member", &at]);
    top.assert_contains("5 of 3  window=a");
    top.assert_contains("5 of unlimited  tier=a");
}

// spec: srv-8
#[test]
fn lists_show_the_plan_of_a_key_s_latest_request() {
    // Hardly any request is sampled, so the denial has the only record of a limit.
    let config = format!("observe: {{sample: 65536}}\n{}", rules(""));
    let member = Member::start(&config.replace("3r/h", "3r/y"));
    for rule in ["window", "bucket"] {
        assert_eq!(member.admits(&format!("d {rule}=a")), 3);
        assert_eq!(listed_limit(&member, rule), 3);
        for (plan, limit) in [("plan=pro", 6), ("limit=50", 50), ("limit=10", 10)] {
            assert_eq!(member.code(&format!("d {rule}=a,{plan}")), OK);
            assert_eq!(listed_limit(&member, rule), limit, "{rule} {plan}");
        }
        assert_eq!(member.code(&format!("d {rule}=b,plan=pro")), OK);
        let found = member.json(&format!("GET /ui/search?key={rule}=b"), 200);
        assert_eq!(found["keys"][0]["limit"], 6, "{rule}");
    }
}
