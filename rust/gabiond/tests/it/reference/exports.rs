//! Exports of usage: the previous period, customers who have left, and what an export lacks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::process::{Command, Output};

use gabion_testkit::{ShiftedClock, Webhook};

use crate::common::*;

mod billed;
mod changes;
mod crashes;
mod lapses;
mod names;
mod parts;
mod stops;
mod upgrades;

/// 2040-03-01T00:00:00Z, after a February of 29 days.
const MARCH_S: u64 = 2_214_172_800;
const DAY_S: u64 = 86_400;
const POLICY: &str = "attributes:
  plan: {lookup: {from: user, file: plans.csv, copy_dir: .}}
limits:
- {name: calls, domain: d, match: request, descriptors: [{key: user}], rate: 3r/mo,
   window: calendar_month, tiers: {by: plan, rates: {pro: 1000000r/mo}}}
- {name: burst, domain: d, descriptors: [{key: job}], rate: 1r/d, burst: 5}
- {name: address, domain: d, descriptors: [{key: ip}], rate: 1000r/d}
";
const ALL: [&str; 3] = ["acme", "globex", "hooli"];

type Usage = BTreeMap<String, u64>;

/// A wall clock for members, and the directory of its library.
struct Clock {
    shifted: ShiftedClock,
    _dir: Scratch,
}

fn clock_at(unix_s: u64) -> Clock {
    let _dir = Scratch::new();
    let shifted = ShiftedClock::starting_at(unix_s, &_dir.0).unwrap();
    Clock { shifted, _dir }
}

fn list(customers: &[impl AsRef<str>]) -> String {
    let rows = customers
        .iter()
        .map(|own| format!("{},pro\n", own.as_ref()));
    "user,plan\n".to_owned() + &String::from_iter(rows)
}

/// Starts a member in `home`, which has its list and outlasts it.
fn start(home: &Scratch, clock: &Clock, settings: &str) -> Member {
    launch(home, clock, &format!("{settings}{POLICY}"))
}

fn launch(home: &Scratch, clock: &Clock, config: &str) -> Member {
    launch_program(gabiond(), home, clock, config)
}

fn launch_program(mut command: Command, home: &Scratch, clock: &Clock, config: &str) -> Member {
    command.arg(home.file("gabiond.yaml", &format!("{PORTS}{config}")));
    command.env_remove(clock_shift().0);
    clock.shifted.apply(&mut command);
    let member = Member::spawn(command, Scratch::new());
    member.wait_state("/state", "ready");
    member
}

/// A gossiping member with a directory of its own.
struct Pod {
    member: Member,
    home: Scratch,
}

impl Pod {
    fn start(customers: &[impl AsRef<str>], clock: &Clock, settings: &str) -> Pod {
        let home = directory(&[("plans.csv", &list(customers))]);
        Pod::launch(home, clock, &format!("{settings}{POLICY}"))
    }

    fn launch(home: Scratch, clock: &Clock, config: &str) -> Pod {
        Pod::launch_program(gabiond(), home, clock, config)
    }

    fn launch_program(command: Command, home: Scratch, clock: &Clock, config: &str) -> Pod {
        let peers = home.file("peers", "").display().to_string();
        let config = format!("{GOSSIP}discovery: {{file: '{peers}'}}\n{config}");
        let member = launch_program(command, &home, clock, &config);
        Pod { member, home }
    }

    /// Waits for two further exchanges with its peers.
    fn await_exchanges(&self) {
        let through = || {
            let exports = &self.member.snapshot()["gossip"]["exports"];
            exports["through_unix_ms"].as_u64().unwrap()
        };
        let due_ms = through() + 3_000;
        wait_for("an exchange", || through() > due_ms);
    }
}

fn connect(pods: &[&Pod]) {
    let lines = pods
        .iter()
        .map(|pod| format!("{}\n", pod.member.gossip.unwrap()));
    let all = String::from_iter(lines);
    for pod in pods {
        pod.home.replace("peers", &all);
    }
    for pod in pods {
        pod.member.wait_state("/gossip/members", pods.len());
        pod.member
            .wait_state("/gossip/exports/peers_behind", json!([]));
    }
}

