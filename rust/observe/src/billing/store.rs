//! Stores the names of one member, in atomic words that nginx's workers can share. spec: use-7
//!
//! Requests write here, so nothing locks or allocates, and a crash leaves nothing stuck. The memory
//! has a header of `Word`s, a hash index, and an arena of records. Only a record's [`Stamp`]
//! changes until it is reused, so that word is also its sequence lock. Two writers can each add a
//! record for one name: readers take the later time, and the other record expires.

use std::fmt;
use std::hash::Hasher as _;
use std::sync::{Mutex, OnceLock};

use gabion_rule::ClusterTime;
use gabion_table::limits::HUGE_FROM_BYTES;
use gabion_table::{Mem as _, RawMem};
use siphasher::sip::SipHasher13;

use super::Sweeper;
use crate::history::wall_ns;
use crate::stages::buckets_of;

/// The size of the store, for about 1.3 million names. Pages that are never touched cost nothing.
const NAMES_BYTES: usize = 127 << 20;
// A larger block would get huge pages, and its first name would make 4 MiB resident.
const _: () = assert!(NAMES_BYTES < HUGE_FROM_BYTES);

/// The entries, or *ways*, in one bucket of the index.
const WAYS: usize = 8;
const BUCKETS: usize = 3 << 16;
/// The first word of the index. Each way there has 32 bits of an id's hash, above the place of its
/// record. The words before it are the header. An unused way is 0.
const INDEX: usize = 8;
/// The first word of the records.
const ARENA: usize = INDEX + BUCKETS * WAYS;

/// A word at the start of the store.
#[derive(Clone, Copy)]
pub(super) enum Word {
    /// How many words of the arena are taken.
    Used,
    /// Takes a new value after a record has changed, so that the gossip thread scans only then.
    Changes,
    /// Cluster time minus the host's time. A negative offset wraps.
    ClockOffsetMs,
    /// When a name last found no room, at this member or at a peer.
    LostS,
    /// The number of loaded lookups at the last sweep. It is 0 before the first sweep.
    Swept,
}

// The words of a record. The first has the record's own place, by which a scan tells it from the
// words of a record that is still being written, and then the number of words for the text.
const LOOKUP: usize = 1;
/// The hash of the key. The word before it has the lookup's id.
const KEY: usize = 2;
/// The hash of the value, and then 16 bits each for the lengths of the key and the value.
const VALUE: usize = 3;
const STAMP: usize = 4;
/// The bytes of the key and then of the value start here.
const TEXT: usize = 5;

/// The stamp of a record that is being overwritten.
const BUSY: u64 = u64::MAX;
/// The bit of a stamp that says that the gossip thread has yet to see it.
const CHANGED: u64 = 1;

/// What identifies a name, also to a member that must not learn its text. It has the lookup's id,
/// and hashes of the key and the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Id {
    pub(super) lookup: u64,
    pub(super) key: u64,
    pub(super) value: u32,
}

/// A key and its value.
pub(super) type Text<'t> = (&'t [u8], &'t [u8]);

/// The upper and the lower half of a word.
fn halves(word: u64) -> (u32, u32) {
    let [a, b, c, d, e, f, g, h] = word.to_be_bytes();
    (
        u32::from_be_bytes([a, b, c, d]),
        u32::from_be_bytes([e, f, g, h]),
    )
}

impl Id {
    /// The hashes need no secret, because only operators choose entries, and ids are sent
    /// encrypted.
    pub(super) fn of(lookup: u64, text: Text<'_>) -> Id {
        let (key, value) = text;
        let (value, _) = halves(SipHasher13::new().hash(value));
        let key = SipHasher13::new().hash(key);
        Id { lookup, key, value }
    }

    fn hash(self) -> u64 {
        let mut hasher = SipHasher13::new_with_keys(self.lookup, self.key);
        hasher.write_u32(self.value);
        hasher.finish()
    }
}

/// The times of a name, in seconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stamp {
    /// When the entry was last counted; 0 if that is not known to have happened.
    pub(super) time_s: u64,
    /// Whether that time is instead when a member saw it leave the list.
    pub(super) has_left: bool,
    /// Until when the name is kept.
    pub(super) until_s: u64,
}

impl Stamp {
    /// The later of each time, so that members agree whatever the order of their updates.
    fn join(self, other: Stamp) -> Stamp {
        let (time_s, has_left) = (self.time_s, self.has_left).max((other.time_s, other.has_left));
        let until_s = self.until_s.max(other.until_s);
        Stamp {
            time_s,
            has_left,
            until_s,
        }
    }

