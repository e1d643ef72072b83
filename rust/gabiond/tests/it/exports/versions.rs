//! Exports after members have had different versions of a list.

use super::changes::{on_day, usage};
use super::*;
use crate::lookups::server::Server;

fn wait_until_lists_differ(pods: &[&Pod]) {
    for pod in pods {
        pod.member
            .wait_state("/gossip/exports/unsettled_lookups", json!(["plan"]));
    }
}

fn wait_for_unseen_change(member: &Member) {
    until("a report of the change", || {
        let page = member.json("GET /usage?lookup=plan", 200);
        let mut gaps = page["missing"].as_array()?.iter();
        gaps.any(|gap| gap["reason"] == "unlisted_keys")
            .then_some(())
    });
}

// spec: use-11
#[test]
fn a_change_that_comes_with_a_restart_is_a_gap_in_its_period_alone() {
    let inline = |values: &str| POLICY.replace("file: plans.csv, copy_dir: .", values);
    for (before, after) in [
        (
            inline("values: {acme: pro, globex: pro}"),
            inline("values: {acme: pro}"),
        ),
        (
            POLICY.to_owned(),
            POLICY.replace("copy_dir: .", "copy_dir: new"),
        ),
    ] {
        let home = directory(&[("plans.csv", &list(&["acme", "globex"]))]);
        // No more than a key without an entry may use.
        on_day(&home, 2, &before, |member| {
            drop(member.hit("d user=acme*7 user=globex*2"))
        });
        home.replace("plans.csv", &list(&["acme"]));
        on_day(&home, 10, &after, wait_for_unseen_change);
        on_day(&home, 31, &after, |member| {
            member.hit("d user=acme*1 user=stranger*1");
            assert_eq!(used(&complete(member, "current")), usage([("acme", 1)]));
            let (reasons, errors) = gaps(member, &["--previous"]);
            assert_eq!(reasons, ["unlisted_keys"]);
            errors.assert_contains("until about 2040-02-10T00:0");
            errors.assert_contains("2 more hits");
        });
    }
}

// spec: use-11
#[test]
fn so_is_one_that_comes_with_a_replacement_until_the_earlier_list_has_been_loaded() {
    let clock = clock_at(MARCH_S + DAY_S);
    let mut old = Pod::start(&["acme", "globex"], &clock, "");
    old.member
        .hit("d user=acme*7 user=globex*2 user=stranger*1");
    complete(&old.member, "current");
    let new = Pod::start(&["acme"], &clock, "");
    connect(&[&old, &new]);
    old.member.shut_down();
    connect(&[&new]);
    wait_for_unseen_change(&new.member);
    change_list(&new.home, &new.member, &["acme", "globex"]);
    change_list(&new.home, &new.member, &["acme"]);
    assert_eq!(
        used(&complete(&new.member, "current")),
        usage([("acme", 7), ("globex", 2)])
    );
}

// spec: use-11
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

