//! Remembers which rate a request had under a token bucket with tiers, until it is charged at its
//! end.
//!
//! A reload may change the rule while the request runs, and the old number of parts would then mean
//! another rate. So the request keeps a [`Plan`], which names its tier or its rate, and is
//! converted to parts again under the rule as it is when the request ends.
// spec: slt-8

use std::num::NonZeroU32;

use super::{Basis, OwnLimit, default_scale, is_scaled, parts_of};
use crate::rule::Rule;
use crate::tier::Tier;

/// Set in a plan that names a tier. It is the sign bit of an `f32`, so it is never set in the other
/// kind of plan, which stores a positive duration.
const NAMED: u32 = 1 << 31;

/// The source of a request's rate, in a form that stays valid across a reload.
///
/// Many requests can be open, so a plan is one word. For a tier it is [`NAMED`] and a hash of the
/// tier's name: the tier `a` is `0xe40c_292c`. For a rate from `limit_from` it is the bits of an
/// `f32` with the nanoseconds in which one hit refills: one hit a second is `0x4e6e_6b28`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan(NonZeroU32);

#[allow(clippy::cast_possible_truncation)] // an `f32` has 7 digits, and parts are clamped
impl Plan {
    /// The plan of a request that has the rule's own rate. It has the `NAMED` bit too, so it must
    /// be tested first.
    const DEFAULT: Plan = Plan(NonZeroU32::MAX);

    /// The plan of a request whose hits take `scale` parts each. `None` unless the rule
    /// [`is_scaled`], which means that it counts parts.
    ///
    /// That is the rule's own rate if it has this scale, or else the first tier that has it. Any
    /// other scale must have come from `limit_from`.
    pub fn of(rule: &Rule, scale: u32) -> Option<Plan> {
        if !is_scaled(rule) {
            return None;
        }
        if scale == default_scale(rule) {
            return Some(Plan::DEFAULT);
        }
        if let Some(tier) = rule
            .all_tiers()
            .find(|tier| scale_of(rule, tier) == Some(scale))
        {
            return Plan::from_bits(name_bits(tier));
        }
        let hit_ns = (f64::from(scale) * part_ns(rule)) as f32;
        Plan::from_bits(hit_ns.to_bits())
    }

    /// The parts that a hit takes under the rule as it is now, which [`super::recall`] turns back
    /// into the request's limit. `None` if the rule no longer has the tier, or no longer counts
    /// parts.
    pub fn kept_under(self, rule: &Rule) -> Option<u32> {
        let bits = self.to_bits();
        if !is_scaled(rule) {
            None
        } else if self == Plan::DEFAULT {
            Some(default_scale(rule))
        } else if bits & NAMED != 0 {
            scale_of(rule, rule.all_tiers().find(|tier| name_bits(tier) == bits)?)
        } else {
            let parts = f64::from(f32::from_bits(bits)) / part_ns(rule);
            let most = parts_of(&rule.algorithm).into();
            Some(parts.round().clamp(1.0, most) as u32)
        }
    }

    /// The plan as a number, which is never 0.
    pub fn to_bits(self) -> u32 {
        self.0.get()
    }

    /// The inverse of [`Plan::to_bits`]; `None` for 0.
    pub fn from_bits(bits: u32) -> Option<Plan> {
        NonZeroU32::new(bits).map(Plan)
    }
}

/// The parts that a tier's hit takes, as [`super::recall`] reads them. `u32::MAX` stands for an
/// unlimited tier, and a tier of 0 has no scale.
fn scale_of(rule: &Rule, tier: &Tier) -> Option<u32> {
    match Basis::of(rule, rule.unit()).limit(tier.rate).ok()? {
        OwnLimit::Bucket { scale, .. } => Some(scale),
        OwnLimit::Unlimited => Some(u32::MAX),
        OwnLimit::Zero | OwnLimit::Window { .. } => None,
    }
}

/// The time in which one part refills. A token bucket's `period_ns` is the time in which its whole
/// burst does.
fn part_ns(rule: &Rule) -> f64 {
    rule.algorithm.period_ns() as f64 / f64::from(parts_of(&rule.algorithm))
}

/// FNV-1a of a tier's name.
fn name_bits(tier: &Tier) -> u32 {
    let mut hash: u32 = 0x811c_9dc5;
    for byte in &tier.value {
        hash = (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
    }
    hash | NAMED
}
