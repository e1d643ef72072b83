//! Times at which hits were not counted or not saved. spec: use-14

use super::*;

const BY_ORGANISATION: &str = "attributes:
  plan: {lookup: {from: key, column: org, file: plans.csv, copy_dir: .}}
limits:
- {name: calls, domain: d, match: request, descriptors: [{key: plan}], rate: 9r/d}
- {name: keys, domain: d, match: request, descriptors: [{key: key}], rate: 9r/d}
";
const LIST: &str = "key,org\nk1,acme\nk2,globex\n";

fn config(home: &Scratch) -> String {
    let state = home.0.join("state");
    format!("storage: {{state_file: {state:?}, state_interval: 1s}}\n{BY_ORGANISATION}")
}

#[track_caller]
fn assert_list_was_missing(member: &Member) {
    assert_eq!(gaps(member, &["--previous"]).0, ["lookup_missing"]);
}

fn noon(day: u64) -> Clock {
    clock_at(MARCH_S + day * DAY_S + DAY_S / 2)
}

/// A member that has counted k1, and has then refused a version of its list that adds k3.
fn launch_with_stale_list(home: &Scratch) -> Member {
    let member = launch(home, &noon(0), &config(home));
    member.hit("d key=k1");
    home.replace("plans.csv", &format!("{LIST}k3,\"acme\n"));
    wait_for("the refusal", || {
        member.snapshot()["lookups"][0]["error"].is_string()
    });
    member
}

#[test]
fn a_request_that_a_faulty_list_has_missed_is_a_gap_in_its_day_alone() {
    for is_missed in [false, true] {
        let home = directory(&[("plans.csv", &LIST.replace("globex", "\"globex"))]);
        let mut member = launch(&home, &noon(0), &config(&home));
        member.hit("d key=k1");
        member.json("GET /usage?rule=calls&entry=key=k2", 404);
        if is_missed {
            member.hit("d key=k2");
        }
        home.replace("plans.csv", LIST);
        member.wait_state("/lookups/0/keys", 2);
        member.shut_down();

        let mut member = launch(&home, &noon(1), &config(&home));
        complete(&member, "previous&rule=keys");
        if is_missed {
            assert_list_was_missing(&member);
        } else {
            complete(&member, "previous");
        }
        member.hit("d key=k1");
        member.shut_down();
        complete(&launch(&home, &noon(2), &config(&home)), "previous");
    }
}

#[test]
fn hits_that_could_not_be_saved_are_a_gap_unless_a_peer_has_kept_them() {
    for has_peer in [false, true] {
        let clock = &noon(0);
        let pod = |home: Scratch| {
            let config = config(&home);
            Pod::launch(home, clock, &config)
        };
        let [other, mut failing] = [(); 2].map(|()| pod(directory(&[("plans.csv", LIST)])));
        if has_peer {
            connect(&[&other, &failing]);
        }
        let obstacle = failing.home.0.join("state.tmp");
        wait_for("a pause between saves", || {
            std::fs::create_dir(&obstacle).is_ok()
        });
        failing.member.hit("d key=k1*5");
        wait_for("failed saves", || {
            failing
                .member
                .metric("gabion_state_file_errors_total cause=write")
                >= 3.0
        });
        failing.member.shut_down();
        std::fs::remove_dir(obstacle).unwrap();

        let mut restarted = pod(failing.home);
        restarted.member.hit("d key=k1");
        if has_peer {
            connect(&[&other, &restarted]);
            // The peer has then answered the report of the failure.
            restarted.await_exchanges();
            other.await_exchanges();
        }
        restarted.member.shut_down();
        let config = config(&restarted.home);
        let next = Pod::launch(restarted.home, &noon(1), &config);
        if has_peer {
            assert_eq!(used(&complete(&next.member, "previous"))["acme"], 6);
        } else {
            gaps(&next.member, &["--previous"])
                .1
                .assert_contains("could not be saved");
        }
    }
}

#[test]
fn a_stale_list_is_a_gap_only_if_it_has_missed_a_new_key() {
    for (key, is_missed) in [("stranger", false), ("k3", true)] {
        let home = directory(&[("plans.csv", LIST)]);
        let mut member = launch_with_stale_list(&home);
        member.hit(&format!("d key={key}"));
        home.replace("plans.csv", &format!("{LIST}k3,acme\n"));
        member.wait_state("/lookups/0/keys", 3);
        member.shut_down();

        let member = launch(&home, &noon(1), &config(&home));
        if is_missed {
            assert_list_was_missing(&member);
        } else {
            complete(&member, "previous");
        }
    }
}

