//! Maps read-only files into memory, so that several processes share one copy of their contents.

use std::fs::File;
use std::io;

use memmap2::Mmap;

/// Maps a file that is never written again, but only replaced by a rename.
///
/// # Errors
/// The system refuses.
pub fn map_file(file: &File) -> io::Result<Mmap> {
    // SAFETY: the bytes would change only if the file were written in place. It is in a directory
    // that only this user can write, and Gabion replaces its files there whole.
    unsafe { Mmap::map(file) }
}
