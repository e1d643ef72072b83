//! What a lookup keeps when its source or its policy goes wrong. spec: lkp-6, lkp-8, lkp-9

use std::os::unix::fs::PermissionsExt as _;

use super::*;

const TIERED: &str = "rate: 1r/h, tiers: {by: plan, rates: {pro: 7r/h, gold: 9r/h}}";

fn tiered(source: &str, files: &Scratch) -> String {
    config(source, files).replace("rate: 1r/h", TIERED)
}

#[test]
fn a_reload_with_a_mistake_keeps_the_entries_with_or_without_a_disk() {
    for has_disk in [true, false] {
        let files = directory(&[("plans", "user,plan\nann,5\n")]);
        let written = |source: &str| match has_disk {
            true => config(source, &files),
            false => config(source, &files).replace("', file", "/plans', file"),
        };
        let member = Member::start(&written("file: DIR/plans"));
        member.wait_state("/state", "ready");
        for (source, reason) in [
            ("file: DIR/plan", "cannot be read"),
            ("file: DIR/plans, column: tier", "no column tier"),
        ] {
            member.reload(&written(source));
            fails_with(&member, reason);
            assert_eq!(limit_of(&member, "ann"), 5);
        }
        assert_eq!(member.log().contains("lookup_copy_failed"), !has_disk);
    }
}

#[test]
fn values_that_move_to_a_file_stay_until_that_loads() {
    let files = Scratch::new();
    let inline =
        format!("attributes: {{plan: {{lookup: {{from: user, values: {{ann: 5}}}}}}}}\n{PLANS}");
    let member = Member::start(&inline);
    member.reload(&config("file: DIR/plans", &files));
    fails_with(&member, "cannot be read");
    assert_eq!(limit_of(&member, "ann"), 5);
}

#[test]
fn a_restart_finds_the_entries_by_name() {
    let files = directory(&[("plans", "ann 5\n")]);
    let with_source = |source: &str| {
        let path = files.file("policy.yaml", &config(source, &files));
        let member = Member::start(&format!("rules_file: {path:?}\n"));
        member.wait_state("/state", "ready");
        member
    };
    drop(with_source("file: plans"));
    let member = with_source("file: mistyped");
    fails_with(&member, "cannot be read");
    assert_eq!(limit_of(&member, "ann"), 5);
}

#[test]
fn a_list_is_checked_again_when_the_policy_changes() {
    let files = directory(&[("plans", "ann pro\nbob gold\n")]);
    let config = tiered("file: DIR/plans", &files);
    let member = Member::start(&config);
    member.wait_state("/state", "ready");
    member.reload(&config.replace(", gold: 9r/h", ""));
    fails_with(&member, "plans:2: \\\"gold\\\" is neither");
    assert_eq!(limit_of(&member, "ann"), 7);
    // A member with another policy is not bound by that verdict.
    files.replace("plans", "cy gold\n");
    fails_with(&member, "plans:1: ");
    let other = Member::start(&config);
    wait_for("the new plan", || limit_of(&other, "cy") == 9);
    assert_eq!(limit_of(&member, "ann"), 7);
}

#[test]
fn a_member_without_a_copy_uses_the_good_rows() {
    let files = directory(&[("plans", "ann pro\nbob trial\n")]);
    let member = Member::start(&tiered("file: DIR/plans", &files));
    member.wait_state("/state", "ready");
    member.snapshot()["lookups"][0].assert_fields("loaded=true partial=true keys=1");
    assert_eq!(["ann", "bob"].map(|user| limit_of(&member, user)), [7, 1]);
    assert_eq!(member.get("/usage?rule=plan&lookup=plan").0, 503);
    files.replace("plans", "ann gold\nbob trial\n");
    wait_for("the newer rows", || limit_of(&member, "ann") == 9);
    files.replace("plans", "ann gold\n");
    member.wait_state("/lookups/0/partial", false);
    member.wait_state("/lookups/0/error", serde_json::Value::Null);
    files.replace("plans", "ann pro\nbob trial\n");
    fails_with(&member, "trial");
    assert_eq!(limit_of(&member, "ann"), 9);
}

#[test]
fn a_member_without_a_list_applies_the_highest_tier_and_bans() {
    let files = Scratch::new();
    let (_server, source) = failing_server();
    let window = tiered(&source, &files);
    let plain = window.replace("limit_from: plan, ", "");
    let bucket = window.replace("limit_from: plan", "burst: 1");
    for config in [window, plain, bucket] {
        let member = Member::start(&config);
        member.post("/ban?limiter=plan&entry=thief&for=1h");
        let admitted = ["d user=ann", "d user=thief"].map(|call| member.admits(call));
        assert_eq!(admitted, [9, 0], "{config}");
    }
}

