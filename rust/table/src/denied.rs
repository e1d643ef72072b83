//! A lock-free table of the keys that were denied recently or are banned, here or at peers. It is
//! independent of the rules, so it outlives reloads. A key is listed while it is banned, and for
//! ten minutes after its last denial.
//!
//! There are 4,096 sets of 16 rows, and a key may use two sets. Rules with `ban` have 12 ways of
//! their own, so the denials of other rules displace nothing that a ban depends on. A writer claims
//! a row by a compare-and-swap of its tag.
//!
//! ```text
//! header   8 words
//! totals   a name and a number for each statistic of bans and queues
//! changed  a bit per row with denials that peers lack
//! urgent   a bit per row with a ban or strikes that peers lack
//! tags     16 words a set
//! rows     way 0 of every set, then way 1, and so on, so that few keys touch few pages
//! limits   a cache of the limits of keys, if the memory has room
//! clients  the banned and exempt networks, sorted, if the memory has room
//! ```
//!
//! When a key's sets are full, a new key replaces the least recently denied key that is not banned.
//! If all are banned, the new key's ban is dropped, counted and logged. A manual ban or exemption
//! uses one of the 4 ways of the rules without `ban`.
// defines: ban-7

mod adjustments;
mod bans;
pub(crate) mod clients;
mod export;
pub(crate) mod key_limits;
pub(crate) mod manual;
pub(crate) mod totals;

use std::ops::Range;

use gabion_rule::Key;
use gabion_rule::denied::{Dated, Denials, RECENT_MS, SEALED_BYTES_MAX, Scope};
use gabion_rule::manual::Topic;

pub use bans::Struck;

use crate::mem::Mem;
use crate::word::index;
use crate::{RawMem, TableError};

const SETS: usize = 4_096;
const WAYS: usize = 16;
/// The ways for rules without `ban`.
const PLAIN_WAYS: usize = 4;
const ROWS: usize = SETS * WAYS;
/// The most statistics.
const TOTALS: usize = 4_096;
/// How often a writer looks again at a row that another is claiming for the same key.
const SPINS: usize = 256;

/// Not 0 once a row has been claimed.
const AT_USED: usize = 0;
/// Not 0 while the `urgent` bitmap may have a bit set.
const AT_ANY_URGENT: usize = 1;
/// The number of bans and strikes that found no row.
const AT_DROPPED: usize = 2;
/// A filter of the keys that have had a manual ban or exemption.
const AT_MANUAL: usize = 3;
/// Not 0 once the cache of limits has an entry.
const AT_ANY_LIMIT: usize = 4;
/// Rises with each change of an adjustment's register.
const AT_ADJUSTMENT_CHANGES: usize = 5;
/// Rises with each change of a manual ban or exemption.
const AT_MANUAL_CHANGES: usize = 6;
/// Which networks are banned or exempt; 0 while there are none.
const AT_CLIENTS: usize = 7;
const AT_TOTALS: usize = 8;
const AT_CHANGED: usize = AT_TOTALS + 2 * TOTALS;
const AT_URGENT: usize = AT_CHANGED + ROWS / 64;
const AT_TAGS: usize = AT_URGENT + ROWS / 64;
const AT_ROWS: usize = AT_TAGS + ROWS;

// The words of a row. `BAN` and the strikes are stored XOR the tag, so that a compare-and-swap
// fails if the row has gone to another key since it was read.
/// The latest ban, or the reset that ended it: its start, and its length in seconds.
const BAN: usize = 0;
/// The strikes at this member: the time of the first, and their number. `REMOTE_STRIKES` has the
/// strikes at all peers.
const STRIKES: usize = 1;
const REMOTE_STRIKES: usize = 2;
/// The time of the latest denial at any member; 0 if there was none.
const LAST_MS: usize = 3;
/// The denials at this member. `REMOTE_COUNT` has those at all peers.
const COUNT: usize = 4;
const REMOTE_COUNT: usize = 5;
/// The limit in the lower half, and the length of the rule's ban in the upper.
const SETTINGS: usize = 6;
/// A byte for the length, then the key's *sealed* (encrypted) text.
const TEXT: usize = 7;
const TEXT_WORDS: usize = (SEALED_BYTES_MAX + 1) / 8;
const SCOPE: usize = TEXT + TEXT_WORDS;
const KEY_A: usize = SCOPE + 1;
const KEY_B: usize = SCOPE + 2;
const ROW_WORDS: usize = SCOPE + 3;

/// Set in a tag while its row is being written.
const PENDING: u64 = 1;

/// A key with its *scope*, the hash that names its rule's counters.
pub type Subject = (Scope, Key);

