//! Reset generations and flags reach every member, and then cause no further traffic.

use crate::net::*;
use gabion_node::{ControlError, Note};
use gabion_rule::{ControlCommand, Share, flag_name, limiter_name};
use gabion_wire::GenerationEntry;

const KEYS: &str = "1:000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f\n";

fn api() -> u64 {
    limiter_name("edge", "api")
}

fn raise(net: &mut Net, i: usize, limiter: u64) -> u32 {
    let now = net.clock(i);
    let generation = net.members[i].node.raise_generation(limiter, now).unwrap();
    net.drain(i);
    generation
}

fn set(net: &mut Net, i: usize, flag: &str, percent: Option<u8>) {
    let now = net.clock(i);
    let share = percent.and_then(Share::percent);
    let node = &mut net.members[i].node;
    node.set_flag(flag_name(flag), share, now).unwrap();
    net.drain(i);
}

fn generation(net: &Net, i: usize, limiter: u64) -> u32 {
    let mut generations = net.members[i].node.generations();
    generations
        .find(|e| e.limiter == limiter)
        .map_or(0, |e| e.generation)
}

fn all_have(net: &Net, limiter: u64, want: u32) -> bool {
    (0..net.members.len())
        .filter(|i| net.members[*i].alive)
        .all(|i| generation(net, i, limiter) == want)
}

fn percent(net: &Net, i: usize, flag: &str) -> Option<Option<u8>> {
    let mut flags = net.members[i].node.flags();
    flags.find(|f| f.flag == flag_name(flag)).map(|f| f.percent)
}

fn signed(seed: u64, n: usize) -> Net {
    let mut net = Net::new(seed);
    for i in 0..n {
        let mut c = config(i as u64 + 1, 1_000 + i as u64, &[minute()]);
        c.keys = keys(KEYS);
        net.add(c);
    }
    net.introduce();
    net
}

fn registers_out(net: &Net) -> u64 {
    let out = |m: &Member| m.node.stats().registers_out;
    net.members.iter().map(out).sum()
}

#[test]
fn a_reset_spreads_within_a_round_trip_and_is_not_repeated() {
    let mut net = Net::mesh(1, 8, &[minute()]);
    net.run(3 * SECOND);
    let raised = raise(&mut net, 3, api());
    net.run(2 * MS);
    assert!(all_have(&net, api(), raised));
    net.run(3 * SECOND);
    let sent = registers_out(&net);
    assert!((7..=56).contains(&sent), "n - 1 to n (n - 1): {sent}");
    net.run(60 * SECOND);
    assert_eq!(registers_out(&net), sent);
    // The change is reported once, with its current value.
    let commands: Vec<ControlCommand> = net.members[0].node.control_since(0).collect();
    let limiter = api();
    let generation = raised;
    assert_eq!(
        commands,
        [ControlCommand::Reset {
            limiter,
            generation
        }]
    );
    let head = net.members[0].node.control_head();
    assert_eq!(net.members[0].node.control_since(head).count(), 0);
}

#[test]
fn a_reset_spreads_after_its_writer_dies() {
    let mut net = Net::mesh(2, 5, &[minute()]);
    net.run(3 * SECOND);
    (2..5).for_each(|i| {
        net.cut.insert((0, i));
    });
    let raised = raise(&mut net, 0, api());
    net.run(MS);
    assert_eq!(generation(&net, 1, api()), raised);
    net.members[0].alive = false;
    net.run(2 * MS);
    assert!(all_have(&net, api(), raised));
}

#[test]
fn resets_survive_loss_duplication_and_a_partition() {
    let mut net = Net::mesh(3, 6, &[minute()]);
    net.loss_pct = 40;
    net.dup_pct = 20;
    net.delay_ns = (MS / 4, 20 * MS);
    net.run(5 * SECOND);
    for a in 0..3 {
        for b in 3..6 {
            net.cut.extend([(a, b), (b, a)]);
        }
    }
    net.run(8 * SECOND);
    let left = raise(&mut net, 0, api());
    net.run(3 * SECOND);
    let right = raise(&mut net, 5, api());
    let other = raise(&mut net, 4, 77);
    net.run(3 * SECOND);
    assert!(right > left);
    assert_eq!(generation(&net, 2, api()), left);
    net.cut.clear();
    net.run(20 * SECOND);
    assert!(all_have(&net, api(), right));
    assert!(all_have(&net, 77, other));
}

