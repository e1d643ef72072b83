//! Snapshots are built when they are read.

use gabion_rule::Monotonic;

use super::Member;
use crate::snapshots::Snapshots;

#[test]
fn only_an_old_snapshot_has_its_reader_wake_the_driver() {
    let a = Member::start();
    let snapshots = Snapshots::new((*a.driver.snapshot()).clone());
    let publish = |session, fresh_until| {
        let mut snapshot = (*snapshots.latest()).clone();
        snapshot.session = session;
        snapshots.publish(snapshot, fresh_until);
    };
    publish(7, Monotonic::MAX);
    assert_eq!(snapshots.fresh(1_000, || panic!("it is fresh")).session, 7);
    publish(8, Monotonic::ZERO);
    let mut has_woken = false;
    // No driver answers, so the reader gives up.
    assert_eq!(snapshots.fresh(1_000, || has_woken = true).session, 8);
    assert!(has_woken && snapshots.is_wanted());
    publish(9, Monotonic::MAX);
    assert!(!snapshots.is_wanted());
}
