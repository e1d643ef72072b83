//! The table of denied keys at its stated bounds, and under contention.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use gabion_rule::denied::{Dated, RECENT_MS, Scope};
use gabion_rule::{CounterIdentity, KeyHasher};
use gabion_table::denied::{DeniedKeys, Struck, Subject};

const NOW_MS: u64 = 1_800_000_000_000;

fn subject(n: u64) -> Subject {
    let entries = [(&b"k"[..], &n.to_le_bytes()[..])];
    let key = KeyHasher::new([1; 16]).key(&CounterIdentity([2; 16]), &entries, 0);
    (Scope::new(3, 0), key)
}

fn deny(keys: &DeniedKeys, n: u64, at_ms: u64) {
    keys.record(subject(n), 5, 0, at_ms, || Some(n.to_le_bytes()));
}

fn is_banned(keys: &DeniedKeys, n: u64, at_ms: u64) -> bool {
    keys.ban(subject(n), at_ms).until_ms() > at_ms
}

// spec: ban-7
#[test]
fn the_latest_denials_are_listed_until_they_are_old() {
    let keys = DeniedKeys::private().unwrap();
    (0..5_000).for_each(|n| deny(&keys, n, NOW_MS));
    assert_eq!(keys.entries(NOW_MS + RECENT_MS).count(), 5_000);
    assert_eq!(keys.entries(NOW_MS + RECENT_MS + 1).count(), 0);
    (0..100_000).for_each(|n| deny(&keys, n, NOW_MS + n));
    let is_listed = |n: u64| {
        keys.get(subject(n))
            .is_some_and(|e| e.own.sealed == n.to_le_bytes())
    };
    assert!((99_000..100_000).all(is_listed));
    deny(&keys, 99_999, NOW_MS + 2 * RECENT_MS);
    assert_eq!(keys.get(subject(99_999)).unwrap().own.count, 1);
}

// spec: ban-7
#[test]
fn no_flood_displaces_a_ban_and_a_full_table_says_so() {
    let keys = DeniedKeys::private().unwrap();
    let strike = |n| keys.strike(subject(n), 600, 1, NOW_MS);
    assert!((0..30_000).all(|n| strike(n) == Struck::Began(NOW_MS + 600_000)));
    let dropped = (30_000..80_000)
        .filter(|n| strike(*n) == Struck::Full)
        .count();
    assert!(dropped > 30_000 && keys.bans_dropped() == dropped as u64);
    (100_000..150_000).for_each(|n| deny(&keys, n, NOW_MS + 1));
    assert!((0..30_000).all(|n| is_banned(&keys, n, NOW_MS + 599_999)));
    assert!(!(100_000..150_000).any(|n| is_banned(&keys, n, NOW_MS + 1)));
    let later = keys.strike(subject(200_000), 600, 1, NOW_MS + 600_000);
    assert_eq!(later, Struck::Began(NOW_MS + 1_200_000));
}

#[test]
fn threads_lose_no_denial_and_start_one_ban() {
    let keys = DeniedKeys::private().unwrap();
    (0..500).for_each(|n| _ = keys.strike(subject(n), 600, 5, NOW_MS));
    let work = || {
        let begins = |n: &u64| {
            keys.record(subject(*n), 5, 600, NOW_MS, || Some(b""));
            matches!(keys.strike(subject(*n), 600, 5, NOW_MS), Struck::Began(_))
        };
        (0..500).filter(begins).count()
    };
    let begun: usize = std::thread::scope(|scope| {
        let threads = [(); 6].map(|()| scope.spawn(work));
        threads.into_iter().map(|t| t.join().unwrap()).sum()
    });
    assert_eq!(begun, 500);
    assert!((0..500).all(|n| keys.get(subject(n)).unwrap().own.count == 6));
}

#[test]
fn a_ban_from_a_clock_far_ahead_is_ignored() {
    let keys = DeniedKeys::private().unwrap();
    keys.merge_ban(subject(1), Dated::new(NOW_MS + 86_400_000, 600), NOW_MS);
    keys.strike(subject(2), 600, 1, NOW_MS + 86_400_000);
    assert!(!is_banned(&keys, 1, NOW_MS) && !is_banned(&keys, 2, NOW_MS));
    let begun = keys.strike(subject(2), 600, 1, NOW_MS);
    assert_eq!(begun, Struck::Began(NOW_MS + 600_000));
}
