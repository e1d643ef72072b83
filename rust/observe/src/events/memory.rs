//! The caches that requests consult to report thresholds, and the member's counts of events.
//!
//! They are atomic words, so that nginx's workers can share them and a crash cannot leave them
//! locked. A key hashes to a bucket of eight ways, and a full bucket evicts its oldest entry.

use std::ops::Range;
use std::sync::OnceLock;

use gabion_rule::{ClusterTime, Key};
use gabion_table::{Mem as _, RawMem};

use super::event::digest;
use crate::masking::{Disclosure, Name};
use crate::sampling::text::{TEXT_BYTES, Text};
use crate::stages::buckets_of;
use crate::words;

const WAYS: usize = 8;

// The first block, which every member has. The counts are at its start.
/// The result of the last post. See [`Memory::set_failure`].
const FAILURE: usize = 6;
/// A number that is added to the tag of every mark. Raising it makes all stored marks
/// unrecognisable, which forgets them without a scan.
const SALT: usize = 7;
/// For each worker number, the configuration under which that worker last started.
const WORKERS: usize = 8;
const WORKERS_MAX: usize = 1024;
const RESETS: usize = WORKERS + WORKERS_MAX;
const RESET_BUCKETS: usize = 1 << 12;
/// A reset's word has a tag of 22 bits from its key's hash, above this many bits of milliseconds.
const RESET_MS_BITS: u32 = 42;

// The second block, which only `notify` touches. The marks are at its start.
const MARK_BUCKETS: usize = 1 << 17;
const NAMES: usize = MARK_BUCKETS * WAYS;
const NAME_BUCKETS: usize = 1 << 13;
const TEXT_WORDS: usize = TEXT_BYTES.div_ceil(8);
/// A bucket has the tags of its names, then a [`LastSeen`] for each, and then a header and a text
/// for each.
const NAME_BUCKET_WORDS: usize = WAYS * (3 + TEXT_WORDS);

/// The sizes of the two blocks. Pages that are never touched cost nothing.
pub const MEMORY_BYTES: [usize; 2] = [
    (RESETS + RESET_BUCKETS * WAYS) * 8,
    (NAMES + NAME_BUCKETS * NAME_BUCKET_WORDS) * 8,
];

/// A total of the member, and the index of its word.
#[derive(Clone, Copy, Debug)]
pub enum Count {
    /// Events that were logged.
    Emitted,
    /// Events that the receiver has accepted.
    Delivered,
    /// Entries that a request could not add, because their queue was full.
    RingFull,
    /// Events that were dropped, because the receiver was too far behind.
    BacklogFull,
    /// Events that were dropped, because their process stopped or their receiver was removed.
    Abandoned,
    /// Batches of undelivered events that a stopping process has handed over, and none has taken
    /// yet. Wraps to count down.
    HandedOver,
}

/// Why a post has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The request could not be sent, or it timed out.
    NoAnswer,
    /// The receiver answered with this HTTP status.
    Status(u16),
}

/// The two blocks of memory, whose sizes are [`MEMORY_BYTES`].
pub(super) struct Memory {
    /// The first block.
    always: RawMem,
    /// The second block. A single process allocates it only once a policy has `notify`.
    of_notify: OnceLock<RawMem>,
}

/// One of `buckets`, by the low bits of a hash.
fn bucket_of(hash: u64, buckets: usize) -> usize {
    usize::try_from(hash % buckets as u64).unwrap_or(0)
}

fn halves(hash: u128) -> [u64; 2] {
    [hash >> 64, hash].map(|half| u64::try_from(half & u128::from(u64::MAX)).unwrap_or(0))
}

impl Memory {
    pub(super) fn private() -> Memory {
        Memory {
            always: words::private(MEMORY_BYTES[0]),
            of_notify: OnceLock::new(),
        }
    }

    pub(super) fn shared([always, of_notify]: [RawMem; 2]) -> Memory {
        Memory {
            always,
            of_notify: of_notify.into(),
        }
    }

    /// Adds the memory that `notify` needs.
    pub(super) fn allocate(&self) {
        self.of_notify
            .get_or_init(|| words::private(MEMORY_BYTES[1]));
    }

    pub(super) fn add(&self, count: Count, events: u64) {
        self.always.fetch_add(count as usize, events);
    }

