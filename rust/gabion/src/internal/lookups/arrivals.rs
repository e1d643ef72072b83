//! Tells the peers of the entries that a poll has brought. A URL can drop one again before they
//! poll it, and the only member that has counted for it may stop by then. spec: use-12

use gabion_node::Node;
use gabion_rule::attributes::Attribute;
use gabion_rule::internal::lists::{list_of, Departures, ARRIVALS_MAX};
use gabion_rule::{flag_name, Key, KeyHasher};
use gabion_wire::internal::FormerKey;

use super::former::Tracked;
use super::pairs::ARRIVALS;
use super::sharing::{id_of, open, register};
use crate::internal::history::SECOND_NS;

/// A register outlasts two polls by this much, in case they fail.
const SLACK_S: u64 = 600;

pub(super) struct Arrivals {
    attribute: Attribute,
    /// Whether a peer has an entry that the next poll here is expected to bring.
    is_expecting: bool,
    /// The time of the last poll before the last exchange.
    polled_s: Option<u64>,
}

impl Arrivals {
    pub(super) fn of(attribute: &Attribute) -> Self {
        Arrivals {
            attribute: attribute.clone(),
            is_expecting: false,
            polled_s: None,
        }
    }

    fn last_poll_s(&self) -> Option<u64> {
        list_of(&self.attribute)?.status().confirmed_unix_s
    }

    pub(super) fn is_due(&self) -> bool {
        self.is_expecting && self.last_poll_s() != self.polled_s
    }

    /// Gives the node the entries that have arrived since the last call.
    pub(super) fn publish(&self, tracked: &Tracked, hasher: &KeyHasher, node: &mut Node) {
        let arrivals = tracked.former.take_arrivals();
        let source = list_of(&self.attribute).and_then(|list| list.source.as_ref());
        let (Some(every_ns), false) = (source.and_then(|own| own.every_ns()), arrivals.is_empty())
        else {
            return;
        };
        let known = node.former_keys().filter(|own| own.lookup == ARRIVALS);
        let room = ARRIVALS_MAX.saturating_sub(known.count());
        let mut registers = Vec::new();
        for (entry, &arrived_s) in arrivals.iter().take(room) {
            let id = Key::new(name_of(tracked), id_of(tracked, hasher, entry).b);
            registers.push(FormerKey {
                lookup: ARRIVALS,
                until_s: arrived_s + 2 * every_ns.div_ceil(SECOND_NS) + SLACK_S,
                ..register(tracked, hasher, id, entry, arrived_s)
            });
        }
        node.merge_former_keys(registers);
    }

    /// Records the departure of each entry that a later poll has not brought.
    pub(super) fn review(&mut self, tracked: &Tracked, hasher: &KeyHasher, node: &Node) {
        // Read first, so that the entries are at least as new.
        self.polled_s = self.last_poll_s();
        let polled_s = self.polled_s.map_or(0, |own| tracked.cluster_s(own));
        self.is_expecting = false;
        let Some(entries) = list_of(&self.attribute).and_then(|list| list.snapshot()) else {
            return;
        };
        let known = tracked.former.all();
        let name = name_of(tracked);
        let mut departures = Departures::new();
        for arrival in node.former_keys().filter(|own| own.id.a == name) {
            let Some(entry) = open(hasher, arrival) else {
                continue;
            };
            let arrived_s = arrival.left_s;
            if entries.get(&entry.key) == Some(&entry.value)
                || known.get(&entry) >= Some(&arrived_s)
            {
                continue;
            }
            if polled_s > arrived_s {
                departures.insert(entry, polled_s);
            } else {
                self.is_expecting = true;
            }
        }
        tracked.merge(&departures);
    }
}

/// The first half of the ids of a lookup's arrivals.
fn name_of(tracked: &Tracked) -> u64 {
    Key::new(flag_name(&tracked.name) ^ ARRIVALS, 0).a
}
