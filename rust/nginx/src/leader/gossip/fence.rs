//! Keeps a replaced driver from reading rows once the lease has been acquired again.
//!
//! A driver outlives its lease if its worker stalls. If that driver announced a new row, the
//! successor would find announced hits for a row that it has never seen. It would conclude that
//! they came from an earlier, evicted row of the key, add the row's own hits to them, and so count
//! them twice.
//!
//! The hits in a zone that a reload has replaced belong to the successor too, because workers
//! [relay](crate::reload::relay) them to the new zone. If both drivers announced such a hit, it
//! would count twice whenever the two put it into different intervals of time, as after a change of
//! rate. spec: pmp-17

use std::sync::Arc;

use gabion_pump::Joined;
use gabion_table::Mem;

use crate::leader::gossip::Part;
use crate::memory::zone::Zone;

/// One worker's tenure of the lease, identified by the number of takeovers at its start.
pub(super) struct Fence<M: Mem> {
    /// The first zone, through which the lease is reached.
    lead: Arc<Zone<M>>,
    /// How often the lease had been acquired when this tenure began.
    takeovers: u64,
}

impl<M: Mem + Send + Sync + 'static> Fence<M> {
    /// The current term of the lease in `lead`.
    pub(super) fn new(lead: &Arc<Zone<M>>) -> Arc<Self> {
        Arc::new(Fence {
            lead: Arc::clone(lead),
            takeovers: lead.takeovers(),
        })
    }

    /// Whether the lease has been acquired again since.
    pub(super) fn has_ended(&self) -> bool {
        self.lead.takeovers() != self.takeovers
    }

    /// The tables of `parts`, joined into one for the driver of this term. A table is closed to the
    /// driver once the term has ended, or a reload has replaced (retired) its zone.
    pub(super) fn tables(self: &Arc<Self>, parts: &[Part<M>]) -> Joined<M> {
        let tables = parts.iter();
        let tables = tables.map(|part| (Arc::clone(&part.zone.table), part.subs.len()));
        let zones = Vec::from_iter(parts.iter().map(|part| Arc::clone(&part.zone)));
        let fence = Arc::clone(self);
        Joined::new(tables).fenced(move |at| fence.has_ended() || zones[at].is_retired())
    }
}

#[cfg(test)]
mod tests {
    use gabion_node::{Config, Input, Node, Now};
    use gabion_pump::Pump;
    use gabion_rule::{ClusterTime, Monotonic};
    use gabion_rule::{Key, Mode};
    use gabion_table::{Charge, RawMem};

    use super::*;
    use crate::leader::gossip::tests::part;
    use crate::limits::LEASE_TERM_TICKS;

    const EPOCH: u64 = 1_800_000_000;
    const NOW: Now = Now {
        mono: Monotonic::from_nanos(1),
        cluster: ClusterTime::from_nanos(EPOCH * 1_000_000_000),
    };
    const KEY: Key = Key { a: 7, b: 7 };

    struct Driver(Joined<Arc<RawMem>>, Pump, Node);

    impl Driver {
        /// Acquires the lease in term `term`, and completes the first pass over the tables.
        fn start(parts: &[Part<Arc<RawMem>>], term: u32) -> Driver {
            let lead = &parts[0].zone;
            assert!(lead.look_at_lease(term, term, term * LEASE_TERM_TICKS).1);
            let config = Config {
                node: 12,
                incarnation: 11,
                session: term,
                cluster: 1,
                keys: None,
                limiters: parts.iter().flat_map(|p| p.limiters.clone()).collect(),
                tunables: Default::default(),
            };
            let subs = Vec::from_iter(parts.iter().flat_map(|p| p.subs.clone()));
            let pump = Pump::new(&subs, 1, Default::default());
            let mut driver = Driver(
                Fence::new(lead).tables(parts),
                pump,
                Node::new(config, NOW.mono),
            );
            while driver.1.stats().scrub_passes == 0 {
                driver.announce(0);
            }
            driver
        }

        fn announce(&mut self, rule: u16) -> u32 {
            self.1.turn(&self.0, &mut self.2, NOW);
            self.2.own_count(rule, KEY, EPOCH)
        }
    }

    fn hit(part: &Part<Arc<RawMem>>) {
        let mut charges = [Charge::new(0, KEY, 1, Mode::Enforce, 0)];
        part.zone.table.decide(&mut charges, NOW.cluster);
    }

    /// Two hits on the second zone, the first of which `old` may read and pass on to `new`, as a
    /// peer or the state file would. Returns the count in the table and in the new node.
    fn two_hits(shared: &Part<Arc<RawMem>>, old: &mut Driver, new: &mut Driver) -> (u64, u32) {
        hit(shared);
        let count = old.announce(1);
        let limiter = 1;
        let key = KEY;
        let epoch = EPOCH;
        let learned = Input::Own {
            limiter,
            key,
            epoch,
            count,
        };
        new.2.handle(learned, NOW);
        hit(shared);
        let announced = new.announce(1);
        let used = shared.zone.table.read(0, KEY, NOW.cluster).used;
        (used, announced)
    }

    #[test]
    fn a_driver_that_lost_its_lease_counts_no_hit_twice() {
        let parts = [part(3), part(8)];
        let [mut old, mut new] = [1, 2].map(|term| Driver::start(&parts, term));
        assert_eq!(two_hits(&parts[1], &mut old, &mut new), (2, 2));
    }

    #[test]
    fn a_reload_that_puts_another_zone_first_counts_no_hit_twice() {
        let instance = Arc::new(RawMem::private(4 << 10).unwrap());
        let parts = [part(3), part(8)];
        let mut next = [part(5), part(8)];
        next[1].zone = Arc::clone(&parts[1].zone);
        for first in [&parts[0], &next[0]] {
            first.zone.set_instance(Arc::clone(&instance));
        }
        let mut old = Driver::start(&parts, 1);
        let mut new = Driver::start(&next, 2);
        assert_eq!(two_hits(&parts[1], &mut old, &mut new), (2, 2));
    }

    #[test]
    fn hits_that_workers_relay_from_a_replaced_zone_are_left_to_the_next_driver() {
        for replaced in [0, 1] {
            let parts = [part(3), part(8)];
            let mut old = Driver::start(&parts, 1);
            let part = &parts[usize::from(replaced)];
            hit(part);
            assert_eq!(old.announce(replaced), 1);
            part.zone.retire();
            hit(part);
            assert_eq!(old.announce(replaced), 1, "zone {replaced}");
        }
    }
}
