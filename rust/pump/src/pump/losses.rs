//! Tells the table of the counts that the node has lost, and the peers of the hits under a quota
//! that no member has. spec: use-4, use-6

use gabion_node::{Input, Node, Now, Slot};
use gabion_rule::{Key, RuleIdx};
use gabion_table::internal::Loss;

use super::Pump;
use crate::counters::Counters;

/// The key under which a member counts that it has lost hits. The count is replicated and saved
/// like any other, and expires with its epoch.
pub(super) const LOSS_MARK: Key = Key {
    a: 0,
    b: 0x6c6f_7373_6573,
};

impl Pump {
    pub(super) fn set_priorities(&self, node: &mut Node) {
        for (rule, plan) in (0..=RuleIdx::MAX).zip(&self.rules) {
            node.set_priority(rule, plan.priority);
        }
    }

    pub(super) fn exchange_losses<T: Counters + ?Sized>(
        &mut self,
        table: &T,
        node: &mut Node,
        now: Now,
    ) {
        while let Some((rule, epoch)) = node.take_lost_epoch() {
            let Some(rule_plan) = self.rules.get(usize::from(rule)) else {
                continue;
            };
            let epoch = Slot::of(epoch).map_or(epoch, |_| rule_plan.plan.epoch_of(now.cluster_ns));
            table.note_loss(rule, Loss::Everywhere, epoch, now.cluster_ns);
        }
        table.each_loss(&mut |rule, loss, epoch| {
            let Some(plan) = self.rules.get(usize::from(rule)) else {
                return;
            };
            let is_billed = plan.priority.is_quota() && plan.has_periods && !plan.is_local();
            let kept = plan.kept(now.cluster_ns);
            if loss != Loss::Everywhere || !is_billed || !kept.contains(&epoch) {
                return;
            }
            // Only once, since a full store may refuse it. Its peers' stores are then full too.
            if self.marked_losses.insert((rule, epoch)) {
                self.marked_losses
                    .retain(|(other, epoch)| *other != rule || kept.contains(epoch));
                let mark = Input::Own {
                    limiter: rule,
                    key: LOSS_MARK,
                    epoch,
                    count: 1,
                };
                node.handle(mark, now);
            }
        });
    }
}
