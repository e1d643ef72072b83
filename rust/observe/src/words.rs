//! Helpers for data in the atomic words of a [`RawMem`]. A text of several words is not atomic, so
//! a caller that needs a consistent text must detect a concurrent write itself.

use std::alloc::{Layout, handle_alloc_error};

use gabion_table::{Mem as _, RawMem};

/// Allocates zeroed memory for this process alone, and aborts if the system has none.
pub(crate) fn private(bytes: usize) -> RawMem {
    RawMem::private(bytes).unwrap_or_else(|_| handle_alloc_error(Layout::new::<u64>()))
}

/// Stores bytes in the words from `at`, and fills up `words` with zeros.
pub(crate) fn store_bytes(memory: &RawMem, at: usize, words: usize, bytes: &[u8]) {
    let mut chunks = bytes.chunks(8);
    for word in at..at + words {
        let mut padded = [0; 8];
        let chunk = chunks.next().unwrap_or_default();
        padded[..chunk.len()].copy_from_slice(chunk);
        memory.swap(word, u64::from_le_bytes(padded));
    }
}

/// The inverse of [`store_bytes`], for a text.
pub(crate) fn load_text(memory: &RawMem, at: usize, words: usize) -> String {
    text_of((at..at + words).map(|word| memory.load(word)))
}

/// The text in these words, up to its first zero byte.
pub(crate) fn text_of(words: impl Iterator<Item = u64>) -> String {
    let bytes = words.flat_map(u64::to_le_bytes);
    let bytes = Vec::from_iter(bytes.take_while(|byte| *byte != 0));
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Raises a word to at least `value`.
pub(crate) fn raise(memory: &RawMem, at: usize, value: u64) {
    let mut old = memory.load(at);
    while old < value {
        match memory.cas(at, old, value) {
            Ok(_) => return,
            Err(newer) => old = newer,
        }
    }
}
