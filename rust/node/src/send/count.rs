//! What a frame that was written adds to the counters.

use super::Plan;
use crate::node::Node;

impl Node {
    pub(super) fn count(&mut self, plan: &Plan, wants_ack: bool) {
        let s = &mut self.stats;
        let rows = plan.rows.len() as u64;
        s.rows_out += rows;
        if plan.resent {
            s.rows_resent += rows - plan.relayed - plan.repaired - plan.snapshot_rows;
        }
        s.rows_relayed += plan.relayed;
        s.rows_repaired += plan.repaired + plan.snapshot_rows;
        s.registers_out += plan.registers.eras_and_flags() as u64;
        s.digests_out += plan.digests.len() as u64;
        s.heartbeats_out += u64::from(plan.beat && !wants_ack);
        s.ack_frames_out += u64::from(plan.ack && !wants_ack && !plan.beat);
    }
}
