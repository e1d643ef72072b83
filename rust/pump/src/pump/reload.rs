//! Gives a running pump, its node and its grants the rules and the table of a reload. nginx does
//! not use this module, since a reload there restarts gossip over the same shared memory.
//!
//! A reload keeps the node's connections to its peers, its counts, bans and resets, and the
//! requests in flight. Peers see no silence, and a rule that is the same afterwards gives the same
//! verdicts throughout.
//!
//! - A new limiter takes over from the old one with the same counter name, whatever its position. A
//!   [`Renumbering`] maps the old positions to the new. A limiter's totals are written to the table
//!   again only if its limit has changed. Removed limiters are retained for a while (spec: ret-1).
//! - Decisions and gossip change to the new rules at one moment, between two turns of the driver.
//!   The hits of the last decisions under the old rules are announced first. If the driver has not
//!   answered within 5 s, the runtime changes the decisions alone and logs a warning.
//! - If the table's layout changes, its rows are copied afterwards, each at its first use or by the
//!   reloading thread. A copied row's hits are not announced again. Resets of keys wait until the
//!   copy has ended, since the copy could bring a freed row back. The next reload waits until the
//!   pump has read every row.
//! - If the set of limiters has changed, the node and its peers compare their counts, which fetches
//!   those of a new limiter (spec: rel-3).
// defines: rel-1, rel-2, rel-4, rel-5

use gabion_node::{LimiterSpec, Node, Now, Renumbering, Settings};
use gabion_rule::RuleIdx;
use gabion_table::SubSpec;
use gabion_wire::KeyRing;

use super::{Pump, RulePlan, scrub_period_ns};
use crate::bases::RowHistory;
use crate::buckets::{Buckets, Member};
use crate::counters::Counters;
use crate::grants::Grants;
use crate::limits::Tunables;
use crate::scrub::Scrub;
use crate::shares::Shares;

/// The configuration that a member goes on with.
pub struct Reload<'r, T: ?Sized> {
    /// The counters so far, which are no longer charged.
    pub old_table: &'r T,
    /// The counters from now on. They may be the same memory, or inherit from the old ones.
    pub table: &'r T,
    /// Whether rows are still being copied into `table`, until [`Pump::end_copy`].
    pub is_copying: bool,
    /// As for [`Pump::new`].
    pub rules: &'r [SubSpec],
    /// As for [`Pump::new`].
    pub members_hint: u32,
    /// As for [`Pump::new`].
    pub tunables: Tunables,
    /// The node's limiters, in the order of `rules`.
    pub limiters: Vec<LimiterSpec>,
    /// The node's signing keys.
    pub keys: Option<KeyRing>,
    /// The node's tunables.
    pub node_tunables: gabion_node::Tunables,
}

impl Pump {
    /// Adopts a reload, and returns the new position of each limiter.
    ///
    /// The old table's last hits are announced before anything is renumbered. A rule counts as
    /// `changed` if it is new, or if its algorithm or parameters differ.
    pub fn reload<T: Counters + ?Sized>(
        &mut self,
        reload: Reload<'_, T>,
        node: &mut Node,
        grants: &mut Grants,
        now: Now,
    ) -> Renumbering {
        self.announce_last_hits(reload.old_table, node, now);
        let buckets = Buckets::new(reload.rules, &reload.tunables);
        let settings = Settings {
            limiters: reload.limiters,
            buckets: buckets.names().collect(),
            keys: reload.keys,
            tunables: reload.node_tunables,
        };
        let renumbering = node.reload(settings, now);
        // Under `pace: strict`, the limit is divided among a fixed number of members, each of which
        // is configured with its own number (its ordinal, or `ordinal`). The node announces that
        // number to peers.
        let mut pacings = reload.rules.iter().map(|rule| rule.plan.pacing());
        node.set_ordinal(pacings.find_map(|pacing| pacing.ordinal()));
        self.tunables = reload.tunables;
        self.members_hint = reload.members_hint;
        let changed = self.renumber(reload.rules, &renumbering);
        // These record, by the old positions, which lost counts were reported to peers. Reporting a
        // loss again is harmless.
        self.marked_losses.clear();
        self.buckets.reload(buckets, &renumbering, now);
        grants.renumber(&renumbering, &changed);
        // The node reports these rules' totals again, so that the next turns write them to the
        // table.
        for rule in changed {
            node.report_totals(rule);
        }

        // Rows may have moved, so the pump forgets them and starts a first pass over the table.
        self.is_copying = reload.is_copying;
        self.seen = RowHistory::default();
        self.scrub = Scrub::new(scrub_period_ns(reload.rules, &self.tunables));
        self.measure_table(reload.table);
        self.set_priorities(node);
        self.rewind.resize(self.scrub.rows_total);
        // A new `Shares` writes the membership into the new table at its first turn.
        self.shares = Shares::default();
        // The table records the last rebuild for a reset, and any change of the member's identity.
        // The new table copied both when it was made, but turns since then may have changed them.
        // An incarnation of 0 means that the identity has never changed.
        let rebuilds = reload.old_table.rebuilds().max(reload.table.rebuilds());
        reload.table.set_rebuilds(rebuilds);
        if let Some(renewal) = reload.old_table.renewal().filter(|r| r.incarnation != 0) {
            reload.table.set_renewal(renewal);
        }
        // Decisions read refunds only under the rules that the table knows to have some.
        for rule in self.buckets.refunded() {
            reload.table.expect_refunds(rule);
        }
        renumbering
    }

