//! Lets quiet time pass without simulating it.

use std::cmp::Reverse;

use super::{Event, World};

impl World {
    /// Moves all clocks forward together, as if every host had been paused. Datagrams in flight
    /// are lost, and everything else that was scheduled is postponed. Members time each other out,
    /// and then reconnect as they would in production.
    pub(crate) fn skip(&mut self, for_ns: u64) {
        self.now_ns += for_ns;
        self.events
            .retain(|_, event| !matches!(event, Event::Deliver { .. }));
        let postponed = std::mem::take(&mut self.queue)
            .into_iter()
            .map(|Reverse((at_ns, id))| Reverse((at_ns.saturating_add(for_ns), id)));
        self.queue = postponed.collect();
        for member in &mut self.members {
            member.wake_at_ns = member.wake_at_ns.saturating_add(for_ns);
        }
    }
}
