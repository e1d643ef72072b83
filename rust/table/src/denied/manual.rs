//! Manual bans and exemptions, which an operator gives through the admin API. spec: ban-12, ban-17
//!
//! Each [`Manual`] is a row of the table of denied keys, under a fixed scope for its topic and
//! kind. That scope is marked as local, so an earlier release neither applies nor sends the row.
//! The row's ban word holds the term, and its settings word holds the scope of the rule. The later
//! term wins, and a term of length 0 is a lifting.

use gabion_rule::Key;
use gabion_rule::denied::{Dated, Scope};
use gabion_rule::manual::{Kind, Manual, Name, Topic};

use super::{
    AT_ADJUSTMENT_CHANGES, AT_MANUAL, AT_MANUAL_CHANGES, BAN, DeniedKeys, Entry, LAST_MS, Row,
    SCOPE, SETTINGS, Subject, TEXT,
};
use crate::mem::Mem;

/// The fixed scope of the rows with this topic and kind.
pub(super) fn scope_of(topic: Topic, kind: Kind) -> Scope {
    let name = match (topic, kind) {
        (Topic::Key, Kind::Ban) => b"\0by hand",
        (Topic::Key, Kind::Exemption) => b"\0exempt ",
        (Topic::Client, Kind::Ban) => b"\0net ban",
        (Topic::Client, Kind::Exemption) => b"\0net exm",
        (Topic::Reason, Kind::Ban) => b"\0why ban",
        (Topic::Reason, Kind::Exemption) => b"\0why exm",
        (Topic::Adjustment, _) => b"\0adjust ",
        (Topic::AdjustmentReason, _) => b"\0why adj",
    };
    // Not a dry run, and not shared, which is what marks the scope as local.
    Scope(u64::from_le_bytes(*name)).with(false, false)
}

fn subject_of((topic, kind, key): Name) -> Subject {
    (scope_of(topic, kind), key)
}

/// The key's bit in `AT_MANUAL`, a one-word Bloom filter of the keys that have had a manual entry.
/// A clear bit spares a request the search. Bits are never cleared.
#[inline(always)]
pub(super) fn bit_of(key: Key) -> u64 {
    1 << (key.a % 64)
}

/// What an entry stands for, if it is a manual ban, exemption or reason.
pub fn manual_of(Entry { own, ban, .. }: &Entry) -> Option<Manual> {
    let mut all = Topic::ALL
        .into_iter()
        .flat_map(|topic| Kind::ALL.map(|kind| (topic, kind)));
    let (topic, kind) = all.find(|(topic, kind)| scope_of(*topic, *kind) == own.scope)?;
    Some(Manual {
        topic,
        kind,
        key: own.key,
        // The entry has split the settings word into these two fields.
        scope: Scope(u64::from(own.ban_seconds) << 32 | u64::from(own.limit)),
        term: *ban,
        sealed: own.sealed.clone(),
    })
}

impl DeniedKeys {
    /// Whether any key or network may have a manual ban, an exemption or an adjustment.
    #[inline(always)]
    pub fn has_exceptions(&self) -> bool {
        self.has_clients() || self.0.load(AT_MANUAL) != 0
    }

    #[cold]
    fn has_manual_row(&self, key: Key) -> bool {
        Kind::ALL
            .iter()
            .any(|kind| self.find((scope_of(Topic::Key, *kind), key)).is_some())
    }

    /// Claims the row of a manual entry, and stores everything but its term.
    fn manual_row(&self, manual: &Manual, now_ms: u64) -> Option<Row> {
        let subject = subject_of(manual.name());
        let row = match manual.topic {
            Topic::Key | Topic::Client => self.claim(subject, false, now_ms)?,
            _ => self.claim_anywhere(subject, now_ms)?,
        };
        self.0.swap(row.word(SETTINGS), manual.scope.0);
        self.0.swap(row.word(LAST_MS), now_ms);
        match manual.topic {
            Topic::Key => self.raise(AT_MANUAL, bit_of(manual.key)),
            Topic::Client => {}
            _ if manual.term > self.ban(subject, now_ms) => {
                // A later register replaces the text, which `store_text` would otherwise keep.
                self.0.swap(row.word(TEXT), 0);
            }
            _ => {}
        }
        self.store_text(row, || Some(&manual.sealed));
        Some(row)
    }

    /// Signals a changed row. For a network, the change is counted once the sorted copy that
    /// requests search has been rebuilt.
    fn note_change(&self, topic: Topic) {
        match topic {
            Topic::Key => {
                self.0.fetch_add(AT_MANUAL_CHANGES, 1);
            }
            Topic::Client => self.note_client_change(),
            Topic::Adjustment => {
                self.0.fetch_add(AT_ADJUSTMENT_CHANGES, 1);
            }
            Topic::Reason | Topic::AdjustmentReason => {}
        }
    }

    /// Whether any key has ever had a manual ban or exemption.
    #[inline(always)]
    pub fn has_any_manual(&self) -> bool {
        self.0.load(AT_MANUAL) != 0
    }

