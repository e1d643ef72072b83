//! Peers' slots count while their key has no owner that answers. spec: exa-9

use gabion_admit::exact::{Claim, Hold, Ruling, Timeout};
use gabion_node::ownership::{Event, Ownership, Times};
use gabion_rule::{ClusterTime, Monotonic};
use gabion_wire::Message;

use crate::net::{MS, SECOND, key};
use crate::recalls::Slots;

const RULE: u64 = 7;
const HOLDER: u64 = 2;

/// The ruling on one more of three slots. This member has one, and the holder has `held`.
fn ruling(hold: Hold, held: u32, does_holder_answer: bool) -> Ruling {
    let books = &mut Slots::default();
    let mut times = Times {
        mono: Monotonic::from_nanos(SECOND),
        cluster: ClusterTime::from_nanos(SECOND),
        round_trip_ns: 0,
        timeout: Timeout::default(),
    };
    let mut member = Ownership::default();
    member.restart(1, [RULE].into());
    member.handle(Event::Opened(HOLDER), books, times);
    let gauge = Message::Gauge {
        id: key(1).slot_id(),
        weight: held,
    };
    member.handle(Event::Message(HOLDER, gauge), books, times);
    let claim = Claim {
        counter: (RULE, key(1)),
        hits: 1,
        limit: 3,
        hold,
    };
    member.ask(1, vec![claim], books, times);
    while times.mono < Monotonic::from_nanos(9 * SECOND) {
        times.mono += MS;
        for sent in member.advance(books, times) {
            if let (Message::Confirm { counter, token, .. }, true) =
                (sent.message, does_holder_answer)
            {
                let reply = Message::Confirm {
                    counter,
                    token,
                    is_reply: true,
                };
                member.handle(Event::Message(sent.to, reply), books, times);
            }
        }
        if let Some((_, rulings)) = member.take_rulings().pop() {
            return rulings[0];
        }
    }
    panic!("the request has got no ruling");
}

#[test]
fn only_slots_that_are_confirmed_and_fill_the_limit_deny_a_request_without_an_owner() {
    for hold in [Hold::Slot, Hold::Response] {
        assert!(matches!(ruling(hold, 2, true), Ruling::Denied(_)));
        assert!(matches!(ruling(hold, 1, true), Ruling::Local(_)));
        assert!(matches!(ruling(hold, 2, false), Ruling::Local(_)));
    }
}
