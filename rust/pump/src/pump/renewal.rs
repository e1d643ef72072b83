//! Continues under a new incarnation after peers have retired this one. spec: rep-25
//!
//! Local counts in the table are absolute, and peers have already archived part of them under the
//! retired incarnation, so announcing them under a new one would count them twice. Rows are
//! therefore rebuilt with them as remote counts, and only then does the incarnation change. Local
//! and `strict` rules keep their rows, and the latter are not replicated until their next epoch. If
//! the process dies in between, its successor is still retired and starts over.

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
    /// Gives a new node the incarnation that the table's local counts belong to.
    pub(super) fn resume_renewal<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) {
        let Some(renewal) = m.table.renewal().filter(|renewal| renewal.incarnation != 0) else {
            return;
        };
        m.node.renew(renewal.incarnation, m.now);
        let strict = self.rules.iter_mut().filter(|rule| rule.is_strict());
        for rule in strict.filter(|rule| !rule.is_local()) {
            rule.shared_from = rule.plan.epoch_of(renewal.at_ns) + 1;
        }
    }

    pub(super) fn renew<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) {
        if m.table.renewal().is_none() || !self.rebuild_all_rows(m) {
            return;
        }
        m.table.set_renewal(Renewal {
            at_ns: m.now.cluster_ns,
            incarnation: m.node.next_incarnation(m.now),
        });
        self.bases = Bases::new(self.tunables.bases_max);
        self.buckets.forget_bases(&self.tunables);
        self.resume_renewal(m);
    }

    /// Announces every row with recent local counts, and rebuilds those of rules that are neither
    /// `strict` nor local. False when one was too busy to be freed.
    fn rebuild_all_rows<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) -> bool {
        self.rebuild_reset_rows(m);
        let mut cursor = 0;
        let mut rows = Vec::new();
        let mut left = usize::try_from(self.scrub.rows_total).unwrap_or(usize::MAX);
        while left > 0 {
            let step = left.min(self.tunables.scrub_rows_per_turn.max(1));
            left -= step;
            m.table
                .scrub(&mut cursor, step, m.now.cluster_ns, &mut |row| {
                    rows.push(row)
                });
            for row in rows.drain(..) {
                self.absorb(m, &row);
                let rule = self.rules.get(usize::from(row.rule));
                if rule.is_some_and(|rule| !rule.is_strict() && !rule.is_local()) {
                    self.resets.insert((row.rule, row.key));
                }
            }
            self.rebuild_reset_rows(m);
        }
        self.resets.is_empty()
    }
}
