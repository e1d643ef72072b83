//! Applies an operator's grants and corrections to checks. spec: adj-2
//!
//! A grant raises the check's own limit. A correction is an offset to the count, which `metered`
//! and the claims of an exact rule allow for.

use gabion_admit::period::Periods;
use gabion_rule::ClusterTime;
use gabion_rule::adjustment::Totals;
use gabion_rule::own_limits::OwnLimit;
use gabion_table::{Mem, Table};

use crate::Check;
use crate::own_limit::Standing;

impl Check {
    /// The adjustments of its counter in the running period.
    #[inline]
    pub(crate) fn adjustments(&self, table: &Table<impl Mem>, now: ClusterTime) -> Option<Totals> {
        let keys = table.denied_keys()?;
        if !keys.may_be_adjusted(self.key) {
            return None;
        }
        let period = match self.renewal {
            Some(_) => 0,
            None => Periods::of(table.plan(self.index)?)?.at(now),
        };
        keys.adjusted(self.key, period)
    }

    /// The hits that corrections add to its usage.
    #[inline]
    pub(crate) fn correction(&self, table: &Table<impl Mem>, now: ClusterTime) -> i64 {
        if !self.is_adjusted {
            return 0;
        }
        let totals = self.adjustments(table, now);
        totals.map_or(0, |totals| totals.corrected)
    }

    /// Marks a check whose counter has adjustments, and raises its limit by the grants.
    #[cold]
    pub(crate) fn follow_adjustments(&mut self, table: &Table<impl Mem>, now: ClusterTime) {
        let (Some(totals), Some(plan)) = (self.adjustments(table, now), table.plan(self.index))
        else {
            return;
        };
        self.is_adjusted = true;
        table.make_room(self.index, self.key, now);
        if totals.granted == 0 || self.has_grants {
            return;
        }
        let plain_limit = self.limit.unwrap_or(plan.limit());
        let limit = match self.standing {
            Standing::Counted => self.full_limit().unwrap_or(plain_limit.into()),
            // A plan without a quota can still be given calls.
            Standing::Closed => 0,
            _ => return,
        };
        let raised = OwnLimit::of_hits(limit.saturating_add(totals.granted), self.meter.unit);
        *self = self.with_limit(raised);
        self.standing = Standing::Counted;
        self.has_grants = true;
    }
}
