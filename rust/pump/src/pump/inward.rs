//! Moves remote totals from the gossip node into the table.
//!
//! A remote total is the sum of all peers' counts for one key and epoch. The total that is written
//! includes the key's base, and leaves out the hits that a reset has forgiven.

use gabion_node::{Effect, Interval, LOSS_MARK, Node};
use gabion_rule::{Key, RuleIdx};
use gabion_table::{Loss, Publish};

use super::{Pump, RulePlan, in_runs};
use crate::buckets::Member;
use crate::counters::Counters;
use crate::limits;

impl Pump {
    /// Raises a remote total in the table, less what a reset has forgiven. Returns `Absent` if the
    /// key has no row, and `Stale` if the row cannot hold the epoch.
    ///
    /// A peer whose clock is ahead can send a total for an epoch that the row cannot hold yet. The
    /// key then waits in a bounded set, and [`Pump::begin_epochs`] publishes its total when the
    /// epoch begins locally.
    // defines: pmp-11
    pub(super) fn raise<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        epoch: u64,
        total: u64,
    ) -> Publish {
        let Member { table, now, .. } = *m;
        let RulePlan {
            plan, shared_from, ..
        } = self.rules[usize::from(rule)];
        // The rule is never replicated, or it has `pace: strict` and is not replicated in the epoch
        // in which this member took a new identity.
        if epoch < shared_from {
            return Publish::Unchanged;
        }
        let total = total.saturating_sub(m.node.forgiven(rule, key, epoch));
        let answer = table.publish_remote(rule, key, epoch, total, now.cluster);
        if answer == Publish::Stale && epoch > plan.epoch_of(now.cluster) {
            if self.future_totals.keep(rule, epoch, key) {
                self.stats.early_kept += 1;
            } else {
                self.stats.early_refused += 1;
                // The bound on over-admission that the node reports allows for the dropped total.
                m.node.note_loss(rule, epoch);
            }
        }
        answer
    }

    /// Publishes the totals that waited for an epoch which has now begun. Returns their number.
    pub(super) fn begin_epochs<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) -> usize {
        let mut published = 0;
        let mut from = Some(0);
        while let Some(rule) = from.and_then(|from| self.future_totals.next_rule(from)) {
            from = rule.checked_add(1);
            let epoch_now = self.rules[usize::from(rule)].plan.epoch_of(m.now.cluster);
            while published < self.tunables.effects_per_turn {
                let Some((epoch, key)) = self.future_totals.take(rule, epoch_now) else {
                    break;
                };
                let total = m.node.remote_total(rule, key, epoch);
                self.publish(m, rule, key, epoch, total);
                published += 1;
            }
        }
        published
    }

    /// Takes effects from the node. Returns the number of remote totals, and whether the budget was
    /// used up. Other effects are kept for the driver.
    ///
    /// A total for the reserved key `LOSS_MARK` is no real count. It is a peer's notice that hits
    /// of that epoch are lost, which usage reports must mention.
    pub(super) fn effects<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) -> (usize, bool) {
        let Member { table, now, .. } = *m;
        let mut totals = 0;
        for taken in 0..self.tunables.effects_per_turn {
            // The rest stay in the node until the driver has taken those that wait for it.
            if self.forwarded.len() >= limits::HANDED_ON_MAX {
                return (totals, false);
            }
            if taken % limits::PREFETCH_ROWS == 0 {
                self.prefetch_totals(table, m.node);
            }
            match m.node.poll_effect() {
                None => return (totals, false),
                Some(Effect::RemoteTotal {
                    limiter,
                    key: LOSS_MARK,
                    epoch,
                    ..
                }) => table.note_loss(limiter, Loss::Everywhere, epoch, now.cluster),
                Some(Effect::RemoteTotal {
                    limiter,
                    key,
                    epoch,
                    total,
                }) => {
                    totals += 1;
                    // A count on this reserved key says that the rule has refunds.
                    if key == Key::REFUND_MARK {
                        self.expect_refunds(table, limiter);
                    }
                    match Interval::of(epoch) {
                        // The epoch encodes an interval of a token bucket's history.
                        Some(_) => self.buckets.receive(m, limiter, key),
                        None => self.publish(m, limiter, key, epoch, total),
                    }
                }
                Some(other) => self.forwarded.push_back(other),
            }
        }
        (totals, true)
    }

    /// Prefetches what the next totals will read and write. A token bucket also reads its history
    /// from the node.
    fn prefetch_totals<T: Counters + ?Sized>(&self, table: &T, node: &Node) {
        in_runs(node.next_totals(limits::PREFETCH_ROWS), |rule, keys| {
            table.prefetch_rows(rule, keys);
            let plan = self.rules.get(usize::from(rule));
            if plan.is_some_and(|plan| plan.plan.as_bucket().is_some()) {
                node.prefetch(rule, keys);
            }
        });
    }

    /// Writes the node's remote `total` plus the key's base into its row. Tries to claim a row if
    /// there is none.
    pub(super) fn publish<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        epoch: u64,
        total: u64,
    ) {
        let Some(plan) = self.rules.get(usize::from(rule)) else {
            return;
        };
        // A half-used key keeps the turns frequent. This assumes as many hits in every live epoch.
        self.buckets.saw_half_used |= total.saturating_mul(plan.live_epochs) >= plan.limit / 2;
        let base = u64::from(self.bases.get(rule, epoch, key));
        let total = total.saturating_add(base);
        if self.raise(m, rule, key, epoch, total) == Publish::Absent {
            self.claim(m, rule, key);
        }
    }

    /// Tries to claim a row for a key that has none. The new row has no local count, so the
    /// announced local hits become its base.
    ///
    /// Peers have many keys that this member may never see, and those must not push out its own. A
    /// key whose live epochs sum to at most `limit / (2 * members)` therefore only takes a free
    /// row, and only if the set of rows that it hashes to is less than three quarters full. In a
    /// large table that is two thirds full, a sample of four rows decides that. A key with more
    /// hits may evict a row: under a limit of 1,000 and with 5 known or expected members, that
    /// takes 101 hits. A failed claim is counted, and retried when the total next changes.
    // defines: pmp-6
    pub(super) fn claim<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
    ) {
        self.claim_as(m, rule, key, false);
    }

    /// As [`Pump::claim`]. A key that `is_needed`, because this member judges its exact limit, may
    /// evict a row however few hits it has.
    pub(super) fn claim_as<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        is_needed: bool,
    ) {
        let Member { table, now, .. } = *m;
        let plan = self.rules[usize::from(rule)];
        let live = plan.live(now.cluster);
        let totals = live.map(|epoch| net_total(m.node, rule, key, epoch));
        let sum = totals.fold(0u64, u64::saturating_add);
        // There is nothing to write. A window with periods may still have hits in the previous one.
        if is_needed && sum == 0 && !plan.has_periods {
            return;
        }
        // Two more kinds of key always need a row. Refunds have a key of their own, without which a
        // client would be denied too early. A quota (see `Priority`) without a row would be missing
        // from a usage export.
        let is_needed = is_needed || self.buckets.has_refunds(rule) || plan.priority.is_quota();
        let small = !is_needed && sum <= plan.limit / self.members(m.node).saturating_mul(2);
        let mut claimed = false;
        for epoch in plan.kept(now.cluster) {
            let total = net_total(m.node, rule, key, epoch);
            if total == 0 {
                continue;
            }
            let answer = if small {
                table.publish_remote_if_room(rule, key, epoch, total, now.cluster)
            } else {
                table.publish_remote_or_claim(rule, key, epoch, total, now.cluster)
            };
            if answer == Publish::Published {
                claimed = true;
                let own = m.node.own_count(rule, key, epoch);
                if own > 0 {
                    self.bases.set(rule, epoch, key, own);
                }
            }
        }
        if claimed {
            self.stats.remote_claims += 1;
        } else if small {
            self.stats.remote_left += 1;
        } else {
            self.stats.remote_claims_refused += 1;
        }
    }

    /// The members of the cluster, including this one, and at least the expected number. They are
    /// counted at most once per turn.
    fn members(&mut self, node: &Node) -> u64 {
        let hint = u64::from(self.members_hint.max(1));
        *self.members.get_or_insert_with(|| {
            let peers = u64::try_from(node.peer_count()).unwrap_or(u64::MAX);
            hint.max(peers.saturating_add(1))
        })
    }
}

/// A key's hits in an epoch at all members, less those that a reset has forgiven.
pub(super) fn net_total(node: &Node, rule: RuleIdx, key: Key, epoch: u64) -> u64 {
    let own = u64::from(node.own_count(rule, key, epoch));
    let total = node.remote_total(rule, key, epoch).saturating_add(own);
    total.saturating_sub(node.forgiven(rule, key, epoch))
}
