//! Which members that are listed and down an export misses. spec: use-15

use gabion_node::Input;
use gabion_node::SourceStanding::{self, Current, Stopped, Unreachable};

use crate::net::{MS, Net, SECOND, addr, config, hour, key, keys, load};
use crate::rollout::until;

fn cluster(seed: u64) -> Net {
    let mut net = Net::mesh(seed, 3, &[hour()]);
    net.run(3 * SECOND);
    net
}

fn leave(net: &mut Net, member: usize) {
    net.drain(member);
    until(net, |net| net.members[member].node.has_handed_over());
    net.members[member].node.announce_stop();
    net.drain(member);
    until(net, |net| net.members[member].node.has_handed_over());
    net.handle(member, Input::Leave);
    net.members[member].alive = false;
}

fn stop(net: &mut Net, member: usize) {
    let now = net.clock(member);
    net.members[member].node.hand_over_for_good(now);
    leave(net, member);
}

/// What `member` knows of the counts of member 0.
fn standing(net: &Net, member: usize) -> SourceStanding {
    let mut sources = net.members[member].node.sources(net.clock(member));
    let first = sources.find(|source| source.addr == addr(0));
    first.unwrap().standing
}

fn isolate_first(net: &mut Net) {
    net.cut = [(0, 1), (1, 0), (0, 2), (2, 0)].into();
}

#[test]
fn a_stop_outlasts_its_register_and_every_member_that_saw_it() {
    let mut net = cluster(1);
    stop(&mut net, 0);
    for member in [1, 2] {
        net.drive(700);
        net.restart(member, config(10 + member as u64, 2_000, &[hour()]));
    }
    net.drive(5);
    assert_eq!([1, 2].map(|member| standing(&net, member)), [Stopped; 2]);
}

#[test]
fn a_member_that_knows_of_a_stop_has_all_its_counts() {
    let mut stops = 0;
    for seed in 1..=20 {
        let mut net = Net::new(seed);
        for member in 0..4 {
            net.add(config(member + 1, 1_000 + member, &[hour()]));
        }
        // The links are not caught up, and some counts are older than the links.
        load(&mut net, 0, 0..1_000, 1);
        net.run(SECOND);
        net.introduce();
        net.run(20 * MS);
        load(&mut net, 0, 1_000..2_000, 1);
        net.loss_pct = 5;
        stop(&mut net, 0);
        net.run(20 * MS);
        let epoch = net.epoch(&hour());
        if (1..4).any(|member| standing(&net, member) == Stopped) {
            stops += 1;
            for member in 1..4 {
                let has_all = (0..2_000).all(|k| net.total(member, 0, key(k), epoch) == 1);
                assert!(has_all, "seed {seed}, member {member}");
            }
        }
    }
    assert!(stops >= 15, "{stops}");
}

#[test]
fn a_crash_a_reload_and_a_failed_hand_over_are_no_stop() {
    let ends: [fn(&mut Net); 3] = [
        |net| net.members[0].alive = false,
        |net| {
            let now = net.clock(0);
            net.members[0].node.hand_over(now);
            leave(net, 0);
        },
        |net| {
            net.cut = [(0, 2)].into();
            load(net, 0, 0..10, 1);
            stop(net, 0);
        },
    ];
    for (case, end) in ends.into_iter().enumerate() {
        let mut net = cluster(2);
        end(&mut net);
        net.drive(10);
        let standings = [1, 2].map(|member| standing(&net, member));
        assert_eq!(standings, [Unreachable; 2], "case {case}");
    }
}

#[test]
fn one_hello_to_one_member_ends_a_stop_for_all() {
    for secret in [None, keys(&format!("1:{}", "ab".repeat(32)))] {
        let mut net = cluster(3);
        stop(&mut net, 0);
        net.drive(5);
        isolate_first(&mut net);
        net.cut.remove(&(0, 1));
        let mut returned = config(1, 2_000, &[hour()]);
        returned.keys = secret;
        net.restart(0, returned);
        net.drive(2);
        net.members[0].alive = false;
        for seconds in [1, 700] {
            net.drive(seconds);
            assert_eq!(
                [1, 2].map(|member| standing(&net, member)),
                [Unreachable; 2]
            );
        }
    }
}

#[test]
fn a_member_that_returns_and_crashes_is_missed() {
    let mut net = cluster(4);
    stop(&mut net, 0);
    net.drive(5);
    net.restart(0, config(1, 2_000, &[hour()]));
    net.drive(5);
    assert_eq!(standing(&net, 1), Current);
    net.members[0].alive = false;
    net.drive(10);
    assert_eq!(standing(&net, 1), Unreachable);
}

#[test]
fn an_address_that_is_listed_anew_is_missed() {
    let mut net = cluster(5);
    stop(&mut net, 0);
    net.drive(5);
    net.handle(1, Input::Peers(&[addr(2)]));
    net.handle(1, Input::Peers(&[addr(0), addr(2)]));
    net.drive(2);
    assert_eq!(standing(&net, 1), Unreachable);
}