#[test]
fn a_restarted_member_gets_all_registers() {
    let mut net = signed(4, 3);
    net.run(3 * SECOND);
    let now = net.clock(0);
    for n in 0..1_024u64 {
        net.members[0].node.raise_generation(n, now).unwrap();
        net.members[0]
            .node
            .set_flag(n, Share::percent(7), now)
            .unwrap();
    }
    let refused = net.members[0].node.set_flag(5_000, None, now);
    assert_eq!(refused, Err(ControlError::Full));
    net.drain(0);
    net.loss_pct = 20;
    net.run(5 * SECOND);
    let mut c = config(3, 9_999, &[minute()]);
    c.keys = keys(KEYS);
    net.restart(2, c);
    net.members[0].alive = false;
    net.run(10 * SECOND);
    let there = &net.members[2].node;
    assert_eq!(
        (there.generations().count(), there.flags().count()),
        (1_024, 1_024)
    );
    assert!(there.generations().eq(net.members[1].node.generations()));
    assert!(there.flags().eq(net.members[1].node.flags()));
    assert!(net.largest <= 1_200);
    assert!(net.members[0].node.stats().refused_registers > 0);
    assert!(
        net.members[2]
            .notes
            .iter()
            .all(|n| *n != Note::RegistersFull)
    );
}

#[test]
fn a_new_member_can_reset_before_it_knows_the_generation() {
    let mut net = Net::mesh(5, 2, &[minute()]);
    net.run(3 * SECOND);
    let before = (0..5).map(|_| raise(&mut net, 0, api())).max().unwrap();
    net.run(SECOND);
    net.cut.extend([(0, 1), (1, 0)]);
    net.run(10 * SECOND);
    net.restart(1, config(2, 77, &[minute()]));
    let fresh = raise(&mut net, 1, api());
    assert!(fresh > before);
    net.cut.clear();
    net.run(10 * SECOND);
    assert!(all_have(&net, api(), fresh));
}

#[test]
fn the_flag_that_was_set_last_wins_on_every_member() {
    let mut net = signed(6, 4);
    net.loss_pct = 20;
    net.run(3 * SECOND);
    set(&mut net, 0, "canary", Some(10));
    net.run(3 * SECOND);
    for a in 0..2 {
        net.cut.extend([(a, 2), (2, a), (a, 3), (3, a)]);
    }
    net.run(8 * SECOND);
    set(&mut net, 3, "canary", Some(50));
    net.run(SECOND);
    set(&mut net, 1, "canary", None);
    net.run(SECOND);
    assert_eq!(percent(&net, 2, "canary"), Some(Some(50)));
    net.cut.clear();
    net.run(15 * SECOND);
    for i in 0..4 {
        assert_eq!(percent(&net, i, "canary"), Some(None), "member {i}");
    }
}

#[test]
fn a_flag_reaches_a_peer_without_a_gossip_key() {
    let mut net = Net::mesh(7, 2, &[minute()]);
    net.run(3 * SECOND);
    set(&mut net, 0, "canary", Some(0));
    net.run(SECOND);
    assert_eq!(percent(&net, 1, "canary"), Some(Some(0)));
}

#[test]
fn restored_registers_replicate() {
    let mut net = Net::mesh(8, 3, &[minute()]);
    net.run(3 * SECOND);
    let limiter = api();
    net.members[1].node.remember(
        &[GenerationEntry {
            limiter,
            generation: 4,
        }],
        &[],
    );
    net.drain(1);
    net.run(10 * MS);
    assert!(all_have(&net, limiter, 4));
    assert_eq!(raise(&mut net, 2, limiter).min(5), 5);
}

#[test]
fn a_reset_reaches_a_restarted_member_with_two_addresses() {
    let mut lost = Vec::new();
    for seed in 0..8 {
        let mut net = Net::mesh(seed, 2, &[minute()]);
        net.alias.insert(addr(77), 1);
        // The second address is unused so far, so its link's sequence numbers fall behind.
        net.handle(0, gabion_node::Input::Peers(&[addr(77), addr(78)]));
        net.run(2 * SECOND);
        let epoch = net.epoch(&minute());
        let mut count = 0;
        let mut count_on = |net: &mut Net, rounds| {
            for _ in 0..rounds {
                count += 1;
                net.own(0, 0, key(1), epoch, count);
                net.run(30 * MS);
            }
        };
        count_on(&mut net, 20);
        // Both now lead to a new process, before the old one is known to be dead.
        net.restart(1, config(2, 2_000, &[minute()]));
        net.alias.insert(addr(78), 1);
        net.run(SECOND);
        count_on(&mut net, 30);
        net.cut.insert((0, 1));
        raise(&mut net, 0, api());
        net.run(3_600 * MS);
        net.cut.clear();
        count_on(&mut net, 100);
        net.run(10 * SECOND);
        assert_eq!(net.members[0].node.peers_up(), 1);
        lost.extend((generation(&net, 1, api()) == 0).then_some(seed));
    }
    assert_eq!(lost, [0; 0], "seeds whose reset one member never heard of");
}