fn change_list(home: &Scratch, member: &Member, customers: &[&str]) {
    home.replace("plans.csv", &list(customers));
    member.wait_state("/lookups/0/keys", customers.len());
}

fn export(member: &Member, arguments: &[&str]) -> Output {
    let at = member.admin.to_string();
    run(&[&["usage", "--lookup", "plan", "--member", &at], arguments].concat())
}

fn used(page: &Value) -> Usage {
    let rows = page["usage"].as_array().unwrap().iter();
    rows.map(|row| {
        let key = row["key"].as_str().unwrap().to_owned();
        (key, row["used"].as_u64().unwrap())
    })
    .collect()
}

/// The page of a period, once it is complete.
fn complete(member: &Member, period: &str) -> Value {
    until("a complete export", || {
        let page = member.json(&format!("GET /usage?lookup=plan&period={period}"), 200);
        (page["complete"] == true).then_some(page)
    })
}

/// The reasons of an export that must fail, and its standard error.
#[track_caller]
fn gaps(member: &Member, arguments: &[&str]) -> (Vec<String>, String) {
    let output = export(member, &[arguments, &["--json"]].concat());
    let errors = ended_with(&output, 3);
    let page: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(page["complete"], false);
    let missing = page["missing"].as_array().unwrap().iter();
    let reasons = missing.map(|gap| gap["reason"].as_str().unwrap().to_owned());
    (reasons.collect(), errors)
}

