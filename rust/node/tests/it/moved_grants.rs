//! A key's new owner knows both the grants of the last owner, and their hits. spec: exa-6

use gabion_admit::exact::{Claim, Counter, Hold, Ruling, Timeout};
use gabion_admit::{Reading, Verdict};
use gabion_node::ownership::{Books, Ownership, Settled, Times};
use gabion_rule::{ClusterTime, Monotonic};

use crate::net::{MS, SECOND, key};

const RULE: u64 = 7;

/// The hits that have been charged.
struct Charged(u32);

impl Books for Charged {
    fn peek(&mut self, claim: &Claim) -> Option<Verdict> {
        Some(Verdict::allowed(Reading {
            used: self.0.into(),
            remaining: claim.limit - self.0,
            ..Reading::unused(claim.limit)
        }))
    }

    fn own_counts(&mut self, _: Counter, _: ClusterTime) -> [u32; 2] {
        [0; 2]
    }

    fn set_granting(&mut self, _: Counter, _: bool) {}

    fn settle(&mut self, _: Counter, _: Settled) {}
}

/// The ruling on a sixth hit, while the grant of the fifth is still registered.
fn ruling_under(limit: u32) -> Option<Ruling> {
    let books = &mut Charged(5);
    let mut times = Times {
        mono: Monotonic::from_nanos(SECOND),
        cluster: ClusterTime::from_nanos(SECOND),
        round_trip_ns: 0,
        timeout: Timeout::default(),
    };
    let mut owner = Ownership::default();
    owner.restart(1, [RULE].into());
    owner.set_ready(true, false);
    let claim = Claim {
        counter: (RULE, key(1)),
        hits: 1,
        limit,
        hold: Hold::Decision,
    };
    owner.hold(1, &[claim], books, times);
    owner.ask(2, vec![claim], books, times);
    for _ in 0..10 {
        times.mono += MS;
        owner.advance(books, times);
    }
    let (_, rulings) = owner.take_rulings().pop()?;
    Some(rulings[0])
}

#[test]
fn a_moved_grant_takes_up_room_but_its_hit_is_reported_once() {
    let Some(Ruling::Granted(reading)) = ruling_under(7) else {
        panic!("the hit fits");
    };
    assert_eq!((reading.used, reading.remaining), (5, 2));
    assert_eq!(ruling_under(6), None);
}
