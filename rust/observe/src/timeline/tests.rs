//! Tests of the rings, against a list of all requests.

use gabion_table::Mem as _;

use super::rings::Rings;
use super::*;
use crate::words;

const START_S: u64 = 1_800_000_000;

fn rings() -> Rings {
    Rings::new(words::private(TIMELINE_BYTES), START_S)
}

fn readings(allowed: impl IntoIterator<Item = (u64, u64)>, last_match_s: u64) -> Readings {
    let all = allowed.into_iter().map(|(id, allowed)| {
        let totals = [allowed, 0, 0, 0];
        let reading = Reading {
            totals,
            last_match_s,
        };
        (id, reading)
    });
    Readings(all.collect())
}

fn allowed(rings: &Rings, id: u64, range: Range, end_s: u64) -> Vec<u64> {
    let steps = rings.steps(id, range, end_s).into_iter();
    steps.map(|[allowed, ..]| allowed).collect()
}

#[test]
fn each_step_has_its_own_requests_through_wraps_and_idle_times() {
    let rings = rings();
    let mut requests = Vec::new();
    let mut total = 0;
    let mut now_s = START_S;
    let pauses_s = [5, 5, 5, 295, 5, 3_600, 5, 5, 40, 5, 90_000];
    for (turn, pause_s) in (1..400).zip(pauses_s.iter().cycle()) {
        // A steady rate for three seconds, and then none until the next reading.
        let count = turn % 7;
        let time_s = now_s + 2;
        requests.extend((now_s..=time_s).map(|time_s| (time_s, count)));
        total += 3 * count;
        now_s += pause_s;
        rings.lock().record(&readings([(3, total)], time_s), now_s);
        for range in [Range::Minutes, Range::Hour, Range::Day] {
            let mut expected = vec![0; range.steps()];
            for (time_s, count) in &requests {
                if let Some(since_s) = time_s.checked_sub(range.start_s(now_s)) {
                    expected[usize::try_from(since_s / range.step_s()).unwrap()] += count;
                }
            }
            assert_eq!(allowed(&rings, 3, range, now_s), expected, "{turn}");
        }
    }
    assert_eq!(rings.estimated_until_s(), 0);
}

#[test]
fn growth_that_is_found_late_is_spread_up_to_the_last_match_and_called_an_estimate() {
    let rings = rings();
    let last_match_s = START_S + 599;
    let now_s = START_S + 899;
    let late = readings([(3, 6_000)], last_match_s);
    rings.lock().record(&late, now_s);
    let minutes = allowed(&rings, 3, Range::Hour, now_s);
    assert_eq!(minutes[..45], [0; 45]);
    assert_eq!(minutes[45..55], [600; 10]);
    assert_eq!(minutes[55..], [0; 5]);
    assert_eq!(allowed(&rings, 3, Range::Minutes, now_s), [0; 60]);
    assert_eq!(rings.estimated_until_s(), last_match_s);
}

#[test]
fn a_hundred_rules_touch_less_than_a_mebibyte() {
    let memory = words::private(TIMELINE_BYTES);
    let rings = Rings::new(memory.clone(), START_S);
    let ids = || [MEMBER].into_iter().chain(3..103);
    // A whole day of traffic, which is found at once, fills every step of every ring.
    let now_s = START_S + 86_399;
    let day = readings(ids().map(|id| (id, 1_000_000)), now_s);
    rings.lock().record(&day, now_s);
    for id in ids() {
        assert!(!allowed(&rings, id, Range::Day, now_s).contains(&0));
    }
    let last_used = (0..TIMELINE_BYTES / 8).rfind(|word| memory.load(*word) != 0);
    assert!(8 * last_used.unwrap() < 1 << 20, "{last_used:?}");
}

#[test]
fn a_reload_neither_loses_nor_repeats_counts_and_silences_older_workers() {
    let timeline = Timeline::new(words::private(TIMELINE_BYTES));
    let read = |configuration, counts: [(u64, u64); 3]| {
        let source = Box::new(move || Some(readings(counts, now_s())));
        timeline.read_from(configuration, Some(source));
        timeline.read()
    };
    assert!(read(0, [(3, 10), (5, 10), (7, 0)]));
    // Rule 3 keeps its counters, 5 gets new ones, and 7 inherits those of another name.
    let old = readings([(3, 12), (5, 12)], now_s());
    timeline.switch(1, &old, &readings([(3, 12), (5, 0), (7, 500)], 0));
    assert!(!read(0, [(3, 99), (5, 99), (7, 0)]));
    assert!(read(1, [(3, 42), (5, 30), (7, 530)]));
    let sums = timeline.sums(Range::Day, now_s()).into_iter();
    let sums = Vec::from_iter(sums.map(|(id, [allowed, ..])| (id, allowed)));
    assert_eq!(sums, [(3, 42), (5, 42), (7, 30)]);
}

#[test]
fn thousands_of_rules_share_bounded_memory_and_removed_rules_give_way() {
    let rings = rings();
    let locked = rings.lock();
    locked.record(&readings((3..5_000).map(|id| (id, 1)), 0), START_S);
    assert_eq!(rings.sums(Range::Hour, START_S).len(), RULES_MAX);
    assert!(rings.lacks_room_for(4_999) && !rings.lacks_room_for(3));
    locked.record(&readings([(4_999, 50)], 0), START_S);
    locked.record(&readings([(4_999, 54)], 0), START_S);
    let steps = allowed(&rings, 4_999, Range::Hour, START_S);
    assert_eq!(steps.iter().sum::<u64>(), 4);
}

#[test]
fn the_thread_reads_by_itself_and_ends_when_it_is_closed() {
    let timeline = Arc::new(Timeline::new(words::private(TIMELINE_BYTES)));
    let (sender, reads) = std::sync::mpsc::channel();
    let source = Box::new(move || sender.send(()).ok().map(|()| Readings::default()));
    timeline.read_from(0, Some(source));
    timeline.follow();
    timeline.wake();
    reads.recv_timeout(Duration::from_secs(120)).unwrap();
    timeline.close();
    assert_eq!(Arc::strong_count(&timeline), 1);
}