    /// Rises with each manual ban or exemption that is given or lifted, here or at a peer.
    pub fn manual_changes(&self) -> u64 {
        self.0.load(AT_MANUAL_CHANGES)
    }

    /// Whether a key has had a ban or an exemption lately.
    #[inline(always)]
    pub fn may_be_manual(&self, key: Key) -> bool {
        self.0.load(AT_MANUAL) & bit_of(key) != 0 && self.has_manual_row(key)
    }

    /// The term of a key's ban or exemption, if it is active.
    pub fn manual_term(&self, kind: Kind, key: Key, now_ms: u64) -> Option<Dated> {
        let term = self.ban((scope_of(Topic::Key, kind), key), now_ms);
        (term.until_ms() > now_ms).then_some(term)
    }

    /// The active bans and exemptions of one topic.
    pub fn all_manual(&self, topic: Topic, now_ms: u64) -> Vec<Manual> {
        if topic != Topic::Adjustment && !self.has_any_manual() && !self.has_had_clients() {
            return Vec::new();
        }
        let scopes = Kind::ALL.map(|kind| scope_of(topic, kind).0);
        let rows = self.rows().map(|number| self.row_at(number));
        let rows = rows.filter(|row| row.tag != 0 && scopes.contains(&self.load(*row, SCOPE)));
        let entries = rows.filter_map(|row| self.read(row.number));
        let active = entries.filter(|entry| entry.banned_for_ms(now_ms).is_some());
        active.filter_map(|entry| manual_of(&entry)).collect()
    }

    /// The encrypted reason for which a ban or an exemption was given.
    pub fn reason_of(&self, manual: &Manual) -> Option<Vec<u8>> {
        let entry = self.get((scope_of(Topic::Reason, manual.kind), manual.key))?;
        // A reason belongs only to the command that has the same term.
        (entry.ban == manual.term).then_some(entry.own.sealed)
    }

    /// Stores a ban, an exemption or a lifting that an operator gave at this member, with its
    /// encrypted `reason`. Returns whether it found the rows. A change to a network needs
    /// [`Self::refresh_clients`] too.
    pub fn give(&self, manual: &Manual, reason: Option<Vec<u8>>) -> bool {
        let now_ms = manual.term.at_ms();
        // It must start after any known ban or exemption of the key, so that it wins over both.
        let mut at_ms = now_ms;
        for kind in Kind::ALL {
            let known = self.ban((scope_of(manual.topic, kind), manual.key), now_ms);
            at_ms = at_ms.max(known.at_ms() + 1);
        }
        let manual = Manual {
            term: Dated::new(at_ms, manual.term.value()),
            ..manual.clone()
        };
        // Without a new reason, a term of length 0 lifts the earlier one.
        let mut why = Manual {
            topic: Topic::Reason,
            term: Dated::new(at_ms, 0),
            sealed: Vec::new(),
            ..manual
        };
        let had_reason = self.ban(subject_of(why.name()), now_ms).until_ms() > now_ms;
        if let Some(sealed) = reason
            && manual.term.value() > 0
        {
            why.term = manual.term;
            why.sealed = sealed;
        }
        // The reason is stored first, so that the command does not take effect if its reason finds
        // no row.
        let needs_reason = had_reason || !why.sealed.is_empty();
        (!needs_reason || self.store_given(&why, now_ms)) && self.store_given(&manual, now_ms)
    }

    /// Stores an entry that was given at this member, and has the gossip thread send it at once.
    /// The term is written unconditionally, since `give` has chosen its start.
    pub(super) fn store_given(&self, manual: &Manual, now_ms: u64) -> bool {
        let Some(row) = self.manual_row(manual, now_ms) else {
            return false;
        };
        let is_stored = self.update(row, BAN, &|_| Some(manual.term)).is_some();
        if is_stored {
            self.mark_urgent(row);
            self.note_change(manual.topic);
        }
        is_stored
    }

    /// Stores a manual entry from a peer or a file, unless a later one is known.
    pub fn merge_manual(&self, manual: &Manual, now_ms: u64) {
        let term = manual.term.credible(now_ms);
        let is_active = manual.topic.until_ms(term) > now_ms;
        // A lifting or an expired term is not worth a new row.
        let row = if is_active {
            self.manual_row(manual, now_ms)
        } else {
            self.find(subject_of(manual.name()))
        };
        if let Some(row) = row {
            if self.store_if_later(row, term, now_ms) {
                self.note_change(manual.topic);
            }
        } else if is_active {
            self.count_dropped();
        }
    }

    /// Whether a key is banned or exempt, and until when. If it is both, the one that began later
    /// applies.
    pub fn manual(&self, key: Key, now_ms: u64) -> Option<(Kind, u64)> {
        let terms = Kind::ALL.map(|kind| Some((self.manual_term(kind, key, now_ms)?, kind)));
        let (term, kind) = terms
            .into_iter()
            .flatten()
            .max_by_key(|(term, _)| term.at_ms())?;
        Some((kind, term.until_ms()))
    }
}
