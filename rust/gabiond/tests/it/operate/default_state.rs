//! The state file that gabiond keeps if no setting names one, and changes of the counter secret.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use gabion_testkit::ShiftedClock;

use crate::common::*;

const QUOTA: &str = "limits: [{name: calls, domain: d, rate: 100r/mo, descriptors: [{key: k}]}]\n";

/// A machine, whose configurations and state directory outlast its members.
struct Host(Scratch);

impl Host {
    fn new() -> Host {
        let host = Host(Scratch::new());
        token::plant(&host.state()).unwrap();
        host
    }

    fn state(&self) -> PathBuf {
        let state = self.0.0.join("state");
        let _ = fs::create_dir(&state);
        state
    }

    fn command(&self, words: &[&str], name: &str, config: &str) -> Command {
        let mut command = gabiond();
        command.env("STATE_DIRECTORY", self.0.0.join("state"));
        let file = self.0.file(name, &format!("{PORTS}{config}"));
        command.args(words).arg(file);
        command
    }

    fn start(&self, config: &str) -> Member {
        Member::spawn(self.command(&[], "g.yaml", config), Scratch::new())
    }

    /// The error of a command that must refuse a configuration.
    #[track_caller]
    fn refusal(&self, words: &[&str], config: &str) -> String {
        let output = self.command(words, "g.yaml", config).output();
        ended_with(&output.unwrap(), 1)
    }

    /// The files that gabiond has stored, apart from its admin token.
    fn stored(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.state()).unwrap();
        let mut paths = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
        paths.retain(|path| !path.ends_with("admin-token"));
        paths.sort();
        paths
    }
}

/// Charges hits, and returns what remains.
fn hit(member: &Member, hits: u32) -> u32 {
    member.hit(&format!("d*{hits} k=x")).statuses[0].limit_remaining
}

#[test]
fn a_quota_survives_restarts_and_another_configuration_has_its_own() {
    let host = Host::new();
    for remaining in [90, 80] {
        let mut member = host.start(QUOTA);
        assert_eq!(hit(&member, 10), remaining);
        member.shut_down();
    }
    let other = Member::spawn(host.command(&[], "other.yaml", QUOTA), Scratch::new());
    assert_eq!(hit(&other, 1), 99);
    let off = host.start(&format!("storage: {{state_file: off}}\n{QUOTA}"));
    assert_eq!(hit(&off, 1), 99);
}

#[test]
fn the_first_quota_is_saved_without_waiting_for_the_interval() {
    let host = Host::new();
    let config = format!("storage: {{state_interval: 1h}}\n{QUOTA}");
    let member = host.start(&config);
    hit(&member, 10);
    wait_for("a save", || {
        member.metric("gabion_state_file_saves_total") > 0.0
    });
    drop(member);
    assert_eq!(hit(&host.start(&config), 1), 89);
}

#[test]
fn a_member_with_nothing_worth_keeping_writes_nothing() {
    let host = Host::new();
    host.start(QUOTA).shut_down();
    let mut member = host.start(&QUOTA.replace("r/mo", "r/s"));
    hit(&member, 10);
    member.shut_down();
    assert_eq!(host.stored(), [] as [PathBuf; 0]);
}

