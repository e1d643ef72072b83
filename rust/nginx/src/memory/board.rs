//! A double-buffered string in shared memory, with one writer and any number of readers.
//!
//! Neither side blocks. A checksum detects text that was overwritten during a read or left
//! half-written by a killed worker.
//!
//! ```text
//! pointer      version (high 32 bits), length in bytes (low 32 bits); 0 before the first text
//! first half   checksum, then the text of an even version
//! second half  checksum, then the text of an odd version
//! ```
//!
//! The writer fills the half that the pointer does not name, and then swaps the pointer.

use gabion_observe::sampling::text::{FNV_START, fnv1a};
use gabion_table::Mem;

/// Read attempts before reporting [`Posted::Torn`].
const READ_ATTEMPTS: usize = 4;

/// The result of reading a [`Board`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Posted {
    /// Nothing has been published.
    Nothing,
    /// Every attempt overlapped a write; try again.
    Torn,
    /// The latest text.
    Text(String),
}

/// The location of a double buffer: a pointer word, and two equal halves in words `start..end`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Board {
    /// Index of the word that holds the latest text's version and length.
    pub pointer: usize,
    /// Index of the first word.
    pub start: usize,
    /// Index one past the last word.
    pub end: usize,
}

impl Board {
    fn half_words(&self) -> usize {
        self.end.saturating_sub(self.start) / 2
    }

    /// The first word of the half that holds a version: its checksum, which the text follows.
    fn half_start(&self, version: u64) -> usize {
        if version % 2 == 1 {
            self.start + self.half_words()
        } else {
            self.start
        }
    }

    /// The longest text that fits, in bytes.
    ///
    /// One word of each half holds the checksum, and each other word holds 8 bytes.
    pub(crate) fn room_bytes(&self) -> usize {
        self.half_words().saturating_sub(1) * 8
    }

    /// Replaces the published text. Returns false and changes nothing if it is too long.
    ///
    /// Only one worker may write at a time; after two concurrent writes, readers may get neither.
    pub(crate) fn post<M: Mem>(&self, mem: &M, text: &str) -> bool {
        let bytes = text.as_bytes();
        let Ok(length) = u32::try_from(bytes.len()) else {
            return false;
        };
        if bytes.len() > self.room_bytes() {
            return false;
        }
        let version = (mem.load(self.pointer) >> 32).wrapping_add(1) & u64::from(u32::MAX);
        let start = self.half_start(version);
        mem.swap(start, checksum(bytes));
        for (at, chunk) in bytes.chunks(8).enumerate() {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            mem.swap(start + 1 + at, u64::from_le_bytes(word));
        }
        // Written last. Pairs with the load in `read`.
        mem.swap(self.pointer, version << 32 | u64::from(length));
        true
    }

    /// Reads the latest text.
    pub(crate) fn read<M: Mem>(&self, mem: &M) -> Posted {
        for _ in 0..READ_ATTEMPTS {
            let pointer = mem.load(self.pointer);
            if pointer == 0 {
                return Posted::Nothing;
            }
            let start = self.half_start(pointer >> 32);
            let length = usize::try_from(pointer & u64::from(u32::MAX)).unwrap_or(usize::MAX);
            // No writer posts such a length, and trusting it would read past the half.
            if length > self.room_bytes() {
                continue;
            }
            let mut bytes: Vec<u8> = (0..length.div_ceil(8))
                .flat_map(|at| mem.load(start + 1 + at).to_le_bytes())
                .collect();
            bytes.truncate(length);
            // The writer has gone on to reuse this half, or died while filling it.
            if mem.load(start) != checksum(&bytes) {
                continue;
            }
            if let Ok(text) = String::from_utf8(bytes) {
                return Posted::Text(text);
            }
        }
        Posted::Torn
    }
}

/// FNV-1a, which is enough to detect torn reads: all writers are trusted.
fn checksum(bytes: &[u8]) -> u64 {
    fnv1a(FNV_START, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use gabion_table::RawMem;
    use std::sync::atomic::{AtomicBool, Ordering};

    const BOARD: Board = Board {
        pointer: 0,
        start: 1,
        end: 1 + 2 * 9,
    };

    #[test]
    fn texts_round_trip_and_an_oversized_one_changes_nothing() {
        let mem = RawMem::private(19 * 8).unwrap();
        assert_eq!(BOARD.read(&mem), Posted::Nothing);
        for text in ["", "a", "12345678", "ü and 123456789"] {
            assert!(BOARD.post(&mem, text));
            assert_eq!(BOARD.read(&mem), Posted::Text(text.to_owned()));
        }
        assert!(BOARD.post(&mem, &"x".repeat(64)));
        assert!(!BOARD.post(&mem, &"y".repeat(65)));
        assert_eq!(BOARD.read(&mem), Posted::Text("x".repeat(64)));
    }

    #[test]
    fn an_unfinished_write_is_not_visible() {
        let mem = RawMem::private(19 * 8).unwrap();
        assert!(BOARD.post(&mem, "first"));
        assert!(BOARD.post(&mem, "second"));
        // A worker died while writing a third text over the first.
        mem.swap(BOARD.start + BOARD.room_bytes() / 8 + 2, 77);
        assert_eq!(BOARD.read(&mem), Posted::Text("second".to_owned()));
        // Corrupted memory fails the checksum.
        mem.swap(BOARD.start + 1, 78);
        assert_eq!(BOARD.read(&mem), Posted::Torn);
    }

    #[test]
    fn a_reader_beside_a_writer_sees_whole_texts_only() {
        let mem = RawMem::private(19 * 8).unwrap();
        let ended = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for i in 0..20_000 {
                    let digit = char::from(b"abcdefghijklmnopqrstuvwxyz"[i % 26]);
                    let text = digit.to_string().repeat(1 + i % 64);
                    assert!(BOARD.post(&mem, &text));
                }
                ended.store(true, Ordering::SeqCst);
            });
            while !ended.load(Ordering::SeqCst) {
                if let Posted::Text(text) = BOARD.read(&mem) {
                    let first = text.chars().next();
                    assert!(text.chars().all(|c| Some(c) == first), "{text}");
                }
            }
        });
        assert_ne!(BOARD.read(&mem), Posted::Torn);
    }
}
