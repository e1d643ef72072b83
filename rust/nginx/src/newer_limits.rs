//! Tells the workers that a reload has replaced of the new limits on requests in flight. New
//! requests would otherwise overtake their waiters for as long as the old limit is exceeded.
//! spec: que-8

use gabion::rule::RuleIdx;
use gabion::table::denied::DeniedKeys;

use crate::catalog::Catalog;

/// A concurrency rule's counter name, and its limit: that of its default tier, or the largest
/// number of a `gabion_limit_conn` zone.
pub(crate) fn own(catalog: &Catalog, index: RuleIdx) -> Option<(u64, u64)> {
    let rule = catalog.table.rule(index).filter(|r| r.is_concurrency())?;
    Some((catalog.table.counter_name(index)?, rule.full_limit()))
}

/// Other totals are named by the numbers that follow a counter name.
fn total_name(counter_name: u64) -> u64 {
    !counter_name
}

/// Call it when a configuration becomes active.
pub(crate) fn publish(catalog: &Catalog, index: RuleIdx, keys: &DeniedKeys) {
    if let Some((name, limit)) = own(catalog, index) {
        keys.set_total(total_name(name), limit);
    }
}

/// The rule's limit in the newest configuration, if that differs from [`own`].
pub(crate) fn newer(catalog: &Catalog, index: RuleIdx, keys: &DeniedKeys) -> Option<u64> {
    let (name, limit) = own(catalog, index)?;
    let newest = keys.total(total_name(name));
    (newest != 0 && newest != limit).then_some(newest)
}
