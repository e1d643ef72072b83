//! What the state file holds when a driver that took over a table reports it as current.

use std::path::Path;

use gabion_pump::Joined;

use super::*;
use crate::{KeySecret, Persistence, StateFile, StateStatus, spawn_persistent};

const SAVED_AT: &str = "gabion_state_file_saved_timestamp_seconds";

fn table() -> Arc<Table<RawMem>> {
    Arc::new(Table::private(1 << 20, &[rule(3, LIMIT).0]).unwrap())
}

fn joined(table: &Arc<Table<RawMem>>) -> Joined<RawMem> {
    Joined::new([(Arc::clone(table), 1)])
}

/// Starts a driver whose first pass takes many turns, and which saves only at its start and end.
fn start(tables: Joined<RawMem>, path: &Path, status: &StateStatus) -> DriverHandle {
    let mut config = config("127.0.0.1:0".parse().unwrap(), Silent);
    config.pump_tunables.scrub_rows_per_turn = 1;
    let (file, secret) = (
        StateFile::new(path, Some(WINDOW_NS)),
        KeySecret::Generated([1; 16]),
    );
    let file = Some(Persistence::new(file, secret, status.clone(), true));
    let (sub, limiter) = rule(3, LIMIT);
    let started = spawn_persistent(config, Arc::new(tables), vec![sub], vec![limiter], file);
    started.unwrap().0
}

fn stop(driver: &DriverHandle) {
    assert!(driver.shutdown(PATIENCE));
    driver.wait_until_saved();
}

fn metric(status: &StateStatus, name: &str) -> u64 {
    let found = status.metrics().into_iter().find(|m| m.name == name);
    found.unwrap().series[0].1
}

#[test]
fn the_first_save_has_the_rows_that_a_killed_driver_had_drained() {
    let disk = tempfile::tempdir().unwrap();
    let old = table();
    let now = clock().now();
    let keys = (1..=100u64).map(|n| Key::new(n.wrapping_mul(0x9e37_79b9_7f4a_7c15), n));
    for key in keys.clone() {
        old.decide(&mut [Charge::new(0, key, 4, Mode::Enforce, 0)], now);
    }
    assert_eq!(old.drain_dirty(1_000, now, &mut drop), 100);
    let [path, copy] = ["state", "copy"].map(|name| disk.path().join(name));
    let status = StateStatus::default();
    let driver = start(joined(&old), &path, &status);
    until_true("the file is current", || metric(&status, SAVED_AT) > 0);
    std::fs::copy(&path, &copy).unwrap();
    stop(&driver);

    let new = table();
    status.expect_load(false);
    let driver = start(joined(&new), &copy, &status);
    status.wait_until_loaded();
    stop(&driver);
    let used = keys.map(|key| new.read(0, key, now).used);
    assert_eq!(used.sum::<u64>(), 400);
}

#[test]
fn a_superseded_driver_saves_but_does_not_call_the_file_current() {
    let disk = tempfile::tempdir().unwrap();
    let status = StateStatus::default();
    let tables = joined(&table()).fenced(|_| true);
    stop(&start(tables, &disk.path().join("state"), &status));
    assert_ne!(metric(&status, "gabion_state_file_saves_total"), 0);
    assert_eq!(metric(&status, SAVED_AT), 0);
}
