//! What one unit of an attribute costs in a price, as a fixed-point number with six decimal places.
//!
//! Values are in millionths too, so a product is in trillionths of a hit. A weight of 0.15
//! (150,000) times a value of 10 (10,000,000) is 1.5 * 10^12 trillionths, which rounds up to 2
//! hits.

use std::fmt;

use crate::cost::Scaled;

pub(super) const PLACES: usize = 6;
const MILLION: u64 = 1_000_000;

/// In millionths of a hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Weight(pub(crate) u64);

impl Weight {
    pub(super) const ONE: Weight = Weight(MILLION);
    /// Says what a weight is.
    pub(crate) const HINT: &str = "a weight is a number such as 3 or 0.15, with at most six \
                                   decimal places and without a sign or a unit";

    /// Reads `3`, `0.15`, `.5` or `1.5e-3`.
    pub fn parse(text: &[u8]) -> Option<Weight> {
        let text = str::from_utf8(text).ok()?.trim();
        let scaled = Scaled::parse(text, PLACES)?;
        if scaled.has_rest {
            return None;
        }
        Some(Weight(scaled.units.try_into().ok()?))
    }

    /// In trillionths of a hit.
    pub(super) fn times(self, millionths: u128) -> u128 {
        millionths.saturating_mul(self.0.into())
    }
}

/// Rounds up, and saturates.
pub(super) fn hits_of(trillionths: u128) -> u64 {
    u64::try_from(trillionths.div_ceil(MILLION.pow(2).into())).unwrap_or(u64::MAX)
}

impl fmt::Display for Weight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = format!("{}.{:0PLACES$}", self.0 / MILLION, self.0 % MILLION);
        f.write_str(text.trim_end_matches('0').trim_end_matches('.'))
    }
}
