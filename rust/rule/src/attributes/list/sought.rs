//! Remembers which keys requests have looked up while a lookup's list was stale, for example
//! because its URL could not be reached.
//!
//! If the next version of the list adds or changes one of those keys, some hits were counted for
//! the wrong customer or for none, and usage exports report a gap. The keys are kept in a Bloom
//! filter of fixed size, in which each key sets a few bits of one word, so that a request needs one
//! atomic operation.
// spec: use-14

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use siphasher::sip::SipHasher13;

/// The filter takes 32 KiB. With 10,000 keys, it mistakes about one in 700 others for one of them.
const WORDS: usize = 4_096;
const BITS_PER_KEY: usize = 4;

/// A Bloom filter, which records keys only while it is open. All accesses are relaxed, since its
/// words publish no other memory.
#[derive(Debug, Default)]
pub struct SoughtKeys {
    is_open: AtomicBool,
    /// Allocated when the filter is first opened, so a list that is never stale needs no memory.
    words: OnceLock<Vec<AtomicU64>>,
}

impl SoughtKeys {
    /// Starts to take keys.
    pub fn open(&self) {
        self.words
            .get_or_init(|| (0..WORDS).map(|_| AtomicU64::new(0)).collect());
        self.is_open.store(true, Relaxed);
    }

    /// Forgets all keys, and takes no more.
    pub fn close(&self) {
        self.is_open.store(false, Relaxed);
        for word in self.words() {
            word.store(0, Relaxed);
        }
    }

    /// Its bits, for another filter to [merge](Self::merge). They are saved in a file, so that
    /// other processes learn which keys this one has looked up.
    pub fn to_words(&self) -> Vec<u64> {
        self.words().iter().map(|word| word.load(Relaxed)).collect()
    }

    /// Takes the keys of another filter, if this one has been opened.
    pub fn merge(&self, other: &[u64]) {
        for (word, bits) in self.words().iter().zip(other) {
            word.fetch_or(*bits, Relaxed);
        }
    }

    /// Whether another filter has all of its keys, so that there is nothing new to save.
    pub fn is_within(&self, other: &[u64]) -> bool {
        let other = other.iter().copied().chain(std::iter::repeat(0));
        let mut pairs = self.words().iter().zip(other);
        pairs.all(|(word, bits)| word.load(Relaxed) & !bits == 0)
    }

    fn words(&self) -> &[AtomicU64] {
        self.words.get().map_or(&[], Vec::as_slice)
    }

    /// The word that a key belongs to, and the bits that it sets there. Two bytes of the hash
    /// choose the word, and each of the next four chooses a bit.
    #[cold]
    fn place(&self, key: &[u8]) -> Option<(&AtomicU64, u64)> {
        let [low, high, rest @ ..] = SipHasher13::new().hash(key).to_le_bytes();
        let at = usize::from(u16::from_le_bytes([low, high])) % WORDS;
        let bits = rest.iter().take(BITS_PER_KEY).map(|byte| 1 << (byte % 64));
        Some((self.words().get(at)?, bits.fold(0, |all, bit| all | bit)))
    }

    #[inline]
    pub(super) fn add(&self, key: &[u8]) {
        if !self.is_open.load(Relaxed) {
            return;
        }
        if let Some((word, bits)) = self.place(key) {
            word.fetch_or(bits, Relaxed);
        }
    }

    /// Whether a request has probably had this key.
    pub fn may_have(&self, key: &[u8]) -> bool {
        self.place(key)
            .is_some_and(|(word, bits)| word.load(Relaxed) & bits == bits)
    }
}