    /// Packs the stamp. From the top, the word has 32 bits for the time, one for `has_left`, 30 for
    /// the expiry in minutes, and one for [`CHANGED`].
    ///
    /// For example, a time of 100 s, without `has_left` and kept until 600 s, is
    /// `100 << 32 | 10 << 1`. The cap on the minutes keeps any stamp from being `BUSY`.
    pub(super) fn to_word(self) -> u64 {
        let minutes = self.until_s.div_ceil(60).min((1 << 30) - 2);
        self.time_s.min(u32::MAX.into()) << 32 | u64::from(self.has_left) << 31 | minutes << 1
    }

    pub(super) fn from_word(word: u64) -> Stamp {
        Stamp {
            time_s: word >> 32,
            has_left: word >> 31 & 1 == 1,
            until_s: (word >> 1) % (1 << 30) * 60,
        }
    }
}

/// A copy of a record.
#[derive(Clone, Copy)]
pub(super) struct Name<'t> {
    pub(super) id: Id,
    pub(super) stamp: Stamp,
    /// `None` if the member that counted the entry has *withheld* the text and sent only its
    /// hashes, as it does for a possible credential.
    pub(super) text: Option<Text<'t>>,
}

#[derive(Clone, Copy)]
struct Record<'m> {
    memory: &'m RawMem,
    /// The index of its first word.
    place: u32,
}

impl Record<'_> {
    fn at(self, word: usize) -> usize {
        self.place as usize + word
    }

    fn store(self, word: usize, value: u64) {
        self.memory.swap(self.at(word), value);
    }

    fn load(self, word: usize) -> u64 {
        self.memory.load(self.at(word))
    }

    /// The words for its text; `None` if no record starts here.
    fn capacity(self) -> Option<usize> {
        let (place, words) = halves(self.load(0));
        (place == self.place).then_some(words as usize)
    }

    /// Its stamp, unless it has expired or is being overwritten.
    fn live_stamp(self, now_s: u64) -> Option<u64> {
        let word = self.load(STAMP);
        (word != BUSY && Stamp::from_word(word).until_s > now_s).then_some(word)
    }

    fn id(self) -> Id {
        let (value, _) = halves(self.load(VALUE));
        Id {
            lookup: self.load(LOOKUP),
            key: self.load(KEY),
            value,
        }
    }

    /// The lengths of the key and the value. No key is empty, unless it is withheld.
    fn lengths(self) -> (usize, usize) {
        let (_, lengths) = halves(self.load(VALUE));
        ((lengths >> 16) as usize, (lengths & 0xffff) as usize)
    }

    /// Takes the record for a text of this many words, if it has expired and is large enough.
    fn claim(self, words: usize, now_s: u64) -> bool {
        let word = self.load(STAMP);
        let is_free = word != BUSY && Stamp::from_word(word).until_s <= now_s;
        is_free && self.capacity() >= Some(words) && self.replace_stamp(word, BUSY)
    }

    fn replace_stamp(self, old: u64, new: u64) -> bool {
        self.memory.cas(self.at(STAMP), old, new).is_ok()
    }

    fn write(self, name: Name<'_>) {
        let (key, value) = name.text.unwrap_or_default();
        let lengths = (key.len() << 16 | value.len()) as u64;
        self.store(LOOKUP, name.id.lookup);
        self.store(KEY, name.id.key);
        self.store(VALUE, u64::from(name.id.value) << 32 | lengths);
        let mut bytes = key.iter().chain(value).copied();
        for word in 0..(key.len() + value.len()).div_ceil(8) {
            let chunk = std::array::from_fn(|_| bytes.next().unwrap_or(0));
            self.store(TEXT + word, u64::from_le_bytes(chunk));
        }
        // Last, because it makes the record live.
        self.store(STAMP, name.stamp.to_word() | CHANGED);
    }

    /// Copies a live record, with its text in `buffer`.
    fn read(self, now_s: u64, buffer: &mut Vec<u8>) -> Option<Name<'_>> {
        loop {
            let word = self.live_stamp(now_s)?;
            let id = self.id();
            let (key_bytes, value_bytes) = self.lengths();
            let words = TEXT..TEXT + (key_bytes + value_bytes).div_ceil(8);
            buffer.clear();
            buffer.extend(words.flat_map(|word| self.load(word).to_le_bytes()));
            // If the stamp has changed, the copy may mix two names, so it is read again.
            if self.load(STAMP) == word {
                let text = (&buffer[..key_bytes], &buffer[key_bytes..][..value_bytes]);
                let text = (key_bytes > 0).then_some(text);
                return Some(Name {
                    id,
                    stamp: Stamp::from_word(word),
                    text,
                });
            }
        }
    }
}