#[test]
fn a_short_limit_is_saved_only_at_the_stop_and_a_later_start_deletes_the_expired_file() {
    /// 2040-03-01T00:00:00Z.
    const MARCH_S: u64 = 2_214_172_800;
    let host = Host::new();
    let start_at = |unix_s, name, config: &str| {
        let scratch = Scratch::new();
        let mut command = host.command(&[], name, config);
        command.env_remove(clock_shift().0);
        let clock = ShiftedClock::starting_at(unix_s, &scratch.0).unwrap();
        clock.apply(&mut command);
        Member::spawn(command, scratch)
    };
    let mut lasting = start_at(MARCH_S, "quota.yaml", QUOTA);
    hit(&lasting, 1);
    lasting.shut_down();
    let kept = host.stored();

    let short = "storage: {state_interval: 100ms}\n".to_owned() + &QUOTA.replace("r/mo", "r/2m");
    let mut member = start_at(MARCH_S, "short.yaml", &short);
    hit(&member, 10);
    let saved_s = || member.metric("gabion_state_file_saved_timestamp_seconds");
    let hit_s = saved_s().max(MARCH_S as f64);
    wait_for("a later look at the counts", || saved_s() > hit_s + 1.0);
    assert_eq!(host.stored(), kept);
    member.shut_down();
    let mut member = start_at(MARCH_S + 60, "short.yaml", &short);
    assert_eq!(hit(&member, 1), 89);
    member.shut_down();

    start_at(MARCH_S + 3_600, "third.yaml", QUOTA).shut_down();
    assert_eq!(host.stored(), kept);
}

#[test]
fn a_member_that_cannot_write_serves_and_says_so() {
    let host = Host::new();
    let token_file = host.state().join("admin-token");
    let config = format!("admin_token_file: {token_file:?}\n{QUOTA}");
    let mut command = host.command(&[], "g.yaml", &config);
    // Permissions would not stop root.
    command.env("STATE_DIRECTORY", host.0.file("a-file", "").join("state"));
    let member = Member::spawn(command, Scratch::new());
    wait_for("the fault", || {
        member.metric("gabion_state_file_failing") == 1.0
    });
    assert_eq!(hit(&member, 1), 99);
    assert_eq!(
        [member.get("/readyz").0, member.get("/healthz").0],
        [200; 2]
    );
    let console = member.get("/ui/state").1;
    console.assert_contains("the state file cannot be saved");
    let usage = member.json("GET /usage?rule=calls&entry=k=x", 200);
    assert_eq!(usage["missing"][0]["reason"], "no_state");
}

#[test]
fn gossip_is_refused_until_the_generated_secret_is_kept() {
    let host = Host::new();
    let mut member = host.start(QUOTA);
    hit(&member, 10);
    wait_for("a save", || {
        member.metric("gabion_state_file_saves_total") > 0.0
    });
    let joined = format!("{GOSSIP}{QUOTA}");
    host.refusal(&["check"], &joined)
        .assert_contains("gabiond keygen DIR --from-state");
    let (status, _, refusal) = member.send("POST", "/reload", "");
    assert_ne!(status, 200);
    refusal.assert_contains("under another counter secret");
    member.shut_down();
    host.refusal(&[], &joined)
        .assert_contains("under another counter secret");

    let state_file = &host.stored()[0];
    let keys = host.0.0.join("keys");
    let keygen = ["keygen", text(&keys), "--from-state", text(state_file)];
    stdout(&keygen[..2]);
    failure(&keygen).assert_contains("has another secret");
    fs::remove_file(keys.join("counters.secret")).unwrap();
    stdout(&keygen);
    let secret = format!("test, key_secret_file: {:?}", keys.join("counters.secret"));
    assert_eq!(hit(&host.start(&joined.replace("test", &secret)), 1), 89);
}

#[test]
fn a_new_secret_in_a_cluster_is_refused_until_the_file_is_removed() {
    let host = Host::new();
    let joined = format!("{GOSSIP}{QUOTA}");
    let mut member = host.start(&joined);
    hit(&member, 10);
    member.shut_down();
    let renamed = joined.replace("test", "other");
    host.refusal(&[], &renamed)
        .assert_contains("restore the earlier gossip settings");
    host.refusal(&[], QUOTA)
        .assert_contains("remove the state file");

    fs::remove_file(&host.stored()[0]).unwrap();
    let member = host.start(&renamed);
    assert_eq!(hit(&member, 1), 99);
    let usage = member.json("GET /usage?rule=calls&entry=k=x", 200);
    assert_eq!(usage["complete"], false);
}
