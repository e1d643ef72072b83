//! Exports of customers whom the list no longer has, whatever its members have seen of its changes.

use super::changes::{on_day, usage};
use super::*;
use crate::reference::lookups::server::Server;

const CREDENTIAL: &str = "sk_live_4eC39HqLyjWDarjtT1zdp7dc";

pub(super) fn inline(values: &str) -> String {
    POLICY.replace(
        "file: plans.csv, copy_dir: .",
        &format!("values: {{{values}}}"),
    )
}

pub(super) fn state_in(disk: &Scratch) -> String {
    format!("storage: {{state_file: '{}/state'}}\n", disk.0.display())
}

/// Waits until a complete export of the running period has these rows.
pub(super) fn await_usage<const N: usize>(member: &Member, rows: [(&str, u64); N]) {
    let expected = usage(rows);
    wait_for("the rows", || {
        used(&complete(member, "current")) == expected
    });
}

// spec: use-7
#[test]
fn a_customer_who_leaves_with_a_restart_is_exported_for_its_period_alone() {
    for (before, after) in [
        (inline("acme: pro, globex: pro"), inline("acme: pro")),
        (
            POLICY.to_owned(),
            POLICY.replace("copy_dir: .", "copy_dir: new"),
        ),
    ] {
        let home = directory(&[("plans.csv", &list(&["acme", "globex"]))]);
        on_day(&home, 2, &before, |member| {
            member.hit("d user=acme*7 user=globex*2 user=stranger*1");
        });
        home.replace("plans.csv", &list(&["acme"]));
        let february = usage([("acme", 7), ("globex", 2)]);
        on_day(&home, 10, &after, |member| {
            assert_eq!(used(&complete(member, "current")), february);
        });
        on_day(&home, 31, &after, |member| {
            member.hit("d user=acme*1 user=globex*1");
            assert_eq!(used(&complete(member, "current")), usage([("acme", 1)]));
            assert_eq!(used(&complete(member, "previous")), february);
        });
    }
}

// spec: use-7
#[test]
fn a_signup_by_a_restart_is_no_gap() {
    let home = Scratch::new();
    on_day(&home, 2, &inline("acme: pro"), |member| {
        member.hit("d user=acme*7 user=stranger*1");
    });
    on_day(&home, 3, &inline("acme: pro, hooli: pro"), |member| {
        assert_eq!(
            used(&complete(member, "current")),
            usage([("acme", 7), ("hooli", 0)])
        );
    });
}

// spec: use-7
#[test]
fn a_caller_is_named_once_it_has_signed_up_and_again_in_the_next_period() {
    let home = directory(&[("plans.csv", &list(&["acme"]))]);
    let state = state_in(&home);
    let mut member = start(&home, &clock_at(MARCH_S - 15), &state);
    member.hit("d user=globex*1");
    change_list(&home, &member, &ALL);
    let [mut february, march] = call_into_march(&[&member]);
    *february.get_mut("globex").unwrap() += 1;
    member.shut_down();
    let member = launch(
        &home,
        &clock_at(MARCH_S + 60),
        &(state + &inline("acme: pro")),
    );
    assert_eq!(used(&complete(&member, "current")), march);
    assert_eq!(used(&complete(&member, "previous")), february);
}

// spec: use-7
#[test]
fn a_customer_who_has_left_has_its_last_plan_even_without_a_call_under_it() {
    let home = directory(&[("plans.csv", "acme pro\nglobex pro\n")]);
    on_day(&home, 2, POLICY, |member| {
        member.hit("d user=globex*2");
        for (keys, rows) in [
            (3, "acme pro\nglobex retired\nhooli pro\n"),
            (1, "acme pro\n"),
        ] {
            home.replace("plans.csv", rows);
            member.wait_state("/lookups/0/keys", keys);
        }
        let row = &complete(member, "current")["usage"][1];
        assert_eq!(
            json!([row["key"], row["value"], row["used"]]),
            json!(["globex", "retired", 2])
        );
    });
}

