//! `storage.state_file` in real processes: restarts, crashes, reloads, clusters and bad files.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use crate::common::*;
use rustix::process::{Pid, Resource, Rlimit, prlimit};

const RULES: &str = "flags: {trial: {default: off}}\nlimits:\n\
    - {name: fixed, domain: d, rate: 100r/mo, descriptors: [{key: fixed}]}\n\
    - {name: sliding, domain: d, rate: 100r/d, bucket: 6h, descriptors: [{key: sliding}]}\n\
    - {name: bucket, domain: d, rate: 1r/h, burst: 100, descriptors: [{key: bucket}]}\n";

fn config(disk: &Scratch, interval: &str) -> String {
    let path = disk.0.join("state");
    format!(
        "storage: {{table_bytes: 2m, state_file: {path:?}, state_interval: {interval}}}\n{RULES}"
    )
}

/// Charges one client under each algorithm and returns what remains.
fn hit(member: &Member, hits: u32) -> [u32; 3] {
    let answer = member.hit(&format!("d*{hits} fixed=x sliding=x bucket=x"));
    std::array::from_fn(|at| answer.statuses[at].limit_remaining)
}

fn stop(mut member: Member) {
    member.shut_down();
}

fn metric(member: &Member, series: &str) -> f64 {
    member.metric(&format!("gabion_state_file_{series}"))
}

fn wait_for_save(member: &Member) {
    let now_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() as f64;
    wait_for("a save", || {
        metric(member, "saved_timestamp_seconds") > now_s
    });
}