/// The names of a member. It has no memory until a policy bills.
#[derive(Default)]
pub struct Names {
    memory: OnceLock<RawMem>,
    /// Runs a sweep over this process's counters, which this crate does not hold.
    pub(super) sweeper: Mutex<Option<Sweeper>>,
}

/// Keys can be credentials, so they are left out.
impl fmt::Debug for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Names")
    }
}

pub(super) fn unix_ms() -> u64 {
    wall_ns() / 1_000_000
}

impl Names {
    /// Gives it a zeroed block of the size that it asks for, unless it has one.
    ///
    /// # Errors
    /// That of `map`.
    pub fn allocate<E>(&self, map: impl FnOnce(usize) -> Result<RawMem, E>) -> Result<(), E> {
        if self.memory.get().is_none() {
            let memory = map(NAMES_BYTES)?;
            self.memory.get_or_init(|| memory);
        }
        Ok(())
    }

    pub(super) fn get(&self, word: Word) -> u64 {
        self.memory
            .get()
            .map_or(0, |memory| memory.load(word as usize))
    }

    pub(super) fn set(&self, word: Word, value: u64) {
        if let Some(memory) = self.memory.get() {
            memory.swap(word as usize, value);
        }
    }

    /// Dates names by a cluster clock that shows `now`.
    pub fn set_clock(&self, now: ClusterTime) {
        let offset_ms = now.as_millis().wrapping_sub(unix_ms());
        self.set(Word::ClockOffsetMs, offset_ms);
    }

    pub(super) fn now_ms(&self) -> u64 {
        unix_ms().wrapping_add(self.get(Word::ClockOffsetMs))
    }

    pub(super) fn now_s(&self) -> u64 {
        self.now_ms() / 1_000
    }

    /// When some member last had no space for a name; 0 for never. A member without the memory is
    /// losing names now.
    pub fn lost_s(&self) -> u64 {
        self.memory
            .get()
            .map_or(self.now_s(), |_| self.get(Word::LostS))
    }

    pub(super) fn stamp_of(&self, id: Id) -> Option<Stamp> {
        let (_, word) = find(self.memory.get()?, id, self.now_s())?;
        Some(Stamp::from_word(word))
    }

    /// Calls `next` with the stamp that the name has, if any, and merges the result into the name.
    /// A name that was stored without its text gains `text`, even if `next` returns `None`. It
    /// retries if another writer gets in between.
    pub(super) fn update(
        &self,
        id: Id,
        text: Option<Text<'_>>,
        next: impl Fn(Option<Stamp>) -> Option<Stamp>,
    ) {
        let Some(memory) = self.memory.get() else {
            return;
        };
        let now_s = self.now_s();
        loop {
            let found = find(memory, id, now_s);
            let known = found.map(|(_, word)| Stamp::from_word(word));
            let Some(stamp) = known.into_iter().chain(next(known)).reduce(Stamp::join) else {
                return;
            };
            // A record without a text has no space for one, so the text needs a new record.
            match found.filter(|(record, _)| text.is_none() || record.lengths().0 > 0) {
                // Nothing is new.
                Some((_, word)) if word & !CHANGED == stamp.to_word() => return,
                Some((record, word)) if record.replace_stamp(word, stamp.to_word() | CHANGED) => {}
                // Another writer has changed the stamp.
                Some(_) => continue,
                // The name has expired already.
                None if stamp.until_s <= now_s => return,
                None if insert(memory, Name { id, stamp, text }, now_s) => {}
                // The store is full, so exports must report a gap.
                None => return self.set(Word::LostS, stamp.time_s.max(self.get(Word::LostS))),
            }
            // A swap, unlike an addition, publishes the record to whoever reads this word.
            memory.swap(Word::Changes as usize, id.hash() ^ stamp.to_word());
            return;
        }
    }

