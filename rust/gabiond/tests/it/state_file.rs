//! `storage.state_file` in real processes: restarts, crashes, reloads, clusters and bad files.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use crate::common::{introduce, until, Member, Scratch, PORTS};
use gabion_server::protocol::{descriptor, request};
use rustix::process::{prlimit, Pid, Resource, Rlimit};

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
async fn hit(member: &Member, hits: u32) -> [u32; 3] {
    let descriptors = ["fixed", "sliding", "bucket"].map(|key| descriptor(&[(key, "x")]));
    let mut request = request("d", descriptors.into());
    request.hits_addend = hits;
    let statuses = member.ask(request).await.statuses;
    std::array::from_fn(|at| statuses[at].limit_remaining)
}

fn stop(mut member: Member) {
    member.terminate();
    assert!(member.wait().success());
}

fn metric(member: &Member, series: &str) -> u64 {
    let (page, name) = (
        member.get("/metrics").1,
        format!("gabion_state_file_{series} "),
    );
    page.lines()
        .find_map(|line| line.strip_prefix(&name))
        .unwrap()
        .parse()
        .unwrap()
}

fn wait_for_save(member: &Member) {
    let now_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    until("a save", || {
        (metric(member, "saved_timestamp_seconds") > now_s).then_some(())
    });
}

fn post(member: &Member, path: &str) -> String {
    let (status, _, body) = member.send("POST", path, "Content-Length: 0\r\n");
    assert_eq!(status, 200, "{body}");
    body
}

