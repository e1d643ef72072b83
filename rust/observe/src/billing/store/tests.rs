//! The store of names under concurrent writers, expiry and a lack of room.

use std::collections::BTreeMap;

use super::*;

const NOW_S: u64 = 2_000_000_040;

fn store() -> Names {
    let names = Names::default();
    names.allocate(RawMem::private).unwrap();
    names.set_clock(ClusterTime::from_nanos(NOW_S * 1_000_000_000));
    names
}

fn stamp(time_s: u64) -> Stamp {
    Stamp {
        time_s,
        has_left: false,
        until_s: time_s + 6_000,
    }
}

fn write(names: &Names, key: &str, stamp: Stamp) {
    let text = (key.as_bytes(), &b"pro"[..]);
    names.update(Id::of(7, text), Some(text), |_| Some(stamp));
}

/// The latest time of each key that has its text.
fn times(names: &Names) -> BTreeMap<String, u64> {
    let mut all = BTreeMap::<String, u64>::new();
    names.each(|name| {
        if let Some(text @ (key, _)) = name.text {
            assert_eq!(Id::of(7, text), name.id);
            let time_s = all
                .entry(String::from_utf8(key.to_vec()).unwrap())
                .or_default();
            *time_s = name.stamp.time_s.max(*time_s);
        }
    });
    all
}

#[test]
fn threads_that_write_and_take_changes_at_once_lose_no_name() {
    let names = &store();
    let key_of = |n: u64| format!("{n}{}", "x".repeat(usize::try_from(n % 40).unwrap()));
    let mut told = BTreeMap::new();
    let mut take = || {
        for place in names.take_changes(false) {
            let mut buffer = Vec::new();
            let name = names.at(place, &mut buffer).unwrap();
            let key = String::from_utf8(name.text.unwrap().0.to_vec()).unwrap();
            let time_s: &mut u64 = told.entry(key).or_default();
            *time_s = name.stamp.time_s.max(*time_s);
        }
    };
    std::thread::scope(|scope| {
        let writers = [0, 1, 2].map(|thread| {
            scope.spawn(move || {
                for n in 0..20_000 {
                    write(names, &key_of(n), stamp(NOW_S + (n + thread) % 3));
                }
            })
        });
        while !writers.iter().all(|writer| writer.is_finished()) {
            take();
        }
    });
    take();
    let expected = BTreeMap::from_iter((0..20_000).map(|n| (key_of(n), NOW_S + 2)));
    assert!(times(names) == expected && told == expected);
    assert!(names.take_changes(false).is_empty());
    assert!(names.take_changes(true).len() >= 20_000);
    assert_eq!(names.lost_s(), 0);
}

#[test]
fn new_customers_take_the_memory_of_those_who_have_expired() {
    let names = store();
    let mut used = Vec::new();
    for generation in 0..12 {
        let now_s = NOW_S + generation * 10_000;
        names.set_clock(ClusterTime::from_nanos(now_s * 1_000_000_000));
        for n in 0..5_000 {
            write(&names, &format!("{generation:02}-{n:04}"), stamp(now_s));
        }
        assert_eq!(times(&names).len(), 5_000);
        used.push(names.get(Word::Used));
    }
    // Without reuse it would be twelve times as much.
    assert!(used[11] < 5 * used[0] / 2, "{used:?}");
}

#[test]
fn a_withheld_name_gains_its_text_and_keeps_its_time() {
    let names = store();
    let text = (&[b'k'; 60_000][..], &b"pro"[..]);
    let id = Id::of(7, text);
    names.update(id, Some(text), |_| None);
    assert!(times(&names).is_empty());
    names.update(id, None, |_| Some(stamp(NOW_S)));
    names.update(id, Some(text), |_| None);
    assert_eq!(times(&names), [("k".repeat(60_000), NOW_S)].into());
    names.update(id, None, |_| Some(stamp(NOW_S + 5)));
    assert_eq!(times(&names), [("k".repeat(60_000), NOW_S + 5)].into());
}

#[test]
fn a_full_store_keeps_its_names_and_says_when_it_has_lost_one() {
    let names = store();
    write(&names, "first", stamp(NOW_S));
    names.set(Word::Used, (NAMES_BYTES / 8 - ARENA - 3) as u64);
    write(&names, "second", stamp(NOW_S + 1));
    write(&names, "first", stamp(NOW_S + 2));
    assert_eq!(names.lost_s(), NOW_S + 1);
    let id = Id::of(7, (b"first", b"pro"));
    assert_eq!(names.stamp_of(id).unwrap().time_s, NOW_S + 2);
}
