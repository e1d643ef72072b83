//! Tells the driver which slots to report to its peers, and when.
//!
//! The [`SlotTable`] marks a change near the limit as urgent, and that is sent at the next poll.
//! Other changes wait for a *round*, so short requests far from the limit send nothing. spec: slt-4

use std::sync::Arc;

use gabion_rule::Monotonic;
use gabion_table::in_flight::SlotTable;

/// The interval between rounds, which send the changes that are not urgent. spec: slt-4
const ROUND_NS: u64 = 100_000_000;
/// The interval between polls while slots are active, which is for [`ROUND_NS`] after an urgent
/// change, here or at a peer.
const POLL_NS: u64 = 1_000_000;

/// The *leases* of a member: requests in flight that have an id, and that any member may be asked
/// to end. spec: slt-9
pub trait Leases: Send + Sync {
    /// Ends the leases that have expired.
    fn expire(&self, now: Monotonic);
    /// Whether none is open.
    fn is_empty(&self) -> bool;
}

/// A member's slots in use.
#[derive(Clone)]
pub struct InFlight {
    pub(crate) table: Arc<SlotTable>,
    /// `None` if the adapter gives out no leases.
    pub(crate) leases: Option<Arc<dyn Leases>>,
    /// When the next round is due.
    round_at: Monotonic,
    /// Until when the table is polled every [`POLL_NS`].
    active_until: Monotonic,
}

impl std::fmt::Debug for InFlight {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InFlight").finish_non_exhaustive()
    }
}

impl InFlight {
    /// The slots in `table`, of which `leases` holds some.
    pub fn new(table: Arc<SlotTable>, leases: Option<Arc<dyn Leases>>) -> Self {
        InFlight {
            table,
            leases,
            round_at: Monotonic::ZERO,
            active_until: Monotonic::ZERO,
        }
    }

    /// Expires leases, and returns the ids of the keys whose weights are due to be sent.
    pub(crate) fn poll(&mut self, members: usize, now: Monotonic) -> Vec<u64> {
        // The more members can take slots at once, the further from the limit a change is urgent.
        self.table.set_members(members as u64);
        let mut ids = self.table.urgent_ids();
        if !ids.is_empty() {
            self.note_activity(now);
        }
        if now >= self.round_at {
            self.round_at = now + ROUND_NS;
            if let Some(leases) = &self.leases {
                leases.expire(now);
            }
            // The keys whose changes were not urgent.
            ids.extend(self.table.round());
        }
        ids
    }

    /// Keeps the polls frequent for another round, because more urgent changes are likely.
    pub(crate) fn note_activity(&mut self, now: Monotonic) {
        self.active_until = now + ROUND_NS;
    }

    /// When to poll next while slots are active. Otherwise the driver's usual polls are enough.
    pub(crate) fn deadline(&self, polled_at: Monotonic) -> Option<Monotonic> {
        (polled_at < self.active_until).then_some(polled_at + POLL_NS)
    }
}
