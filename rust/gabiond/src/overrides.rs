//! Limits that requests bring along: where they are counted.
//!
//! I own one sub-table for each unit, behind those of the rules, and how table, pump and protocol
//! know it. I promise that every member that accepts such limits counts them in the same place,
//! and that their number is bounded. I never decide.

use gabion::admit::{Plan, WindowPlan};
use gabion::node::LimiterSpec;
use gabion::rule::{OverrideUnit, RuleIdx, Sliding};
use gabion::table::limits::OPEN_LIMIT;
use gabion::table::SubSpec;

use crate::config::Storage;
use crate::protocol::{RateLimitOverride, RateLimitUnit};

/// How many rules there are besides, once limits that requests bring are accepted.
pub const UNITS: usize = OverrideUnit::ALL.len();

/// The [`cardinality`] of units that share the table like rules without one.
const UNCAPPED: u32 = u32::MAX;

/// Keys that each unit may hold; 0: limits that requests bring are not accepted. Without a setting
/// only the table limits them.
pub fn cardinality(storage: &Storage) -> u32 {
    storage.override_cardinality.unwrap_or(UNCAPPED)
}

/// The fixed window of a unit.
pub(crate) fn plan(unit: OverrideUnit, limit: u32) -> Plan {
    let calendar = crate::reference::Process::get().is_some_and(|p| p.calendar_months);
    let window_ns = match unit {
        OverrideUnit::Month if calendar => gabion::rule::limits::CALENDAR_MONTH_NS,
        _ => unit.window_ns(),
    };
    Plan::Window(WindowPlan::new(limit, window_ns, window_ns, Sliding::Live))
}

fn sub_spec(unit: OverrideUnit, limit: u32, keys: u32) -> SubSpec {
    SubSpec {
        identity: unit.identity(),
        plan: plan(unit, limit),
        cardinality: (keys != UNCAPPED).then_some(keys),
    }
}

/// The sub-tables, as the table must know them: their charges bring the limits.
pub fn table_specs(keys: u32) -> impl Iterator<Item = SubSpec> {
    let units = OverrideUnit::ALL.into_iter();
    units.map(move |unit| sub_spec(unit, OPEN_LIMIT, keys))
}

/// The same as the pump must know them: any count of the others may matter, so a row is claimed for
/// it.
pub fn pump_specs(keys: u32) -> impl Iterator<Item = SubSpec> {
    let units = OverrideUnit::ALL.into_iter();
    units.map(move |unit| sub_spec(unit, 1, keys))
}

/// The same as the protocol must know them: every hit is news, as under the smallest limit.
pub fn limiter_specs() -> impl Iterator<Item = LimiterSpec> {
    OverrideUnit::ALL.into_iter().map(|unit| {
        let sub = sub_spec(unit, 1, 1);
        LimiterSpec {
            short: unit.identity().short(),
            digest: unit.identity().short(),
            epoch_ns: sub.plan.epoch_ns(),
            live_epochs: sub.plan.live_epochs(),
            limit: sub.plan.limit(),
            error_budget_ppm: 0,
        }
    })
}

/// What operators see of a unit, in logs and documents.
pub fn name(unit: OverrideUnit) -> String {
    gabion::instance::override_name(unit)
}

/// Stands for the domain where all limits of a unit are shown together.
pub const DOMAIN: &str = gabion::instance::OVERRIDE_DOMAIN;

/// The unit that operators mean by a name of [`name`].
pub fn unit_named(of: &str) -> Option<OverrideUnit> {
    OverrideUnit::ALL.into_iter().find(|unit| name(*unit) == of)
}

/// The unit of a limit that a request brings; `None` when it names none.
pub(crate) fn unit_of(brought: &RateLimitOverride) -> Option<OverrideUnit> {
    match brought.unit() {
        RateLimitUnit::Unknown => None,
        RateLimitUnit::Second => Some(OverrideUnit::Second),
        RateLimitUnit::Minute => Some(OverrideUnit::Minute),
        RateLimitUnit::Hour => Some(OverrideUnit::Hour),
        RateLimitUnit::Day => Some(OverrideUnit::Day),
        RateLimitUnit::Month => Some(OverrideUnit::Month),
        RateLimitUnit::Year => Some(OverrideUnit::Year),
    }
}

/// The sub-table of `unit` behind those of `rules` rules.
pub(crate) fn index(rules: usize, unit: OverrideUnit) -> RuleIdx {
    RuleIdx::try_from(rules + unit.index()).unwrap_or(RuleIdx::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn storage(table_bytes: u64, override_cardinality: Option<u32>) -> Storage {
        Storage {
            table_bytes,
            override_cardinality,
            max_descriptor_count: 1,
            max_descriptor_bytes: 1,
            max_key_bytes: 1,
        }
    }

    #[test]
    fn only_the_setting_caps_the_counters() {
        let keys = cardinality(&storage(64 << 10, None));
        assert!(table_specs(keys).all(|spec| spec.cardinality.is_none()));
        assert_eq!(cardinality(&storage(64 << 10, Some(0))), 0);
        assert_eq!(cardinality(&storage(64 << 10, Some(7))), 7);
    }

    #[test]
    fn all_rooms_agree_on_the_order_and_the_epochs() {
        let limiters: Vec<LimiterSpec> = limiter_specs().collect();
        for (at, (table, pump)) in table_specs(9).zip(pump_specs(9)).enumerate() {
            assert_eq!(table.identity, pump.identity);
            assert_eq!(table.identity.short(), limiters[at].short);
            assert_eq!(table.plan.epoch_ns(), limiters[at].epoch_ns);
            assert_eq!(pump.plan.epoch_ns(), limiters[at].epoch_ns);
            let behind = index(3, OverrideUnit::ALL[at]);
            assert_eq!(usize::from(behind), 3 + at);
        }
        assert_eq!(limiters.len(), UNITS);
    }
}
