//! Two live members with the same strict-pacing ordinal are reported by all that hear both.

use crate::net::{Net, SECOND, config, minute};
use gabion_node::Note;

/// The (ordinal, node id) of each duplicate that a member has reported.
fn reported(net: &Net, member: usize) -> Vec<(u32, u64)> {
    let notes = net.members[member].notes.iter();
    let places = notes.filter_map(|note| match note {
        Note::DuplicateOrdinal { ordinal, node, .. } => Some((*ordinal, *node)),
        _ => None,
    });
    places.collect()
}

fn with_ordinals(places: &[Option<u32>]) -> Net {
    let mut net = Net::mesh(61, places.len(), &[minute()]);
    for (member, ordinal) in net.members.iter_mut().zip(places) {
        member.node.set_ordinal(*ordinal);
    }
    net
}

// spec: pace-10
#[test]
fn every_member_reports_a_duplicate_ordinal_once() {
    let mut net = with_ordinals(&[Some(0), Some(1), Some(1), None]);
    net.run(10 * SECOND);
    for member in 0..4 {
        let reported = reported(&net, member);
        let (ordinal, node) = reported.first().copied().unwrap();
        assert_eq!(reported.len(), 1, "member {member}: {reported:?}");
        assert!(ordinal == 1 && (node == 2 || node == 3), "{reported:?}");
    }
    let other = net.members[2].notes.iter();
    assert_eq!(
        other
            .filter(|note| matches!(note, Note::DuplicateNode { .. }))
            .count(),
        0
    );
}

#[test]
fn distinct_or_missing_ordinals_are_not_reported() {
    let mut net = with_ordinals(&[Some(0), Some(65_534), None, None]);
    net.run(10 * SECOND);
    assert!((0..4).all(|member| reported(&net, member).is_empty()));
}

#[test]
fn a_restart_is_not_a_duplicate_and_a_fixed_ordinal_ends_the_warning() {
    let mut net = with_ordinals(&[Some(0), Some(1), Some(2)]);
    net.run(5 * SECOND);
    net.restart(1, config(2, 77, &[minute()]));
    net.members[1].node.set_ordinal(Some(1));
    net.run(10 * SECOND);
    assert!((0..3).all(|member| reported(&net, member).is_empty()));
    net.members[1].node.set_ordinal(Some(2));
    net.run(5 * SECOND);
    assert!((0..3).all(|member| reported(&net, member).len() == 1));
    net.members[1].node.set_ordinal(Some(1));
    net.run(130 * SECOND);
    assert!(
        (0..3).all(|member| reported(&net, member).len() == 1),
        "not reported again"
    );
}
