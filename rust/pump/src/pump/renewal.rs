//! Continues under a new incarnation after peers have retired this one.
//!
//! A member that was only cut off finds itself retired when it returns. It then logs a warning and
//! *renews*: it takes a new incarnation, records that in the table, and reconnects as if it had
//! restarted.
//!
//! Peers have already archived part of its local counts, so announcing them under the new
//! incarnation would count them twice. Every row is therefore rebuilt first, with its local counts
//! as remote ones, and only then does the incarnation change. If the process dies in between, its
//! successor is still retired and starts over.
//!
//! Local rules keep their rows. So do rules with `pace: strict`, under which a member checks its
//! local count against a fixed share of the limit. A strict rule is then not replicated until its
//! next epoch, when that count starts from zero.
// defines: rep-25

use gabion_admit::Pacing;
use gabion_table::Renewal;

use super::{Pump, RulePlan};
use crate::bases::Bases;
use crate::buckets::Member;
use crate::counters::Counters;

impl RulePlan {
    /// A strict member's share depends on its local count, so that must stay in the row.
    fn is_strict(&self) -> bool {
        matches!(self.plan.pacing(), Pacing::Strict { .. })
    }
}

impl Pump {
    /// Gives the node the incarnation that the table's local counts belong to. It runs at a pump's
    /// first turn, since the table can outlive a node, and at the end of a renewal. An incarnation
    /// of 0 means that there has been no renewal.
    pub(super) fn resume_renewal<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) {
        let Some(renewal) = m.table.renewal().filter(|renewal| renewal.incarnation != 0) else {
            return;
        };
        m.node.renew(renewal.incarnation, m.now);
        let strict = self.rules.iter_mut().filter(|rule| rule.is_strict());
        for rule in strict.filter(|rule| !rule.is_local()) {
            // The first epoch that is replicated. Peers have earlier hits under the old
            // incarnation.
            rule.shared_from = rule.plan.epoch_of(renewal.at) + 1;
        }
    }

    /// Rebuilds all rows, and changes the incarnation. If requests keep a row too busy to be freed,
    /// a later turn tries again. Counters that cannot record an incarnation never renew.
    pub(super) fn renew<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) {
        if m.table.renewal().is_none() || !self.rebuild_all_rows(m) {
            return;
        }
        m.table.set_renewal(Renewal {
            at: m.now.cluster,
            incarnation: m.node.next_incarnation(m.now),
        });
        // The bases are local hits from evicted rows. They belong to the old incarnation, so they
        // now count as remote.
        self.bases = Bases::new(self.tunables.bases_max);
        self.buckets.forget_bases(&self.tunables);
        self.resume_renewal(m);
    }

    /// Announces every row with recent local counts, and rebuilds those of rules that are neither
    /// `strict` nor local. False when one was too busy to be freed.
    fn rebuild_all_rows<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) -> bool {
        let Member { table, now, .. } = *m;
        // Operators' resets come first, or announcing a reset key would replicate its old debt.
        self.rebuild_reset_rows(m);
        let mut cursor = 0;
        let mut rows = Vec::new();
        let mut left = usize::try_from(self.scrub.rows_total).unwrap_or(usize::MAX);
        while left > 0 {
            let step = left.min(self.tunables.scrub_rows_per_turn.max(1));
            left -= step;
            table.scrub(&mut cursor, step, now.cluster, &mut |row| rows.push(row));
            for row in rows.drain(..) {
                self.absorb(m, &row);
                let rule = self.rules.get(usize::from(row.rule));
                if rule.is_some_and(|rule| !rule.is_strict() && !rule.is_local()) {
                    // Rebuilding a reset key frees its row, and refills it with the node's counts
                    // as remote ones. That is just what is needed here.
                    self.resets.insert((row.rule, row.key));
                }
            }
            self.rebuild_reset_rows(m);
        }
        self.resets.is_empty()
    }
}
