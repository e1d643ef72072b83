//! The expiry of key resets. spec: ord-15

use gabion_node::limits::MAX_TOMBSTONES;
use gabion_node::{Config, ControlError};

use crate::net::{Net, SECOND, config, key, minute};

/// A member with the least room for resets.
fn small(node: u64, session: u32) -> Config {
    let mut config = config(node, 1_000 + node, &[minute()]);
    config.session = session;
    config.tunables.max_cells = 10_000;
    config
}

fn pair(seed: u64) -> Net {
    let mut net = Net::new(seed);
    net.add(small(1, 1));
    net.add(small(2, 1));
    net.introduce();
    net.run(SECOND);
    net
}

fn reset(net: &mut Net, number: u64) -> Result<(), ControlError> {
    let now = net.clock(0);
    net.members[0].node.reset_keys(&[(0, key(number))], now)
}

#[test]
fn resets_expire_although_a_peer_keeps_replacing_its_node() {
    let mut net = pair(1);
    let room = MAX_TOMBSTONES as u64;
    for number in 0..room {
        assert_eq!(reset(&mut net, number), Ok(()));
    }
    assert_eq!(reset(&mut net, room), Err(ControlError::TooManyResets));
    net.drain(0);
    // The epoch and its grace take two minutes, and the resets linger for a third.
    for session in 2..12 {
        net.run(20 * SECOND);
        let saved = net.members[1].node.tombstones_since(0);
        net.restart(1, small(2, session));
        net.members[1].node.merge_tombstones(&saved);
        net.drain(1);
    }
    net.run(5 * SECOND);
    for number in room..2 * room {
        assert_eq!(reset(&mut net, number), Ok(()));
    }
}

#[test]
fn a_reset_that_a_wrong_clock_made_look_expired_replicates_again() {
    let mut net = pair(2);
    assert_eq!(reset(&mut net, 1), Ok(()));
    net.members[1].alive = false;
    net.members[0].ignores_corrections = true;
    net.members[0].error_ns = 3_600 * SECOND as i64;
    net.drain(0);
    net.run(10 * SECOND);
    assert_eq!(net.members[0].node.tombstones_since(0), []);
    net.members[0].error_ns = 0;
    net.restart(1, small(3, 1));
    net.run(3 * SECOND);
    assert_eq!(net.members[1].node.tombstones_since(0).len(), 1);
}
