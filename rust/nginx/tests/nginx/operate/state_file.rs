//! `gabion_state_file`: restarts, crashes, reloads, leader changes, binary upgrades and bad files.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::process::Command;

use crate::common::server::{Folder, Nginx, signal_to, wait_for};
use crate::operate::upgrade::{end, upgrade};

const GOSSIP: &str = "gabion_gossip_bind 127.0.0.1:0;";

fn site(disk: &Folder, interval: &str) -> String {
    format!(
        "gabion_limit_zone zone=z:1m; gabion_limit_zone zone=other:256k;
         gabion_state_file {}/state; gabion_state_interval {interval};
         gabion_limit_rule window $arg_k rate=100r/mo;
         gabion_limit_rule bucket $arg_k rate=1r/h burst=100 zone=other;
         server {{ listen 127.0.0.1:PORT; root DIR/html; access_log off;
             error_log DIR/error.log warn;
             location = /state {{ gabion_status; }}
             location = /metrics {{ gabion_status prometheus; }}
             location /window {{ gabion_limit window; try_files /x.txt =404; }}
             location /bucket {{ gabion_limit bucket; try_files /x.txt =404; }} }}",
        disk.0.display()
    )
}

/// Charges one hit under each algorithm and returns what remains.
fn hit(nginx: &Nginx) -> [u64; 2] {
    ["/window?k=x", "/bucket?k=x"].map(|path| nginx.get(path).number("X-RateLimit-Remaining"))
}

fn quit(nginx: Nginx) {
    signal_to(nginx.master_pid(), "QUIT");
    wait_for("the master's exit", || {
        !nginx.folder.0.join("nginx.pid").exists()
    });
}

pub(crate) fn metric(nginx: &Nginx, series: &str) -> u64 {
    let page = nginx.get("/metrics").body;
    let name = format!("gabion_state_file_{series} ");
    let value = page.lines().find_map(|line| line.strip_prefix(&name));
    value.expect("the series").parse().expect("a number")
}

fn wait_for_save(nginx: &Nginx) {
    let now_s = std::time::UNIX_EPOCH
        .elapsed()
        .expect("after 1970")
        .as_secs();
    wait_for("a save", || {
        metric(nginx, "saved_timestamp_seconds") > now_s
    });
}

#[test]
fn the_first_request_after_a_restart_sees_every_earlier_hit() {
    for gossip in ["", GOSSIP] {
        let disk = Folder::new();
        for remaining in [99, 98, 97] {
            let nginx = Nginx::start("2", &(site(&disk, "1h") + gossip));
            assert_eq!(hit(&nginx), [remaining; 2]);
            quit(nginx);
        }
    }
}

#[test]
fn reloads_leader_changes_and_sigkill_keep_saved_counts() {
    let disk = Folder::new();
    let site = site(&disk, "100ms");
    for left in [100, 96] {
        let nginx = Nginx::start("2", &site);
        assert_eq!(hit(&nginx), [left - 1; 2]);
        nginx.reload(&site);
        assert_eq!(hit(&nginx), [left - 2; 2]);
        nginx.reload(&site.replace("z:1m", "z:2m").replace("256k", "1m"));
        assert_eq!(hit(&nginx), [left - 3; 2]);
        let killed = nginx.workers();
        killed.iter().for_each(|pid| signal_to(*pid, "KILL"));
        wait_for("new workers", || {
            nginx
                .workers()
                .iter()
                .filter(|pid| !killed.contains(pid))
                .count()
                == 2
        });
        assert_eq!(hit(&nginx), [left - 4; 2]);
        wait_for_save(&nginx);
        for pid in [vec![nginx.master_pid()], nginx.workers()].concat() {
            signal_to(pid, "KILL");
        }
    }
    assert_eq!(hit(&Nginx::start("1", &site)), [91; 2]);
}

#[test]
fn a_request_that_ends_during_a_graceful_shutdown_is_saved() {
    let disk = Folder::new();
    let nginx = Nginx::start("1", &site(&disk, "1h"));
    wait_for("the first save", || metric(&nginx, "saves_total") == 1);
    hit(&nginx);
    let mut slow = nginx.slow_client("/window?k=x");
    signal_to(nginx.master_pid(), "QUIT");
    nginx.log_line("gracefully shutting down");
    slow.send_raw("Connection: close\r\n\r\n").expect("sent");
    assert_eq!(slow.receive().expect("a response").status, 200);
    drop(slow);
    quit(nginx);
    assert_eq!(hit(&Nginx::start("1", &site(&disk, "1h"))), [97, 98]);
}

#[test]
fn a_binary_upgrade_without_gossip_takes_over_unsaved_counts() {
    let disk = Folder::new();
    let nginx = Nginx::start("daemon", &site(&disk, "1h"));
    wait_for("the first save", || metric(&nginx, "saves_total") == 1);
    assert_eq!(hit(&nginx), [99; 2]);
    let new_master = upgrade(&nginx, |_| {
        wait_for("the old instance's counts", || {
            nginx.log().matches("state: loaded").count() == 2
        });
    });
    let remaining = hit(&nginx);
    end(&nginx, new_master);
    assert_eq!(remaining, [98; 2]);
    assert_eq!(hit(&Nginx::start("1", &site(&disk, "1h"))), [97; 2]);
}

