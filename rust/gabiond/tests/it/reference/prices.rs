//! Prices in the policy, and releases with a cost for each rule.

use crate::adapter::protocol::metadata;
use crate::common::*;

const RULES: &str = "exact_timeout_max: 2m
attributes: {each: {lookup: {from: model, values: {small: 0.5, large: 10}}}}
limits:
- {name: spend, domain: d, match: request, descriptors: [{key: user}], rate: 9000r/y,
   estimate: 100, cost: {input: 3, output: each}}
- {name: rows, domain: d, match: request, descriptors: [{key: user}], rate: 9000r/y,
   cost: rows}
- {name: a, domain: e, descriptors: [{key: a}], rate: 9000r/y, reserve: true}
- {name: b, domain: e, descriptors: [{key: b}], rate: 9000r/y, reserve: true}
";

fn wait_used(member: &Member, rule: &str, key: &str, expected: u64) {
    let line = format!("GET /usage?rule={rule}&entry={key}");
    wait_for(&format!("{expected} at {line}"), || {
        member.json(&line, 200)["usage"][0]["used"] == expected
    });
}

// spec: prc-1, prc-3
#[test]
fn a_release_at_another_member_charges_each_rule_its_own_cost() {
    let [first, second] = &cluster(RULES);
    for (user, usage, cost) in [
        ("ann", "input=10,output=7,model=small", 34),
        ("bob", "input=10,output=8,model=new", 110),
        ("cy", "input=10,output=-7", 100),
        ("di", "input=50", 150),
    ] {
        let slot = &metadata(&first.hit(&format!("d user={user},rows=12")))["slot"];
        wait_used(first, "spend", user, 100);
        wait_used(first, "rows", user, 12);
        second.hit(&format!("d gabion_slot={slot},{usage}"));
        wait_used(first, "spend", user, cost);
    }
    for (by, count) in [("cost", 3.0), ("estimate", 1.0)] {
        let series = format!("gabion_rule_settled_total by={by},domain=d,rule=spend");
        wait_for(&series, || first.metric(&series) == count);
    }
    second.log_line("output is missing or not a number");
    assert_eq!(first.code("d user=ann,rows=99999999999999999999999"), OVER);

    let slot = &metadata(&first.hit("e a=x*500 b=x*500"))["slot"];
    second.hit(&format!(
        "e gabion_slot={slot},a=x*900 gabion_slot={slot},b=x*70"
    ));
    wait_used(first, "a", "x", 900);
    wait_used(first, "b", "x", 70);
}

#[test]
fn many_rules_with_one_price_are_all_charged_and_a_bare_zero_is_free() {
    let rules = (0..40).map(|team| {
        format!(
            "- {{name: t{team}, domain: d, match: request, descriptors: [{{key: u{team}}}], \
             rate: 9000r/y, estimate: 100, cost: out}}\n"
        )
    });
    let member = Member::start(&format!("limits:\n{}", String::from_iter(rules)));
    for (user, end, cost) in [("ann", ",out=500", 500), ("bob", "*0", 0)] {
        let slot = &metadata(&member.hit(&format!("d u39={user}")))["slot"];
        wait_used(&member, "t39", user, 100);
        member.hit(&format!("d gabion_slot={slot}{end}"));
        wait_used(&member, "t39", user, cost);
    }
}

#[test]
fn check_warns_if_and_only_if_a_release_cannot_carry_every_cost() {
    for (count, is_too_many) in [(25, false), (26, true)] {
        let rules = (1..=count).map(|weight| {
            format!(
                "- {{name: t{weight}, domain: d, match: request, descriptors: [{{key: u}}], \
                 rate: 9000r/y, estimate: 100, cost: {{out: {weight}}}}}\n"
            )
        });
        let config = format!("limits:\n{}", String::from_iter(rules));
        let report = check(&config).unwrap();
        assert_eq!(report.contains("split the domain"), is_too_many, "{report}");
        let member = Member::start(&config);
        let slot = &metadata(&member.hit("d u=ann"))["slot"];
        member.hit(&format!("d gabion_slot={slot},out=1"));
        let is_exact = |weight: u64| {
            let page = member.json(&format!("GET /usage?rule=t{weight}&entry=ann"), 200);
            page["usage"][0]["used"] == weight
        };
        wait_used(&member, "t1", "ann", 1);
        assert_eq!((1..=count).all(is_exact), !is_too_many);
    }
}

