//! Gives the rules of a simulated cluster queues.

use gabion_pipeline::lifecycle::Charging;
use gabion_pump::Command;
use gabion_rule::Holds;
use gabion_rule::queue::{Queue, Tenant};

use crate::slots::Holders;

impl Holders {
    /// Makes the first rules hold these, and gives them these queues. A rate with one is exact.
    pub fn set_rules(&mut self, holds: &[Holds], queues: &[Option<Queue>]) {
        // The world's own checks know nothing of the hits that these requests charge.
        self.world.sweeps &= holds.iter().all(|holds| *holds == Holds::Slot);
        self.holds = holds.to_vec();
        self.queues = queues.to_vec();
        for member in 0..self.world.members.len() {
            self.configure(member);
        }
    }

    /// Sends a request with a key for each of those rules, and returns its ticket.
    pub fn enter_all(&mut self, member: usize, keys: &[u32], tenant: u32, hits: u64) -> u64 {
        self.enter_with(member, keys, Tenant::from_bits(tenant.into()), hits)
    }

    /// Ends a request, and charges its reservations this cost.
    pub fn settle(&mut self, ticket: u64, cost: u64) {
        let Some((mut request, _)) = self.requests.remove(&ticket) else {
            return;
        };
        let member = self.world.member(request.member);
        let charging = &mut Charging {
            now: member.clock.cluster(self.world.now_ns()),
            record: &mut |_| {},
        };
        let adapter = &member.adapter();
        request
            .life
            .finish(adapter, |_| Some(cost), false, charging);
        self.world.tell(request.member, ticket, &mut request.life);
    }

    /// Has a member's waiters selected again, as after a reload.
    pub fn recall(&mut self, member: usize) {
        self.world.submit(member, Command::Recall);
    }
}
