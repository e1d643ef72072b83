//! Tells the table of the counts that the node has lost, and the peers of the hits under a quota
//! that no member has. spec: use-4, use-6

use gabion_node::{Node, Now, Slot};
use gabion_rule::RuleIdx;
use gabion_table::internal::Loss;

use super::Pump;
use crate::counters::Counters;

impl Pump {
    pub(super) fn set_priorities(&self, node: &mut Node) {
        for (rule, plan) in (0..=RuleIdx::MAX).zip(&self.rules) {
            node.set_priority(rule, plan.priority);
        }
    }

    /// Returns whether it has counted a mark, which is a change to be saved.
    pub(super) fn exchange_losses<T: Counters + ?Sized>(
        &mut self,
        table: &T,
        node: &mut Node,
        now: Now,
    ) -> bool {
        while let Some((rule, epoch)) = node.take_lost_epoch() {
            let Some(rule_plan) = self.rules.get(usize::from(rule)) else {
                continue;
            };
            let epoch = Slot::of(epoch).map_or(epoch, |_| rule_plan.plan.epoch_of(now.cluster_ns));
            table.note_loss(rule, Loss::Everywhere, epoch, now.cluster_ns);
        }
        let mut has_marked = false;
        table.each_loss(&mut |rule, loss, epoch| {
            let Some(plan) = self.rules.get(usize::from(rule)) else {
                return;
            };
            let is_billed = plan.priority.is_quota() && plan.has_periods && !plan.is_local();
            let kept = plan.kept(now.cluster_ns);
            if loss != Loss::Everywhere || !is_billed || !kept.contains(&epoch) {
                return;
            }
            if self.marked_losses.insert((rule, epoch)) {
                self.marked_losses
                    .retain(|(other, epoch)| *other != rule || kept.contains(epoch));
                node.mark_loss(rule, epoch, now);
                has_marked = true;
            }
        });
        has_marked
    }
}