#[test]
fn a_replay_charges_the_cost() {
    let line = "1.2.3.4 - - [10/Oct/2026:13:55:36 +0000] \"GET / HTTP/1.1\" 200 20 \"-\" \"x\"\n";
    let policy = "limits: [{name: r, domain: d, match: request, descriptors: [{key: client_ip}],
  rate: 100r/d, estimate: 1, cost: body_bytes_sent}]";
    let home = directory(&[("log", &line.repeat(8)), ("p.yaml", policy)]);
    let mut command = gabiond();
    command
        .current_dir(&home.0)
        .args(["replay", "log", "--config", "p.yaml"]);
    let report = String::from_utf8(command.output().unwrap().stdout).unwrap();
    report.assert_contains("Denied 3");
    report.assert_contains(" 160 ");
}

// spec: prc-2
#[test]
fn a_model_that_a_faulty_list_lacks_pays_at_least_its_estimate() {
    let home = directory(&[("prices.csv", "small,0.5\nmedium,1\nlarge,ten\n")]);
    let source = format!("file: '{0}/prices.csv', copy_dir: '{0}'", home.0.display());
    let member = Member::start(&RULES.replace("values: {small: 0.5, large: 10}", &source));
    member.wait_state("/lookups/0/partial", true);
    for (model, cost) in [("small", 4), ("large", 100)] {
        let slot = &metadata(&member.hit(&format!("d user={model},rows=1")))["slot"];
        member.hit(&format!(
            "d gabion_slot={slot},input=0,output=8,model={model}"
        ));
        wait_used(&member, "spend", model, cost);
    }
    member.log_line("each is missing or not a number");
    let series = "gabion_rule_settled_total by=estimate,domain=d,rule=spend";
    wait_for(series, || member.metric(series) == 1.0);
}

#[test]
fn a_blank_price_gets_a_warning() {
    let home = directory(&[("prices.csv", "model,each\nsmall,0.5\nlarge,\n")]);
    let source = format!("file: '{0}/prices.csv', copy_dir: '{0}'", home.0.display());
    let member = Member::start(&RULES.replace("values: {small: 0.5, large: 10}", &source));
    let warning = "line 3 has no price, and gets the highest of the others";
    member.wait_state("/lookups/0/warnings/0", warning);
}

#[test]
fn each_key_of_a_batch_pays_its_own_cost() {
    let [first, second] = &cluster(RULES);
    let slot = &metadata(&first.hit("e a=x*400 a=y*400 a=z*400"))["slot"];
    let own = format!("gabion_slot={slot}");
    second.hit(&format!("e {own},a=x*10 {own},a=y*900 {own},a=z"));
    for (key, cost) in [("x", 10), ("y", 900), ("z", 400)] {
        wait_used(first, "a", key, cost);
    }
    let slot = &metadata(&first.hit("d user=ann,rows=1 user=bob,rows=1"))["slot"];
    let own = format!("gabion_slot={slot}");
    second.hit(&format!(
        "d {own},model=small {own},user=ann,input=1,output=2 {own},user=bob,input=50,output=8"
    ));
    wait_used(first, "spend", "ann", 4);
    wait_used(first, "spend", "bob", 154);
}

#[test]
fn a_key_that_a_batch_shares_pays_the_sum() {
    let [first, second] = &cluster(RULES);
    let slot = &metadata(&first.hit("e a=x*400 a=x*400 a=y*400"))["slot"];
    let own = format!("gabion_slot={slot}");
    second.hit(&format!(
        "e {own},a=x*10 {own},a=x*900 {own},a=y*7 {own},a=y*7"
    ));
    wait_used(first, "a", "x", 910);
    wait_used(first, "a", "y", 7);
    let slot = &metadata(&first.hit("d user=ann,rows=1 user=ann,rows=2"))["slot"];
    let own = format!("gabion_slot={slot},user=ann,input=1");
    second.hit(&format!(
        "d {own},output=2,model=small {own},output=8,model=large"
    ));
    wait_used(first, "spend", "ann", 4 + 83);
}

