//! Gives the concurrency rules of a simulated cluster queues.

use gabion_rule::internal::queue::Queue;

use crate::slots::Holders;

impl Holders {
    /// Makes the first rules limit concurrency, each with its queue.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn set_queues(&mut self, queues: &[Option<Queue>]) {
        self.queues = queues.to_vec();
        (0..self.world.members.len()).for_each(|member| self.configure(member));
    }

    /// Sends a request with a key for each of those rules, and returns its ticket.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn enter_all(&mut self, member: usize, keys: &[u32]) -> u64 {
        self.enter_with(member, keys)
    }
}
