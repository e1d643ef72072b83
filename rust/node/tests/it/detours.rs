//! Links with channels, whose frames go through a third member when the direct path fails.
//! spec: link-21

use gabion_node::{Arrival, Config, Input, Note};
use gabion_wire::{Answer, LeaseRole, Parcel, Section, decode};

use crate::net::{MS, Net, SECOND, addr, config, hour, key, keys, load};

const CUTS: [&[(usize, usize)]; 3] = [&[(0, 1), (1, 0)], &[(0, 1)], &[(1, 0)]];

fn signed(node: u64) -> Config {
    Config {
        keys: keys("1:000102030405060708090a0b0c0d0e0f"),
        ..config(node, 1_000 + node, &[hour()])
    }
}

fn open_channels(net: &mut Net, member: usize) {
    let node = &mut net.members[member].node;
    node.reset_channels(true);
    node.open_for_parcels(LeaseRole::Lessor);
    net.drain(member);
}

fn cluster(seed: u64, members: usize) -> Net {
    let mut net = Net::new(seed);
    for member in 0..members {
        net.add(signed(member as u64 + 1));
        open_channels(&mut net, member);
    }
    net.introduce();
    net.run(3 * SECOND);
    for member in 0..members {
        net.channel_events(member);
    }
    net
}

/// Sends a message from member 0 to member 1, and returns whether it is all that 1 sees in time.
fn delivers(net: &mut Net, within_ns: u64) -> bool {
    let arrival = net.send_message(0, 1);
    net.run(within_ns);
    net.channel_events(1) == [arrival]
}

fn envelopes_within(net: &mut Net, duration_ns: u64) -> usize {
    net.tap.clear();
    net.run(duration_ns);
    let frames = net.tap.iter().map(|(_, _, bytes)| decode(bytes).unwrap());
    let parcels = frames
        .flat_map(|frame| frame.sections())
        .flat_map(|section| match section {
            Section::Parcels(parcels) => parcels,
            _ => Vec::new(),
        });
    parcels
        .filter(|parcel| matches!(parcel, Parcel::Envelope(_)))
        .count()
}

#[test]
fn a_channel_stays_open_across_a_failed_link_and_the_copies_end_when_that_heals() {
    for cut in CUTS {
        let mut net = cluster(1, 3);
        assert_eq!(envelopes_within(&mut net, 5 * SECOND), 0);
        net.cut.extend(cut);
        assert!(delivers(&mut net, 45 * MS), "{cut:?}");
        net.run(20 * SECOND);
        assert!(delivers(&mut net, 2 * MS), "{cut:?}");
        assert!(net.members.iter().all(|member| member.downs == 0));
        for &(from, to) in cut {
            let warning = Note::OneWay { addr: addr(from) };
            assert!(net.members[to].notes.contains(&warning), "{cut:?}");
        }
        net.cut.clear();
        net.run(5 * SECOND);
        assert_eq!(envelopes_within(&mut net, 5 * SECOND), 0, "{cut:?}");
    }
}

#[test]
fn parcels_full_frames_and_the_leave_message_cross_a_link_that_failed_while_idle() {
    for cut in CUTS {
        let mut net = cluster(2, 3);
        net.cut.extend(cut);
        net.run(4 * SECOND);
        let [sender, receiver] = [0, 1].map(|member| net.members[member].node.member_id());
        let parcel = Parcel::Answer(7, Answer::Ended);
        net.members[0].node.send_parcel(receiver, &parcel);
        load(&mut net, 0, 0..2_000, 1);
        net.run(SECOND);
        let epoch = net.epoch(&hour());
        assert!((0..2_000).all(|number| net.all_see(0, key(number), epoch, 1)));
        assert_eq!(net.members[2].node.stats().rows_relayed, 0);
        net.handle(0, Input::Leave);
        net.run(10 * MS);
        let arrivals = std::iter::from_fn(|| net.members[1].node.next_arrival());
        assert_eq!(
            Vec::from_iter(arrivals),
            [Arrival::Parcel(sender, parcel), Arrival::Left(sender)],
            "{cut:?}"
        );
    }
}

#[test]
fn a_member_that_restarts_behind_a_failed_link_connects() {
    for cut in CUTS {
        let mut net = cluster(3, 3);
        net.cut.extend(cut);
        net.restart(1, signed(9));
        open_channels(&mut net, 1);
        net.run(SECOND);
        net.channel_events(1);
        assert!(delivers(&mut net, 45 * MS), "{cut:?}");
    }
}

#[test]
fn the_only_member_that_reaches_both_ends_is_found() {
    let mut net = cluster(4, 5);
    net.cut = [(0, 1), (1, 0), (2, 1), (1, 2), (3, 0), (0, 3)].into();
    net.run(15 * SECOND);
    net.channel_events(1);
    assert!(delivers(&mut net, 5 * MS));
}

#[test]
fn envelopes_for_a_dead_member_do_not_circulate() {
    let mut net = cluster(5, 4);
    net.members[1].alive = false;
    assert!(!delivers(&mut net, 10 * SECOND));
    // Each of the three sends a copy of one hello a second.
    assert_eq!(envelopes_within(&mut net, 10 * SECOND), 30);
}
