//! The seconds that peers report as lost after a member has vanished. spec: use-16

use std::ops::RangeInclusive;

use gabion_node::Input;

use crate::net::{Net, config, hour};

fn cluster() -> Net {
    let mut net = Net::mesh(1, 3, &[hour()]);
    net.drive(3);
    net
}

fn now_s(net: &Net) -> u64 {
    net.clock(1).cluster.as_secs()
}

fn crashes(net: &Net, member: usize) -> Vec<RangeInclusive<u64>> {
    net.members[member].node.crashes().collect()
}

#[track_caller]
fn assert_one_crash_around(net: &Net, member: usize, crashed_s: u64) {
    let [span] = &crashes(net, member)[..] else {
        panic!("{:?}", crashes(net, member));
    };
    assert!(span.contains(&(crashed_s - 1)), "{span:?}");
    assert!(span.contains(&crashed_s), "{span:?}");
    assert!(span.end() - span.start() < 20, "{span:?}");
}

#[test]
fn a_crash_is_noted_whether_or_not_the_member_restarts_at_once() {
    for is_restarted in [false, true] {
        let mut net = cluster();
        let crashed_s = now_s(&net);
        net.members[0].alive = false;
        if is_restarted {
            net.restart(0, config(10, 2_000, &[hour()]));
        }
        net.drive(30);
        for member in usize::from(!is_restarted)..3 {
            assert_one_crash_around(&net, member, crashed_s);
        }
    }
}

#[test]
fn a_member_that_leaves_has_not_crashed() {
    let mut net = cluster();
    net.handle(0, Input::Leave);
    net.restart(0, config(10, 2_000, &[hour()]));
    net.drive(30);
    assert!((0..3).all(|member| crashes(&net, member).is_empty()));
}

#[test]
fn a_partition_is_withdrawn_when_it_heals_and_a_later_crash_is_not() {
    let mut net = cluster();
    let cut_s = now_s(&net);
    net.cut = [(0, 1), (1, 0), (0, 2), (2, 0)].into();
    net.drive(30);
    assert_one_crash_around(&net, 1, cut_s);
    net.cut.clear();
    net.drive(30);
    assert!((0..3).all(|member| crashes(&net, member).is_empty()));

    let crashed_s = now_s(&net);
    net.members[0].alive = false;
    net.drive(30);
    assert_one_crash_around(&net, 2, crashed_s);
}

#[test]
fn a_run_that_saved_everything_while_cut_off_has_lost_nothing() {
    let mut net = cluster();
    let incarnation = net.members[0].node.origin().incarnation;
    net.members[0].alive = false;
    net.drive(30);
    net.restart(0, config(10, 2_000, &[hour()]));
    net.members[0].node.note_saved_run(incarnation);
    net.drive(30);
    assert!((0..3).all(|member| crashes(&net, member).is_empty()));
}
