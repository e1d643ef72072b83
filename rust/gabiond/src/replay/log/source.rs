//! One log: a file or standard input, plain, gzip or zstd, read as lines of bounded length.
//!
//! Compression is recognised by the first bytes rather than the file's name, so it also works in a
//! pipe. A read error ends the log but not the replay, and is kept for the report.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use flate2::read::MultiGzDecoder;
use gabion_support::files;

use crate::replay::limits::LINE_BYTES;
use crate::replay::show::printable;

/// Adds the bytes that it reads to a total.
struct Counted {
    input: Box<dyn Read>,
    total: Rc<Cell<u64>>,
}

impl Read for Counted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.total.set(self.total.get() + count as u64);
        Ok(count)
    }
}

/// What reports call a log.
pub(super) fn name_of(path: &Path) -> String {
    if path == "-" {
        return "standard input".to_owned();
    }
    printable(path.as_os_str().as_encoded_bytes())
}

/// What the paths of a command line stand for, in name order.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) logs: BTreeSet<PathBuf>,
    /// The subdirectories that are left out, since directories are not read recursively. A
    /// subdirectory is not listed if the command line names it, or a path in it.
    pub(super) unread: BTreeSet<PathBuf>,
}

/// A directory stands for the regular files in it.
pub(super) fn expand(given: &[PathBuf]) -> Result<Listing, String> {
    let mut all = Listing::default();
    for path in given {
        if path == Path::new("-") || !path.is_dir() {
            all.logs.insert(path.clone());
            continue;
        }
        let name = name_of(path);
        let listing = list(path).map_err(|error| format!("{name}: {error}"))?;
        if listing.logs.is_empty() {
            return Err(format!(
                "{name}: this directory has no files; name the directories that hold the logs"
            ));
        }
        all.logs.extend(listing.logs);
        all.unread.extend(listing.unread);
    }
    all.unread
        .retain(|directory| !given.iter().any(|path| path.starts_with(directory)));
    Ok(all)
}

/// The regular files of a directory, and its links to such files.
fn list(directory: &Path) -> io::Result<Listing> {
    let mut listing = Listing::default();
    for entry in directory.read_dir()? {
        let path = entry?.path();
        match path.metadata() {
            Ok(metadata) if metadata.is_dir() => {
                listing.unread.insert(path);
            }
            Ok(metadata) if !metadata.is_file() => {}
            // A link whose log has been removed.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            // Any other error is reported when the file is opened, under the file's name.
            Ok(_) | Err(_) => {
                listing.logs.insert(path);
            }
        }
    }
    Ok(listing)
}

/// The size of a regular file. Fails if it is missing or unreadable, and leaves a pipe unopened.
pub(super) fn size_of(path: &Path) -> io::Result<Option<u64>> {
    if path == "-" || !path.metadata()?.is_file() {
        return Ok(None);
    }
    Ok(Some(File::open(path)?.metadata()?.len()))
}

pub(super) struct Source {
    /// The number of the last line that was read.
    pub(super) line: u64,
    /// Why it ended early.
    pub(super) error: Option<String>,
    reader: Box<dyn BufRead>,
}

impl Source {
    /// `-` is standard input. `read_bytes` counts bytes before they are decompressed.
    pub(super) fn open(path: &Path, read_bytes: &Rc<Cell<u64>>) -> Result<Self, String> {
        let name = name_of(path);
        let failed = |error: io::Error| format!("{name}: {error}");
        let input: Box<dyn Read> = if path == "-" {
            Box::new(io::stdin())
        } else {
            Box::new(File::open(path).map_err(failed)?)
        };
        let mut input = Counted {
            input,
            total: Rc::clone(read_bytes),
        };
        let mut magic = Vec::new();
        input
            .by_ref()
            .take(4)
            .read_to_end(&mut magic)
            .map_err(failed)?;
        // A pipe cannot seek, so the bytes that were examined are put back in front.
        let input = Cursor::new(magic.clone()).chain(input);
        let input: Box<dyn Read> = match magic[..] {
            [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(input)),
            // The second is a skippable frame, with which pzstd starts.
            [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => {
                Box::new(zstd::Decoder::new(input).map_err(failed)?)
            }
            // xz, bzip2, zip, LZ4 and Parquet would pass for logs without a request.
            [0xfd, b'7', b'z', b'X']
            | [b'B', b'Z', b'h', b'1'..=b'9']
            | [b'P', b'K', 3, 4]
            | [0x04, 0x22, 0x4d, 0x18]
            | [b'P', b'A', b'R', b'1'] => {
                return Err(format!(
                    "{name}: it is neither text, gzip nor zstd; decompress it into a pipe"
                ));
            }
            _ => Box::new(input),
        };
        Ok(Self {
            reader: Box::new(BufReader::with_capacity(LINE_BYTES, files::decoder(input))),
            line: 0,
            error: None,
        })
    }

    /// Reads the next line, or the start of an oversize one, and returns whether it is complete.
    /// `None` at the end.
    pub(super) fn read_line(&mut self, line: &mut Vec<u8>) -> Option<bool> {
        line.clear();
        let mut bounded = self.reader.by_ref().take(LINE_BYTES as u64 + 1);
        let mut read = bounded.read_until(b'\n', line);
        let is_complete = line.len() <= LINE_BYTES || line.ends_with(b"\n");
        if !is_complete {
            read = self.reader.skip_until(b'\n');
        }
        if let Err(error) = &read {
            self.error = Some(match error.kind() {
                // Only a decompressor reports this kind.
                ErrorKind::UnexpectedEof => "the compressed data is truncated".to_owned(),
                _ => error.to_string(),
            });
        }
        if read.is_err() || line.is_empty() {
            self.reader = Box::new(io::empty());
            return None;
        }
        self.line += 1;
        Some(is_complete)
    }
}
