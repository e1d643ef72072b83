//! Tests of zones.

use super::*;
use gabion_admit::Plan;
use gabion_rule::{Algorithm, CounterIdentity, Sliding};
use gabion_table::{RawMem, SubSpec};

const KEPT: Kept = Kept {
    incarnation: 11,
    node: 12,
    offset_ns: -5,
    secret: *b"0123456789abcdef",
    session: 3,
};

fn zone() -> (Arc<RawMem>, Zone<Arc<RawMem>>) {
    let words = Layout::full(2).words_before_table(0);
    let head = Arc::new(RawMem::private(words * 8).unwrap());
    (
        Arc::clone(&head),
        Zone::format(head, table(), Layout::full(2), &KEPT),
    )
}

/// A small zone with this many rules.
pub(crate) fn small(rules: usize) -> Zone<Arc<RawMem>> {
    let words = Layout::full(rules).words_before_table(0);
    let head = Arc::new(RawMem::private(words * 8).unwrap());
    Zone::format(head, table(), Layout::full(rules), &KEPT)
}

/// Adds 1 to a statistic, as a worker with this number does.
fn note(zone: &Zone<Arc<RawMem>>, worker: usize, rule: usize, stat: Stat) {
    let counter = match stat {
        Stat::Passed => Counter::Allowed,
        Stat::Rejected => Counter::Denied,
        Stat::RejectedDryRun => Counter::WouldDeny,
        Stat::Exempted => Counter::ExceptIf,
        Stat::EmptyKey => Counter::Absent,
        Stat::KeyTooLong => Counter::KeyTooLong,
        Stat::FailOpen => Counter::FailOpen,
        Stat::FlagOff => Counter::Flag,
        Stat::PredicateFailed => Counter::Unreadable,
        Stat::Replaced => Counter::Replaced,
        Stat::AfterLast => Counter::AfterLast,
        Stat::Charged => Counter::ChargedLate,
        Stat::Skipped => panic!("nothing counts this statistic"),
    };
    if let Some(add) = zone.counters(worker, rule) {
        add(counter, 1);
    }
}

fn table() -> Table<Arc<RawMem>> {
    let sub = SubSpec {
        identity: CounterIdentity([1; 16]),
        plan: Plan::new(&Algorithm::Window {
            limit: 5,
            window_ns: 1_000_000_000,
            bucket_ns: 1_000_000_000,
            sliding: Sliding::Live,
        }),
        cardinality: None,
    };
    let memory = Arc::new(RawMem::private(1 << 16).unwrap());
    Table::format(memory, &[sub]).unwrap()
}

#[test]
fn the_header_round_trips() {
    let (head, zone) = zone();
    assert_eq!(Zone::check(&head), Ok(()));
    assert_eq!(zone.kept(), KEPT);
    zone.raise_session(4);
    zone.raise_session(2);
    assert_eq!(zone.kept().session, 4);
    zone.set_offset(i64::MIN);
    assert_eq!(zone.offset_ns(), i64::MIN);
}

#[test]
fn foreign_memory_and_unknown_layouts_are_rejected() {
    let blank = RawMem::private(Layout::full(2).words_before_table(0) * 8).unwrap();
    assert_eq!(Zone::check(&blank), Err(ZoneError::NotAZone));
    let (head, _zone) = zone();
    head.swap(AT_VERSION, 9);
    let error = Zone::check(&head).unwrap_err();
    assert_eq!(error, ZoneError::OtherVersion { found: 9, ours: 7 });
}

#[test]
fn one_worker_holds_the_lease() {
    let (_, zone) = zone();
    assert_eq!(zone.leader(), (0, 0));
    assert_eq!(zone.look_at_lease(7, 100, 50), (true, true));
    assert_eq!(zone.look_at_lease(8, 101, 51), (false, false));
    assert_eq!(zone.look_at_lease(7, 100, 52), (true, false));
    assert_eq!(zone.leader(), (100, 1));
    zone.give_lease_up(8);
    assert_eq!(zone.leader(), (100, 1));
    zone.give_lease_up(7);
    assert_eq!(zone.leader(), (0, 1));
    assert_eq!(zone.look_at_lease(8, 101, 53), (true, true));
}

#[test]
fn statistics_add_up_over_shards_and_stay_in_their_rule() {
    let (_, zone) = zone();
    for shard in 0..20 {
        note(&zone, shard, 1, Stat::Rejected);
    }
    note(&zone, 0, 9, Stat::Rejected);
    assert_eq!(zone.count(1, Stat::Rejected), 20);
    assert_eq!(zone.count(0, Stat::Rejected), 0);
    assert_eq!(zone.count(1, Stat::FailOpen), 0);
    assert_eq!(zone.count(9, Stat::FailOpen), 0);
    // The board does not overlap the statistics.
    assert!(
        zone.board()
            .post(zone.head(), &"x".repeat(zone.board().room_bytes()))
    );
    assert_eq!(zone.count(1, Stat::Rejected), 20);
    let words = STATS.map(|(stat, _)| stat as usize);
    assert!(words.iter().copied().eq(0..STATS.len()) && words.len() <= 16);
}

#[test]
fn statistics_of_many_rules_are_compact_and_do_not_overlap() {
    let layout = Layout::fitted(1_001, 1 << 20);
    assert!(layout.board() * 8 < 180 * 1_001);
    let head = Arc::new(RawMem::private(layout.words_before_table(0) * 8).unwrap());
    let zone = Zone::format(Arc::clone(&head), table(), layout, &KEPT);
    let all = (0..1_001).flat_map(|rule| STATS.map(|(stat, _)| (rule, stat)));
    let all = all.filter(|(_, stat)| *stat != Stat::Skipped);
    all.clone()
        .for_each(|(rule, stat)| note(&zone, rule, rule, stat));
    (0..1_001).for_each(|rule| zone.note_delay(rule, rule % 2 == 1));
    let zone = Zone::attach(head, table(), 1_001);
    assert!(
        zone.board()
            .post(zone.head(), &"x".repeat(zone.board().room_bytes()))
    );
    assert!((0..1_001).all(|rule| zone.delays(rule) == [[1, 0], [0, 1]][rule % 2]));
    for (rule, stat) in all {
        assert_eq!(
            (zone.count(rule, stat), zone.reset_generation(rule)),
            (1, 0)
        );
    }
}

#[test]
fn evictions_are_reported_once_and_at_most_every_ten_seconds() {
    let (_, zone) = zone();
    let flood = |keys: std::ops::Range<u64>| {
        let hasher = gabion_rule::KeyHasher::new([1; 16]);
        for n in keys.flat_map(|n| [n, n]) {
            let key = hasher.key(&CounterIdentity([1; 16]), &[(b"k", &n.to_le_bytes())], 0);
            let charge = gabion_table::Charge::new(0, key, 1, gabion_rule::Mode::Enforce, 0);
            zone.table.decide(
                &mut [charge],
                ClusterTime::from_nanos(1_700_000_000_000_000_000),
            );
        }
    };
    assert!(!zone.has_unreported_evictions());
    flood(0..3_000);
    let [first, ..] = zone.take_evictions(Monotonic::from_nanos(1)).unwrap();
    assert!(first > 0 && !zone.has_unreported_evictions());
    flood(3_000..6_000);
    assert_eq!(
        zone.take_evictions(Monotonic::from_nanos(10_000_000_000)),
        None
    );
    assert!(zone.has_unreported_evictions());
    let [second, ..] = zone
        .take_evictions(Monotonic::from_nanos(10_000_000_001))
        .unwrap();
    assert_eq!(first + second, zone.table_stats().evicted_rows);
}