#[test]
fn a_bad_file_is_reported_and_kept_and_counts_are_saved_beside_it() {
    let source = Folder::new();
    let nginx = Nginx::start("1", &(site(&source, "1h") + GOSSIP));
    hit(&nginx);
    quit(nginx);
    let good = fs::read(source.0.join("state")).expect("the state file");
    for (bytes, cause, reason) in [
        (&good[..good.len() - 1], "corrupt", "truncated or corrupt"),
        (
            b"some other file",
            "foreign",
            "foreign: not a Gabion state file",
        ),
        (b"gabionst\x02\0\0\0", "newer", "from a newer release"),
    ] {
        let disk = Folder::new();
        let path = disk.0.join("state");
        fs::write(&path, bytes).expect("written");
        for remaining in [99, 98] {
            let nginx = Nginx::start("1", &site(&disk, "1h"));
            assert_eq!(hit(&nginx), [remaining; 2]);
            let line = format!(
                "state file {} cannot be loaded: it is {reason}",
                path.display()
            );
            assert!(nginx.log().contains(&line));
            assert_eq!(
                metric(&nginx, &format!("errors_total{{cause=\"{cause}\"}}")),
                1
            );
            assert_eq!(metric(&nginx, "failing"), 1);
            quit(nginx);
        }
        assert_eq!(fs::read(&path).expect("it is kept"), bytes);
    }
}

/// A file size limit makes a write fail halfway, as a full disk does, and needs no privileges.
#[test]
fn a_failed_save_is_reported_and_keeps_the_file() {
    let disk = Folder::new();
    let nginx = Nginx::start("1", &site(&disk, "100ms"));
    hit(&nginx);
    wait_for_save(&nginx);
    let worker = format!("--pid={}", nginx.workers()[0]);
    let limited = Command::new("prlimit")
        .args([&worker, "--fsize=8192"])
        .status();
    assert!(limited.expect("prlimit runs").success());
    for key in 0..600 {
        assert_eq!(nginx.get(&format!("/window?k={key}")).status, 200);
    }
    wait_for("the log line", || {
        nginx
            .log()
            .contains("state cannot be saved: File too large")
    });
    assert!(metric(&nginx, "errors_total{cause=\"write\"}") > 0);
    assert_eq!(metric(&nginx, "failing"), 1);
    assert_eq!(hit(&nginx), [98; 2]);
    quit(nginx);
    assert_eq!(hit(&Nginx::start("1", &site(&disk, "1h"))), [98; 2]);
}

#[test]
fn turning_gossip_on_keeps_quotas_under_a_key_secret_file() {
    let disk = Folder::new();
    let secret = disk.write("secret", "0123456789abcdef0123456789abcdef");
    let site = site(&disk, "100ms") + &format!("gabion_key_secret_file {};", secret.display());
    let nginx = Nginx::start("1", &site);
    hit(&nginx);
    quit(nginx);
    let nginx = Nginx::start("1", &(site + GOSSIP));
    assert_eq!(hit(&nginx), [98; 2]);
    wait_for_save(&nginx);
    assert_eq!(metric(&nginx, "failing"), 0);
}

#[test]
fn without_a_file_reloads_between_two_rollouts_keep_the_counts() {
    let disk = Folder::new();
    let site = site(&disk, "1h").replace(&format!("{}/state", disk.0.display()), "off") + GOSSIP;
    let wait_for_cells = |nginx: &Nginx, session: u64| {
        wait_for("a cell for each rule", || {
            let gossip = &nginx.state()["gossip"];
            gossip["session"].as_u64() >= Some(session) && gossip["node_counters"]["cells"] == 2
        });
    };
    let replace = |old: Nginx| {
        let peer = format!("gabion_peers {};", old.state()["gossip"]["bound"]);
        let new = Nginx::start("1", &(site.clone() + &peer));
        wait_for_cells(&new, 1);
        quit(old);
        new
    };
    let first = Nginx::start("1", &site);
    hit(&first);
    wait_for_cells(&first, 1);
    let second = replace(first);
    second.reload(&site);
    wait_for_cells(&second, 2);
    second.reload(&site.replace("z:1m", "z:2m"));
    wait_for_cells(&second, 3);
    assert_eq!(hit(&replace(second)), [98; 2]);
}

#[test]
fn a_daemon_without_a_umask_makes_no_directory_that_others_can_write() {
    let disk = Folder::new();
    let http = site(&disk, "100ms").replacen("/state;", "/a/b/state;", 1);
    let _nginx = Nginx::start("daemon", &http);
    wait_for("a save", || disk.0.join("a/b/state").exists());
    for made in ["a", "a/b"] {
        assert_eq!(fs::metadata(disk.0.join(made)).unwrap().mode() & 0o022, 0);
    }
}

#[test]
fn files_of_another_user_leave_the_counts_to_the_recovery_file() {
    let disk = Folder::new();
    let chmod = |name: &str, mode| {
        fs::set_permissions(disk.0.join(name), fs::Permissions::from_mode(mode)).unwrap();
    };
    chmod(".", 0o777);
    for name in ["state", "state.lock"] {
        disk.write(name, "");
        chmod(name, 0);
    }
    // Root can open any file, so a reload hands the workers to nginx's default user.
    let nginx = Nginx::start("1", "server { listen 127.0.0.1:PORT; }");
    nginx.change(&site(&disk, "100ms"));
    let text = fs::read_to_string(nginx.folder.0.join("nginx.conf")).unwrap();
    nginx
        .folder
        .write("nginx.conf", &text.replace("user root;", ""));
    nginx.signal(nginx.master_pid(), "HUP");
    wait_for("a save", || disk.0.join("state.recovery").exists());
    nginx.log_line("Permission denied");
    assert!(!nginx.log().contains("cannot be saved"));
}
