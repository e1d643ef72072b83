//! Records in an unnamed temporary file, for data that grows with the logs. The system removes the
//! file when it is closed.
//!
//! A record is stored as its `N` numbers, the length of its bytes, and those bytes. Only this
//! process reads the file, so numbers are in native byte order.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read as _, Seek as _, Write as _};

use gabion_rule::Key;

use super::limits::PARTITIONS;

/// A sequence of records, each of `N` numbers and some bytes.
pub(super) struct Spool<const N: usize>(BufWriter<File>);

/// The message for an error of a temporary file.
pub(super) fn failed(error: io::Error) -> String {
    let directory = std::env::temp_dir();
    let directory = directory.display();
    format!("cannot use a temporary file in {directory}: {error}; set TMPDIR to another directory")
}

/// The index of the file among [`Spool::partitions`] that holds a key. A key is a hash, so its
/// first byte spreads keys evenly.
pub(super) fn partition(key: Key) -> usize {
    usize::from(key.to_bytes()[0]) % PARTITIONS
}

impl<const N: usize> Spool<N> {
    pub(super) fn new() -> Result<Self, String> {
        Ok(Self(BufWriter::new(tempfile::tempfile().map_err(failed)?)))
    }

    /// A set of files among which records are divided by key, so that the keys of one file fit in
    /// memory.
    pub(super) fn partitions() -> Result<Vec<Self>, String> {
        (0..PARTITIONS).map(|_| Self::new()).collect()
    }

    pub(super) fn push(&mut self, numbers: [u64; N], bytes: &[u8]) -> Result<(), String> {
        let numbers = numbers.map(u64::to_ne_bytes);
        let length = bytes.len().to_ne_bytes();
        for part in [numbers.as_flattened(), &length, bytes] {
            self.0.write_all(part).map_err(failed)?;
        }
        Ok(())
    }

    /// Passes every record to `take`, in the order of writing.
    pub(super) fn read(
        &mut self,
        mut take: impl FnMut([u64; N], &[u8]) -> Result<(), String>,
    ) -> Result<(), String> {
        self.0.rewind().map_err(failed)?;
        let mut reader = BufReader::new(self.0.get_ref());
        let mut numbers = [[0; 8]; N];
        let mut length = 0usize.to_ne_bytes();
        let mut bytes = Vec::new();
        while !reader.fill_buf().map_err(failed)?.is_empty() {
            reader
                .read_exact(numbers.as_flattened_mut())
                .map_err(failed)?;
            reader.read_exact(&mut length).map_err(failed)?;
            bytes.resize(usize::from_ne_bytes(length), 0);
            reader.read_exact(&mut bytes).map_err(failed)?;
            take(numbers.map(u64::from_ne_bytes), &bytes)?;
        }
        Ok(())
    }
}
