//! Lists the grants and corrections of a counter, with their ids and reasons.

use std::collections::BTreeMap;

use gabion_observe::sampling::text::is_unprintable;
use gabion_observe::seal::decrypt;
use gabion_rule::adjustment::{Adjustment, Kind};
use gabion_rule::manual::{Manual, Topic};
use gabion_rule::{Key, KeyHasher};
use gabion_table::denied::DeniedKeys;

use crate::instance::Limit;
use crate::keys::periods::KeyPeriod;
use crate::reply::ListedAdjustment;
use crate::service::Admin;

/// The registers of all adjustments, by counter and period, oldest first.
#[derive(Default)]
pub(crate) struct Ledger(BTreeMap<(Key, u64), Vec<Manual>>);

impl Ledger {
    /// Scans the table, which can take some milliseconds.
    pub(crate) fn read(keys: &DeniedKeys, now_ms: u64) -> Ledger {
        let mut registers = keys.adjustments(now_ms);
        registers.sort_by_key(|register| register.term);
        let mut ledger = Ledger::default();
        for register in registers {
            if let Some((Adjustment { key, period, .. }, _)) = Adjustment::of_register(&register) {
                ledger.0.entry((key, period)).or_default().push(register);
            }
        }
        ledger
    }

    pub(crate) fn list(
        &self,
        admin: &dyn Admin,
        limit: &Limit<'_>,
        period: &KeyPeriod,
    ) -> Vec<ListedAdjustment> {
        let registers = self
            .0
            .get(&(period.key, period.number))
            .into_iter()
            .flatten();
        Vec::from_iter(registers.filter_map(|register| listed(admin, limit, register)))
    }
}

/// A text from a peer could forge a line on a terminal, so one with a control character is dropped.
fn text_of(hasher: &KeyHasher, register: &Manual, sealed: &[u8]) -> String {
    let text = decrypt(hasher, register.key, sealed).and_then(|text| String::from_utf8(text).ok());
    let printable = text.filter(|text| !text.contains(is_unprintable));
    printable.unwrap_or_default()
}

pub(crate) fn listed(
    admin: &dyn Admin,
    limit: &Limit<'_>,
    register: &Manual,
) -> Option<ListedAdjustment> {
    let (adjustment, sealed_id) = Adjustment::of_register(register)?;
    let (hasher, _) = admin.locate(limit.index)?;
    let now_ms = admin.now().as_millis();
    let reason = limit
        .denied_keys()?
        .adjustment(Topic::AdjustmentReason, register.key, now_ms);
    let kind = match adjustment.kind {
        Kind::Grant => "grant",
        Kind::Correction => "correction",
    };
    Some(ListedAdjustment {
        kind: kind.to_owned(),
        hits: adjustment.hits,
        id: text_of(&hasher, register, sealed_id),
        reason: reason.map_or_default(|reason| text_of(&hasher, register, &reason.sealed)),
        unix_s: register.term.at_ms() / 1_000,
    })
}
