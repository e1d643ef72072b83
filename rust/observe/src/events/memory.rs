//! What requests know about events: which thresholds are reported, when keys were reset, and the
//! texts of keys that are charged later. All of it is in words that processes can share, and that
//! a crash cannot leave locked. Each part is a cache of buckets, whose oldest entry gives way.

use std::alloc::{Layout, handle_alloc_error};
use std::sync::OnceLock;

use gabion_rule::Key;
use gabion_table::{Mem as _, RawMem};

use super::event::digest;
use crate::masking::Disclosure;
use crate::masking::Name;
use crate::sampling::text::{TEXT_BYTES, Text};
use crate::stages::buckets_of;

const WAYS: usize = 8;

// The first block, which every member has. The counts are at its start.
const FAILURE: usize = 6;
/// Part of every mark, so that a change forgets them all.
const SALT: usize = 7;
const WORKERS: usize = 8;
const WORKERS_MAX: usize = 1024;
const RESETS: usize = WORKERS + WORKERS_MAX;
const RESET_BUCKETS: usize = 1 << 12;
/// A reset is 22 bits of its key, and then its time.
const RESET_MS_BITS: u32 = 42;

// The second block, which only `notify` touches. The marks are at its start.
const MARK_BUCKETS: usize = 1 << 17;
const NAMES: usize = MARK_BUCKETS * WAYS;
const NAME_BUCKETS: usize = 1 << 13;
const TEXT_WORDS: usize = TEXT_BYTES.div_ceil(8);
/// A bucket has the tags of its names, then their stamps, and then a header and a text for each.
const NAME_BUCKET_WORDS: usize = WAYS * (3 + TEXT_WORDS);

/// The sizes of the two blocks. Pages that are never touched cost nothing.
pub const MEMORY_BYTES: [usize; 2] = [
    (RESETS + RESET_BUCKETS * WAYS) * 8,
    (NAMES + NAME_BUCKETS * NAME_BUCKET_WORDS) * 8,
];

/// A total of the member, and the index of its word.
#[derive(Clone, Copy, Debug)]
pub enum Count {
    Emitted,
    Delivered,
    /// A request found no space for it.
    RingFull,
    /// The receiver was too far behind.
    BacklogFull,
    /// Its process has stopped, or its receiver was removed.
    Abandoned,
    /// Parcels that a process has handed over, and none has taken yet. Wraps to count down.
    HandedOver,
}

/// Why a post has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    NoAnswer,
    Status(u16),
}

/// Where the highest threshold that a key has reported in a period is kept.
///
/// Its word is 32 bits of the hash, 24 of the period's end in units of 2^38 ns (275 s), and 8 of
/// the threshold: `0xaabbccdd_00ffff_50` is 80%.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    at: usize,
    /// What that word held, which may be another key's mark.
    found: u64,
    /// The word without its threshold.
    own: u64,
}

impl Mark {
    fn time_of(ns: u64) -> u64 {
        ns >> 38 & 0xff_ffff
    }

    /// When the period of the word that was found ends; 0 for an unused word.
    fn found_end(self) -> u64 {
        self.found >> 8 & 0xff_ffff
    }

    /// The threshold; 0 if none was reported.
    pub(super) fn reported(self) -> u8 {
        let [.., percent] = self.found.to_be_bytes();
        if self.found >> 8 == self.own >> 8 {
            percent
        } else {
            0
        }
    }
}

/// When a key was last met, in units of 2^30 ns (about a second), and then a hash of its limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stamp(u64);

impl Stamp {
    pub(super) fn new(now_ns: u64, limit: u64) -> Stamp {
        const PRIME_BELOW_2_30: u64 = (1 << 30) - 35;
        Stamp((now_ns >> 30 << 30) + limit % PRIME_BELOW_2_30)
    }
}

pub(super) struct Memory {
    always: RawMem,
    of_notify: OnceLock<RawMem>,
}

