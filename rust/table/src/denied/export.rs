//! Finds the denials that peers lack, and stores theirs. A new ban or strike is *urgent*, because
//! peers must act on it. A plain denial only marks its row as *changed*, since peers just list it.

use gabion_rule::denied::{Dated, Denials};

use super::{
    AT_ANY_URGENT, AT_CHANGED, AT_URGENT, DeniedKeys, Entry, REMOTE_COUNT, REMOTE_STRIKES, ROWS,
    Row,
};
use crate::mem::Mem;

impl DeniedKeys {
    /// Takes up to `most` rows from a bitmap. It starts at `cursor`, which is advanced and wraps,
    /// so that every row has its turn.
    fn take(&self, bitmap: usize, cursor: &mut usize, most: usize) -> Vec<Entry> {
        let mut taken = Vec::new();
        // At most one lap. `rows` is empty while the table is unused.
        for _ in 0..self.rows().len() / 64 {
            let word = *cursor;
            let at = bitmap + word;
            *cursor = (word + 1) % (ROWS / 64);
            if self.0.load_seq(at) == 0 {
                continue;
            }
            let mut bits = self.0.swap(at, 0);
            while bits != 0 && taken.len() < most {
                taken.extend(self.read(word * 64 + bits.trailing_zeros() as usize));
                bits &= bits - 1;
            }
            if taken.len() == most {
                // Restore the marks that were not taken.
                self.0.fetch_or(at, bits);
                break;
            }
        }
        taken
    }

    /// Up to `most` keys whose ban or strikes changed here.
    pub fn take_urgent(&self, cursor: &mut usize, most: usize) -> Vec<Entry> {
        if self.0.load_seq(AT_ANY_URGENT) == 0 {
            return Vec::new();
        }
        // Cleared before the scan, so that a row that is marked meanwhile sets the flag again.
        self.0.swap(AT_ANY_URGENT, 0);
        let taken = self.take(AT_URGENT, cursor, most);
        if taken.len() == most {
            // More rows may be marked.
            self.raise(AT_ANY_URGENT, 1);
        }
        taken
    }

    /// Up to `most` keys that were denied here since they were last taken.
    pub fn take_changed(&self, cursor: &mut usize, most: usize) -> Vec<Entry> {
        self.take(AT_CHANGED, cursor, most)
    }

    /// Marks every key that is banned, or was recently denied here, so that a new driver takes it
    /// again.
    pub fn mark_all(&self, now_ms: u64) {
        for number in self.rows() {
            let Some(entry) = self.read(number) else {
                continue;
            };
            let row = Row { number, tag: 0 }; // a mark does not depend on the tag
            if entry.banned_for_ms(now_ms).is_some() {
                self.mark_urgent(row);
            } else if entry.own.count > 0 && entry.is_listed(now_ms) {
                self.mark(AT_CHANGED, row);
            }
        }
    }

    /// Stores one peer's `latest` denials, with the `count` and the `strikes` of all peers.
    pub fn set_remote(&self, latest: &Denials, count: u64, strikes: Dated, now_ms: u64) {
        let subject = (latest.scope, latest.key);
        // The peer's clock may be ahead.
        let at_ms = latest.last_ms.min(now_ms);
        // Rules with `ban` have rows set aside for them.
        if let Some(row) = self.claim(subject, latest.ban_seconds > 0, now_ms) {
            self.touch(row, latest.limit, latest.ban_seconds, at_ms, now_ms);
            self.0.swap(row.word(REMOTE_COUNT), count);
            self.update(row, REMOTE_STRIKES, &|_| Some(strikes));
            self.store_text(row, || Some(&latest.sealed));
        }
    }
}