/// The table, in memory that threads or processes can share.
#[derive(Debug)]
pub struct DeniedKeys(RawMem);

/// A row's number, and the tag that it was found under.
#[derive(Clone, Copy)]
struct Row {
    number: usize,
    tag: u64,
}

impl Row {
    /// The position of one of its words. Row 18 is way 2 of set 1, so it is stored as row
    /// `2 * SETS + 1`.
    fn word(self, word: usize) -> usize {
        let way = self.number % WAYS;
        let set = self.number / WAYS;
        AT_ROWS + (way * SETS + set) * ROW_WORDS + word
    }
}

/// One key of the table.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Its denials at this member, with the time of the latest at any member.
    pub own: Denials,
    /// The number of its denials at peers.
    pub remote: u64,
    /// Its latest ban or reset.
    pub ban: Dated,
}

/// A hash of a key with bit 0 clear for [`PENDING`], and bit 63 set so that it is never 0.
fn tag_of((scope, key): Subject) -> u64 {
    (key.slot_id() ^ scope.0.rotate_left(8)) & !PENDING | 1 << 63
}

/// When the term in a row's `BAN` ends; 0 if it has none.
fn until_ms(term: Dated, scope: impl FnOnce() -> Scope) -> u64 {
    if term.value() > 0 && adjustments::is_of_adjustments(scope()) {
        Topic::Adjustment.until_ms(term)
    } else {
        term.until_ms()
    }
}

/// The first row of each set of a key.
fn sets_of((_, key): Subject) -> [usize; 2] {
    [key.a, key.b].map(|half| index(half % SETS as u64) * WAYS)
}

impl DeniedKeys {
    /// The memory needed. Only that of rows in use is touched.
    pub const BYTES: usize = 8 * (AT_ROWS + ROWS * ROW_WORDS);

    /// Opens [`DeniedKeys::BYTES`] of zeroed memory, or that of another table.
    pub fn open(mem: RawMem) -> Self {
        Self(mem)
    }

    /// A table in the memory of this process.
    ///
    /// # Errors
    /// There is no memory.
    pub fn private() -> Result<Self, TableError> {
        RawMem::private(clients::BYTES_WITH_CLIENTS).map(Self)
    }

    #[inline]
    fn find_tag(&self, subject: Subject, tag: u64) -> Option<Row> {
        sets_of(subject).into_iter().find_map(|first| {
            let at = AT_TAGS + first;
            // `match8` gives a bit for each of 8 words that equals the tag, so this has one for
            // each way.
            let ways = self.0.match8(at, tag) | self.0.match8(at + 8, tag) << 8;
            (ways != 0).then(|| Row {
                number: first + ways.trailing_zeros() as usize,
                tag,
            })
        })
    }

    #[inline]
    fn find(&self, subject: Subject) -> Option<Row> {
        self.find_tag(subject, tag_of(subject))
    }

    /// Whether the row still belongs to the key that it was found for.
    fn holds(&self, row: Row) -> bool {
        self.0.load_seq(AT_TAGS + row.number) == row.tag
    }

    /// A word that is stored XOR the tag; `None` if the row has gone to another key.
    #[inline]
    fn dated(&self, row: Row, word: usize) -> Option<Dated> {
        let value = self.0.load_seq(row.word(word)) ^ row.tag;
        self.holds(row).then_some(Dated(value))
    }

    /// Replaces a word that is stored XOR the tag, unless `change` gives `None`. Returns the new
    /// value.
    fn update(
        &self,
        row: Row,
        word: usize,
        change: &dyn Fn(Dated) -> Option<Dated>,
    ) -> Option<Dated> {
        loop {
            let old = self.dated(row, word)?;
            let new = change(old)?;
            let at = row.word(word);
            if self.0.cas(at, old.0 ^ row.tag, new.0 ^ row.tag).is_ok() {
                return Some(new);
            }
        }
    }

    /// Finds or claims the row of a key. A new row replaces the least recently denied key that is
    /// not banned. `may_ban` selects the ways of rules with `ban`.
    fn claim(&self, subject: Subject, may_ban: bool, now_ms: u64) -> Option<Row> {
        let tag = tag_of(subject);
        let ways = if may_ban {
            PLAIN_WAYS..WAYS
        } else {
            0..PLAIN_WAYS
        };
        // The first `SPINS` attempts may be spent waiting, and the rest allow for lost races.
        for attempt in 0..SPINS + WAYS {
            if let Some(row) = self.find(subject) {
                return Some(row);
            }
            // Chosen before the second look, so that writers of one key compete for one row.
            let Row { number, tag: old } = self.victim(subject, ways.clone(), now_ms)?;
            // Wait for a writer that is claiming the same key, but not for ever: it may be dead.
            let is_taken = attempt < SPINS && self.find_tag(subject, tag | PENDING).is_some()
                || self.find(subject).is_some();
            if is_taken {
                continue;
            }
            if self.0.cas(AT_TAGS + number, old, tag | PENDING).is_ok() {
                return Some(self.initialise(Row { number, tag }, subject));
            }
        }
        None
    }

