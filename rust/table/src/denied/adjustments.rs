//! Stores grants and corrections, and adds them up for requests. spec: adj-1, adj-2
//!
//! An adjustment and its reason are manual registers, which are found by their id. A request knows
//! only its counter, so a further row has the totals of each counter and period. That row is
//! derived from the registers, and is not replicated.

use std::collections::BTreeMap;

use gabion_rule::Key;
use gabion_rule::adjustment::{Adjustment, REGISTER_KIND, Totals};
use gabion_rule::denied::{Dated, Scope};
use gabion_rule::manual::{HOUR_MS, Manual, Topic};

use super::manual::{bit_of, manual_of, scope_of};
use super::{
    AT_ADJUSTMENT_CHANGES, AT_MANUAL, AT_MANUAL_CHANGES, BAN, COUNT, DeniedKeys, REMOTE_COUNT,
    SCOPE, Subject,
};
use crate::mem::Mem;

/// The words of a row of totals.
const GRANTED: usize = COUNT;
const CORRECTED: usize = REMOTE_COUNT;

/// The scope of the rows of totals. It is marked as local.
fn totals_scope() -> Scope {
    Scope(u64::from_le_bytes(*b"\0 totals")).with(false, false)
}

/// Whether the rows of a scope belong to adjustments, so that their terms count hours.
pub(super) fn is_of_adjustments(scope: Scope) -> bool {
    let of = |topic| scope_of(topic, REGISTER_KIND);
    [
        totals_scope(),
        of(Topic::Adjustment),
        of(Topic::AdjustmentReason),
    ]
    .contains(&scope)
}

fn totals_of(key: Key, period: u64) -> Subject {
    (totals_scope(), Key::new(key.a, key.b ^ period))
}

impl DeniedKeys {
    /// Whether a counter may have adjustments in some period.
    #[inline]
    pub fn may_be_adjusted(&self, key: Key) -> bool {
        self.0.load(AT_ADJUSTMENT_CHANGES) != 0 && self.0.load(AT_MANUAL) & bit_of(key) != 0
    }

    /// The totals of a counter in a period; `None` if it has no adjustment.
    pub fn adjusted(&self, key: Key, period: u64) -> Option<Totals> {
        if !self.may_be_adjusted(key) {
            return None;
        }
        let row = self.find(totals_of(key, period))?;
        let totals = Totals {
            granted: self.load(row, GRANTED),
            corrected: self.load(row, CORRECTED).cast_signed(),
        };
        (self.holds(row) && totals != Totals::default()).then_some(totals)
    }

    /// The registers of all adjustments that are kept.
    pub fn adjustments(&self, now_ms: u64) -> Vec<Manual> {
        if self.0.load(AT_ADJUSTMENT_CHANGES) == 0 {
            return Vec::new();
        }
        self.all_manual(Topic::Adjustment, now_ms)
    }

    /// The register of an adjustment or of its reason, by the key of its id.
    pub fn adjustment(&self, topic: Topic, id_key: Key, now_ms: u64) -> Option<Manual> {
        let register = manual_of(&self.get((scope_of(topic, REGISTER_KIND), id_key))?)?;
        (register.until_ms() > now_ms).then_some(register)
    }

    /// Stores an adjustment that an operator gave at this member, with its encrypted reason.
    /// Returns false, and changes nothing, if the table has no room.
    pub fn adjust(&self, register: &Manual, sealed_reason: Vec<u8>) -> bool {
        let now_ms = register.term.at_ms();
        let reason = Manual {
            topic: Topic::AdjustmentReason,
            sealed: sealed_reason,
            ..register.clone()
        };
        let is_stored = self.store_given(&reason, now_ms) && self.store_given(register, now_ms);
        self.add_up_adjustments(now_ms);
        is_stored
    }

    /// Makes requests see the adjustments that have been stored.
    ///
    /// Several threads can do this at once. Each starts again if a register has changed meanwhile,
    /// so whichever writes last has seen them all.
    pub fn add_up_adjustments(&self, now_ms: u64) {
        loop {
            let changes = self.0.load_seq(AT_ADJUSTMENT_CHANGES);
            self.write_totals(now_ms);
            self.0.fence();
            if self.0.load_seq(AT_ADJUSTMENT_CHANGES) == changes {
                break;
            }
        }
        self.0.fetch_add(AT_MANUAL_CHANGES, 1);
    }

