//! Two sessions of one member that run at once, at different addresses.
//!
//! In nginx, a worker that drains can gossip from a temporary port while its successor starts at
//! the configured port. A peer then has two links to the member, but only one channel.

use gabion_node::{Config, Input};

use crate::net::{MS, Net, SECOND, addr, config, hour};

const PEER: usize = 0;
/// The member's new session, at the address in the peer's list.
const NEW: usize = 1;
/// The member's old session, at an address that the peer has not listed.
const OLD: usize = 2;

fn session(session: u32) -> Config {
    Config {
        session,
        ..config(2, 1_002, &[hour()])
    }
}

fn start(net: &mut Net, member: usize, other: usize) {
    net.members[member].alive = true;
    net.members[member].node.reset_channels(true);
    net.handle(member, Input::Peers(&[addr(other)]));
}

/// A network that reorders frames, in which the new session has just started beside the old one.
fn overlap(seed: u64, old: u32, new: u32) -> Net {
    let mut net = Net::new(seed);
    net.delay_ns = (MS, 40 * MS);
    for config in [config(1, 1_001, &[hour()]), session(new), session(old)] {
        net.add(config);
    }
    net.members[NEW].alive = false;
    start(&mut net, PEER, NEW);
    start(&mut net, OLD, PEER);
    let head_start_ns = net.rng.below(SECOND);
    net.run(head_start_ns);
    start(&mut net, NEW, PEER);
    net
}

/// Whether a message between the peer and the new session arrives within 500 ms.
fn delivers(net: &mut Net, from: usize, to: usize) -> bool {
    let arrival = net.send_message(from, to);
    net.run(500 * MS);
    net.channel_events(to).contains(&arrival)
}

fn has_channel(net: &mut Net) -> bool {
    delivers(net, PEER, NEW) && delivers(net, NEW, PEER)
}

#[test]
fn the_session_that_stays_has_a_channel_after_the_other_has_ended() {
    for seed in 0..100 {
        // A member that starts from an old copy of its state file has a lower session.
        let (old, new) = if seed % 4 == 0 { (3, 2) } else { (2, 3) };
        let mut net = overlap(seed, old, new);
        let overlap_ns = net.rng.below(2 * SECOND);
        net.run(overlap_ns);
        let says_goodbye = net.rng.below(2) == 0;
        if says_goodbye {
            net.handle(OLD, Input::Leave);
        }
        net.members[OLD].alive = false;
        net.run(10 * SECOND);
        assert!(has_channel(&mut net), "seed {seed}");
    }
}

#[test]
fn an_old_session_that_lingers_does_not_take_the_channel() {
    for seed in 0..100 {
        let mut net = overlap(seed, 2, 3);
        net.run(3 * SECOND);
        assert!(has_channel(&mut net), "seed {seed}");
    }
}