    /// Notes that every row has been copied.
    pub fn end_copy(&mut self) {
        self.is_copying = false;
    }

    /// Whether the pump has yet to pass over the rows of the last reload. Another reload should
    /// wait for that, or it would announce them all at once.
    pub fn is_rereading(&self) -> bool {
        self.has_read && !self.scrub.has_passed()
    }

    /// Passes the old table's last hits to the node, while the old rule positions still apply.
    fn announce_last_hits<T: Counters + ?Sized>(&mut self, table: &T, node: &mut Node, now: Now) {
        // The pump has never turned, and its first turn sets up what `drain` needs.
        if !self.seen.ready() {
            self.turn(table, node, now);
        }
        // Memory that the new table shares is still being charged, so the loop needs a bound. It
        // stops after about as many rows as the table has, or once no changed row is left.
        let budget = self.tunables.dirty_rows_per_turn.max(1);
        for _ in 0..=self.scrub.rows_total / budget as u64 {
            if self.drain(&mut Member { table, node, now }) < budget {
                break;
            }
        }
    }

    /// Takes the new rules. Returns, in order, those that are new or changed, whose rows may
    /// therefore lack counts of the node.
    fn renumber(&mut self, specs: &[SubSpec], renumbering: &Renumbering) -> Vec<RuleIdx> {
        let old = std::mem::replace(&mut self.rules, specs.iter().map(RulePlan::of).collect());
        let mut is_same = vec![false; specs.len()];
        for (from, to) in renumbering.pairs() {
            let (Some(old), Some(new)) = (
                old.get(usize::from(from)),
                self.rules.get_mut(usize::from(to)),
            ) else {
                continue;
            };
            // `shared_from` is the first epoch that is replicated, which a reload does not change.
            // `has_copies` says that the rule's rows in the new table can hold announced hits.
            new.shared_from = old.shared_from;
            new.has_copies = keeps_local_counts(old, new);
            is_same[usize::from(to)] = old.plan == new.plan;
        }
        // The node keeps removed limiters at positions after the configured ones. The pump drops
        // its bases and waiting totals for the removed limiters.
        let is_configured = |rule| usize::from(rule) < specs.len();
        self.bases
            .renumber(renumbering, is_configured, self.tunables.bases_max);
        self.future_totals
            .renumber(renumbering, specs.len(), self.tunables.early_max);
        renumbering.set(&mut self.resets, |(rule, _)| rule);
        renumbering.set(&mut self.repeated_resets, |(rule, _)| rule);
        let all = (0..=RuleIdx::MAX).zip(is_same);
        all.filter_map(|(rule, is_same)| (!is_same).then_some(rule))
            .collect()
    }
}

/// Whether a copied row still holds the rule's local hits, which the node has already. A token
/// bucket keeps those per interval, and they are copied only into intervals of the same rate and
/// width. spec: bkt-7
fn keeps_local_counts(old: &RulePlan, new: &RulePlan) -> bool {
    interval_settings(old) == interval_settings(new)
}

/// The rate, the ticks per hit and the interval width, which give the hits in a token bucket's
/// intervals their meaning. `None` for a window.
fn interval_settings(rule: &RulePlan) -> Option<impl PartialEq + use<>> {
    let plan = rule.plan.as_bucket()?;
    Some((
        plan.rate(),
        plan.tick_shift(),
        plan.in_intervals().epoch_ns(),
    ))
}
