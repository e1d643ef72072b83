//! How long a driver may go without polling, if no request comes. spec: pmp-18

use gabion_node::{Node, Now};

use super::Pump;
use crate::Grants;
use crate::phase::Phase;

impl Pump {
    /// The longest rest. It is 0 while the pump or the node has work left.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn longest_rest_ns(&self, node: &Node, grants: &Grants, now: Now) -> u64 {
        // The timer of a rest is too coarse for a send round.
        let is_sending = node.has_urgent_rows() || !node.is_drained();
        let is_settled = self.has_finished
            && matches!(self.startup.phase, Phase::Ready(_))
            && !self.is_copying
            && self.early.next_rule(0).is_none();
        if is_sending || !is_settled {
            return 0;
        }
        let replay_ns = self.buckets.next_timer_ns().saturating_sub(now.cluster_ns);
        replay_ns.min(grants.longest_rest_ns())
    }
}
