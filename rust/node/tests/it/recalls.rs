//! Waiters keep their places while their processes follow a change one by one. spec: que-8

use std::collections::BTreeSet;

use gabion_admit::exact::{Claim, Counter, Ending, Hold, Ruling, Timeout};
use gabion_admit::internal::queue::{mark_id, Place, Queueing};
use gabion_admit::{Reading, Verdict};
use gabion_node::internal::Waiter;
use gabion_node::ownership::{Books, Ownership, Settled, Times};
use gabion_rule::internal::queue::{Queue, Tenant};

use crate::net::{key, MS, SECOND};

const RULE: u64 = 7;

/// One slot is in use. It holds the ids that have a remote weight.
#[derive(Default)]
struct Slots(BTreeSet<u64>);

impl Books for Slots {
    fn peek(&mut self, claim: &Claim) -> Option<Verdict> {
        Some(Verdict::allowed(Reading::unused(claim.limit)))
    }

    fn own_counts(&mut self, _: Counter, _: u64) -> [u32; 2] {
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
            mono_ns: SECOND,
            cluster_ns: SECOND,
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

    /// Returns the waiters that get their turn, by their order of arrival.
    fn run(&mut self, for_ms: u64) -> Vec<u64> {
        for _ in 0..for_ms {
            self.times.mono_ns += MS;
            self.ownership.advance(&mut self.slots, self.times);
        }
        let rulings = self.ownership.take_rulings().into_iter();
        let granted = rulings.filter(|(_, own)| matches!(own[0], Ruling::Granted(_)));
        granted.map(|(ticket, _)| ticket % 2).collect()
    }

    /// Recalls the two waiters of the round before, and queues them under these limits.
    fn select(&mut self, round: u64, limits: [u32; 2]) {
        self.ownership.recall(&mut self.slots, self.times);
        for (ticket, limit) in (2 * round..).zip(limits) {
            let place = Place {
                queue: Queue {
                    size: 9,
                    timeout_ns: 60 * SECOND,
                },
                is_exact: false,
                tenant: Tenant::NONE,
                rank: 0,
            };
            let waiter = Waiter {
                ticket,
                claims: vec![Claim {
                    counter: (RULE, key(1)),
                    hits: 1,
                    limit,
                    hold: Hold::Slot,
                }],
                queueing: Queueing {
                    places: vec![Some(place)],
                    arrived_ns: ticket % 2,
                    is_returning: round > 0,
                    has_lacked_quota: false,
                },
                patience_ns: u64::MAX,
            };
            self.ownership.enqueue(&waiter, &mut self.slots, self.times);
            if round > 0 {
                self.ownership
                    .end((ticket - 2, 0), Ending::Unused, &mut self.slots, self.times);
            }
        }
    }
}

#[test]
fn a_waiter_that_has_a_higher_limit_first_waits_a_moment_for_the_others() {
    for (last_limits, within_ms, served) in [([2, 2], 10, 0), ([1, 2], 1_100, 1)] {
        let mut leader = Leader::new(Slots::default());
        for (round, limits) in (0..).zip([[1, 1], [1, 2], [1, 2]]) {
            leader.select(round, limits);
            assert!(leader.run(100).is_empty());
        }
        leader.select(3, last_limits);
        assert_eq!(leader.run(within_ms), [served]);
    }
}

#[test]
fn a_new_leader_keeps_the_last_ones_marks_for_a_moment() {
    let mut last = Leader::new(Slots::default());
    last.select(0, [1, 1]);
    last.run(10);
    let mut next = Leader::new(last.slots);
    next.run(400);
    assert!(next.slots.0.contains(&mark_id(key(1))));
    next.run(100);
    assert!(next.slots.0.is_empty());
    assert!(Leader::new(Slots([5].into())).slots.0.is_empty());
}