#[tokio::test(flavor = "multi_thread")]
async fn restarts_keep_every_hit_and_count_none_twice() {
    let disk = Scratch::new();
    for remaining in [97, 94, 91, 88] {
        let member = Member::start(&config(&disk, "1h"));
        assert_eq!(hit(&member, 3).await, [remaining; 3]);
        assert_eq!((member.gossip, member.get("/readyz").0), (None, 200));
        stop(member);
    }
    let mode = fs::metadata(disk.0.join("state"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600, "it holds the key secret");
}

#[tokio::test(flavor = "multi_thread")]
async fn sigkill_keeps_the_last_interval_and_an_idle_member_does_not_write() {
    let disk = Scratch::new();
    let member = Member::start(&config(&disk, "100ms"));
    hit(&member, 60).await;
    wait_for_save(&member);
    until("a second without writes", || {
        let saves = metric(&member, "saves_total");
        wait_for_save(&member);
        (metric(&member, "saves_total") == saves).then_some(())
    });
    drop(member);
    assert_eq!(hit(&Member::start(&config(&disk, "1h")), 1).await, [39; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn resets_and_flags_survive() {
    let disk = Scratch::new();
    let member = Member::start(&config(&disk, "1h"));
    hit(&member, 60).await;
    assert!(!post(&member, "/reset?limiter=fixed").contains("cluster"));
    post(&member, "/flags/trial?value=on");
    let flag = member.get("/flags/trial");
    hit(&member, 5).await;
    stop(member);
    let member = Member::start(&config(&disk, "1h"));
    assert_eq!(hit(&member, 1).await, [94, 34, 34]);
    assert_eq!(member.get("/flags/trial"), flag);
}

#[tokio::test(flavor = "multi_thread")]
async fn reloads_keep_restored_counts_in_the_file() {
    let disk = Scratch::new();
    let config = config(&disk, "1h");
    for round in 0..3 {
        let member = Member::start(&config);
        for (size, remaining) in [("3m", 90), ("1m", 80)] {
            assert_eq!(hit(&member, 10).await, [remaining - 20 * round; 3]);
            let resized = config.replace("bytes: 2m", &format!("bytes: {size}"));
            member
                .scratch
                .file("gabiond.yaml", &format!("{PORTS}{resized}"));
            post(&member, "/reload");
        }
        stop(member);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_restarts_from_separate_files_or_from_one() {
    let disks = [Scratch::new(), Scratch::new(), Scratch::new()];
    for pair in [[&disks[0], &disks[1]], [&disks[2], &disks[2]]] {
        for _ in 0..2 {
            let members = pair.map(|disk| Member::start_gossiping(&config(disk, "100ms")));
            introduce(&[&members[0], &members[1]]);
            hit(&members[0], 10).await;
            hit(&members[1], 20).await;
            members.into_iter().for_each(stop);
        }
        let survivor = Member::start_gossiping(&config(pair[1], "1h"));
        assert_eq!(hit(&survivor, 1).await, [39; 3]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_file_is_reported_and_kept_and_counts_are_saved_beside_it() {
    let source = Scratch::new();
    let member = Member::start_gossiping(&config(&source, "1h"));
    hit(&member, 50).await;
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
        assert_eq!(hit(&member, 1).await, [99; 3]);
        member.log_line(&format!(
            "state file {} cannot be loaded: it is {reason}",
            path.display()
        ));
        assert_eq!(
            metric(&member, &format!("errors_total{{cause=\"{cause}\"}}")),
            1
        );
        assert_eq!(metric(&member, "failing"), 1);
        stop(member);
        assert_eq!(fs::read(&path).unwrap(), bytes);

        let member = Member::start(&config(&disk, "1h"));
        fs::remove_file(&path).unwrap();
        until("recovery", || {
            (metric(&member, "failing") == 0).then_some(())
        });
        stop(member);
        assert!(!disk.0.join("state.recovery").exists());
        assert_eq!(hit(&Member::start(&config(&disk, "1h")), 1).await, [98; 3]);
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
    hit(&member, 1).await;
    wait_for_save(&member);
    for batch in 0..64 {
        let keys = (0..10).map(|n| descriptor(&[("fixed", &format!("{batch}.{n}"))]));
        member.ask(request("d", keys.collect())).await;
    }
    member.log_line("state cannot be saved: File too large");
    assert!(metric(&member, "errors_total{cause=\"write\"}") > 0);
    assert_eq!(metric(&member, "failing"), 1);
    assert_eq!(hit(&member, 10).await, [89; 3]);

    let copy = Scratch::new();
    fs::copy(disk.0.join("state"), copy.0.join("state")).unwrap();
    assert_eq!(hit(&Member::start(&config(&copy, "1h")), 1).await, [98; 3]);

    limit(None);
    wait_for_save(&member);
    member.log_line("saving works again");
    drop(member);
    assert_eq!(hit(&Member::start(&config(&disk, "1h")), 1).await, [88; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_file_does_not_undo_the_reset_of_one_key() {
    let disk = Scratch::new();
    let member = Member::start(&config(&disk, "1h"));
    hit(&member, 30).await;
    stop(member);
    let member = Member::start(&config(&disk, "100ms"));
    hit(&member, 30).await;
    post(&member, "/reset?limiter=fixed&domain=d&entry=fixed%3Dx");
    post(&member, "/reset?limiter=bucket&domain=d&entry=bucket%3Dx");
    assert_eq!(hit(&member, 1).await, [99, 39, 99]);
    wait_for_save(&member);
    assert_eq!(hit(&member, 1).await, [98, 38, 98]);
    stop(member);
    assert_eq!(
        hit(&Member::start(&config(&disk, "1h")), 1).await,
        [97, 37, 97]
    );
}

#[test]
fn check_and_explain_leave_the_disk_alone() {
    let disk = Scratch::new();
    let file = disk.file("gabiond.yaml", &config(&disk, "1s"));
    let file = crate::common::text(&file);
    crate::common::ended_with(&crate::common::run(&["check", file]), 0);
    crate::common::ended_with(
        &crate::common::run(&["explain", "--config", file, "d", "fixed=x"]),
        0,
    );
    assert_eq!(fs::read_dir(&disk.0).unwrap().count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn turning_gossip_on_moves_the_file_aside_and_says_why() {
    let disk = Scratch::new();
    stop(Member::start(&config(&disk, "1h")));
    let old = fs::read(disk.0.join("state")).unwrap();
    let member = Member::start_gossiping(&config(&disk, "100ms"));
    member.log_line("changes when gossip is turned on");
    hit(&member, 5).await;
    wait_for_save(&member);
    assert_eq!(metric(&member, "errors_total{cause=\"foreign\"}"), 1);
    assert_eq!(metric(&member, "failing"), 0);
    stop(member);
    assert_eq!(fs::read(disk.0.join("state.old1")).unwrap(), old);
    assert_eq!(
        hit(&Member::start_gossiping(&config(&disk, "1h")), 1).await,
        [94; 3]
    );
}

#[test]
fn a_directory_is_reported_by_check_and_in_the_log() {
    let disk = Scratch::new();
    fs::create_dir(disk.0.join("state")).unwrap();
    let file = disk.file("gabiond.yaml", &config(&disk, "1s"));
    let notes = crate::common::run(&["check", crate::common::text(&file)]).stdout;
    assert!(String::from_utf8_lossy(&notes).contains("is not a regular file"));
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

#[tokio::test(flavor = "multi_thread")]
async fn without_a_file_a_reload_between_two_rollouts_keeps_the_counts() {
    let config = format!("storage: {{table_bytes: 2m}}\n{RULES}");
    let replace = |old: Member| {
        let new = Member::start_gossiping(&config);
        introduce(&[&old, &new]);
        wait_for_cells(&new);
        stop(old);
        new
    };
    let first = Member::start_gossiping(&config);
    hit(&first, 60).await;
    let second = replace(first);
    let text = fs::read_to_string(second.scratch.0.join("gabiond.yaml")).unwrap();
    second
        .scratch
        .file("gabiond.yaml", &text.replace("bytes: 2m", "bytes: 3m"));
    post(&second, "/reload");
    let third = replace(second);
    assert_eq!(hit(&third, 1).await, [39; 3]);

    until("no peer is up", || {
        let peers = &third.snapshot()["gossip"]["peers"];
        peers
            .as_array()?
            .iter()
            .all(|peer| peer["up"] == false)
            .then_some(())
    });
    post(&third, "/reset?limiter=fixed&domain=d&entry=fixed%3Dx");
    assert_eq!(hit(&third, 1).await, [99, 38, 38]);
    wait_for_cells(&third);
    assert_eq!(hit(&third, 1).await, [98, 37, 37]);
}
