//! Holds a key to any rate in its `limit_from`, or else to the nearest limit that its rule can
//! count. Nothing here allocates for a valid rate. spec: pol-26, bud-3

use super::rows::Tally;
use super::{Basis, OwnLimit, PARTS_PER_HIT_MIN, parts_of};
use crate::error::RuleError;
use crate::meter::UNITS_MAX;
use crate::rate::Rate;
use crate::spec::calendar::nominal_ns;
use crate::tier::UNLIMITED_HITS;

/// The most units in the limit of a coarse row.
const COARSE_UNITS_MAX: u64 = 4_000_000_000;

/// The limit that a rate gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Nearest {
    pub(super) limit: OwnLimit,
    pub(super) is_exact: bool,
}

impl Basis {
    pub(super) fn nearest(&self, rate: Rate) -> Result<Nearest, RuleError> {
        match (rate.hits, self.algorithm.window_ns()) {
            (0 | UNLIMITED_HITS, _) => Ok(Nearest {
                limit: self.limit(rate)?,
                is_exact: true,
            }),
            (_, Some(window_ns)) => {
                Ok(self.nearest_window(rate.limit_over(nominal_ns(rate, window_ns)?)))
            }
            (_, None) => Ok(self.nearest_bucket(rate)),
        }
    }

    /// A limit that the ordinary row cannot hold has `u32::MAX` units.
    fn nearest_window(&self, wanted: u128) -> Nearest {
        let most = if self.has_shares || self.is_concurrency() {
            u64::from(u32::MAX - 1)
        } else {
            COARSE_UNITS_MAX * u64::from(Tally::Coarse.unit(self.unit))
        };
        let hits = u64::try_from(wanted).unwrap_or(u64::MAX).clamp(1, most);
        let units = match u32::try_from(hits.div_ceil(self.unit.into())) {
            Ok(units) if self.unit == 1 || u128::from(units) <= UNITS_MAX => units,
            _ => u32::MAX,
        };
        Nearest {
            limit: OwnLimit::Window { units, hits },
            is_exact: u128::from(hits) == wanted,
        }
    }

    /// A bucket holds at least one hit, and a hit takes at least one part.
    fn nearest_bucket(&self, rate: Rate) -> Nearest {
        let parts = parts_of(&self.algorithm).max(1);
        let (burst, scale) = self.burst_and_scale(rate);
        let limit = OwnLimit::Bucket {
            burst: u32::try_from(burst).unwrap_or(u32::MAX).clamp(1, parts),
            scale: u32::try_from(scale).unwrap_or(u32::MAX).clamp(1, parts),
        };
        Nearest {
            limit,
            is_exact: burst > 0 && scale >= PARTS_PER_HIT_MIN,
        }
    }
}