#[test]
fn the_items_of_a_batch_may_differ_in_their_entries_or_lack_a_cost() {
    let [first, second] = &cluster(RULES);
    let slot = &metadata(&first.hit("d user=ann,rows=1 user=ann,rows=1"))["slot"];
    let own = format!("gabion_slot={slot},user=ann,input=0");
    second.hit(&format!("d {own},output=2,model=small {own},output=80"));
    wait_used(first, "spend", "ann", 1 + 80 * 10);
    let slot = &metadata(&first.hit("e a=x*400 a=x*400"))["slot"];
    second.hit(&format!(
        "e gabion_slot={slot},a=x*900 gabion_slot={slot},a=x"
    ));
    wait_used(first, "a", "x", 900 + 400);
}

#[test]
fn a_key_of_a_large_batch_never_pays_for_another() {
    let [first, second] = &cluster(RULES);
    let twice = |entries: String| format!(" {entries} {entries}");
    let reserved = String::from_iter((0..12).map(|at| twice(format!("a=k{at}*50"))));
    let slot = &metadata(&first.hit(&format!("e{reserved}")))["slot"];
    // The release also names keys that have reserved nothing, and those take room too.
    let costs = (0..16).map(|at| twice(format!("gabion_slot={slot},a=k{at}*{}", 100 + at)));
    second.hit(&format!("e{}", String::from_iter(costs)));
    for at in 0..12 {
        wait_used(first, "a", &format!("k{at}"), 2 * (100 + at));
    }
}

#[test]
fn each_item_of_a_batch_is_charged_by_its_own_status() {
    let member = Member::start(
        "limits:
- {name: a, domain: e, match: request, descriptors: [{key: a}], rate: 9000r/y, reserve: true,
   charge: {after: response, status: [2xx]}}",
    );
    for (round, statuses) in [[200, 500], [500, 200]].into_iter().enumerate() {
        let slot = &metadata(&member.hit(&format!("e a=x{round}*9 a=x{round}*9")))["slot"];
        let item = |status| format!("gabion_slot={slot},a=x{round},status={status}*{status}");
        member.hit(&format!("e {}", statuses.map(item).join(" ")));
        wait_used(&member, "a", &format!("x{round}"), 200);
    }
}

#[test]
fn a_large_batch_keeps_its_sum_and_equal_costs_and_an_unserved_item_frees_no_other() {
    let member = Member::start(
        "limits:
- {name: a, domain: e, match: request, descriptors: [{key: a}], rate: 9000r/y, reserve: true}
- {name: b, domain: e, match: request, descriptors: [{key: b}], rate: 9000r/y, reserve: true}",
    );
    let run = |name: &str, items: &[String]| {
        let keys = |at| format!("a={name}{at},b={name}");
        let reserved = String::from_iter((0..items.len()).map(|at| format!(" {}*50", keys(at))));
        let slot = &metadata(&member.hit(&format!("e{reserved}")))["slot"];
        let ends = items.iter().enumerate();
        let ends = ends.map(|(at, end)| format!(" gabion_slot={slot},{}{end}", keys(at)));
        member.hit(&format!("e{}", String::from_iter(ends)));
    };
    run("equal", &vec!["*10".to_owned(); 30]);
    for at in 0..30 {
        wait_used(&member, "a", &format!("equal{at}"), 10);
    }
    run("many", &Vec::from_iter((1..=30).map(|at| format!("*{at}"))));
    wait_used(&member, "b", "many", 30 * 31 / 2);
    let ends = [",status=503,upstream=-", ",status=200,upstream=x"];
    run("mixed", &ends.map(str::to_owned));
    wait_used(&member, "a", "mixed1", 50);
    wait_used(&member, "b", "mixed", 50);
}