// spec: use-11
#[test]
fn calls_from_before_a_signup_keep_their_row_however_the_customer_leaves() {
    let rows = [("acme", 0), ("globex", 2), ("hooli", 3)];
    let home = directory(&[("plans.csv", &list(&["acme"]))]);
    let member = start(&home, &clock_at(MARCH_S + DAY_S), "");
    member.hit("d user=globex*2 user=hooli*3 user=stranger*1");
    change_list(&home, &member, &ALL);
    change_list(&home, &member, &["acme"]);
    assert_eq!(used(&complete(&member, "current")), usage(rows));
    drop(member);

    let home = directory(&[("plans.csv", &list(&["acme"]))]);
    on_day(&home, 2, POLICY, |member| {
        complete(member, "current");
        member.hit("d user=globex*2 user=hooli*3 user=stranger*1");
        change_list(&home, member, &ALL);
    });
    on_day(&home, 3, &inline("acme: pro"), |member| {
        assert_eq!(used(&complete(member, "current")), usage(rows));
    });
}

// spec: use-7
#[test]
fn a_purge_of_dormant_keys_is_no_gap() {
    let mut customers = Vec::from_iter((0..70_000).map(|n| format!("dormant{n}")));
    customers.extend(["acme", "globex"].map(str::to_owned));
    let home = directory(&[("plans.csv", &list(&customers))]);
    on_day(&home, 2, POLICY, |member| {
        member.hit("d user=acme*7 user=globex*2 user=stranger*1");
        change_list(&home, member, &["acme"]);
        let page = complete(member, "current");
        assert_eq!(used(&page), usage([("acme", 7), ("globex", 2)]));
        assert_eq!(page["keys"], 2);
    });
}

// spec: use-8
#[test]
fn a_member_exports_the_customers_of_a_peer_that_had_another_list_and_has_gone() {
    let clock = clock_at(MARCH_S + DAY_S);
    let stays = Pod::start(&["acme"], &clock, "");
    let mut goes = Pod::start(&ALL, &clock, "");
    goes.member.hit("d user=globex*2");
    connect(&[&stays, &goes]);
    goes.member
        .hit("d user=acme*7 user=hooli*3 user=stranger*1");
    goes.member.shut_down();
    connect(&[&stays]);
    await_usage(&stays.member, [("acme", 7), ("globex", 2), ("hooli", 3)]);
    let new = Pod::start(&["acme"], &clock, "");
    connect(&[&stays, &new]);
    await_usage(&new.member, [("acme", 7), ("globex", 2), ("hooli", 3)]);
}

// spec: use-8
#[test]
fn a_withheld_key_is_named_by_those_who_have_counted_it_or_seen_it_leave() {
    let long = "a".repeat(900);
    for (key, settings) in [
        (CREDENTIAL, ""),
        ("globex", "observe: {values: hashed}\n"),
        (&long, ""),
    ] {
        let clock = &clock_at(MARCH_S + DAY_S);
        let disk = Scratch::new();
        let durable = state_in(&disk) + settings;
        let mut counter = Pod::start(&["acme", key], clock, &durable);
        let witness = Pod::start(&["acme", key], clock, settings);
        connect(&[&counter, &witness]);
        counter.member.hit(&format!("d user={key}*5"));
        await_usage(&witness.member, [("acme", 0), (key, 5)]);
        counter.member.shut_down();
        connect(&[&witness]);
        change_list(&witness.home, &witness.member, &["acme"]);
        await_usage(&witness.member, [("acme", 0), (key, 5)]);

        let new = Pod::start(&["acme"], clock, settings);
        connect(&[&witness, &new]);
        wait_for("the gap", || {
            new.member.json("GET /usage?lookup=plan", 200)["missing"][0]["reason"] == "former_keys"
        });
        let restarted = Pod::start(&["acme"], clock, &durable);
        await_usage(&restarted.member, [("acme", 0), (key, 5)]);
        let state = std::fs::read(disk.0.join("state")).unwrap();
        assert!(
            !state
                .windows(key.len())
                .any(|bytes| bytes == key.as_bytes())
        );
    }
}

// spec: use-12
#[test]
fn a_withheld_key_that_has_left_outlasts_a_restart_without_a_state_file() {
    let clock = &clock_at(MARCH_S + DAY_S);
    let mut first = Pod::start(&["acme", CREDENTIAL], clock, "");
    let second = Pod::start(&["acme"], clock, "");
    connect(&[&first, &second]);
    first.member.hit(&format!("d user={CREDENTIAL}*5"));
    change_list(&first.home, &first.member, &["acme"]);
    first.member.shut_down();
    let first = Pod::launch(first.home, clock, POLICY);
    connect(&[&first, &second]);
    await_usage(&first.member, [("acme", 0), (CREDENTIAL, 5)]);
}