// spec: use-11
#[test]
fn a_canary_with_another_list_is_a_gap_in_its_period_alone() {
    let disk = Scratch::new();
    let state = format!("storage: {{state_file: '{}/state'}}\n", disk.0.display());
    let clock = clock_at(MARCH_S - 20 * DAY_S);
    let mut old = Pod::start(&["acme"], &clock, &state);
    old.member.hit("d user=acme*7");
    complete(&old.member, "current");
    let mut canary = Pod::start(&["acme", "globex"], &clock, "");
    canary.member.hit("d user=globex*2");
    connect(&[&old, &canary]);
    wait_for_unseen_change(&old.member);
    canary.member.shut_down();
    old.member.shut_down();

    let next = Pod::start(&["acme"], &clock_at(MARCH_S + DAY_S), &state);
    next.member.hit("d user=acme*1 user=stranger*1");
    assert_eq!(
        used(&complete(&next.member, "current")),
        usage([("acme", 1)])
    );
    assert_eq!(gaps(&next.member, &["--previous"]).0, ["unlisted_keys"]);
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

// spec: use-11
#[test]
fn a_member_that_lagged_accounts_for_the_version_of_one_that_has_gone() {
    let server = Server::start();
    let policy = polling(&server);
    let clock = clock_at(MARCH_S + DAY_S);
    serve(&server, &["acme", "globex"]);
    let [stays, mut goes] = [(); 2].map(|()| Pod::launch(Scratch::new(), &clock, &policy));
    connect(&[&stays, &goes]);
    stays
        .member
        .hit("d user=acme*7 user=globex*2 user=stranger*1");
    serve(&server, &ALL);
    goes.member.post("/reload");
    wait_until_lists_differ(&[&stays, &goes]);
    goes.member.shut_down();
    serve(&server, &["acme", "hooli"]);
    let new = Pod::launch(Scratch::new(), &clock, &policy);
    connect(&[&stays, &new]);
    let expected = usage([("acme", 7), ("globex", 2), ("hooli", 0)]);
    wait_for("the customer who has left", || {
        used(&complete(&new.member, "current")) == expected
    });
}

// spec: use-11
#[test]
fn an_old_member_polls_early_to_compare_its_list_with_that_of_a_new_one() {
    let server = Server::start();
    let policy = polling(&server);
    let clock = clock_at(MARCH_S + DAY_S);
    serve(&server, &["acme", "globex"]);
    let old = Pod::launch(Scratch::new(), &clock, &policy);
    old.member
        .hit("d user=acme*7 user=globex*2 user=stranger*1");
    complete(&old.member, "current");
    serve(&server, &["acme", "hooli"]);
    let new = Pod::launch(Scratch::new(), &clock, &policy);
    connect(&[&old, &new]);
    let expected = usage([("acme", 7), ("globex", 2), ("hooli", 0)]);
    wait_for("the customer who has left", || {
        used(&complete(&new.member, "current")) == expected
    });
}

// spec: use-11
#[test]
fn a_list_that_only_one_member_has_loaded_is_a_gap_when_that_has_gone() {
    let clock = clock_at(MARCH_S + DAY_S);
    let [stays, mut goes] = [(); 2].map(|()| Pod::start(&["acme"], &clock, ""));
    connect(&[&stays, &goes]);
    change_list(&goes.home, &goes.member, &["acme", "globex"]);
    goes.member.hit("d user=acme*7 user=globex*2");
    wait_until_lists_differ(&[&stays, &goes]);
    goes.member.shut_down();
    connect(&[&stays]);
    wait_for_unseen_change(&stays.member);
}

// spec: use-11
#[test]
fn a_later_poll_does_not_account_for_the_list_of_another_url() {
    let clock = clock_at(MARCH_S + DAY_S);
    let [usual, other] = [(); 2].map(|()| Server::start());
    serve(&usual, &["acme"]);
    serve(&other, &["acme", "globex"]);
    let pod = |server| {
        let policy = polling(server).replace("every: 1d", "every: 1s");
        Pod::launch(Scratch::new(), &clock, &policy)
    };
    let [first, second, mut canary] = [&usual, &usual, &other].map(pod);
    canary.member.hit("d user=globex*2");
    connect(&[&first, &second, &canary]);
    wait_for_unseen_change(&first.member);
    wait_for_unseen_change(&second.member);
    canary.member.shut_down();
    connect(&[&first, &second]);
    serve(&usual, &["acme", "hooli"]);
    for pod in [&first, &second] {
        pod.member.wait_state("/lookups/0/keys", 2);
        pod.member
            .wait_state("/gossip/exports/unsettled_lookups", json!([]));
    }
    assert!(gaps(&first.member, &[]).0.contains(&"unlisted_keys".into()));
}

// spec: use-12
#[test]
fn a_customer_whom_only_a_member_that_has_gone_has_polled_is_exported() {
    let server = Server::start();
    let policy = polling(&server);
    let clock = clock_at(MARCH_S + DAY_S);
    serve(&server, &["acme"]);
    let [stays, mut goes] = [(); 2].map(|()| Pod::launch(Scratch::new(), &clock, &policy));
    connect(&[&stays, &goes]);
    serve(&server, &["acme", "globex"]);
    goes.member.post("/reload");
    wait_until_lists_differ(&[&stays, &goes]);
    goes.member
        .hit("d user=acme*7 user=globex*2 user=stranger*1");
    goes.member.shut_down();
    connect(&[&stays]);
    serve(&server, &["acme", "hooli"]);
    let expected = usage([("acme", 7), ("globex", 2), ("hooli", 0)]);
    wait_for("a poll in a later second", || {
        stays.member.post("/reload");
        used(&complete(&stays.member, "current")) == expected
    });
}

// spec: use-12
#[test]
fn a_customer_who_was_only_in_the_first_list_of_a_member_that_has_gone_is_a_gap() {
    let server = Server::start();
    let clock = clock_at(MARCH_S + DAY_S);
    serve(&server, &["acme"]);
    let stays = Pod::launch(Scratch::new(), &clock, &polling(&server));
    complete(&stays.member, "current");
    serve(&server, &["acme", "globex"]);
    let mut goes = Pod::launch(Scratch::new(), &clock, &polling(&server));
    goes.member.hit("d user=globex*2");
    serve(&server, &["acme", "hooli", "initech"]);
    connect(&[&stays, &goes]);
    stays.member.wait_state("/lookups/0/keys", 3);
    goes.member.shut_down();
    connect(&[&stays]);
    wait_for_unseen_change(&stays.member);
}

// spec: use-12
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

// spec: use-13
#[test]
fn a_member_with_an_old_copy_dates_only_the_departures_that_nobody_saw() {
    let [absent, witness] = [(); 2]
        .map(|()| directory(&[("plans.csv", &list(&["acme", "globex", "hooli", "initech"]))]));
    on_day(&absent, 1, POLICY, |member| {
        change_list(&absent, member, &["acme", "globex", "hooli"]);
        change_list(&absent, member, &["acme", "globex", "hooli", "initech"]);
    });
    on_day(&witness, 2, POLICY, |member| {
        change_list(&witness, member, &["acme", "hooli", "initech"]);
    });
    let clock = clock_at(MARCH_S + 3 * DAY_S);
    let [absent, witness] = [absent, witness].map(|home| {
        home.replace("plans.csv", &list(&["acme"]));
        Pod::launch(home, &clock, POLICY)
    });
    witness
        .member
        .hit("d user=acme*7 user=globex*2 user=hooli*3 user=initech*1");
    connect(&[&absent, &witness]);
    let expected = usage([("acme", 7), ("hooli", 3), ("initech", 1)]);
    for pod in [&absent, &witness] {
        // Three assumed departures, two that were seen, and one return.
        pod.member
            .wait_state("/gossip/exports/former_keys/0/count", 6);
        assert_eq!(used(&complete(&pod.member, "current")), expected);
    }
}

// spec: use-13
#[test]
fn a_customer_who_returns_and_leaves_while_copies_are_lost_is_exported() {
    let disk = Scratch::new();
    let state = format!("storage: {{state_file: '{}/state'}}\n", disk.0.display());
    let records = "/gossip/exports/former_keys/0/count";
    let [first, second, third, fourth] =
        [2, 10, 31, 33].map(|day| clock_at(MARCH_S - 30 * DAY_S + day * DAY_S + 60));
    let mut pod = Pod::start(&["acme", "globex"], &first, &state);
    change_list(&pod.home, &pod.member, &["acme"]);
    pod.member.wait_state(records, 1);
    pod.member.shut_down();

    let mut pod = Pod::start(&["acme", "globex"], &second, &state);
    pod.member.wait_state(records, 2);
    pod.member.shut_down();
    let mut pod = Pod::start(&["acme", "globex"], &third, &state);
    pod.member.hit("d user=acme*7 user=globex*2");
    pod.member.shut_down();

    let pod = Pod::start(&["acme"], &fourth, &state);
    pod.member.wait_state(records, 3);
    let expected = usage([("acme", 7), ("globex", 2)]);
    assert_eq!(used(&complete(&pod.member, "current")), expected);
}

// spec: use-13
#[test]
fn so_is_an_organisation_whose_returned_key_moves_while_copies_are_lost() {
    let disk = Scratch::new();
    let policy = format!("storage: {{state_file: '{}/state'}}\n", disk.0.display())
        + "attributes: {plan: {lookup: {from: key, file: orgs.csv, copy_dir: .}}}
limits: [{name: calls, domain: d, match: request, descriptors: [{key: plan}], rate: 9r/d}]";
    let records = "/gossip/exports/former_keys/0/count";
    let clocks = [60, 600, DAY_S + 60, 2 * DAY_S + 60].map(|after_s| clock_at(MARCH_S + after_s));
    let [merged, apart] = ["k1 acme\nk2 acme\n", "k1 acme\nk2 hooli\n"];
    let start =
        |rows, at: usize| Pod::launch(directory(&[("orgs.csv", rows)]), &clocks[at], &policy);
    let mut pod = start(apart, 0);
    pod.home.replace("orgs.csv", merged);
    pod.member.wait_state(records, 1);
    pod.member.shut_down();

    let mut pod = start(apart, 1);
    pod.member.wait_state(records, 2);
    pod.member.shut_down();
    let mut pod = start(apart, 2);
    pod.member.hit("d key=k1*4 key=k2*2");
    pod.member.shut_down();

    let pod = start(merged, 3);
    pod.member.wait_state(records, 3);
    let page = pod
        .member
        .json("GET /usage?lookup=plan&period=previous", 200);
    assert_eq!(used(&page), usage([("acme", 4), ("hooli", 2)]));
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
