//! The names of customers reach every peer through the log of registers. spec: use-8

use std::collections::BTreeSet;
use std::sync::Arc;

use gabion_node::NameSource;
use gabion_rule::Key;
use gabion_wire::FormerKey;

use crate::net::{Net, SECOND, hour};
use crate::rollout::until;

/// A store whose name at each place is that place, padded to 40 bytes.
#[derive(Debug)]
struct Places;

impl NameSource for Places {
    fn for_peers(&self, places: &mut dyn Iterator<Item = u32>, room: usize) -> (Vec<u8>, usize) {
        let names = places
            .take(room / 40)
            .map(|place| place.to_le_bytes().repeat(10));
        let bytes = Vec::from_iter(names.flatten());
        let used = bytes.len() / 40;
        (bytes, used)
    }

    fn for_state_file(&self) -> Vec<u8> {
        Vec::new()
    }
}

fn received(net: &mut Net, member: usize) -> BTreeSet<u32> {
    let bytes = net.members[member].node.take_names().concat();
    let places = bytes.chunks(40).map(|name| name[..4].try_into().unwrap());
    places.map(u32::from_le_bytes).collect()
}

#[test]
fn a_member_that_has_handed_over_has_delivered_every_name_and_the_registers_between() {
    for seed in 1..=3 {
        let mut net = Net::mesh(seed, 3, &[hour()]);
        net.run(3 * SECOND);
        net.loss_pct = 5;
        let now = net.clock(0);
        let node = &mut net.members[0].node;
        assert!(node.set_name_source(Arc::new(Places)));
        // So many repetitions that the log is compacted.
        for round in 0..200 {
            node.publish_names(&Vec::from_iter(round * 10..round * 10 + 100));
            node.merge_former_keys(vec![FormerKey {
                lookup: 1,
                id: Key::new(round.into(), 0),
                left_s: 1,
                until_s: now.cluster.as_secs() + 3_600,
                sealed: Vec::new(),
            }]);
        }
        node.publish_names(&[7]);
        node.hand_over(now);
        net.drain(0);
        until(&mut net, |net| net.members[0].node.has_handed_over());
        for member in [1, 2] {
            assert!(received(&mut net, member) == BTreeSet::from_iter(0..2_090));
            assert_eq!(net.members[member].node.former_keys().count(), 200);
        }
    }
}