    /// Scans the arena. It steps word by word over a record whose header is not written yet.
    fn records(&self) -> impl Iterator<Item = Record<'_>> {
        let used = self.get(Word::Used).try_into().unwrap_or(usize::MAX);
        let end = ARENA.saturating_add(used).min(NAMES_BYTES / 8);
        let mut next = ARENA;
        std::iter::from_fn(move || {
            while next < end {
                let memory = self.memory.get()?;
                let place = next.try_into().ok()?;
                let record = Record { memory, place };
                let capacity = record.capacity();
                next += capacity.map_or(1, |words| TEXT + words);
                if capacity.is_some() {
                    return Some(record);
                }
            }
            None
        })
    }

    /// Visits every name.
    pub(super) fn each(&self, mut visit: impl FnMut(Name<'_>)) {
        let now_s = self.now_s();
        let mut buffer = Vec::new();
        for record in self.records() {
            if let Some(name) = record.read(now_s, &mut buffer) {
                visit(name);
            }
        }
    }

    /// The name at a place that [`Names::take_changes`] has given, unless it has expired.
    pub(super) fn at<'b>(&self, place: u32, buffer: &'b mut Vec<u8>) -> Option<Name<'b>> {
        let memory = self.memory.get()?;
        Record { memory, place }.read(self.now_s(), buffer)
    }

    /// The places of the names that have changed since the last call, or with `all` of every name.
    /// Names that were never counted are left out, since peers do not need them.
    pub(super) fn take_changes(&self, all: bool) -> Vec<u32> {
        let now_s = self.now_s();
        let is_due = |record: &Record<'_>| {
            while let Some(word) = record.live_stamp(now_s) {
                let has_changed = word & CHANGED != 0;
                // If a writer gets in between, the flag is cleared on the next pass.
                if !has_changed || record.replace_stamp(word, word & !CHANGED) {
                    return (all || has_changed) && Stamp::from_word(word).time_s > 0;
                }
            }
            false
        };
        self.records()
            .filter(is_due)
            .map(|record| record.place)
            .collect()
    }
}

/// The ways of the index that can have the id with this hash.
///
/// The id has a bucket in each of several stages of the index, and `buckets_of` goes on to the next
/// only while they are full. A few names therefore touch only a few pages.
fn ways_of(memory: &RawMem, hash: u64) -> impl Iterator<Item = usize> + '_ {
    let ways = |bucket| INDEX + bucket * WAYS..INDEX + (bucket + 1) * WAYS;
    let is_full = move |bucket| ways(bucket).all(|way| memory.load(way) != 0);
    buckets_of(hash, BUCKETS, is_full).flat_map(ways)
}

/// The live record of a name and its stamp, preferably one with the text.
fn find(memory: &RawMem, id: Id, now_s: u64) -> Option<(Record<'_>, u64)> {
    let hash = id.hash();
    let tagged = ways_of(memory, hash).map(|way| halves(memory.load(way)));
    let tagged = tagged.filter(|&(tag, place)| tag == halves(hash).0 && place != 0);
    let live = tagged.filter_map(|(_, place)| {
        let record = Record { memory, place };
        // The stamp is read first, so that replacing it fails if the record has been taken since.
        let word = record.live_stamp(now_s)?;
        (record.id() == id).then_some((record, word))
    });
    live.min_by_key(|(record, _)| record.lengths().0 == 0)
}

/// Adds a record, preferably by reusing an expired record in the name's buckets. Returns whether
/// there was space.
fn insert(memory: &RawMem, name: Name<'_>, now_s: u64) -> bool {
    let hash = name.id.hash();
    // The index's entry: the upper half of the hash, above the place.
    let entry_of = |record: Record<'_>| hash >> 32 << 32 | u64::from(record.place);
    let (key, value) = name.text.unwrap_or_default();
    let words = (key.len() + value.len()).div_ceil(8);
    let mut has_room = false;
    for way in ways_of(memory, hash) {
        let (_, place) = halves(memory.load(way));
        let record = Record { memory, place };
        if place != 0 && record.claim(words, now_s) {
            record.write(name);
            memory.swap(way, entry_of(record));
            return true;
        }
        // A record that is too small is given up once it has expired, so that its way is not lost.
        has_room |= place == 0 || record.live_stamp(now_s).is_none();
    }
    let Some(record) = has_room.then(|| append(memory, words)).flatten() else {
        return false;
    };
    record.write(name);
    let take_way = |is_free: &dyn Fn(u32) -> bool| {
        ways_of(memory, hash).any(|way| {
            let entry = memory.load(way);
            is_free(halves(entry).1) && memory.cas(way, entry, entry_of(record)).is_ok()
        })
    };
    // If others have just taken the last ways, a scan still finds the record. An unused way is
    // preferred to that of an expired record.
    let _ = take_way(&|place| place == 0)
        || take_way(&|place| Record { memory, place }.live_stamp(now_s).is_none());
    true
}

/// A new record with room for a text of this many words.
fn append(memory: &RawMem, words: usize) -> Option<Record<'_>> {
    let start = ARENA as u64 + memory.fetch_add(Word::Used as usize, (TEXT + words) as u64);
    let place = start.try_into().ok()?;
    let record = Record { memory, place };
    if record.at(TEXT + words) > NAMES_BYTES / 8 {
        return None;
    }
    record.store(0, start << 32 | words as u64);
    Some(record)
}

#[cfg(test)]
mod tests;
