//! The `tiers` and `charge` options: limits that depend on an attribute, and deferred charges.
//!
//! All tiers of a rule share its counters. Only the limit differs.

use crate::attributes::glob::Glob;
use crate::control::Switch;
use crate::rate::Rate;

/// Limits selected by the value of one attribute. If the attribute is absent or its value is not
/// listed, the rule's own limit applies.
// spec: pol-14
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tiers {
    by: Vec<u8>,
    /// Sorted by value; values are unique.
    tiers: Vec<Tier>,
}

/// One value and its limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tier {
    /// The attribute's exact value.
    pub value: Vec<u8>,
    /// The rate as written.
    pub rate: Rate,
    /// Hits in the rule's window, at least 1.
    pub limit: u32,
}

impl Tiers {
    /// Creates tiers selected by the attribute `by`. The first of any duplicate values wins.
    pub(crate) fn new(by: Vec<u8>, mut tiers: Vec<Tier>) -> Self {
        tiers.sort_by(|a, b| a.value.cmp(&b.value));
        tiers.dedup_by(|later, first| later.value == first.value);
        Tiers { by, tiers }
    }

    /// Name of the attribute.
    pub fn by(&self) -> &[u8] {
        &self.by
    }

    /// The tiers, sorted by value.
    pub fn all(&self) -> &[Tier] {
        &self.tiers
    }

    /// The limit for a value, or `None` to use the rule's own. Does not allocate.
    pub fn limit_for(&self, value: &[u8]) -> Option<u32> {
        let found = self
            .tiers
            .binary_search_by(|t| t.value.as_slice().cmp(value));
        Some(self.tiers.get(found.ok()?)?.limit)
    }
}

/// A deferred charge: the limit is checked before the request and charged after the response.
// spec: pol-16
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChargeAfter {
    /// Patterns for the statuses to charge. If empty, every status is charged.
    pub statuses: Vec<Glob>,
    /// Defers the charge only while this flag test holds. Otherwise the charge is immediate.
    // spec: pol-17
    pub switch: Option<Switch>,
}

impl ChargeAfter {
    /// Whether a response of this status is charged.
    pub fn fits(&self, status: &[u8]) -> bool {
        self.statuses.is_empty() || self.statuses.iter().any(|pattern| pattern.matches(status))
    }
}