    pub(super) fn count(&self, count: Count) -> u64 {
        self.always.load(count as usize)
    }

    /// Stores the HTTP status, `u64::MAX` for no answer, or 0 after a success.
    pub(super) fn set_failure(&self, failure: Option<Failure>) {
        let word = match failure {
            None => 0,
            Some(Failure::NoAnswer) => u64::MAX,
            Some(Failure::Status(status)) => status.into(),
        };
        self.always.swap(FAILURE, word);
    }

    pub(super) fn failure(&self) -> Option<Failure> {
        match u16::try_from(self.always.load(FAILURE)) {
            Ok(0) => None,
            Ok(status) => Some(Failure::Status(status)),
            Err(_) => Some(Failure::NoAnswer),
        }
    }

    /// Records that an nginx worker has started under `configuration`, and returns the
    /// configuration of the previous worker with this number. If the two are equal, that worker has
    /// crashed.
    pub(super) fn replace_worker(&self, number: usize, configuration: u64) -> Option<u64> {
        if number >= WORKERS_MAX {
            return None;
        }
        Some(self.always.swap(WORKERS + number, configuration))
    }

    /// The configuration under which worker 0 has most recently started. A stopping worker with
    /// another configuration knows from it that a reload has started a successor.
    pub(super) fn latest_configuration(&self) -> u64 {
        self.always.load(WORKERS)
    }

    /// Has every key report its thresholds again.
    pub(super) fn forget_reported(&self) {
        self.always.fetch_add(SALT, 1);
    }

    pub(super) fn resets(&self) -> ResetCache<'_> {
        ResetCache(&self.always)
    }

    /// `None` until a policy has `notify`.
    pub(super) fn marks(&self) -> Option<MarkCache<'_>> {
        let memory = self.of_notify.get()?;
        let salt = self.always.load(SALT);
        Some(MarkCache { memory, salt })
    }

    /// `None` until a policy has `notify`.
    pub(super) fn names(&self) -> Option<NameCache<'_>> {
        self.of_notify.get().map(NameCache)
    }
}

/// The time of each key's last reset, in one word per key.
pub(super) struct ResetCache<'m>(&'m RawMem);

impl ResetCache<'_> {
    /// The words that can hold a key's reset, and the tag that stands for the key there.
    fn bucket(key: Key) -> (Range<usize>, u64) {
        // `slot_id` folds the key's hash into 64 bits.
        let hash = key.slot_id();
        let first = RESETS + bucket_of(hash, RESET_BUCKETS) * WAYS;
        (first..first + WAYS, hash >> RESET_MS_BITS)
    }

    fn time_ms(word: u64) -> u64 {
        word % (1 << RESET_MS_BITS)
    }

    /// Records a reset, unless a later one is known. Only one thread resets keys at a time.
    pub(super) fn insert(&self, key: Key, at_ms: u64) {
        if at_ms <= self.last_ms(key) {
            return;
        }
        let (bucket, tag) = Self::bucket(key);
        // The key's own word comes first, and then the oldest.
        let victim = bucket.min_by_key(|index| {
            let word = self.0.load(*index);
            (word >> RESET_MS_BITS != tag, Self::time_ms(word))
        });
        if let Some(index) = victim {
            let word = tag << RESET_MS_BITS | Self::time_ms(at_ms);
            self.0.swap(index, word);
        }
    }

    /// The cluster time of a key's last reset; 0 if none is known.
    pub(super) fn last_ms(&self, key: Key) -> u64 {
        let (bucket, tag) = Self::bucket(key);
        let words = bucket.map(|index| self.0.load(index));
        let matching = words.filter(|word| word >> RESET_MS_BITS == tag);
        matching.map(Self::time_ms).max().unwrap_or(0)
    }
}

/// One entry of the [`MarkCache`]. An unused entry is 0.
///
/// ```text
/// 0xaabbccdd_00ffff_50
///   |        |      8 bits: the highest threshold that was reported, here 80%
///   |        24 bits: the end of the period, in units of 2^38 ns (275 s)
///   32 bits: a tag, from the hash of the key and its period
/// ```
#[derive(Clone, Copy, PartialEq, Eq)]
struct MarkWord(u64);