#[test]
fn restarts_keep_every_hit_and_count_none_twice() {
    let disk = Scratch::new();
    for remaining in [97, 94, 91, 88] {
        let member = Member::start(&config(&disk, "1h"));
        assert_eq!(hit(&member, 3), [remaining; 3]);
        assert_eq!((member.gossip, member.get("/readyz").0), (None, 200));
        stop(member);
    }
    let mode = fs::metadata(disk.0.join("state"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600, "it holds the key secret");
}

#[test]
fn sigkill_keeps_the_last_interval_and_an_idle_member_does_not_write() {
    let disk = Scratch::new();
    let member = Member::start(&config(&disk, "100ms"));
    hit(&member, 60);
    wait_for_save(&member);
    until("a second without writes", || {
        let saves = metric(&member, "saves_total");
        wait_for_save(&member);
        (metric(&member, "saves_total") == saves).then_some(())
    });
    drop(member);
    assert_eq!(hit(&Member::start(&config(&disk, "1h")), 1), [39; 3]);
}

#[test]
fn resets_and_flags_survive() {
    let disk = Scratch::new();
    let member = Member::start(&config(&disk, "1h"));
    hit(&member, 60);
    assert!(
        !member
            .post("/reset?limiter=fixed")
            .to_string()
            .contains("cluster")
    );
    member.post("/flags/trial?value=on");
    let flag = member.get("/flags/trial");
    hit(&member, 5);
    stop(member);
    let member = Member::start(&config(&disk, "1h"));
    assert_eq!(hit(&member, 1), [94, 34, 34]);
    assert_eq!(member.get("/flags/trial"), flag);
}

#[test]
fn reloads_keep_restored_counts_in_the_file() {
    let disk = Scratch::new();
    let config = config(&disk, "1h");
    for round in 0..3 {
        let member = Member::start(&config);
        for (size, remaining) in [("3m", 90), ("1m", 80)] {
            assert_eq!(hit(&member, 10), [remaining - 20 * round; 3]);
            let resized = config.replace("bytes: 2m", &format!("bytes: {size}"));
            member.reload(&format!("{PORTS}{resized}"));
        }
        stop(member);
    }
}

#[test]
fn a_cluster_restarts_from_separate_files_or_from_one() {
    let disks = [Scratch::new(), Scratch::new(), Scratch::new()];
    for pair in [[&disks[0], &disks[1]], [&disks[2], &disks[2]]] {
        for _ in 0..2 {
            let members = pair.map(|disk| Member::start_gossiping(&config(disk, "100ms")));
            introduce(&[&members[0], &members[1]]);
            hit(&members[0], 10);
            hit(&members[1], 20);
            members.into_iter().for_each(stop);
        }
        let survivor = Member::start_gossiping(&config(pair[1], "1h"));
        assert_eq!(hit(&survivor, 1), [39; 3]);
    }
}

#[test]
fn a_bad_file_is_reported_and_kept_and_counts_are_saved_beside_it() {
    let source = Scratch::new();
    let member = Member::start_gossiping(&config(&source, "1h"));
    hit(&member, 50);
    stop(member);
    let good = fs::read(source.0.join("state")).unwrap();
    for (bytes, cause, reason) in [
        (&good[..good.len() - 1], "corrupt", "truncated or corrupt"),
        (
            b"some other file",
            "foreign",
            "foreign: not a Gabion state file",
        ),
        (b"gabionst\x02\0\0\0", "newer", "from a newer release"),
    ] {
        let disk = Scratch::new();
        let path = disk.0.join("state");
        fs::write(&path, bytes).unwrap();
        let member = Member::start(&config(&disk, "1h"));
        assert_eq!(hit(&member, 1), [99; 3]);
        member.log_line(&format!(
            "state file {} cannot be loaded: it is {reason}",
            path.display()
        ));
        assert_eq!(metric(&member, &format!("errors_total cause={cause}")), 1.0);
        assert_eq!(metric(&member, "failing"), 1.0);
        stop(member);
        assert_eq!(fs::read(&path).unwrap(), bytes);

        let member = Member::start(&config(&disk, "1h"));
        fs::remove_file(&path).unwrap();
        wait_for("recovery", || metric(&member, "failing") == 0.0);
        stop(member);
        assert!(!disk.0.join("state.recovery").exists());
        assert_eq!(hit(&Member::start(&config(&disk, "1h")), 1), [98; 3]);
    }
}

/// A file size limit makes a write fail halfway, as a full disk does, and needs no privileges.
#[tokio::test(flavor = "multi_thread")]
async fn a_failed_save_is_reported_keeps_the_file_and_is_retried() {
    let disk = Scratch::new();
    let member = Member::start(&config(&disk, "100ms"));
    let limit = |current| {
        let limit = Rlimit {
            current,
            maximum: None,
        };
        prlimit(Some(Pid::from_child(&member.child)), Resource::Fsize, limit).unwrap();
    };
    limit(Some(8_192));
    hit(&member, 1);
    wait_for_save(&member);
    for batch in 0..64 {
        let keys = (0..10).map(|n| descriptor(&[("fixed", &format!("{batch}.{n}"))]));
        member.evaluate(request("d", keys.collect())).await;
    }
    member.log_line("state cannot be saved: File too large");
    assert!(metric(&member, "errors_total cause=write") > 0.0);
    assert_eq!(metric(&member, "failing"), 1.0);
    assert_eq!(hit(&member, 10), [89; 3]);

    let copy = Scratch::new();
    fs::copy(disk.0.join("state"), copy.0.join("state")).unwrap();
    assert_eq!(hit(&Member::start(&config(&copy, "1h")), 1), [98; 3]);

    limit(None);
    wait_for_save(&member);
    member.log_line("saving works again");
    drop(member);
    assert_eq!(hit(&Member::start(&config(&disk, "1h")), 1), [88; 3]);
}

#[test]
fn the_file_does_not_undo_the_reset_of_one_key() {
    let disk = Scratch::new();
    let member = Member::start(&config(&disk, "1h"));
    hit(&member, 30);
    stop(member);
    let member = Member::start(&config(&disk, "100ms"));
    hit(&member, 30);
    member.post("/reset?limiter=fixed&domain=d&entry=fixed%3Dx");
    member.post("/reset?limiter=bucket&domain=d&entry=bucket%3Dx");
    assert_eq!(hit(&member, 1), [99, 39, 99]);
    wait_for_save(&member);
    assert_eq!(hit(&member, 1), [98, 38, 98]);
    stop(member);
    assert_eq!(hit(&Member::start(&config(&disk, "1h")), 1), [97, 37, 97]);
}

#[test]
fn check_and_explain_leave_the_disk_alone() {
    let disk = Scratch::new();
    let file = disk.file("gabiond.yaml", &(PORTS.to_owned() + &config(&disk, "1s")));
    let file = text(&file);
    stdout(&["check", file]);
    stdout(&["explain", "--config", file, "d", "fixed=x"]);
    assert_eq!(fs::read_dir(&disk.0).unwrap().count(), 1);
}

#[test]
fn turning_gossip_on_moves_a_file_without_quotas_aside_and_says_why() {
    let disk = Scratch::new();
    stop(Member::start(&config(&disk, "1h")));
    let old = fs::read(disk.0.join("state")).unwrap();
    let member = Member::start_gossiping(&config(&disk, "100ms"));
    member.log_line("changes when gossip is turned on");
    hit(&member, 5);
    wait_for_save(&member);
    assert_eq!(metric(&member, "errors_total cause=foreign"), 1.0);
    assert_eq!(metric(&member, "failing"), 0.0);
    stop(member);
    assert_eq!(fs::read(disk.0.join("state.old1")).unwrap(), old);
    assert_eq!(
        hit(&Member::start_gossiping(&config(&disk, "1h")), 1),
        [94; 3]
    );
}

#[test]
fn a_directory_is_reported_by_check_and_in_the_log() {
    let disk = Scratch::new();
    fs::create_dir(disk.0.join("state")).unwrap();
    let notes = check(&config(&disk, "1s")).unwrap();
    notes.assert_contains("is not a regular file");
    Member::start(&config(&disk, "1s")).log_line("Nothing is saved until");
}

/// Waits until the node holds a cell for each of the three rules.
fn wait_for_cells(member: &Member) {
    until("three cells", || {
        let gossip = &member.snapshot()["gossip"];
        let cells = gossip["node_counters"]["cells"].as_u64();
        (cells >= Some(3)).then_some(())
    });
}

#[test]
fn without_a_file_a_reload_between_two_rollouts_keeps_the_counts() {
    let config = format!("storage: {{table_bytes: 2m, state_file: off}}\n{RULES}");
    let replace = |old: Member| {
        let new = Member::start_gossiping(&config);
        introduce(&[&old, &new]);
        wait_for_cells(&new);
        stop(old);
        new
    };
    let first = Member::start_gossiping(&config);
    hit(&first, 60);
    let second = replace(first);
    second.reload(&second.config().replace("bytes: 2m", "bytes: 3m"));
    let third = replace(second);
    assert_eq!(hit(&third, 1), [39; 3]);

    until("no peer is up", || {
        let peers = &third.snapshot()["gossip"]["peers"];
        peers
            .as_array()?
            .iter()
            .all(|peer| peer["up"] == false)
            .then_some(())
    });
    third.post("/reset?limiter=fixed&domain=d&entry=fixed%3Dx");
    assert_eq!(hit(&third, 1), [99, 38, 38]);
    wait_for_cells(&third);
    assert_eq!(hit(&third, 1), [98, 37, 37]);
}

// spec: ret-1, ret-3, ret-4
#[test]
fn removed_rules_go_on_from_their_counts_also_after_restarts() {
    let disk = Scratch::new();
    let other = "limits: [{name: o, domain: o, rate: 1r/s, descriptors: [{key: o}]}]\n";
    let with = config(&disk, "1h");
    let without = with.replace(RULES, other);
    let mut member = Member::start(&with);
    assert_eq!(hit(&member, 10), [90; 3]);
    for (restarts, remaining) in [(0, 80), (1, 70), (2, 60)] {
        member.reload(&format!("{PORTS}{without}"));
        hit(&member, 1); // no rule counts it
        for _ in 0..restarts {
            stop(member);
            member = Member::start(&without);
        }
        member.reload(&format!("{PORTS}{with}"));
        assert_eq!(hit(&member, 10), [remaining; 3], "{restarts} restarts");
    }
    stop(member);
    stop(Member::start(&without));
    assert_eq!(hit(&Member::start(&with), 10), [50; 3]);
}

// spec: ret-1
#[test]
fn removed_rules_keep_their_counts_without_a_state_file() {
    for gossip in ["", GOSSIP] {
        let off = [("GABION_STORAGE_STATE_FILE", "off")];
        let member = Member::start_with(&format!("{PORTS}{gossip}{RULES}"), &off);
        hit(&member, 10);
        for rules in [
            "limits: []",
            "storage: {table_bytes: 2m}\nlimits: []",
            RULES,
        ] {
            member.reload(&format!("{PORTS}{gossip}{rules}"));
        }
        assert_eq!(hit(&member, 10), [80; 3]);
    }
}
