//! Waiters keep their places when nginx changes its leader, and a member that starts loses no
//! report. spec: que-8, exa-10

use std::collections::BTreeSet;

use gabion_admit::exact::{Claim, Counter, Ending, Hold, Timeout};
use gabion_admit::queue::{Place, Queueing, mark_id};
use gabion_admit::{Reading, Verdict};
use gabion_node::Waiter;
use gabion_node::ownership::{Books, Ownership, Settled, Times};
use gabion_rule::queue::{Queue, Tenant};
use gabion_rule::{ClusterTime, Monotonic};

use crate::net::{MS, SECOND, key};

const RULE: u64 = 7;

/// One slot is in use. It holds the ids that have a remote weight.
#[derive(Default)]
pub(crate) struct Slots(BTreeSet<u64>);

impl Books for Slots {
    fn peek(&mut self, claim: &Claim) -> Option<Verdict> {
        Some(Verdict::allowed(Reading::unused(claim.limit)))
    }

    fn own_counts(&mut self, _: Counter, _: ClusterTime) -> [u32; 2] {
        [0; 2]
    }

    fn set_granting(&mut self, _: Counter, _: bool) {}

    fn settle(&mut self, _: Counter, _: Settled) {}

    fn has_slots(&self) -> bool {
        true
    }

    fn own_slots(&self, _: u64) -> u64 {
        1
    }

    fn set_remote(&mut self, id: u64, weight: u64) -> bool {
        self.0.remove(&id);
        self.0.extend((weight > 0).then_some(id));
        true
    }

    fn remote_ids(&self) -> Vec<u64> {
        self.0.iter().copied().collect()
    }
}

struct Leader {
    ownership: Ownership,
    slots: Slots,
    times: Times,
}

impl Leader {
    fn new(slots: Slots) -> Leader {
        let mut ownership = Ownership::default();
        ownership.restart(1, [RULE].into());
        ownership.set_ready(true, false);
        let times = Times {
            mono: Monotonic::from_nanos(SECOND),
            cluster: ClusterTime::from_nanos(SECOND),
            round_trip_ns: 0,
            timeout: Timeout::default(),
        };
        let mut leader = Leader {
            ownership,
            slots,
            times,
        };
        leader.run(10);
        leader
    }

    fn run(&mut self, for_ms: u64) {
        for _ in 0..for_ms {
            self.times.mono += MS;
            self.ownership.advance(&mut self.slots, self.times);
        }
    }

    fn enqueue(&mut self) {
        let place = Place {
            queue: Queue {
                is_implied: false,
                size: 9,
                timeout_ns: 60 * SECOND,
            },
            is_exact: false,
            tenant: Tenant::NONE,
            rank: 0,
        };
        let waiter = Waiter {
            ticket: 1,
            claims: vec![Claim {
                counter: (RULE, key(1)),
                hits: 1,
                limit: 1,
                hold: Hold::Slot,
            }],
            queueing: Queueing {
                places: vec![Some(place)],
                arrived_at: Monotonic::ZERO,
                is_returning: false,
                has_lacked_quota: false,
            },
            patience_ns: u64::MAX,
        };
        self.ownership.enqueue(&waiter, &mut self.slots, self.times);
    }
}

#[test]
fn a_new_leader_keeps_the_last_ones_marks_for_a_moment() {
    let mut last = Leader::new(Slots::default());
    last.enqueue();
    last.run(10);
    let mut next = Leader::new(last.slots);
    next.run(400);
    assert!(next.slots.0.contains(&mark_id(key(1))));
    next.run(100);
    assert!(next.slots.0.is_empty());
    assert!(Leader::new(Slots([5].into())).slots.0.is_empty());
}

#[test]
fn a_report_ends_a_grant_while_its_key_has_no_owner() {
    let times = Leader::new(Slots::default()).times;
    let books = &mut Slots::default();
    let mut starting = Ownership::default();
    starting.restart(1, [RULE].into());
    for (ticket, own) in [(1, key(2)), (2, key(1)), (3, key(1))] {
        let claim = Claim {
            counter: (RULE, own),
            hits: 1,
            limit: 5,
            hold: Hold::Report,
        };
        starting.run((ticket, 0), claim, books, times);
    }
    starting.report((RULE, key(1)), Ending::Unused, books, times);
    assert_eq!(starting.take_reported(), [(2, 0)]);
}
