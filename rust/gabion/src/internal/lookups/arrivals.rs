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
use super::versions::every_s;

/// A register outlasts two polls by this much, in case they fail.
const SLACK_S: u64 = 600;

pub(super) struct Arrivals {
    attribute: Attribute,
    /// When this member started. It cannot know when an entry that arrived earlier has left.
    started_s: u64,
    /// Whether a peer has an entry that the next poll here is expected to bring.
    is_expecting: bool,
    /// The time of the last poll before the last exchange.
    polled_s: Option<u64>,
}

impl Arrivals {
    pub(super) fn of(attribute: &Attribute, started_s: u64) -> Self {
        Arrivals {
            attribute: attribute.clone(),
            started_s,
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

    fn every_s(&self) -> u64 {
        every_s(&self.attribute).unwrap_or(0)
    }

    /// Gives the node the entries that have arrived since the last call. Returns whether the peers
    /// can learn all of them.
    pub(super) fn publish(&self, tracked: &Tracked, hasher: &KeyHasher, node: &mut Node) -> bool {
        let arrivals = tracked.former.take_arrivals();
        if arrivals.is_empty() {
            return true;
        }
        let known = node.former_keys().filter(|own| own.lookup == ARRIVALS);
        if known.count() + arrivals.len() >= ARRIVALS_MAX {
            return false;
        }
        let mut registers = Vec::new();
        for (entry, &arrived_s) in &*arrivals {
            let id = Key::new(name_of(tracked), id_of(tracked, hasher, entry).b);
            registers.push(FormerKey {
                lookup: ARRIVALS,
                until_s: arrived_s + 2 * self.every_s() + SLACK_S,
                ..register(tracked, hasher, id, entry, arrived_s)
            });
        }
        registers.retain(|own| !own.sealed.is_empty());
        let is_whole = registers.len() == arrivals.len();
        node.merge_former_keys(registers);
        is_whole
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
        let started_s = tracked.cluster_s(self.started_s);
        let name = name_of(tracked);
        let mut departures = Departures::new();
        for arrival in node.former_keys().filter(|own| own.id.a == name) {
            let Some(entry) = open(hasher, arrival) else {
                continue;
            };
            let arrived_s = arrival.left_s;
            let shared = node.former_key(id_of(tracked, hasher, &entry));
            let left_s = known.get(&entry).max(shared.map(|own| &own.left_s));
            let is_present = entries.get(&entry.key) == Some(&entry.value);
            if is_present || left_s >= Some(&arrived_s) || arrived_s < started_s {
                continue;
            }
            if polled_s > arrived_s {
                departures.insert(entry, polled_s.min(arrived_s + self.every_s()));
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