    /// As `claim`. It tries the 12 ways of rules with `ban` first, which leaves the other 4 to
    /// manual bans and exemptions.
    fn claim_anywhere(&self, subject: Subject, now_ms: u64) -> Option<Row> {
        self.claim(subject, true, now_ms)
            .or_else(|| self.claim(subject, false, now_ms))
    }

    /// A row with the tag that it has now.
    fn row_at(&self, number: usize) -> Row {
        let tag = self.0.load(AT_TAGS + number);
        Row { number, tag }
    }

    /// The first row that is unused or has nothing recent, or else the least recently denied one.
    /// It skips rows that are banned or being written.
    fn victim(&self, subject: Subject, ways: Range<usize>, now_ms: u64) -> Option<Row> {
        let mut oldest: Option<(u64, Row)> = None;
        for number in ways.flat_map(|way| sets_of(subject).map(|first| first + way)) {
            let row = self.row_at(number);
            if row.tag == 0 {
                return Some(row);
            }
            if row.tag & PENDING != 0 {
                continue;
            }
            let ban = self.dated(row, BAN);
            // `None` means that the row has just gone to another key.
            let scope = || Scope(self.load(row, SCOPE));
            if ban.is_none_or(|ban| until_ms(ban.credible(now_ms), scope) > now_ms) {
                continue;
            }
            let last_ms = self.0.load(row.word(LAST_MS));
            // Strikes count for the length of a ban, which can exceed the time that a key is
            // listed.
            if last_ms != 0 && last_ms + RECENT_MS < now_ms && !self.has_strikes(row, now_ms) {
                return Some(row);
            }
            if oldest.is_none_or(|(oldest_ms, _)| last_ms < oldest_ms) {
                oldest = Some((last_ms, row));
            }
        }
        oldest.map(|(_, row)| row)
    }

    /// Fills a pending row and publishes its tag. A word that is stored XOR the tag starts as the
    /// tag, which reads as 0.
    fn initialise(&self, row: Row, (scope, key): Subject) -> Row {
        for (word, value) in [
            (BAN, row.tag),
            (STRIKES, row.tag),
            (REMOTE_STRIKES, row.tag),
            (LAST_MS, 0),
            (COUNT, 0),
            (REMOTE_COUNT, 0),
            (SETTINGS, 0),
            (TEXT, 0),
            (SCOPE, scope.0),
            (KEY_A, key.a),
            (KEY_B, key.b),
        ] {
            self.0.swap(row.word(word), value);
        }
        self.raise(AT_USED, 1);
        self.0.swap(AT_TAGS + row.number, row.tag);
        row
    }

    /// Sets a bit for the driver, which clears the bit before it reads the rows. Both sides use
    /// SeqCst, so one of them sees the other's write.
    fn raise(&self, at: usize, bit: u64) {
        if self.0.load_seq(at) & bit == 0 {
            self.0.fetch_or(at, bit);
        }
    }

    fn mark(&self, bitmap: usize, row: Row) {
        self.raise(bitmap + row.number / 64, 1 << (row.number % 64));
    }

    /// Stores the time and the settings of a denial. After a long pause the counts start again.
    fn touch(&self, row: Row, limit: u32, ban_seconds: u32, at_ms: u64, now_ms: u64) {
        let settings = u64::from(ban_seconds) << 32 | u64::from(limit);
        if self.0.load(row.word(SETTINGS)) != settings {
            self.0.swap(row.word(SETTINGS), settings);
        }
        let last_ms = self.0.load(row.word(LAST_MS));
        // A stored time far in the future is from before a clock step, and is replaced too.
        let is_later = last_ms < at_ms || last_ms > now_ms + RECENT_MS;
        if !is_later {
            return;
        }
        let has_stored = self.0.cas(row.word(LAST_MS), last_ms, at_ms).is_ok();
        if has_stored && last_ms != 0 && last_ms.abs_diff(at_ms) > RECENT_MS {
            self.forget_denials(row);
        }
    }

    /// Resets the denial counts. If this member had any, the row is marked so that peers are told.
    fn forget_denials(&self, row: Row) {
        self.0.swap(row.word(REMOTE_COUNT), 0);
        if self.0.swap(row.word(COUNT), 0) > 0 {
            self.mark(AT_CHANGED, row);
        }
    }