/// Calls until March has begun, and returns the usage of February and of March. Each answer's time
/// to its reset tells the month of that call.
fn call_into_march(members: &[&Member]) -> [Usage; 2] {
    let mut months = [(); 2].map(|()| Usage::from_iter(ALL.map(|own| (own.to_owned(), 0))));
    for (turn, customer) in ALL.iter().cycle().enumerate() {
        let hits = 1 + turn as u64 % 7;
        let member = members[turn % members.len()];
        let answer = member.hit(&format!("d user={customer}*{hits}"));
        assert_eq!(answer.overall_code(), OK);
        let month = usize::from(reset(&answer) > 86_400);
        *months[month].get_mut(*customer).unwrap() += hits;
        if months[1].values().all(|hits| *hits > 0) {
            break;
        }
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    months
}

#[test]
fn a_member_without_gossip_exports_the_month_of_its_first_start() {
    let home = directory(&[("plans.csv", &list(&ALL))]);
    let member = start(&home, &clock_at(MARCH_S - 15), "");
    let [february, march] = call_into_march(&[&member]);
    assert_eq!(used(&complete(&member, "current")), march);
    assert_eq!(used(&complete(&member, "previous")), february);
    // Neither a reset of a key nor a larger table changes an invoice.
    member.post("/reset?limiter=calls&entry=acme");
    home.replace(
        "gabiond.yaml",
        &format!("{PORTS}storage: {{table_bytes: 8m}}\n{POLICY}"),
    );
    member.post("/reload");
    assert_eq!(used(&complete(&member, "current"))["acme"], 0);
    let output = export(&member, &["--previous", "--csv"]);
    ended_with(&output, 0).assert_contains("counting began at 2040-02-29T23:59");
    let row = format!(
        "\"acme\",\"pro\",\"d\",\"calls\",{},1000000,{},,,,,\
         2040-02-01T00:00:00Z,2040-03-01T00:00:00Z,0,0,\r\n",
        february["acme"],
        1_000_000 - february["acme"]
    );
    String::from_utf8(output.stdout)
        .unwrap()
        .assert_contains(&row);
    member.json("GET /usage?rule=burst&entry=a&period=previous", 400)["error"]
        .to_string()
        .assert_contains("rule burst has no previous period");
    member.json("GET /usage?lookup=plan&period=last", 400);
    member.post("/reset?limiter=calls");
    assert_eq!(gaps(&member, &["--previous"]).0, ["reset"]);
    drop(member);
    let lost = format!("storage: {{state_file: '{}/lost'}}\n", home.0.display());
    for settings in ["", &lost, &lost] {
        let mut member = start(&home, &clock_at(MARCH_S + DAY_S), settings);
        assert_eq!(gaps(&member, &["--previous"]).0, ["no_state"]);
        member.shut_down();
    }
}

#[test]
fn a_state_file_keeps_a_month_and_its_customers_until_the_next_one_ends() {
    let home = directory(&[("plans.csv", &list(&ALL))]);
    let settings = format!("storage: {{state_file: '{}/state'}}\n", home.0.display());
    let mut member = start(&home, &clock_at(MARCH_S - 20 * DAY_S), &settings);
    member.hit("d user=acme*7 user=globex*8 user=hooli*9 user=stranger*1");
    member.shut_down();
    // globex cancels while nothing runs.
    home.replace("plans.csv", &list(&["acme", "hooli"]));
    let february = Usage::from_iter(ALL.map(str::to_owned).into_iter().zip([7, 8, 9]));
    for day in [0, 30] {
        let mut member = start(&home, &clock_at(MARCH_S + day * DAY_S + 60), &settings);
        member.hit("d user=acme*1");
        let page = complete(&member, "previous");
        assert_eq!(used(&page), february, "day {day}");
        let globex = &page["usage"][2];
        assert_eq!([&globex["state"], &globex["value"]], ["removed", "pro"]);
        member.post("/reset?limiter=calls&entry=hooli");
        assert_eq!(used(&complete(&member, "previous")), february);
        member.shut_down();
    }
    let member = start(&home, &clock_at(MARCH_S + 31 * DAY_S + 60), &settings);
    let march = Usage::from([("acme".to_owned(), 2), ("hooli".to_owned(), 0)]);
    assert_eq!(used(&complete(&member, "previous")), march);
}

#[test]
fn a_new_member_exports_what_it_never_saw_and_names_the_peer_that_it_lacks() {
    let clock = &clock_at(MARCH_S - 20);
    let [first, second] = [(); 2].map(|()| Pod::start(&ALL, clock, ""));
    let [february, march] = std::thread::scope(|scope| {
        scope.spawn(|| connect(&[&first, &second]));
        call_into_march(&[&first.member, &second.member])
    });
    for pod in [&first, &second] {
        change_list(&pod.home, &pod.member, &ALL[..2]);
    }
    let new = Pod::start(&ALL[..2], clock, "");
    connect(&[&first, &second, &new]);
    for pod in [&first, &second, &new] {
        assert_eq!(used(&complete(&pod.member, "previous")), february);
        assert!(complete(&pod.member, "current")["counted_since"].is_null());
        wait_for("March", || used(&complete(&pod.member, "current")) == march);
    }
    // A crash puts the seconds before it in doubt, and those must all be in March.
    new.await_exchanges();
    let lost = second.member.gossip.unwrap().to_string();
    drop(second);
    let page = || new.member.json("GET /usage?lookup=plan", 200);
    wait_for("both gaps", || page()["missing"][1]["member"] == *lost);
    let (reasons, errors) = gaps(&new.member, &[]);
    assert_eq!(reasons, ["crash", "unreachable"]);
    errors.assert_contains(&format!("member {lost} does not answer"));
    new.member.json("GET /usage?lookup=plan&format=csv", 503);
    // February had ended while it still answered.
    assert_eq!(used(&complete(&new.member, "previous")), february);
}

#[test]
fn a_credential_that_has_left_is_sent_only_under_a_counter_secret() {
    let keys = ["acme", "sk_live_4eC39HqLyjWDarjtT1zdp7dc"];
    let clock = &clock_at(MARCH_S + DAY_S);
    let old = Pod::start(&keys, clock, "");
    old.member.hit(&format!("d user={}*5", keys[1]));
    change_list(&old.home, &old.member, &keys[..1]);
    let new = Pod::start(&keys[..1], clock, "");
    connect(&[&old, &new]);
    assert_eq!(used(&complete(&old.member, "current"))[keys[1]], 5);
    assert_eq!(gaps(&new.member, &[]).0, ["former_keys"]);
}

#[test]
fn an_organisation_is_invoiced_once_and_a_stale_list_is_a_gap() {
    // The organisation's last key is on the second page.
    let others = String::from_iter((0..10_000).map(|n| format!("other{n},globex\n")));
    let list = format!("key,org\nk1,acme\n{others}k2,acme\nk3,hooli\n");
    let home = directory(&[("plans.csv", &list)]);
    let config = format!(
        "storage: {{state_file: '{}/state'}}
attributes: {{plan: {{lookup: {{from: key, column: org, file: plans.csv, copy_dir: .}}}}}}
limits:
- {{name: calls, domain: d, match: request, descriptors: [{{key: plan}}], rate: 9r/d}}
",
        home.0.display()
    );
    let mut member = launch(&home, &clock_at(MARCH_S - DAY_S + 60), &config);
    member.hit("d key=k1*4 key=k2*1 key=k3*2");
    let current = exported(&member, &[]).unwrap();
    assert_eq!(["k1", "k2", "k3"].map(|key| current[key]), [5, 5, 2]);
    member.shut_down();

    home.replace("plans.csv", &(list.clone() + "k4,initech\n\"broken\n"));
    let member = launch(&home, &clock_at(MARCH_S + 60), &config);
    assert_eq!(gaps(&member, &["--previous"]).0, ["lookup_stale"]);
    home.replace("plans.csv", &list);
    let output = until("the repair", || {
        let output = export(&member, &["--previous", "--json"]);
        output.status.success().then_some(output.stdout)
    });
    let page: Value = serde_json::from_slice(&output).unwrap();
    let expected = [("acme", 5), ("globex", 0), ("hooli", 2)];
    assert_eq!(
        used(&page),
        expected.map(|(key, used)| (key.to_owned(), used)).into()
    );
    assert_eq!(page["usage"].as_array().unwrap().len(), 3);
}

fn charge_each(member: &Member, key: &str, values: &[String], hits: u64) {
    for chunk in values.chunks(50) {
        let words = chunk.iter().map(|value| format!(" {key}={value}*{hits}"));
        member.hit(&format!("d{}", String::from_iter(words)));
    }
}

#[test]
fn a_flood_takes_no_quota_and_a_table_that_is_too_small_says_so_at_every_member() {
    let customers = Vec::from_iter((0..5_000).map(|n| format!("c{n}")));
    let addresses = Vec::from_iter((0..8_000).map(|n| format!("2001:db8::{n:x}")));
    let clock = &clock_at(MARCH_S + DAY_S + 60);
    let small = Pod::start(&customers, clock, "storage: {table_bytes: 256k}\n");
    let large = Pod::start(&customers, clock, "");
    connect(&[&small, &large]);
    charge_each(&small.member, "user", &customers[..1_000], 1);
    for _ in 0..2 {
        charge_each(&small.member, "ip", &addresses, 2);
    }
    // These find the table full, one half as requests and the other as a peer's counts.
    charge_each(&small.member, "user", &customers[1_000..1_600], 1);
    charge_each(&large.member, "user", &customers[1_600..2_200], 1);
    for pod in [&small, &large] {
        wait_for("every quota", || {
            let usage = used(&complete(&pod.member, "current"));
            customers[..2_200].iter().all(|own| usage[own] == 1)
        });
    }
    charge_each(&small.member, "user", &customers[2_200..], 1);
    for pod in [&small, &large] {
        let page = || pod.member.json("GET /usage?lookup=plan", 200);
        wait_for("the loss", || {
            page()["missing"][0]["reason"] == "memory_full"
        });
    }
}

/// What a plain count says of 100,000 customers, each of which makes three calls.
struct Ledger {
    customers: Vec<String>,
    february: Usage,
}

impl Ledger {
    /// Makes a call of each of some customers, at the members in turn. Returns whether it is March.
    fn call(&mut self, pods: &[&Pod], round: usize, customers: std::ops::Range<usize>) -> bool {
        let mut is_march = false;
        for first in customers.clone().step_by(50) {
            let batch = first..customers.end.min(first + 50);
            // A customer's three calls add up to between 700 and 1,000 hits.
            let hits = |n: usize| [400, 200 + n % 3 * 100, 100 + n % 7 / 5 * 100][round] as u64;
            let words = batch.clone().map(|n| format!(" user=c{n}*{}", hits(n)));
            let member = &pods[(first / 50 + round) % pods.len()].member;
            let answer = member.hit(&format!("d{}", String::from_iter(words)));
            assert_eq!(answer.overall_code(), OK);
            is_march = reset(&answer) > 20 * 86_400;
            for n in batch.filter(|_| !is_march) {
                *self.february.entry(self.customers[n].clone()).or_default() += hits(n);
            }
        }
        is_march
    }

    fn thresholds(&self) -> BTreeSet<String> {
        let mut all = BTreeSet::new();
        for (customer, used) in &self.february {
            let reached = [80, 100].into_iter().filter(|share| *used >= share * 10);
            all.extend(reached.map(|share| format!("user={customer} {share}")));
        }
        all
    }
}

fn exported(member: &Member, arguments: &[&str]) -> Option<Usage> {
    let output = export(member, &[arguments, &["--json"]].concat());
    let is_complete = output.status.success();
    is_complete.then(|| used(&serde_json::from_slice(&output.stdout).unwrap()))
}

fn assert_reported(webhook: &Webhook, expected: &BTreeSet<String>) {
    let (ids, reported) = until("every threshold", || {
        let events = webhook.wait_for("threshold_reached", expected.len());
        let ids = BTreeSet::from_iter(events.iter().map(|event| event["id"].to_string()));
        let reported = events
            .iter()
            .map(|event| format!("{} {}", event["key"].as_str().unwrap(), event["threshold"]));
        let reported = BTreeSet::from_iter(reported);
        (reported.len() >= expected.len()).then_some((ids, reported))
    });
    assert_eq!(reported.symmetric_difference(expected).count(), 0);
    assert_eq!(ids.len(), expected.len());
    println!("{} thresholds", expected.len());
}

#[test]
#[ignore = "100,000 customers: ./tools/suite scale"]
fn a_rolling_restart_across_a_month_s_end_loses_no_usage_and_no_threshold() {
    const CUSTOMERS: usize = 100_000;
    let webhook = Webhook::start();
    let mut ledger = Ledger {
        customers: Vec::from_iter((0..CUSTOMERS).map(|n| format!("c{n}"))),
        february: Usage::new(),
    };
    let policy = POLICY.replace("1000000r/mo}}", "1000r/mo}}, notify: [80%, 100%]");
    let start = |home: Scratch, clock: &Clock| {
        let url = webhook.url();
        let dir = home.0.display();
        let settings = format!(
            "{GOSSIP}discovery: {{file: '{dir}/peers'}}\nevents: {{url: '{url}'}}\n\
             storage: {{state_file: '{dir}/state'}}\n{policy}"
        );
        let member = launch(&home, clock, &settings);
        Pod { member, home }
    };
    let stop = |mut pod: Pod| {
        pod.member.shut_down();
        pod.home.replace("peers", "");
        pod.home
    };
    let files = [("plans.csv", &*list(&ledger.customers)), ("peers", "")];
    let clock = &clock_at(MARCH_S - 10 * DAY_S);
    let pods = [(); 3].map(|()| start(directory(&files), clock));
    connect(&pods.each_ref());
    for round in 0..2 {
        ledger.call(&pods.each_ref(), round, 0..CUSTOMERS);
    }

    let clock = &clock_at(MARCH_S - 90);
    let mut pods = VecDeque::from(pods.map(stop).map(|home| start(home, clock)));
    connect(&Vec::from_iter(&pods));
    let mut next = 0;
    let mut call = |pods: &VecDeque<Pod>, count: usize| {
        next += count;
        ledger.call(&Vec::from_iter(pods), 2, next - count..next)
    };
    for turn in 0..3 {
        let home = stop(pods.pop_front().unwrap());
        call(&pods, 15_000);
        // The month ends while the second member is down.
        while turn == 1 && !call(&pods, 5) {
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
        pods.push_back(start(home, clock));
        connect(&Vec::from_iter(&pods));
        call(&pods, 15_000);
    }

    for pod in &pods {
        let previous = until("a complete export", || {
            exported(&pod.member, &["--previous"])
        });
        let wrong = (ledger.february.iter()).filter(|(key, used)| previous[*key] != **used);
        assert_eq!((previous.len(), wrong.count()), (CUSTOMERS, 0));
    }
    assert_reported(&webhook, &ledger.thresholds());
}
