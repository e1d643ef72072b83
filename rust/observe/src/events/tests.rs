//! Tests of the marks, the queue and the ids, without the threads.

use std::collections::BTreeSet;

use gabion_pipeline::{Batch, Descriptor, Rules};
use gabion_rule::policy::parse_limits;
use gabion_rule::{ClusterTime, FlagIdx, Share};
use gabion_table::{SubSpec, Table};

use super::*;
use crate::masking::Disclosure;
use crate::sampling::text::name;

const DAY_NS: u64 = 86_400_000_000_000;
const NOON_NS: u64 = 20_000 * DAY_NS + DAY_NS / 2;
const NOON: ClusterTime = ClusterTime::from_nanos(NOON_NS);

/// A policy with its counters.
struct Ruleset {
    rules: Arc<RuleTable>,
    hasher: KeyHasher,
    counters: Table<RawMem>,
}

impl Rules for Ruleset {
    fn table(&self) -> &RuleTable {
        &self.rules
    }

    fn hasher(&self) -> &KeyHasher {
        &self.hasher
    }

    fn generation(&self, _rule: RuleIdx) -> u32 {
        0
    }

    fn flag(&self, _flag: FlagIdx) -> Option<Share> {
        None
    }
}

impl Store for Ruleset {
    type Mem = RawMem;

    fn counters(&self, _zone: u16) -> Option<&Table<RawMem>> {
        Some(&self.counters)
    }
}

struct Member {
    ruleset: Ruleset,
    events: Events,
}

fn named(text: &str) -> Option<Name> {
    Some(Name {
        text: name(text),
        disclosure: Disclosure::Masked,
        is_secret: false,
    })
}

impl Member {
    /// A limit of 10 a day.
    fn new(queued_max: usize) -> Member {
        let text = "limits: [{name: r, domain: d, descriptors: [{key: k}], rate: 10r/d, \
                    notify: [50%, 80%, 100%]}]";
        let policy = parse_limits("test", text).unwrap();
        let rules = RuleTable::with_attributes(policy.rules, &policy.attributes)
            .unwrap()
            .with_receiver(policy.receiver);
        let spec = SubSpec::of(&rules.rules()[0]);
        let ruleset = Ruleset {
            rules: rules.into(),
            hasher: KeyHasher::new([7; 16]),
            counters: Table::private(32 << 20, &[spec]).unwrap(),
        };
        let events = Events::new(Memory::private(), History::default(), queued_max);
        events.shared.memory.allocate();
        let queue = &events.shared.crossings;
        queue.get_or_init(|| Queue::new(queued_max));
        Member { ruleset, events }
    }

    fn hit(&self, key: &str, hits: u64, now: ClusterTime) {
        let mut batch = Batch::default();
        batch.select(
            &self.ruleset,
            |_, _, _| {},
            |selector| {
                selector.cost.hits = hits;
                selector.descriptor(b"d", Descriptor(&[(b"k", key.as_bytes())]));
            },
        );
        batch.decide(&self.ruleset, now, |finding, _| {
            let decided = Decided {
                rules: &self.ruleset.rules,
                finding,
                now,
                name: Some(&|| named(key)),
            };
            self.events.notify(decided, &self.ruleset);
        });
    }

    fn take(&self) -> Vec<Event> {
        let mut events = Vec::new();
        for crossing in self.events.shared.crossings.get().unwrap().drain() {
            events.extend(crossing.events());
        }
        events
    }

    fn thresholds(&self) -> Vec<u8> {
        Vec::from_iter(self.take().iter().filter_map(|event| event.threshold))
    }
}

// spec: evt-2, evt-3
#[test]
fn each_threshold_is_reported_once_in_each_period() {
    let member = Member::new(8);
    let mut ids = BTreeSet::new();
    for now in [NOON, NOON + DAY_NS] {
        for (hits, expected) in [
            (4, &[][..]),
            (4, &[50, 80]),
            (1, &[]),
            (2, &[100]),
            (1, &[]),
        ] {
            member.hit("a", hits, now);
            let events = member.take();
            let found = Vec::from_iter(events.iter().filter_map(|event| event.threshold));
            assert_eq!(found, expected);
            ids.extend(events.iter().map(|event| event.id));
        }
    }
    assert_eq!(ids.len(), 6);
}

// spec: evt-4
#[test]
fn a_threshold_that_finds_the_ring_full_is_reported_by_the_next_request() {
    let member = Member::new(1);
    member.hit("a", 5, NOON);
    member.hit("b", 8, NOON);
    assert_eq!(member.events.count(Count::RingFull), 1);
    assert_eq!(member.thresholds(), [50]);
    member.hit("b", 1, NOON);
    assert_eq!(member.thresholds(), [50, 80]);
}

#[test]
fn a_hundred_thousand_keys_do_not_take_each_other_s_marks() {
    let member = Member::new(8);
    for (hits, expected) in [(5, 100_000), (1, 0)] {
        let mut reported = 0;
        for key in 0..100_000 {
            member.hit(&key.to_string(), hits, NOON);
            reported += member.take().len();
        }
        assert_eq!(reported, expected);
    }
}

#[test]
fn concurrent_requests_report_a_threshold_once() {
    let member = Member::new(4_096);
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for key in 0..500 {
                    member.hit(&key.to_string(), 3, NOON);
                }
            });
        }
    });
    let events = member.take();
    let ids = BTreeSet::from_iter(events.iter().map(|event| event.id));
    assert_eq!([events.len(), ids.len()], [1_500; 2]);
}

// spec: evt-9
#[test]
fn only_a_worker_that_replaces_a_crashed_one_forgets_the_marks() {
    let member = Member::new(8);
    member.hit("a", 5, NOON);
    let first = member.take();
    for (configuration, is_repeated) in [(1, false), (2, false), (2, true)] {
        member.events.note_worker(0, configuration);
        member.hit("a", 0, NOON);
        let again = member.take().pop().map(|event| event.id);
        assert_eq!(again, is_repeated.then_some(first[0].id));
    }
}

#[test]
fn a_name_comes_back_whole_and_only_for_its_key() {
    let memory = Member::new(1).events.shared.clone();
    let names = memory.memory.names().unwrap();
    let long = "ü".repeat(60);
    for (number, text) in (1..).zip(["", "k=a", &long]) {
        let key = Key::new(number, 9);
        assert!(names.get(key).is_none());
        names.refresh(key, LastSeen::new(NOON, 1), &|| named(text));
        assert_eq!(&*names.get(key).unwrap().text, text);
    }
}

// spec: evt-5
#[test]
fn members_agree_on_the_id_of_a_reload_but_no_member_repeats_one() {
    let ids = |times_ns: [u64; 3]| {
        let events = Events::default();
        times_ns.map(|time_ns| {
            let event = Event {
                time_ns,
                ..Event::reload_refused("")
            };
            events.numbered(event).id
        })
    };
    let own = ids([NOON_NS, NOON_NS + 1, NOON_NS + MINUTE_NS]);
    assert_eq!(
        own,
        ids([NOON_NS + 5, NOON_NS + 9, NOON_NS + MINUTE_NS + 3])
    );
    assert_eq!(BTreeSet::from(own).len(), 3);
}