fn private(bytes: usize) -> RawMem {
    match RawMem::private(bytes) {
        Ok(memory) => memory,
        Err(_) => handle_alloc_error(Layout::new::<u64>()),
    }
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
            always: private(MEMORY_BYTES[0]),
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
        self.of_notify.get_or_init(|| private(MEMORY_BYTES[1]));
    }

    pub(super) fn add(&self, count: Count, events: u64) {
        self.always.fetch_add(count as usize, events);
    }

    pub(super) fn count(&self, count: Count) -> u64 {
        self.always.load(count as usize)
    }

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

    /// Returns the configuration of the last worker with this number.
    pub(super) fn replace_worker(&self, number: usize, configuration: u64) -> Option<u64> {
        if number >= WORKERS_MAX {
            return None;
        }
        Some(self.always.swap(WORKERS + number, configuration))
    }

    /// The configuration under which the first worker has started last.
    pub(super) fn latest_configuration(&self) -> u64 {
        self.always.load(WORKERS)
    }

    /// The words that can hold a key's reset, and the bits that stand for the key there.
    fn reset_place(key: Key) -> (std::ops::Range<usize>, u64) {
        let hash = key.slot_id();
        let first = RESETS + bucket_of(hash, RESET_BUCKETS) * WAYS;
        (first..first + WAYS, hash >> RESET_MS_BITS)
    }

    fn reset_time(word: u64) -> u64 {
        word % (1 << RESET_MS_BITS)
    }

    /// Only one thread resets keys at a time.
    pub(super) fn note_reset(&self, key: Key, at_ms: u64) {
        if at_ms <= self.reset_ms(key) {
            return;
        }
        let (words, tag) = Self::reset_place(key);
        let best = words.min_by_key(|at| {
            let word = self.always.load(*at);
            (word >> RESET_MS_BITS != tag, Self::reset_time(word))
        });
        if let Some(at) = best {
            let word = tag << RESET_MS_BITS | Self::reset_time(at_ms);
            self.always.swap(at, word);
        }
    }

    /// The cluster time of a key's last reset; 0 if none is known.
    pub(super) fn reset_ms(&self, key: Key) -> u64 {
        let (words, tag) = Self::reset_place(key);
        let all = words.map(|at| self.always.load(at));
        let own = all.filter(|word| word >> RESET_MS_BITS == tag);
        own.map(Self::reset_time).max().unwrap_or(0)
    }

    /// Has every key report its thresholds again.
    pub(super) fn forget_reported(&self) {
        self.always.fetch_add(SALT, 1);
    }

    /// The mark of a key's period, by a hash of both. Without one, it is the first place whose
    /// period is over, or else the place whose period ends first.
    pub(super) fn mark(&self, hash: u128, end_ns: u64, now_ns: u64) -> Option<Mark> {
        let memory = self.of_notify.get()?;
        let [high, low] = halves(hash);
        let tag = (high >> 32).wrapping_add(self.always.load(SALT));
        let own = tag << 32 | Mark::time_of(end_ns) << 8;
        let is_full = |bucket| (0..WAYS).all(|way| memory.load(bucket * WAYS + way) != 0);
        let marks = buckets_of(low, MARK_BUCKETS, is_full).flat_map(|bucket| {
            (0..WAYS).map(move |step| {
                // Keys start at different ways, so that two do not take turns in a full bucket.
                let at = bucket * WAYS + (bucket_of(high, WAYS) + step) % WAYS;
                let found = memory.load(at);
                Mark { at, found, own }
            })
        });
        let over = Mark::time_of(now_ns).saturating_sub(1);
        marks.min_by_key(|mark| (mark.reported() == 0, mark.found_end().max(over)))
    }

    /// Raises a mark. Returns false if another request has changed it since it was read.
    pub(super) fn raise(&self, mark: Mark, percent: u8) -> bool {
        let word = mark.own | u64::from(percent);
        let memory = self.of_notify.get();
        memory.is_some_and(|memory| memory.cas(mark.at, mark.found, word).is_ok())
    }

    /// Undoes [`Memory::raise`]. The word must not become unused, or a search would end there.
    pub(super) fn restore(&self, mark: Mark) {
        if let Some(memory) = self.of_notify.get() {
            memory.swap(mark.at, mark.found.max(1));
        }
    }

    /// Keeps a key's name for [`Memory::name`], and returns it, unless it is kept with this stamp.
    pub(super) fn keep_name(
        &self,
        key: Key,
        stamp: Stamp,
        name: &dyn Fn() -> Option<Name>,
    ) -> Option<Name> {
        let names = self.names_of(key)?;
        let found = names.clone().find(NamePlace::is_own);
        if found.is_some_and(|place| place.stamp() == stamp) {
            return None;
        }
        let name = name()?;
        let place = found.or_else(|| names.min_by_key(NamePlace::stamp))?;
        place.write(&name, stamp);
        Some(name)
    }

    /// The stamp with which a key's name is kept.
    pub(super) fn stamp(&self, key: Key) -> Option<Stamp> {
        Some(self.names_of(key)?.find(NamePlace::is_own)?.stamp())
    }

    pub(super) fn name(&self, key: Key) -> Option<Name> {
        self.names_of(key)?.find(NamePlace::is_own)?.read()
    }

    /// The places where a key's name can be.
    fn names_of(&self, key: Key) -> Option<impl Iterator<Item = NamePlace<'_>> + Clone> {
        let memory = self.of_notify.get()?;
        let places = move |bucket| {
            let first = NAMES + bucket * NAME_BUCKET_WORDS;
            (0..WAYS).map(move |way| NamePlace {
                memory,
                first,
                way,
                key,
            })
        };
        let is_full = move |bucket| places(bucket).all(|place| place.tag() != 0);
        Some(buckets_of(key.slot_id(), NAME_BUCKETS, is_full).flat_map(places))
    }
}