impl MarkWord {
    /// The word of a key that has reported nothing yet.
    fn new(tag: u64, period_end: ClusterTime) -> Self {
        Self(tag << 32 | Self::coarse_time(period_end) << 8)
    }

    fn coarse_time(time: ClusterTime) -> u64 {
        time.as_nanos() >> 38 & 0xff_ffff
    }

    /// In the units of [`MarkWord::coarse_time`].
    fn period_end(self) -> u64 {
        self.0 >> 8 & 0xff_ffff
    }

    fn percent(self) -> u8 {
        self.0.to_le_bytes()[0]
    }

    fn with_percent(self, percent: u8) -> Self {
        Self(self.0 & !0xff | u64::from(percent))
    }
}

/// The entry in which a key's mark is or would be, as a request has read it.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    index: usize,
    /// What the entry held, which may be another key's mark.
    found: MarkWord,
    /// The key's word, without a threshold.
    wanted: MarkWord,
}

impl Mark {
    /// The highest threshold that the key has reported in this period; 0 for none.
    pub(super) fn reported(self) -> u8 {
        if self.found.with_percent(0) == self.wanted {
            self.found.percent()
        } else {
            0
        }
    }
}

/// The highest threshold that each key has reported in its period, which is called its *mark*.
/// A key whose mark is evicted reports its thresholds again, with the same ids.
pub(super) struct MarkCache<'m> {
    memory: &'m RawMem,
    salt: u64,
}

impl MarkCache<'_> {
    /// Finds a mark by the hash of its key and period. If there is none, returns the entry to
    /// evict: the first whose period is over, or else the entry whose period ends first.
    pub(super) fn find(
        &self,
        hash: u128,
        period_end: ClusterTime,
        now: ClusterTime,
    ) -> Option<Mark> {
        let [high, low] = halves(hash);
        let wanted = MarkWord::new((high >> 32).wrapping_add(self.salt), period_end);
        let is_full = |bucket| (0..WAYS).all(|way| self.memory.load(bucket * WAYS + way) != 0);
        let marks = buckets_of(low, MARK_BUCKETS, is_full).flat_map(|bucket| {
            (0..WAYS).map(move |step| {
                // Keys start at different ways, so that two keys do not keep evicting each other
                // from a full bucket.
                let index = bucket * WAYS + (bucket_of(high, WAYS) + step) % WAYS;
                Mark {
                    index,
                    found: MarkWord(self.memory.load(index)),
                    wanted,
                }
            })
        });
        // All periods that are over rank alike, so the first of them is chosen.
        let past = MarkWord::coarse_time(now).saturating_sub(1);
        // The key's own mark, which has a threshold, sorts before all others.
        marks.min_by_key(|mark| (mark.reported() == 0, mark.found.period_end().max(past)))
    }

    /// Raises a mark. Returns false if another request has changed it since it was read.
    pub(super) fn raise(&self, mark: Mark, percent: u8) -> bool {
        let raised = mark.wanted.with_percent(percent);
        self.memory.cas(mark.index, mark.found.0, raised.0).is_ok()
    }

    /// Undoes [`MarkCache::raise`] when the event could not be queued, so that a later request
    /// reports it. It stores at least 1, because a search ends at a bucket with an unused word, and
    /// would miss the marks that have overflowed from that bucket.
    pub(super) fn restore(&self, mark: Mark) {
        self.memory.swap(mark.index, mark.found.0.max(1));
    }
}

/// When a key last had a request, and under which limit.
///
/// The upper 34 bits are the time in units of 2^30 ns, and the lower 30 a hash of the limit. So
/// the requests of about one second have the same value, unless the key's limit changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LastSeen(u64);

impl LastSeen {
    pub(super) fn new(now: ClusterTime, limit: u64) -> Self {
        const PRIME_BELOW_2_30: u64 = (1 << 30) - 35;
        Self((now.as_nanos() >> 30 << 30) + limit % PRIME_BELOW_2_30)
    }
}

/// The texts of 65,536 keys. The charge that ends a request has only the hash of its key, so the
/// admission of the request leaves the text here.
#[derive(Clone, Copy)]
pub(super) struct NameCache<'m>(&'m RawMem);

