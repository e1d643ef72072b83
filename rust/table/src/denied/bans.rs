//! Starts, reads and lifts the bans of rules with `ban`. spec: ban-2 to ban-5
//!
//! A denial by the rule's limit is a *strike*. When the strikes of all members since the latest ban
//! or reset reach `ban_after` within the length of a ban, the key is banned for that length. Bans
//! merge by maximum, so the later one wins, and a lifting is a later ban of length 0.

use gabion_rule::denied::Dated;

use super::{
    AT_ANY_URGENT, AT_DROPPED, AT_URGENT, BAN, DeniedKeys, REMOTE_STRIKES, Row, SETTINGS, STRIKES,
    Subject,
};
use crate::mem::Mem;

/// What a strike has led to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Struck {
    /// The key is not banned yet.
    Counted,
    /// It has started a ban that ends at this time, in milliseconds.
    Began(u64),
    /// The key is already banned, until this time.
    Banned(u64),
    /// Every row that the key may use holds a ban.
    Full,
}

impl DeniedKeys {
    /// A key's latest ban or reset.
    #[inline]
    pub fn ban(&self, subject: Subject, now_ms: u64) -> Dated {
        let ban = self.find(subject).and_then(|row| self.dated(row, BAN));
        ban.unwrap_or_default().credible(now_ms)
    }

    /// Counts a strike, and bans the key for `seconds` if that makes `needed` in the cluster.
    ///
    /// The `true` passed to `claim`, here and below, selects the rows that are set aside for rules
    /// with `ban`. `update` changes one word by compare-and-swap, and returns the new value if it
    /// did.
    pub fn strike(&self, subject: Subject, seconds: u32, needed: u32, now_ms: u64) -> Struck {
        let Some(row) = self.claim(subject, true, now_ms) else {
            self.count_dropped();
            return Struck::Full;
        };
        // The settings word has the limit in its lower half, which is kept, and the length of a ban
        // in its upper half. `touch` stores both, with the time of this denial.
        let limit = u32::try_from(self.load(row, SETTINGS) & u64::from(u32::MAX));
        self.touch(row, limit.unwrap_or(0), seconds, now_ms, now_ms);
        let before = self.ban_in(row, now_ms);
        // Later than the previous ban even within one millisecond, so that it wins the merge.
        let at_ms = now_ms.max(before.at_ms() + 1);
        let own = self.update(row, STRIKES, &|old| {
            // Strikes start again from 1 once the first is too old, or precedes the last ban.
            if old.counts(before, seconds, now_ms) {
                Some(Dated::new(old.at_ms(), old.value() + 1))
            } else {
                Some(Dated::new(at_ms, 1))
            }
        });
        let remote = self
            .dated(row, REMOTE_STRIKES)
            .filter(|strikes| strikes.counts(before, seconds, now_ms));
        let strikes: u32 = own.into_iter().chain(remote).map(Dated::value).sum();
        let begun = self.update(row, BAN, &|old| {
            // Of concurrent requests, only the first finds the word unchanged and starts the ban.
            let is_free = old.credible(now_ms) == before && before.until_ms() <= now_ms;
            (is_free && strikes >= needed).then(|| Dated::new(at_ms, seconds))
        });
        // Peers need every strike, since the strikes of all members add up.
        self.mark_urgent(row);
        match (begun, self.ban_in(row, now_ms).until_ms()) {
            (Some(ban), _) => Struck::Began(ban.until_ms()),
            (None, until_ms) if until_ms > now_ms => Struck::Banned(until_ms),
            (None, _) => Struck::Counted,
        }
    }

    /// The latest ban or reset in a row; empty if the row has gone to another key.
    fn ban_in(&self, row: Row, now_ms: u64) -> Dated {
        self.dated(row, BAN).unwrap_or_default().credible(now_ms)
    }

    /// Counts a ban or a strike that found no row.
    pub(super) fn count_dropped(&self) {
        self.0.fetch_add(AT_DROPPED, 1);
    }

    /// Stores a ban or a reset, unless the row has a later one. Returns whether it was stored.
    pub(super) fn store_if_later(&self, row: Row, ban: Dated, now_ms: u64) -> bool {
        let stored = self.update(row, BAN, &|old| (ban > old.credible(now_ms)).then_some(ban));
        stored.is_some()
    }

    /// Ends a key's ban, and forgets its denials and strikes. If the key has no row,
    /// `may_be_banned` claims one, so that the lifting still reaches a peer that has a ban for it.
    pub fn lift(&self, subject: Subject, may_be_banned: bool, now_ms: u64) {
        let mut row = self.find(subject);
        if row.is_none() && may_be_banned {
            row = self.claim(subject, true, now_ms);
        }
        if let Some(row) = row {
            self.update(row, BAN, &|old| {
                let at_ms = now_ms.max(old.credible(now_ms).at_ms() + 1);
                Some(Dated::new(at_ms, 0))
            });
            self.forget_denials(row);
            self.mark_urgent(row);
        }
    }

    /// Stores a peer's ban or reset, unless a later one is known.
    pub fn merge_ban(&self, subject: Subject, ban: Dated, now_ms: u64) {
        let ban = ban.credible(now_ms);
        let is_active = ban.until_ms() > now_ms;
        // A lifting or an expired ban is not worth a new row.
        let row = if is_active {
            self.claim(subject, true, now_ms)
        } else {
            self.find(subject)
        };
        let Some(row) = row else {
            if is_active {
                self.count_dropped();
            }
            return;
        };
        // A ban of length 0 is a lifting, which also forgets the denials, as `lift` does.
        let is_stored = self.store_if_later(row, ban, now_ms);
        if is_stored && ban.value() == 0 {
            self.forget_denials(row);
        }
    }

    /// Whether the row has local or remote strikes that still count.
    pub(super) fn has_strikes(&self, row: Row, now_ms: u64) -> bool {
        let seconds = u32::try_from(self.load(row, SETTINGS) >> 32).unwrap_or(0);
        let ban = self.dated(row, BAN).unwrap_or_default();
        [STRIKES, REMOTE_STRIKES]
            .into_iter()
            .filter_map(|word| self.dated(row, word))
            .any(|strikes| strikes.counts(ban, seconds, now_ms))
    }

    /// Has the driver send the row to peers at once.
    pub(super) fn mark_urgent(&self, row: Row) {
        self.mark(AT_URGENT, row);
        self.raise(AT_ANY_URGENT, 1);
    }

    /// Counts a ban that this member has started, for the statistics. `name` is a hash that stands
    /// for the rule.
    pub fn count_ban(&self, name: u64) {
        self.add_to_total(name, 1);
    }

    /// The total of [`DeniedKeys::count_ban`].
    pub fn bans_started(&self, name: u64) -> u64 {
        self.total(name)
    }

    /// How often a ban or a strike found no row.
    pub fn bans_dropped(&self) -> u64 {
        self.0.load(AT_DROPPED)
    }
}
