//! Counts outlive Envoy's process.

use std::process::Command;

use gabion_testkit::envoy_config::ANY_PORT;
use gabion_testkit::member::free_udp_ports;
use gabion_testkit::wait::{block_on, wait_for};
use gabion_testkit::{AssertText, Scratch, envoy, port};

use crate::module::cluster::joining;
use crate::module::in_flight::Held;
use crate::module::proxy::{Backend, Proxy, allowing, per_user, plain_listener};

/// Only an exit or a successor makes it save.
fn with_state_file(dir: &Scratch) -> String {
    format!(
        "storage: {{state_file: {}/state, state_interval: 1h}}\n",
        dir.0.display()
    )
}

#[test]
fn a_state_file_keeps_counts_over_a_restart() {
    let backend = Backend::start();
    let dir = Scratch::new();
    for remaining in [[9, 8], [7, 6], [5, 4]] {
        let mut proxy = backend.plain(&(with_state_file(&dir) + &allowing(10)));
        assert_eq!([0; 2].map(|_| proxy.remaining("ann")), remaining);
        proxy.envoy.process.terminate();
        assert!(proxy.envoy.process.wait().success());
    }
}

#[test]
fn a_request_that_a_stop_cuts_off_pays_its_estimate() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let rule = per_user("rate: 10r/d, burst: 1000, reserve: true");
    let yaml = format!("estimate: 300\n{}{rule}", with_state_file(&dir));
    let mut held = Held::start(&yaml);
    let _running = [held.open(), held.open()];
    held.0.envoy.process.terminate();
    assert!(held.0.envoy.process.wait().success());
    assert_eq!(backend.plain(&yaml).remaining("ann"), 1000 - 3 * 300);
}

/// Envoy as a machine starts it each time: with the same bootstrap file and state directory.
fn command_on(host: &Scratch, backend: &Backend, yaml: &str) -> Command {
    let bootstrap = backend.behind(&[plain_listener(ANY_PORT, yaml)]);
    let bootstrap = host.file("envoy.yaml", &bootstrap.to_string());
    let mut command = envoy::command(&envoy::find().unwrap(), &bootstrap);
    command.env("STATE_DIRECTORY", host.0.join("state"));
    command.args(["--disable-hot-restart", "--concurrency", "1"]);
    command
}

/// Starts Envoy, charges a hit and stops Envoy. Returns what remained, and the log.
fn run_once(command: Command) -> (u64, String) {
    let dir = Scratch::new();
    let envoy = block_on(envoy::launch(command, &dir.0)).unwrap();
    let mut proxy = Proxy { envoy, dir };
    let remaining = proxy.remaining("ann");
    proxy.envoy.process.terminate();
    assert!(proxy.envoy.process.wait().success());
    (remaining, proxy.envoy.process.log())
}

#[test]
fn counts_survive_by_default_and_a_start_under_a_new_secret_keeps_them_in_the_file() {
    let backend = Backend::start();
    let host = Scratch::new();
    let alone = allowing(10);
    assert_eq!(run_once(command_on(&host, &backend, &alone)).0, 9);
    assert_eq!(run_once(command_on(&host, &backend, &alone)).0, 8);

    let joined = format!("gossip: {{bind: '127.0.0.1:0'}}\n{alone}");
    let mut validation = command_on(&host, &backend, &joined);
    let refusal = validation.args(["--mode", "validate"]).output().unwrap();
    assert!(!refusal.status.success());
    let refusal = String::from_utf8(refusal.stderr).unwrap();
    refusal.assert_contains("keygen DIR --from-state");
    let (remaining, log) = run_once(command_on(&host, &backend, &joined));
    assert_eq!(remaining, 9);
    log.assert_contains("The file is kept, and requests are counted from zero");

    assert_eq!(run_once(command_on(&host, &backend, &alone)).0, 7);
}

/// Charges three hits, restarts, and returns the new process once the old one has exited.
fn hot_restart(backend: &Backend, settings: &str) -> Proxy {
    let yaml = format!("{settings}{}", allowing(10));
    let mut config = backend.behind(&[plain_listener(port::reserve().unwrap(), &yaml)]);
    // The new process would inherit an admin socket at the same address.
    let mut text = || {
        config["admin"]["address"]["socket_address"]["port_value"] =
            port::reserve().unwrap().port().into();
        config.to_string()
    };
    let mut old = Proxy::start_with(&text(), |c| {
        _ = c.args(["--use-dynamic-base-id", "--base-id-path", "id"])
    });
    assert_eq!([0; 3].map(|_| old.remaining("ann")), [9, 8, 7]);
    let id = old.dir.read("id");
    let new = Proxy::start_with(&text(), |command| {
        command.args(["--base-id", id.trim(), "--restart-epoch", "1"]);
        command.args(["--drain-time-s", "0", "--parent-shutdown-time-s", "1"]);
    });
    assert!(old.envoy.process.wait().success());
    // Envoy never removes it.
    let _ = std::fs::remove_file(format!("/dev/shm/envoy_shared_memory_{}0", id.trim()));
    new
}

#[test]
fn a_hot_restart_hands_over_counts_and_ports_by_gossip() {
    let (backend, own) = (Backend::start(), free_udp_ports(1).unwrap()[0]);
    let admin = port::reserve().unwrap().to_string();
    let new = hot_restart(
        &backend,
        &joining(0, &[own]).replace("admin_bind: 127.0.0.1:0", &format!("admin_bind: {admin}")),
    );
    assert_eq!(new.remaining("ann"), 6);
    wait_for("the gossip port", || {
        new.json("/snapshot")["gossip"]["bound"] == own.to_string()
    });
    assert_logged_before_serving(&new, "caught_up");
}

fn assert_logged_before_serving(proxy: &Proxy, event: &str) {
    let log = proxy.envoy.process.log();
    let (before, _) = log.split_once("starting workers").unwrap();
    assert!(before.contains(event), "it served without the counts");
}

#[test]
fn a_hot_restart_hands_over_counts_by_the_state_file() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let new = hot_restart(&backend, &with_state_file(&dir));
    assert_logged_before_serving(&new, "state_loaded");
    assert_eq!(new.remaining("ann"), 6);
}

#[test]
fn a_hot_restart_with_neither_says_that_counts_are_lost() {
    let backend = Backend::start();
    let new = hot_restart(&backend, "storage: {state_file: off}\n");
    assert!(
        new.envoy
            .process
            .log_line("counts_not_handed_over")
            .contains("[warning]")
    );
}
