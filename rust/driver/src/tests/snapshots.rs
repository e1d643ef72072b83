//! Snapshots are built when they are read.

use super::Member;
use crate::snapshots::Snapshots;

#[test]
fn only_an_old_snapshot_has_its_reader_wake_the_driver() {
    let a = Member::start();
    let snapshots = Snapshots::new((*a.driver.snapshot()).clone());
    let publish = |session, fresh_until_ns| {
        let mut snapshot = (*snapshots.latest()).clone();
        snapshot.session = session;
        snapshots.publish(snapshot, fresh_until_ns);
    };
    publish(7, u64::MAX);
    assert_eq!(snapshots.fresh(1_000, || panic!("it is fresh")).session, 7);
    publish(8, 0);
    let mut has_woken = false;
    // No driver answers, so the reader gives up.
    assert_eq!(snapshots.fresh(1_000, || has_woken = true).session, 8);
    assert!(has_woken && snapshots.is_wanted());
    publish(9, u64::MAX);
    assert!(!snapshots.is_wanted());
}