/// A place for one key's name. A checksum exposes a text that two writers have mixed.
#[derive(Clone, Copy)]
struct NamePlace<'m> {
    memory: &'m RawMem,
    /// The first word of its bucket.
    first: usize,
    way: usize,
    key: Key,
}

impl NamePlace<'_> {
    fn tag(&self) -> u64 {
        self.memory.load(self.first + self.way)
    }

    fn is_own(&self) -> bool {
        self.tag() == self.key.slot_id()
    }

    fn stamp(&self) -> Stamp {
        Stamp(self.memory.load(self.first + WAYS + self.way))
    }

    fn header_at(&self) -> usize {
        self.first + 2 * WAYS + self.way * (1 + TEXT_WORDS)
    }

    /// The checksum, with the lowest bit for `is_secret`, and the next for whether it is masked.
    fn header(&self, words: &[u64], flags: u64) -> u64 {
        let [checksum, _] = halves(digest(&self.key.to_bytes(), words));
        checksum << 2 | flags
    }

    /// The text is padded with zeros, which it cannot contain.
    fn write(&self, name: &Name, stamp: Stamp) {
        let mut bytes = [[0; 8]; TEXT_WORDS];
        bytes.as_flattened_mut()[..name.text.len()].copy_from_slice(name.text.as_bytes());
        let words = bytes.map(u64::from_le_bytes);
        let is_masked = name.disclosure == Disclosure::Masked;
        let flags = u64::from(is_masked) << 1 | u64::from(name.is_secret);
        let at = self.header_at();
        self.memory.swap(self.first + self.way, self.key.slot_id());
        self.memory.swap(self.first + WAYS + self.way, stamp.0);
        self.memory.swap(at, self.header(&words, flags));
        for (step, word) in words.into_iter().enumerate() {
            self.memory.swap(at + 1 + step, word);
        }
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
            // Neither of the other two changes a stored text.
            disclosure: if header & 0b10 == 0 {
                Disclosure::Shown
            } else {
                Disclosure::Masked
            },
            is_secret: header & 1 == 1,
        })
    }
}
