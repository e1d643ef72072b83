//! Counts a key whose own limit does not suit the unit that all keys of its window share.
//!
//! Such a key also has a fine or a coarse row (see [`Tally`]). Its limit can change, so its usage
//! is always the sum of its rows. spec: bud-3, bud-4

use gabion_rule::ClusterTime;
use gabion_rule::own_limits::rows::{self, Rows as _, Tally, WHOLE_MAX};
use gabion_table::limits::OPEN_LIMIT;
use gabion_table::{Mem, Table};

use super::narrow;
use crate::Check;
use crate::own_limit::Standing;

/// A limit of fewer units is counted in hits. spec: bud-1
const UNITS_MIN: u32 = 100;

impl Check {
    /// Whether its limit is too small for its rule's unit.
    #[inline]
    pub(super) fn is_fine(&self) -> bool {
        self.meter.unit > 1 && self.has_few_units()
    }

    #[cold]
    #[inline(never)]
    fn has_few_units(&self) -> bool {
        let unit = u64::from(self.meter.unit);
        // A fine row counts single hits, so the limit in hits must also fit a count (`WHOLE_MAX`).
        let units = self.limit.unwrap_or(OPEN_LIMIT);
        let is_small = units < UNITS_MIN && u64::from(units) * unit <= WHOLE_MAX;
        // An exempt key counts past its limit, so it could overflow a fine row.
        is_small && self.standing != Standing::Exempt
    }

    /// Whether its key's usage can pass what an ordinary row holds. That is so if its limit in
    /// units has saturated at `OPEN_LIMIT`, or if an exemption lets it count without any limit.
    pub(super) fn is_large(&self) -> bool {
        let has_large_limit = self.limit == Some(OPEN_LIMIT) && self.full_limit > 0;
        has_large_limit || self.standing == Standing::Exempt
    }

    /// The row that its hits are charged to.
    pub(crate) fn tally(&self, table: &Table<impl Mem>, now: ClusterTime) -> Tally {
        if self.is_fine() {
            Tally::Fine
        } else if self.is_large() {
            // The ordinary row until that is nearly full, and then the coarse row.
            table.tally_for(self.index, self.key, self.hits, now)
        } else {
            Tally::Ordinary
        }
    }

    /// The hits of its key that are not in the count of `tally`, which are mainly those of its
    /// other rows. The remainder of the charged row is left out, since the caller reads that
    /// itself.
    pub(crate) fn hits_beside(
        &self,
        tally: Tally,
        table: &Table<impl Mem>,
        now: ClusterTime,
    ) -> u64 {
        let is_window = table
            .plan(self.index)
            .is_some_and(|plan| plan.as_window().is_some());
        // A rule's first fine or coarse row sets the same flag as its first refund. Without that
        // flag there are no further rows, so most rules read only one.
        let has_further_rows = table.has_refunds(self.index) && is_window;
        if tally == Tally::Ordinary && !has_further_rows {
            return 0;
        }
        let rows = table.rows_at(self.index, now);
        let unit = self.meter.unit;
        let others = Tally::ALL.into_iter().filter(|other| *other != tally);
        let mut hits: u64 = others.map(|other| other.hits(&rows, self.key, unit)).sum();
        // Hits that make no whole coarse unit go to the ordinary row. Once that is full, they are
        // counted under another key.
        if tally == Tally::Ordinary && rows.count(self.key) >= rows::REMAINDERS_MAX {
            hits += rows.count(rows::loose_key(self.key)) * u64::from(unit);
        }
        hits
    }

    /// Refunds `hits`, which its key has used, from the fine, the coarse and then the ordinary row.
    /// `limit` is the key's, in hits. Returns whether all were refunded.
    pub(super) fn give_back(
        &self,
        table: &Table<impl Mem>,
        mut hits: u64,
        limit: u64,
        now: ClusterTime,
    ) -> bool {
        let Check { index, key, .. } = *self;
        let unit = self.meter.unit;
        let has_further_rows = self.hits_beside(Tally::Ordinary, table, now) > 0;
        if has_further_rows {
            hits -= u64::from(self.refund_units(table, Tally::Fine, hits, 0, now));
            let coarse = u64::from(Tally::Coarse.unit(unit));
            let ordinary = Tally::Ordinary.hits(&table.rows_at(index, now), key, unit);
            // Refund the whole coarse units in `hits`. If the ordinary row has too few hits for the
            // rest, one more coarse unit is refunded, and the excess is charged again.
            let units = (hits / coarse).max(hits.saturating_sub(ordinary).div_ceil(coarse));
            let units = self.refund_units(table, Tally::Coarse, units, 0, now);
            let refunded = u64::from(units) * coarse;
            let excess = narrow(refunded.saturating_sub(hits));
            table.add_coarse_remainder(index, key, excess, now);
            hits = hits.saturating_sub(refunded);
        }
        let units = hits / u64::from(unit);
        // The table refuses a refund if the row's refunds plus `limit` would overflow a count. A
        // large key goes on in its coarse row, so its ordinary row needs no room for the limit.
        let limit = match self.is_large() {
            true => 0,
            false => narrow(limit.div_ceil(unit.into())),
        };
        let refunded = self.refund_units(table, Tally::Ordinary, units, limit, now);
        // Less than a unit is refunded as a remainder, under the key that counts this key's
        // refunds.
        let rest = narrow(hits % u64::from(unit));
        let lost = table.add_remainder(index, key.refunds(), rest, now);
        refunded >= narrow(units) && lost.is_none()
    }

    /// Refunds units from one row, and returns how many were accepted. `limit` is the room that the
    /// row's count must keep for further charges.
    fn refund_units(
        &self,
        table: &Table<impl Mem>,
        tally: Tally,
        units: u64,
        limit: u32,
        now: ClusterTime,
    ) -> u32 {
        let row = tally.key(self.key);
        table.refund(self.index, row, narrow(units), limit, now)
    }
}
