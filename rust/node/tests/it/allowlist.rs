//! Without a gossip key, a member takes frames only from the hosts that it lists. spec: link-5

use std::net::{IpAddr, SocketAddr};

use gabion_node::{Config, FormerPeer, Input, Note};
use gabion_rule::Monotonic;
use gabion_wire::WireError;

use crate::net::{MS, Net, SECOND, addr, config, key, keys, minute};

const KEYS: &str = "1:000102030405060708090a0b0c0d0e0f";

/// Member 1 lists member 0, which has no peer set yet.
fn one_sided(key_file: Option<&str>) -> Net {
    let mut net = Net::new(8);
    for node in [1, 2] {
        net.add(Config {
            keys: key_file.and_then(keys),
            ..config(node, node, &[minute()])
        });
    }
    net.handle(1, Input::Peers(&[addr(0)]));
    net
}

/// Whether member 0 learns of the hits that member 1 counts now under a new key.
fn hears(net: &mut Net) -> bool {
    let key = key(net.now);
    let epoch = net.epoch(&minute());
    net.own(1, 0, key, epoch, 40);
    net.run(SECOND);
    net.total(0, 0, key, epoch) == 40
}

fn unlisted(net: &Net) -> Vec<SocketAddr> {
    net.members[0].node.unlisted_senders(net.clock(0))
}

#[test]
fn an_unlisted_member_is_named_but_neither_heard_nor_answered_until_it_is_listed() {
    let mut net = one_sided(None);
    net.handle(0, Input::Peers(&[]));
    net.run(10 * SECOND);
    assert!(!hears(&mut net));
    assert_eq!(net.members[0].bytes_out, 0);
    assert_eq!(net.members[0].node.peer_count(), 0);
    assert_eq!(unlisted(&net), [addr(1)]);
    let named = Note::UnlistedSender { addr: addr(1) };
    assert_eq!(net.members[0].notes, [named]);

    net.handle(0, Input::Peers(&[addr(1)]));
    assert_eq!(unlisted(&net), []);
    net.run(SECOND);
    assert!(hears(&mut net));
}

#[test]
fn with_a_gossip_key_an_unlisted_member_joins() {
    let mut net = one_sided(Some(KEYS));
    net.handle(0, Input::Peers(&[]));
    net.run(2 * SECOND);
    assert!(hears(&mut net));
    assert_eq!(unlisted(&net), []);
}

#[test]
fn a_sender_is_named_once_discovery_has_had_time_and_for_a_minute_after_its_last_frame() {
    let mut net = one_sided(None);
    net.run(4 * SECOND);
    assert_eq!(net.members[0].bytes_out, 0);
    assert_eq!(unlisted(&net), []);
    net.run(3 * SECOND);
    assert_eq!(unlisted(&net), [addr(1)]);
    net.members[1].alive = false;
    net.run(58 * SECOND);
    assert_eq!(unlisted(&net), [addr(1)]);
    net.run(3 * SECOND);
    assert_eq!(unlisted(&net), []);
}

#[test]
fn a_host_is_accepted_for_five_minutes_after_it_leaves_the_list() {
    let mut net = Net::mesh(9, 2, &[minute()]);
    net.run(SECOND);
    net.handle(0, Input::Peers(&[]));
    let former = FormerPeer {
        host: addr(1).ip(),
        until: Monotonic::from_nanos(net.now + 300 * SECOND),
    };
    net.run(150 * SECOND);
    // A further peer set does not start the time again.
    net.handle(0, Input::Peers(&[addr(7)]));
    assert_eq!(net.members[0].node.former_peers(net.clock(0)), [former]);
    net.run(148 * SECOND);
    assert!(hears(&mut net));
    net.run(2 * SECOND);
    assert!(!hears(&mut net));
    assert_eq!(unlisted(&net), [addr(1)]);
    net.run(10 * SECOND);
    assert_eq!(net.members[0].node.peers_up(), 0);
}

/// Every address that NAT, a dual-stack socket or a second interface can make of member 1's.
#[test]
fn a_known_session_counts_from_any_port_of_a_listed_host_and_from_no_other_host() {
    let other_family: IpAddr = "fd00::1".parse().unwrap();
    for (source, is_taken) in [
        ("127.0.0.1:40000", true),
        ("[::ffff:127.0.0.1]:7000", true),
        ("[fd00::1]:7000", true),
        ("[fd00::2]:7000", false),
        ("127.0.0.9:7000", false),
    ] {
        let mut net = Net::mesh(10, 2, &[minute()]);
        let now = net.clock(0);
        let node = &mut net.members[0].node;
        node.set_other_hosts(&[other_family].into(), now);
        net.run(2 * SECOND);
        net.cut.insert((1, 0));
        net.tap.clear();
        let epoch = net.epoch(&minute());
        net.own(1, 0, key(1), epoch, 40);
        net.run(10 * MS);
        let from = source.parse().unwrap();
        for (sender, _, bytes) in std::mem::take(&mut net.tap) {
            if sender == addr(1) {
                let bytes = &bytes;
                net.handle(0, Input::Datagram { from, bytes });
            }
        }
        assert_eq!(net.total(0, 0, key(1), epoch) == 40, is_taken, "{source}");
        let stats = net.members[0].node.stats();
        let ignored = stats.dropped(WireError::UnknownSource);
        assert_eq!(ignored == 0, is_taken, "{source}");
    }
}

#[test]
fn a_flood_of_unlisted_senders_names_only_a_few() {
    let mut net = one_sided(None);
    net.handle(0, Input::Peers(&[]));
    let (_, _, hello) = net.tap[0].clone();
    for from in (1_000..6_000).map(addr) {
        let bytes = &hello;
        net.handle(0, Input::Datagram { from, bytes });
    }
    assert_eq!(unlisted(&net).len(), 16);
    assert_eq!(net.members[0].notes.len(), 16);
    assert_eq!(net.members[0].bytes_out, 0);
}