// spec: use-7
#[test]
fn a_customer_whom_a_peer_still_lists_has_not_left_yet() {
    let home = directory(&[("plans.csv", &list(&["acme", "globex"]))]);
    on_day(&home, 2, POLICY, |member| {
        change_list(&home, member, &["acme"])
    });
    let clock = clock_at(MARCH_S + DAY_S);
    let late = Pod::start(&["acme", "globex"], &clock, "");
    late.member.hit("d user=acme*7 user=globex*2");
    let state = format!("storage: {{state_file: '{}/state'}}\n", home.0.display());
    let early = Pod::launch(home, &clock, &(state + POLICY));
    connect(&[&early, &late]);
    until("a row in the month after the first departure", || {
        let page = early.member.json("GET /usage?lookup=plan", 200);
        (used(&page) == usage([("acme", 7), ("globex", 2)])).then_some(())
    });
}

/// A policy that asks the server only when it has a reason to.
fn polling(server: &Server) -> String {
    let source = format!("url: '{}', every: 1d", server.url());
    POLICY.replace("file: plans.csv", &source)
}

fn serve(server: &Server, customers: &[&str]) {
    let body = list(customers);
    let length = body.len();
    server.answer(format!(
        "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}"
    ));
}

// spec: use-7
#[test]
fn a_new_member_does_not_move_a_departure_into_its_own_period() {
    let server = Server::start();
    let disk = Scratch::new();
    let state = format!("storage: {{state_file: '{}/state'}}\n", disk.0.display());
    let policy = state + &polling(&server);
    serve(&server, &["acme"]);
    let [february, march] = [MARCH_S - 3_600, MARCH_S + 3_600].map(clock_at);
    let mut old = Pod::launch(Scratch::new(), &february, &policy);
    for customers in [&["acme", "globex"][..], &["acme"]] {
        serve(&server, customers);
        old.member.post("/reload");
        old.member.wait_state("/lookups/0/keys", customers.len());
        complete(&old.member, "current");
    }
    old.member.shut_down();
    let new = Pod::launch(Scratch::new(), &march, &policy);
    new.member.hit("d user=acme*1 user=globex*2");
    assert_eq!(
        used(&complete(&new.member, "current")),
        usage([("acme", 1)])
    );
}

// spec: use-7
#[test]
fn an_organisation_whose_key_moves_while_nothing_runs_is_invoiced() {
    let policy = |values: &str| {
        format!(
            "attributes: {{plan: {{lookup: {{from: user, values: {{{values}}}}}}}}}
limits: [{{name: calls, domain: d, match: request, descriptors: [{{key: plan}}], rate: 9r/d}}]"
        )
    };
    let home = Scratch::new();
    on_day(&home, 2, &policy("k1: acme, k2: hooli"), |member| {
        member.hit("d user=k1*4 user=k2*2");
    });
    on_day(&home, 3, &policy("k1: acme, k2: acme"), |member| {
        assert_eq!(
            used(&complete(member, "previous")),
            usage([("acme", 4), ("hooli", 2)])
        );
    });
}

// spec: use-7
#[test]
fn a_rule_without_tiers_names_its_customers_too() {
    let policy = |values: &str| {
        format!(
            "attributes: {{plan: {{lookup: {{from: user, values: {{{values}}}}}}}}}
limits: [{{name: calls, domain: d, descriptors: [{{key: user}}], rate: 9r/d}}]"
        )
    };
    let home = Scratch::new();
    on_day(&home, 2, &policy("acme: a, globex: g"), |member| {
        member.hit("d user=acme*4 user=globex*2 user=stranger*1");
    });
    on_day(&home, 3, &policy("acme: a"), |member| {
        assert_eq!(
            used(&complete(member, "previous")),
            usage([("acme", 4), ("globex", 2)])
        );
    });
}

// spec: lkp-5
#[test]
fn a_table_that_has_lost_its_keys_replaces_no_list() {
    let policy = POLICY.replace("copy_dir: .", "copy_dir: ., column: plan");
    let home = directory(&[("plans.csv", "user,plan,since\na,pro,2038\nb,pro,2039\n")]);
    on_day(&home, 2, &policy, |member| {
        home.replace("plans.csv", "plan,since\npro,2039\n");
        wait_for("the refusal", || {
            let error = member.snapshot()["lookups"][0]["error"].to_string();
            error.contains("lost the column")
        });
        assert_eq!(member.snapshot()["lookups"][0]["keys"], 2);
        // A column that was added by mistake can be taken back.
        home.replace("plans.csv", "id,user,plan\n1,a,pro\n");
        member.wait_state("/lookups/0/keys", 1);
        change_list(&home, member, &ALL);
    });
}
