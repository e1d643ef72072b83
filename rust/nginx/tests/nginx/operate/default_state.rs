//! The state file that nginx keeps if no directive names one, and changes of the counter secret.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

use gabion_testkit::nginx;
use gabion_testkit::process::Process;

use crate::common::server::{Folder, Nginx, limited, nginx_binary, signal_to, wait_for};
use crate::operate::state_file::metric;
use crate::operate::upgrade::{end, upgrade};

const GOSSIP: &str = "gabion_gossip_bind 127.0.0.1:0;";

fn site(rate: &str, more: &str) -> String {
    let rule = format!("gabion_limit_rule calls $arg_k rate={rate}; {more}");
    limited(&rule, "calls")
}

fn stored(folder: &Folder) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder.0.join("nginx")).into_iter().flatten();
    let mut paths = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
    paths.sort();
    paths
}

/// Stops the master gracefully, and keeps the folder.
fn stop(nginx: &Nginx) {
    signal_to(nginx.master_pid(), "QUIT");
    wait_for("the master's exit", || {
        !nginx.folder.0.join("nginx.pid").exists()
    });
}

/// Starts a master with the folder and the configuration of `nginx`.
fn start_again(nginx: &Nginx) -> Process {
    let launch = nginx::launch(Command::new(nginx_binary()), &nginx.folder.0, 2);
    gabion_testkit::wait::block_on(launch).unwrap()
}

#[test]
fn a_quota_survives_either_kind_of_stop_and_none_is_taken_for_a_crash() {
    let nginx = Nginx::start("2", &site("100r/mo", ""));
    assert_eq!(nginx.left("/?k=x"), 99);
    nginx.reload(&site("100r/mo", ""));
    stop(&nginx);
    for remaining in [98, 97] {
        let mut master = start_again(&nginx);
        assert_eq!(nginx.left("/?k=x"), remaining);
        master.terminate();
        master.wait();
    }
    assert!(!nginx.log().contains("state_not_closed"));
}

#[test]
fn a_killed_worker_is_no_crash_but_a_killed_nginx_is() {
    let nginx = Nginx::start("2", &site("100r/mo", ""));
    nginx.left("/?k=x");
    wait_for("a save", || metric(&nginx, "saves_total") > 0);
    let killed = nginx.workers();
    killed.iter().for_each(|pid| signal_to(*pid, "KILL"));
    wait_for("the next leader's save", || {
        let workers = nginx.workers();
        let are_new = workers.len() == 2 && workers.iter().all(|pid| !killed.contains(pid));
        are_new && metric(&nginx, "saves_total") > 1
    });
    assert!(!nginx.log().contains("state_not_closed"));

    for pid in [vec![nginx.master_pid()], nginx.workers()].concat() {
        signal_to(pid, "KILL");
    }
    fs::remove_file(nginx.folder.0.join("nginx.pid")).unwrap();
    let _master = start_again(&nginx);
    nginx.log_line("state_not_closed");
}

#[test]
fn limits_of_a_second_write_nothing() {
    let nginx = Nginx::start("2", &site("100r/s", ""));
    nginx.left("/?k=x");
    stop(&nginx);
    assert_eq!(stored(&nginx.folder), [] as [PathBuf; 0]);
}

#[test]
fn workers_of_another_user_can_save() {
    let nginx = Nginx::start("1", &site("100r/mo", ""));
    fs::set_permissions(&nginx.folder.0, fs::Permissions::from_mode(0o755)).unwrap();
    nginx.left("/?k=x");
    wait_for("a save", || metric(&nginx, "saves_total") > 0);
    // Under root, this hands the workers to nginx's default user.
    let text = fs::read_to_string(nginx.folder.0.join("nginx.conf")).unwrap();
    let text = text.replace("user root;", "");
    nginx.folder.write("nginx.conf", &text);
    let old = nginx.workers();
    nginx.signal(nginx.master_pid(), "HUP");
    wait_for("the new worker", || {
        nginx.workers().iter().all(|pid| !old.contains(pid))
    });
    let saves = metric(&nginx, "saves_total");
    assert_eq!(nginx.left("/?k=x"), 98);
    nginx.signal(nginx.master_pid(), "HUP");
    wait_for("its save", || metric(&nginx, "saves_total") > saves);
    assert_eq!(metric(&nginx, "failing"), 0);
}

#[test]
fn a_binary_upgrade_keeps_counts_that_were_not_worth_a_file_so_far() {
    // A token bucket has no window that could end during the test.
    let nginx = Nginx::start("daemon", &site("1r/m burst=2", ""));
    assert_eq!(nginx.statuses("/?k=x", 3), [200, 200, 429]);
    assert_eq!(stored(&nginx.folder), [] as [PathBuf; 0]);
    let new_master = upgrade(&nginx, |_| nginx.log_line("state_loaded"));
    let status = nginx.get("/?k=x").status;
    end(&nginx, new_master);
    assert_eq!(status, 429);
    assert!(!nginx.log().contains("state_load_failed"));
}

#[test]
fn a_new_secret_is_refused_by_a_test_and_a_reload_but_a_start_serves_and_keeps_the_file() {
    let nginx = Nginx::start("2", &site("100r/mo", ""));
    nginx.left("/?k=x");
    wait_for("a save", || metric(&nginx, "saves_total") > 0);
    nginx.change(&site("100r/mo", GOSSIP));
    let test = || {
        let mut command = Command::new(nginx_binary());
        command.env("STATE_DIRECTORY", &nginx.folder.0);
        command.args(["-t", "-e", "stderr", "-c"]);
        command.arg(nginx.folder.0.join("nginx.conf"));
        command.arg("-p").arg(&nginx.folder.0).output().unwrap()
    };
    let refusal = test();
    assert!(!refusal.status.success());
    assert!(String::from_utf8_lossy(&refusal.stderr).contains("keygen DIR --from-state"));
    nginx.signal(nginx.master_pid(), "HUP");
    nginx.log_line("config_rejected");
    assert_eq!(nginx.left("/?k=x"), 98);
    stop(&nginx);

    let state_file = &stored(&nginx.folder)[0];
    let saved = fs::read(state_file).unwrap();
    let mut master = start_again(&nginx);
    assert_eq!(nginx.left("/?k=x"), 99);
    assert_eq!(metric(&nginx, "failing"), 1);
    nginx.log_line("The file is kept, and requests are counted from zero");
    wait_for("a save", || metric(&nginx, "saves_total") > 0);
    assert!(test().status.success(), "nothing more can be lost");
    master.terminate();
    master.wait();
    assert_eq!(fs::read(state_file).unwrap(), saved);

    nginx.change(&site("100r/mo", ""));
    let _master = start_again(&nginx);
    assert_eq!(nginx.left("/?k=x"), 97);
}

#[test]
fn without_a_state_file_a_reload_still_keeps_the_quotas_from_a_new_secret() {
    let off = "gabion_state_file off;";
    let nginx = Nginx::start("1", &site("100r/mo", off));
    nginx.left("/?k=x");
    nginx.change(&site("100r/mo", &format!("{off}{GOSSIP}")));
    nginx.signal(nginx.master_pid(), "HUP");
    nginx.log_line("would start every quota again");
    assert_eq!(nginx.left("/?k=x"), 98);
}
