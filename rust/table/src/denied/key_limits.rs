//! A direct-mapped cache of the limits of keys that have a limit of their own. spec: rep-26
//!
//! The driver replicates a count sooner the nearer it is to its limit, but a counter's row stores
//! no limit, so workers leave it here. For a displaced key, the driver assumes its rule's smallest
//! limit. The cache follows the rows of the denied keys, and stays empty in smaller memory.

use gabion_rule::Key;

use super::{AT_ANY_LIMIT, DeniedKeys};
use crate::mem::Mem;
use crate::word::index;

const ENTRIES: usize = 16_384;
const AT_LIMITS: usize = DeniedKeys::BYTES / 8;
pub(super) const END: usize = AT_LIMITS + ENTRIES;

/// The position of a key's word, and the tag in the word's upper half.
#[inline]
fn position_of(key: Key) -> (usize, u64) {
    (AT_LIMITS + index(key.b % ENTRIES as u64), key.a << 32)
}

impl DeniedKeys {
    /// Records the limit under which a key is about to be charged.
    #[inline]
    pub fn note_limit(&self, key: Key, limit: u32) {
        let (at, tag) = position_of(key);
        // An unchanged limit is not written again, so that workers do not contend for the word.
        if self.0.len() >= END && self.0.load(at) != tag | u64::from(limit) {
            self.0.swap(at, tag | u64::from(limit));
            self.raise(AT_ANY_LIMIT, 1);
        }
    }

    /// The limit that was recorded for a key, unless another key has displaced it.
    #[inline]
    pub fn limit_of(&self, key: Key) -> Option<u32> {
        let (at, tag) = position_of(key);
        // The flag is set by the first entry, so an unused cache is never read.
        let has_any = self.0.load(AT_ANY_LIMIT) != 0 && self.0.len() >= END;
        if !has_any {
            return None;
        }
        // The word of another key leaves bits in the upper half, and so is no `u32`.
        let limit = self.0.load(at) ^ tag;
        u32::try_from(limit).ok().filter(|limit| *limit > 0)
    }
}
