//! Bans and exemptions that were given by hand. spec: ban-12
//!
//! Each has a row under a fixed local scope, which an earlier release neither applies nor sends.
//! The row's ban word has the term, and its settings word the scope of the rule.

use gabion_rule::denied::{Dated, Scope};
use gabion_rule::internal::manual::{Kind, Manual};
use gabion_rule::Key;

use super::{DeniedKeys, Entry, Row, AT_MANUAL, AT_MANUAL_CHANGES, BAN, LAST_MS, SETTINGS};
use crate::mem::Mem;

fn scope_of(kind: Kind) -> Scope {
    let name = match kind {
        Kind::Ban => b"\0by hand",
        Kind::Exemption => b"\0exempt ",
    };
    Scope(u64::from_le_bytes(*name)).with(false, false)
}

/// The key's bit in the filter, which spares most keys the search. Bits are never cleared.
#[inline(always)]
fn bit_of(key: Key) -> u64 {
    1 << (key.a % 64)
}

/// What an entry stands for, if it was given by hand.
pub fn manual_of(Entry { own, ban, .. }: &Entry) -> Option<Manual> {
    Some(Manual {
        kind: Kind::ALL
            .into_iter()
            .find(|kind| scope_of(*kind) == own.scope)?,
        key: own.key,
        scope: Scope(u64::from(own.ban_seconds) << 32 | u64::from(own.limit)),
        term: *ban,
        sealed: own.sealed.clone(),
    })
}

impl DeniedKeys {
    #[cold]
    fn has_manual_row(&self, key: Key) -> bool {
        Kind::ALL
            .iter()
            .any(|kind| self.find((scope_of(*kind), key)).is_some())
    }

    fn manual_row(&self, manual: &Manual, now_ms: u64) -> Option<Row> {
        let row = self.claim((scope_of(manual.kind), manual.key), false, now_ms)?;
        self.0.swap(row.word(SETTINGS), manual.scope.0);
        self.0.swap(row.word(LAST_MS), now_ms);
        self.store_text(row, || Some(&manual.sealed));
        self.raise(AT_MANUAL, bit_of(manual.key));
        Some(row)
    }

    /// Whether anything was ever given.
    ///
    /// Unstable.
    #[doc(hidden)]
    #[inline(always)]
    pub fn has_any_manual(&self) -> bool {
        self.0.load(AT_MANUAL) != 0
    }

    /// Rises with each that is given or lifted, here or at a peer.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn manual_changes(&self) -> u64 {
        self.0.load(AT_MANUAL_CHANGES)
    }

    /// Whether a key has had a ban or an exemption lately.
    ///
    /// Unstable.
    #[doc(hidden)]
    #[inline(always)]
    pub fn may_be_manual(&self, key: Key) -> bool {
        self.0.load(AT_MANUAL) & bit_of(key) != 0 && self.has_manual_row(key)
    }

    /// The end of a key's ban or exemption, if it is active.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn manual_term(&self, kind: Kind, key: Key, now_ms: u64) -> Option<Dated> {
        let term = self.ban((scope_of(kind), key), now_ms);
        (term.until_ms() > now_ms).then_some(term)
    }

    /// All that are active.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn all_manual(&self, now_ms: u64) -> Vec<Manual> {
        let rows = self.rows().filter(|_| self.has_any_manual());
        let entries = rows.filter_map(|row| self.read(row));
        let active = entries.filter(|entry| entry.banned_for_ms(now_ms).is_some());
        active.filter_map(|entry| manual_of(&entry)).collect()
    }

    /// Stores one that was given here, after any that is known. Returns whether it found a row.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn give(&self, manual: &Manual) -> bool {
        let now_ms = manual.term.at_ms();
        let seconds = manual.term.value();
        let mut at_ms = now_ms;
        for kind in Kind::ALL {
            let known = self.ban((scope_of(kind), manual.key), now_ms);
            at_ms = at_ms.max(known.at_ms() + 1);
        }
        let term = Dated::new(at_ms, seconds);
        let Some(row) = self.manual_row(manual, now_ms) else {
            return false;
        };
        let is_stored = self.update(row, BAN, &|_| Some(term)).is_some();
        if is_stored {
            self.mark_urgent(row);
            self.0.fetch_add(AT_MANUAL_CHANGES, 1);
        }
        is_stored
    }

    /// Stores one from a peer or a file, unless a later one is known.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn merge_manual(&self, manual: &Manual, now_ms: u64) {
        let term = manual.term.credible(now_ms);
        let is_active = term.until_ms() > now_ms;
        let row = if is_active {
            self.manual_row(manual, now_ms)
        } else {
            self.find((scope_of(manual.kind), manual.key))
        };
        if let Some(row) = row {
            if self.store_if_later(row, term, now_ms) {
                self.0.fetch_add(AT_MANUAL_CHANGES, 1);
            }
        } else if is_active {
            self.count_dropped();
        }
    }

    /// What holds for a key, and until when. Of a ban and an exemption, that is the later one.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn manual(&self, key: Key, now_ms: u64) -> Option<(Kind, u64)> {
        let terms = Kind::ALL.map(|kind| Some((self.manual_term(kind, key, now_ms)?, kind)));
        let (term, kind) = terms
            .into_iter()
            .flatten()
            .max_by_key(|(term, _)| term.at_ms())?;
        Some((kind, term.until_ms()))
    }
}
