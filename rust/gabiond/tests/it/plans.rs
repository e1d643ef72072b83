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
    // A bucket keeps the share that is spent.
    member.hit_times("d bucket=a,plan=pro", 3);
    assert_eq!(member.admits("d bucket=a,limit=20"), 10);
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
    let rows = Vec::from_iter(csv.lines().map(|row| row.rsplitn(4, ',').last().unwrap()));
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