#[test]
fn a_stale_list_is_a_gap_if_it_had_an_old_value_for_a_request_but_not_for_a_question() {
    for is_request in [false, true] {
        let home = directory(&[("plans.csv", LIST)]);
        let mut member = launch(&home, &noon(0), &config(&home));
        member.hit("d key=k1");
        home.replace("plans.csv", &LIST.replace("globex", "\"acme"));
        wait_for("the refusal", || {
            member.snapshot()["lookups"][0]["error"].is_string()
        });
        if is_request {
            member.hit("d key=k2");
        } else {
            stdout(&[
                "explain",
                "d",
                "key=k2",
                "--member",
                &member.admin.to_string(),
            ]);
        }
        home.replace(
            "plans.csv",
            &format!("{}k3,acme\n", LIST.replace("globex", "acme")),
        );
        member.wait_state("/lookups/0/keys", 3);
        member.shut_down();

        let member = launch(&home, &noon(1), &config(&home));
        if is_request {
            assert_list_was_missing(&member);
        } else {
            complete(&member, "previous");
        }
    }
}

#[test]
fn an_export_is_incomplete_while_the_list_of_its_prices_is_stale() {
    let prices = "model,price\nsmall,1\n";
    let home = directory(&[("plans.csv", LIST), ("prices.csv", prices)]);
    let lookup = "  price: {lookup: {from: model, column: price, file: prices.csv, copy_dir: .}}";
    let config = config(&home)
        .replace("limits:", &format!("{lookup}\nlimits:"))
        .replace("rate: 9r/d", "rate: 9r/d, cost: {rows: price}");
    let mut member = launch(&home, &noon(0), &config);
    member.hit("d key=k1,rows=1,model=small");
    member.shut_down();
    home.replace("prices.csv", &prices.replace('1', "\"1"));
    let member = launch(&home, &noon(1), &config);
    let (reasons, errors) = gaps(&member, &["--previous"]);
    assert_eq!(reasons, ["lookup_stale"], "{errors}");
    home.replace("prices.csv", prices);
    complete(&member, "previous");
}

#[test]
fn the_keys_that_a_stale_list_has_missed_outlast_a_reload_and_a_restart() {
    for is_restart in [false, true] {
        for (key, is_missed) in [("stranger", false), ("k3", true)] {
            let repaired = format!("{LIST}k3,acme\n");
            let home = directory(&[("plans.csv", LIST), ("other.csv", &repaired)]);
            let mut member = launch_with_stale_list(&home);
            member.hit(&format!("d key={key}"));
            let config = config(&home).replace("plans.csv", "other.csv");
            if is_restart {
                member.shut_down();
                member = launch(&home, &noon(0), &config);
            } else {
                home.replace("gabiond.yaml", &format!("{PORTS}{config}"));
            }
            member.wait_state("/lookups/0/keys", 3);
            member.shut_down();

            let member = launch(&home, &noon(1), &config);
            if is_missed {
                assert_list_was_missing(&member);
            } else {
                complete(&member, "previous");
            }
        }
    }
}

#[test]
fn a_missing_price_is_a_gap_in_a_billing_cycle_s_count() {
    let prices = "model,price\nsmall,1\nlarge,9\n";
    let home = directory(&[
        ("plans.csv", LIST),
        ("prices.csv", &prices.replace('9', "\"9")),
    ]);
    let lookup = "  price: {lookup: {from: model, column: price, file: prices.csv, copy_dir: .}}";
    let config = config(&home)
        .replace("limits:", &format!("{lookup}\nlimits:"))
        .replace(
            "rate: 9r/d",
            "rate: 90r/70d, bucket: 10d, cost: {rows: price}",
        );
    let page = |member: &Member| member.json("GET /usage?rule=keys&entry=key=k1", 200);
    let mut member = launch(&home, &noon(0), &config);
    member.hit("d key=k1,rows=1,model=small");
    member.shut_down();
    let member = launch(&home, &noon(1), &config);
    wait_for("the first start", || {
        let page = page(&member);
        page["complete"] == true && page["counted_since"].to_string().contains("-03-01T")
    });
    member.hit("d key=k1,rows=1,model=large");
    let gap = until("the lapse", || page(&member)["missing"].get(0).cloned());
    assert_eq!(gap["reason"], "lookup_missing");
    gap["from"].to_string().assert_contains("-03-02T");
}