    /// Stores the sealed text, unless the row has one. A reader can see a mixture of two texts,
    /// which decryption detects.
    fn store_text<T: AsRef<[u8]>>(&self, row: Row, sealed: impl FnOnce() -> Option<T>) {
        if self.0.load(row.word(TEXT)) != 0 {
            return;
        }
        let Some(sealed) = sealed() else {
            return;
        };
        let sealed = sealed.as_ref();
        let mut bytes = [0; 8 * TEXT_WORDS];
        if let (Some(text), Ok(len)) = (bytes.get_mut(1..=sealed.len()), sealed.len().try_into()) {
            text.copy_from_slice(sealed);
            bytes[0] = len;
        }
        // The word with the length goes last, so that a reader does not see a half-written text.
        for (word, chunk) in (TEXT..SCOPE).zip(bytes.chunks(8)).rev() {
            let value = chunk.try_into().map_or(0, u64::from_le_bytes);
            self.0.swap(row.word(word), value);
        }
    }

    /// Counts a denial. `ban_seconds` is the length of the rule's ban, or 0. `sealed` is called
    /// only while the key has no text.
    // spec: ban-7
    pub fn record<T: AsRef<[u8]>>(
        &self,
        subject: Subject,
        limit: u32,
        ban_seconds: u32,
        now_ms: u64,
        sealed: impl FnOnce() -> Option<T>,
    ) {
        if let Some(row) = self.claim(subject, ban_seconds > 0, now_ms) {
            self.touch(row, limit, ban_seconds, now_ms, now_ms);
            self.0.fetch_add(row.word(COUNT), 1);
            self.store_text(row, sealed);
            self.mark(AT_CHANGED, row);
        }
    }

    fn load(&self, row: Row, word: usize) -> u64 {
        self.0.load(row.word(word))
    }

    /// A copy of a row. `None` if it is unused, is being written, or goes to another key meanwhile.
    fn read(&self, number: usize) -> Option<Entry> {
        let row = self.row_at(number);
        if row.tag == 0 || row.tag & PENDING != 0 {
            return None;
        }
        let mut text = (TEXT..SCOPE).flat_map(|word| self.load(row, word).to_le_bytes());
        let len = text.next()?;
        let settings = self.load(row, SETTINGS);
        let own = Denials {
            scope: Scope(self.load(row, SCOPE)),
            key: Key::new(self.load(row, KEY_A), self.load(row, KEY_B)),
            last_ms: self.load(row, LAST_MS),
            count: self.load(row, COUNT),
            limit: (settings & u64::from(u32::MAX)).try_into().ok()?,
            ban_seconds: (settings >> 32).try_into().ok()?,
            strikes: self.dated(row, STRIKES)?,
            sealed: text.take(len.into()).collect(),
        };
        Some(Entry {
            own,
            remote: self.load(row, REMOTE_COUNT),
            ban: self.dated(row, BAN)?,
        })
    }

    /// The entry of a key.
    pub fn get(&self, subject: Subject) -> Option<Entry> {
        self.read(self.find(subject)?.number)
    }

    /// The rows to scan: none while the table is unused, so that it does not become resident.
    fn rows(&self) -> Range<usize> {
        if self.0.load(AT_USED) == 0 {
            0..0
        } else {
            0..ROWS
        }
    }

    /// The keys that a rule has banned, or that were denied recently. An operator's manual bans and
    /// exemptions have rows too, but are left out.
    pub fn entries(&self, now_ms: u64) -> impl Iterator<Item = Entry> + '_ {
        let all = self.rows().filter_map(|row| self.read(row));
        all.filter(move |entry| {
            let is_manual = adjustments::is_of_adjustments(entry.own.scope)
                || manual::manual_of(entry).is_some();
            entry.is_listed(now_ms) && !is_manual
        })
    }
}

impl Entry {
    /// The time until its ban ends; `None` if it has none.
    pub fn banned_for_ms(&self, now_ms: u64) -> Option<u64> {
        let until_ms = until_ms(self.ban.credible(now_ms), || self.own.scope);
        let left_ms = until_ms.saturating_sub(now_ms);
        (left_ms > 0).then_some(left_ms)
    }

    /// Its recent denials at all members.
    pub fn denials(&self, now_ms: u64) -> u64 {
        if self.own.last_ms.abs_diff(now_ms) > RECENT_MS {
            return 0;
        }
        self.own.count.saturating_add(self.remote)
    }

    /// Whether it is banned or was denied recently.
    pub fn is_listed(&self, now_ms: u64) -> bool {
        self.banned_for_ms(now_ms).is_some() || self.denials(now_ms) > 0
    }
}
