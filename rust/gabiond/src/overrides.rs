//! Lays out the counters of [limit overrides](gabion::remote::LimitOverride), which have no rule.
//!
//! After the sub-tables of the rules comes one for each unit of time, in the same order on every
//! member. It holds fixed windows for all overrides of that unit.

use gabion::specs::TableSpecs;
use gabion_admit::Plan;
use gabion_node::LimiterSpec;
use gabion_rule::{OverridePeriod, OverrideUnit};
use gabion_table::SubSpec;
use gabion_table::limits::OPEN_LIMIT;

use crate::protocol::{RateLimit, RateLimitOverride, RateLimitUnit};
use crate::storage::Storage;

/// The number of sub-tables that limit overrides add after those of the rules.
pub const UNITS: usize = OverrideUnit::ALL.len();

/// The [`cardinality`] that means no cap: a unit may then have as many keys as the table has room
/// for.
const UNCAPPED: u32 = u32::MAX;

/// The most keys per unit; 0 disables limit overrides. By default only the table limits them.
pub fn cardinality(storage: &Storage) -> u32 {
    storage.override_cardinality.unwrap_or(UNCAPPED)
}

/// The fixed window of a unit. A month has 30 days, unless months follow the `calendar`.
pub(crate) fn plan(unit: OverrideUnit, limit: u32, calendar: bool) -> Plan {
    let window_ns = match unit {
        OverrideUnit::Month if calendar => gabion_rule::limits::CALENDAR_MONTH_NS,
        _ => unit.window_ns(),
    };
    Plan::fixed_window(limit, window_ns)
}

/// Appends the counters of all units to `specs`, each for up to `keys` keys.
pub(crate) fn append(mut specs: TableSpecs, keys: u32, calendar: bool) -> TableSpecs {
    for unit in OverrideUnit::ALL {
        let identity = unit.identity();
        // Only each request knows its limit, so these are placeholders. The table has no limit,
        // since each charge supplies its own. The pump's limit is 1, so that even a single hit from
        // a peer is stored in the table: the real limit may be that low. Gossip has the pump's
        // limit, so that every hit is replicated at once.
        let [table, pump] = [OPEN_LIMIT, 1].map(|limit| SubSpec {
            identity,
            plan: plan(unit, limit, calendar),
            cardinality: (keys != UNCAPPED).then_some(keys),
        });
        // `short` names the counters in gossip. Members compare `digest` to find differences in
        // their configurations, and an override has no settings but its identity. The error budget
        // is the share of a limit that gossip may delay.
        specs.limiters.push(LimiterSpec {
            short: identity.short(),
            digest: identity.short(),
            epoch_ns: pump.plan.epoch_ns(),
            live_epochs: pump.plan.live_epochs(),
            limit: pump.plan.limit(),
            error_budget_ppm: 0,
        });
        specs.table.push(table);
        specs.pump.push(pump);
        specs.names.push(name(unit));
    }
    specs
}

/// The sub-tables, for the pump.
pub(crate) fn pump_specs(keys: u32) -> impl Iterator<Item = SubSpec> {
    append(TableSpecs::default(), keys, false).pump.into_iter()
}

/// The name of a unit's counters in logs and status output.
pub fn name(unit: OverrideUnit) -> String {
    gabion_admin::instance::override_name(unit)
}

/// The placeholder domain under which all overrides of a unit are reported.
pub const DOMAIN: &str = gabion_admin::instance::OVERRIDE_DOMAIN;

/// The period of a limit override; `None` if it has no unit, or cannot be counted.
pub(crate) fn period_of(limit: &RateLimitOverride, calendar: bool) -> Option<OverridePeriod> {
    let multiplier = limit.unit_multiplier.unwrap_or(1);
    OverridePeriod::new(unit_of(limit)?, multiplier, calendar)
}

/// A limit override of several units. Its counter belongs to another unit, whose name and end a
/// response must not report as the override's period.
#[derive(Clone, Copy)]
pub(crate) struct Multiple {
    pub(crate) period: OverridePeriod,
    stated: RateLimitOverride,
}

impl Multiple {
    /// `None` for an override of one unit.
    pub(crate) fn of(stated: RateLimitOverride, calendar: bool) -> Option<Self> {
        if stated.unit_multiplier? == 1 {
            return None;
        }
        let period = period_of(&stated, calendar)?;
        Some(Self { period, stated })
    }

    /// Gives a reported limit the period that the caller has stated.
    pub(crate) fn describe(self, limit: &mut RateLimit) {
        // The protocol's two enums of units have the same numbers.
        limit.unit = self.stated.unit;
        limit.unit_multiplier = self.stated.unit_multiplier;
    }
}

/// The unit of a limit override; `None` if it is unspecified.
fn unit_of(limit: &RateLimitOverride) -> Option<OverrideUnit> {
    match limit.unit() {
        RateLimitUnit::Unknown => None,
        RateLimitUnit::Second => Some(OverrideUnit::Second),
        RateLimitUnit::Minute => Some(OverrideUnit::Minute),
        RateLimitUnit::Hour => Some(OverrideUnit::Hour),
        RateLimitUnit::Day => Some(OverrideUnit::Day),
        RateLimitUnit::Month => Some(OverrideUnit::Month),
        RateLimitUnit::Year => Some(OverrideUnit::Year),
    }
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

    fn table_specs(keys: u32) -> impl Iterator<Item = SubSpec> {
        append(TableSpecs::default(), keys, false).table.into_iter()
    }

    #[test]
    fn only_the_setting_caps_the_counters() {
        let keys = cardinality(&storage(64 << 10, None));
        assert!(table_specs(keys).all(|spec| spec.cardinality.is_none()));
        assert_eq!(cardinality(&storage(64 << 10, Some(0))), 0);
        assert_eq!(cardinality(&storage(64 << 10, Some(7))), 7);
    }

    #[test]
    fn table_pump_and_gossip_agree_on_order_and_epochs() {
        let limiters = append(TableSpecs::default(), 1, false).limiters;
        for (at, (table, pump)) in table_specs(9).zip(pump_specs(9)).enumerate() {
            assert_eq!(table.identity, pump.identity);
            assert_eq!(table.identity.short(), limiters[at].short);
            assert_eq!(table.plan.epoch_ns(), limiters[at].epoch_ns);
            assert_eq!(pump.plan.epoch_ns(), limiters[at].epoch_ns);
            assert_eq!(table.identity, OverrideUnit::ALL[at].identity());
            assert_eq!(OverrideUnit::ALL[at].index(), at);
        }
        assert_eq!(limiters.len(), UNITS);
    }
}