    fn write_totals(&self, now_ms: u64) {
        let mut all = BTreeMap::<Subject, (Totals, u64)>::new();
        // A counter loses an adjustment if another member has used the same id for another key.
        let rows = self.rows().map(|number| self.row_at(number));
        for row in rows.filter(|row| row.tag != 0 && self.load(*row, SCOPE) == totals_scope().0) {
            if let Some(entry) = self.read(row.number) {
                all.insert((entry.own.scope, entry.own.key), Default::default());
            }
        }
        for register in self.adjustments(now_ms) {
            if let Some((adjustment, _)) = Adjustment::of_register(&register) {
                let subject = totals_of(adjustment.key, adjustment.period);
                let (totals, until_ms) = all.entry(subject).or_default();
                totals.add(&adjustment);
                *until_ms = register.until_ms().max(*until_ms);
            }
        }
        for (subject @ (_, key), (totals, until_ms)) in all {
            let Some(row) = self.claim_anywhere(subject, now_ms) else {
                self.count_dropped();
                continue;
            };
            let hours = until_ms.saturating_sub(now_ms).div_ceil(HOUR_MS);
            let term = Dated::new(now_ms, hours.try_into().unwrap_or(u32::MAX));
            self.update(row, BAN, &|_| Some(term));
            self.0.swap(row.word(GRANTED), totals.granted);
            self.0
                .swap(row.word(CORRECTED), totals.corrected.cast_unsigned());
            self.raise(AT_MANUAL, bit_of(key));
        }
    }
}

#[cfg(test)]
mod tests {
    use gabion_rule::adjustment::Kind;

    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;
    const ACME: Key = Key { a: 1, b: 2 };
    const GLOBEX: Key = Key { a: 3, b: 4 };

    fn register(id: u64, kind: Kind, key: Key, hits: i64, at_ms: u64) -> Manual {
        let adjustment = Adjustment {
            kind,
            key,
            period: 9,
            hits,
        };
        let year = Dated::new(at_ms, 24 * 365);
        adjustment.to_register(Key::new(id, id << 8), Scope(0), year, b"")
    }

    #[test]
    fn an_id_counts_once_and_its_later_use_wins() {
        let keys = DeniedKeys::private().unwrap();
        assert!(keys.adjust(&register(1, Kind::Grant, ACME, 100, NOW_MS), Vec::new()));
        assert!(keys.adjust(&register(2, Kind::Correction, ACME, -7, NOW_MS), Vec::new()));
        keys.merge_manual(&register(1, Kind::Grant, ACME, 100, NOW_MS + 1), NOW_MS);
        keys.add_up_adjustments(NOW_MS);
        let totals = |granted, corrected| Some(Totals { granted, corrected });
        assert_eq!(keys.adjusted(ACME, 9), totals(100, -7));
        assert_eq!(keys.adjusted(ACME, 10), None);

        keys.merge_manual(&register(1, Kind::Grant, GLOBEX, 5, NOW_MS + 2), NOW_MS);
        keys.merge_manual(&register(2, Kind::Grant, GLOBEX, 5, NOW_MS - 1), NOW_MS);
        keys.add_up_adjustments(NOW_MS);
        assert_eq!(keys.adjusted(ACME, 9), totals(0, -7));
        assert_eq!(keys.adjusted(GLOBEX, 9), totals(5, 0));
    }

    #[test]
    fn a_flood_of_denials_displaces_no_adjustment_for_a_year() {
        let keys = DeniedKeys::private().unwrap();
        assert!(keys.adjust(&register(1, Kind::Grant, ACME, 100, NOW_MS), Vec::new()));
        let later_ms = NOW_MS + 24 * 364 * HOUR_MS;
        // These keys all have the sets of the adjustment's rows.
        for n in 1..200 {
            let key = Key::new(1 + (n << 12), [2 ^ 9, 1 << 8][usize::from(n % 4 < 2)]);
            keys.record((Scope(0), key), 1, u32::from(n % 2 == 0), later_ms, || {
                None::<[u8; 0]>
            });
        }
        assert_eq!(keys.adjustments(later_ms).len(), 1);
        assert_eq!(keys.adjusted(ACME, 9).unwrap().granted, 100);
        assert!(
            keys.entries(later_ms)
                .all(|entry| entry.own.scope == Scope(0))
        );
        assert!(keys.adjustments(later_ms + 24 * HOUR_MS).is_empty());
    }
}
