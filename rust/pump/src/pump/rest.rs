//! How long a driver may go without polling, if no request comes. spec: pmp-18

use gabion_node::{Node, Now};

use super::Pump;
use crate::phase::Phase;
use crate::Grants;

impl Pump {
    /// The longest rest. It is 0 unless there has been a turn since the last call.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn longest_rest_ns(&mut self, node: &Node, grants: &Grants, now: Now) -> u64 {
        let is_settled = std::mem::take(&mut self.has_slowed_down)
            && matches!(self.startup.phase, Phase::Ready(_))
            && !self.is_copying
            && self.early.next_rule(0).is_none()
            && node.is_drained();
        if !is_settled {
            return 0;
        }
        let replay_ns = self.buckets.next_timer_ns().saturating_sub(now.cluster_ns);
        let scrub_ns = self.scrub.time_for_ns(self.tunables.scrub_rows_per_turn);
        replay_ns.min(scrub_ns).min(grants.longest_rest_ns())
    }
}