#[test]
fn a_rule_without_its_list_sets_others_aside_only_to_spare_clients() {
    let files = Scratch::new();
    let (_server, source) = failing_server();
    for (options, admitted) in [
        ("mode: deny, last: true", 2),
        ("rate: 1r/h, replaces: [anyone]", 2),
        ("rate: 1r/h, last: true", 2),
        ("rate: 3r/h, replaces: [anyone]", 5),
        ("mode: unlimited, last: true", 5),
    ] {
        let config = config(&source, &files).replace(
            "rate: 1r/h,\n   limit_from: plan, replaces: [anyone]",
            &format!("only_if: [{{plan: '*'}}], {options}"),
        );
        let slots = "- {name: slots, domain: d, match: request, descriptors: [], concurrency: 9}";
        let member = Member::start(&(config + slots));
        let codes = [(); 5].map(|()| member.code("d user=ann"));
        let passed = codes.iter().filter(|code| **code == OK).count();
        assert_eq!(passed, admitted, "{options}");
    }
}

#[test]
fn a_copy_that_is_deleted_is_written_again() {
    let files = directory(&[("plans", "ann 5\n")]);
    let _member = start("file: DIR/plans", &files);
    let find_copy = || {
        let folders = std::fs::read_dir(&files.0).unwrap().flatten();
        let inner = folders.flat_map(|folder| std::fs::read_dir(folder.path()).into_iter());
        let mut paths = inner.flatten().flatten().map(|file| file.path());
        paths.find(|path| path.extension().is_some_and(|own| own == "list"))
    };
    wait_for("the copy", || find_copy().is_some());
    std::fs::remove_file(find_copy().unwrap()).unwrap();
    wait_for("another copy", || find_copy().is_some());
}

#[test]
fn a_list_that_shrinks_or_goes_back_gets_a_warning() {
    let [first, second] = ["ann 5\nbob 5\n", "ann 6\nbob 5\n"];
    let files = directory(&[("plans", first)]);
    let member = start("file: DIR/plans", &files);
    for (text, limit, warning) in [
        (second, 6, None),
        (first, 5, Some("returned to an earlier version")),
        ("ann 7\n", 7, Some("shrunk from 2 to 1 keys")),
        ("ann 8\nbob 1\ncy 1\n", 8, None),
        ("ann 9\n1 1\n2 1\n", 9, Some("lost most of its keys")),
    ] {
        files.replace("plans", text);
        wait_for("the new plan", || limit_of(&member, "ann") == limit);
        match warning {
            Some(warning) => {
                member.log_line(warning);
                wait_for(warning, || {
                    member.snapshot()["lookups"][0]["warnings"]
                        .to_string()
                        .contains(warning)
                });
            }
            None => member.wait_state("/lookups/0/warnings", json!([])),
        }
    }
    assert_eq!(member.log().matches("lookup_reverted").count(), 1);
}

/// The copy and its record are those that release 0.3.0 has written for a file with `ann 5`.
#[test]
fn the_copy_of_release_0_3_is_used() {
    let files = Scratch::new();
    let uid = std::os::unix::fs::MetadataExt::uid(&files.0.metadata().unwrap());
    let copies = files.0.join(format!("gabion-lookups-{uid}"));
    std::fs::create_dir(&copies).unwrap();
    std::fs::set_permissions(&copies, std::fs::Permissions::from_mode(0o700)).unwrap();
    let stem = copies.join("0e42d18d35d2e020");
    let copy = "676162696f6e6c6b0100000000000000ef3bc65a70f7c7f1437383f11a3ec290b3b920202d873c8a\
        010000000000000008000000000000000c0000000000000000000000000000000000000000000000\
        030000000000000005000000000000000000000001000000461d77eef973ba490000000001003503\
        00616e6e";
    let bytes = (0..copy.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&copy[at..at + 2], 16).unwrap());
    std::fs::write(stem.with_extension("list"), Vec::from_iter(bytes)).unwrap();
    let record = r#"{"attempted_ms":1798694650262,"confirmed_ms":1798694650262,
        "digest":9960985103718988211,
        "failure":null,"version":"Ok([2c, 3, 6, 6b35e6fa, ec65ba4, 6b35e6fa0ec65ba4])"}"#;
    std::fs::write(stem.with_extension("json"), record).unwrap();
    let member = start("file: /mnt/gabion-test/plans", &files);
    assert_eq!(limit_of(&member, "ann"), 5);
}