impl<'m> NameCache<'m> {
    /// Stores a key's name and returns it. Returns `None`, without formatting the name, if the key
    /// is stored with this `seen` already. So a busy key is written about once a second.
    pub(super) fn refresh(
        self,
        key: Key,
        seen: LastSeen,
        name: &dyn Fn() -> Option<Name>,
    ) -> Option<Name> {
        let entries = self.entries(key);
        let found = entries.clone().find(NameEntry::has_key);
        if found.is_some_and(|entry| entry.last_seen() == seen) {
            return None;
        }
        let name = name()?;
        let entry = found.or_else(|| entries.min_by_key(NameEntry::last_seen))?;
        entry.write(&name, seen);
        Some(name)
    }

    pub(super) fn last_seen(self, key: Key) -> Option<LastSeen> {
        Some(self.entries(key).find(NameEntry::has_key)?.last_seen())
    }

    pub(super) fn get(self, key: Key) -> Option<Name> {
        self.entries(key).find(NameEntry::has_key)?.read()
    }

    /// The entries that can hold a key's name.
    fn entries(self, key: Key) -> impl Iterator<Item = NameEntry<'m>> + Clone {
        let ways = move |bucket| {
            (0..WAYS).map(move |way| NameEntry {
                memory: self.0,
                first: NAMES + bucket * NAME_BUCKET_WORDS,
                way,
                key,
            })
        };
        let is_full = move |bucket| ways(bucket).all(|entry| entry.tag() != 0);
        buckets_of(key.slot_id(), NAME_BUCKETS, is_full).flat_map(ways)
    }
}

/// An entry that may hold the name of `key`. Writers take no lock, so a checksum in the entry's
/// header exposes a text that two writers have mixed.
#[derive(Clone, Copy)]
struct NameEntry<'m> {
    memory: &'m RawMem,
    /// The first word of its bucket.
    first: usize,
    way: usize,
    key: Key,
}

impl NameEntry<'_> {
    fn tag(&self) -> u64 {
        self.memory.load(self.first + self.way)
    }

    fn has_key(&self) -> bool {
        self.tag() == self.key.slot_id()
    }

    fn last_seen(&self) -> LastSeen {
        LastSeen(self.memory.load(self.first + WAYS + self.way))
    }

    fn header_at(&self) -> usize {
        self.first + 2 * WAYS + self.way * (1 + TEXT_WORDS)
    }

    /// The checksum, above two flags. The lowest says that the value is a credential although its
    /// name does not show that (`is_secret`), and the next whether credentials are to be masked.
    fn header(&self, words: &[u64], flags: u64) -> u64 {
        let [checksum, _] = halves(digest(&self.key.to_bytes(), words));
        checksum << 2 | flags
    }

    /// The text is padded with zeros, which it cannot contain.
    fn write(&self, name: &Name, seen: LastSeen) {
        let mut bytes = [[0; 8]; TEXT_WORDS];
        bytes.as_flattened_mut()[..name.text.len()].copy_from_slice(name.text.as_bytes());
        let words = bytes.map(u64::from_le_bytes);
        let is_masked = name.disclosure == Disclosure::Masked;
        let flags = u64::from(is_masked) << 1 | u64::from(name.is_secret);
        let at = self.header_at();
        self.memory.swap(self.first + self.way, self.key.slot_id());
        self.memory.swap(self.first + WAYS + self.way, seen.0);
        self.memory.swap(at, self.header(&words, flags));
        words::store_bytes(self.memory, at + 1, TEXT_WORDS, name.text.as_bytes());
    }

    fn read(&self) -> Option<Name> {
        let at = self.header_at();
        let header = self.memory.load(at);
        let words: [u64; TEXT_WORDS] = std::array::from_fn(|step| self.memory.load(at + 1 + step));
        if header != self.header(&words, header & 0b11) {
            return None;
        }
        let bytes = words.map(u64::to_le_bytes);
        let text = str::from_utf8(bytes.as_flattened()).ok()?;
        Some(Name {
            text: Text::from(text.trim_end_matches('\0')).ok()?,
            // `Hashed` is read as `Shown`, since such a text was hashed before it was stored.
            disclosure: if header & 0b10 == 0 {
                Disclosure::Shown
            } else {
                Disclosure::Masked
            },
            is_secret: header & 1 == 1,
        })
    }
}
