//! Detects changes to configuration files by polling their metadata.
//!
//! Polling by path works on any file system and for any kind of update: a write in place, a rename,
//! or a symlink swap as in a Kubernetes ConfigMap. A change is reported only when two consecutive
//! polls agree, so that a file is not read while it is being written.

use std::collections::{HashMap, HashSet};
use std::fs::Metadata;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gabion_rule::limits::MAX_DOCUMENT_BYTES;

/// How often files are polled for changes.
pub const EVERY: Duration = Duration::from_millis(250);
/// The interval once the files have not changed for [`QUIET_POLLS`] polls, which is 10 s. It lets
/// an idle process sleep longer.
const QUIET_EVERY: Duration = Duration::from_secs(1);
const QUIET_POLLS: u32 = 40;
/// Extra polls to wait for a file that was emptied or removed, in case it is being rewritten.
pub const EMPTY_POLLS: u32 = 8;

/// What one poll has found at a path.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Polled {
    path: PathBuf,
    /// `None` if `stat` fails.
    fingerprint: Option<[u64; 6]>,
}

impl Polled {
    fn new(path: PathBuf, metadata: Option<&Metadata>) -> Self {
        Self {
            path,
            fingerprint: metadata.map(fingerprint),
        }
    }

    fn has_content(&self) -> bool {
        self.fingerprint
            .is_some_and(|fingerprint| fingerprint[SIZE] > 0)
    }
}

/// The position of the file's size in a [`fingerprint`].
const SIZE: usize = 2;

/// Watched paths, with their fingerprints at the last load (`loaded`) and the last poll (`last`).
#[derive(Debug)]
pub struct Watch {
    paths: Vec<PathBuf>,
    loaded: Vec<Polled>,
    last: Vec<Polled>,
    /// The polls spent waiting for an emptied or removed file to be rewritten.
    empty_polls: u32,
    /// The polls since the files last differed from the last load.
    quiet_polls: u32,
    /// The hash of the content at the last load.
    content: Option<u64>,
}

impl Watch {
    /// Watches `paths`. A directory includes its direct entries.
    pub fn new(paths: Vec<PathBuf>) -> Self {
        let loaded = poll(&paths);
        Self {
            last: loaded.clone(),
            paths,
            loaded,
            empty_polls: 0,
            quiet_polls: 0,
            content: None,
        }
    }

    /// Replaces the watched paths. Pending changes to paths that remain are still reported.
    pub fn set_paths(&mut self, paths: &[PathBuf]) {
        if self.paths == paths {
            return;
        }
        let mut watch = Self::new(paths.to_vec());
        let known: HashMap<_, _> = self
            .loaded
            .drain(..)
            .map(|file| (file.path, file.fingerprint))
            .collect();
        for file in &mut watch.loaded {
            if let Some(loaded) = known.get(&file.path) {
                file.fingerprint = *loaded;
            }
        }
        *self = watch;
    }

    /// Polls. True if the files differ from the last load and are unchanged since the last poll.
    pub fn is_due(&mut self) -> bool {
        let now = poll(&self.paths);
        let quiet = now == self.last;
        self.last = now;
        if self.last == self.loaded {
            self.empty_polls = 0;
            self.quiet_polls = self.quiet_polls.saturating_add(1);
            return false;
        }
        self.quiet_polls = 0;
        // A file that was emptied or removed may be about to be rewritten, so wait a few polls.
        if self.has_emptied_file() && self.empty_polls < EMPTY_POLLS {
            self.empty_polls += 1;
            return false;
        }
        quiet
    }

    /// The time until the next poll.
    pub fn pause(&self) -> Duration {
        if self.quiet_polls < QUIET_POLLS {
            EVERY
        } else {
            QUIET_EVERY
        }
    }

    /// Whether a file that had content at the last load is now empty or gone.
    fn has_emptied_file(&self) -> bool {
        let filled = self.loaded.iter().filter(|file| file.has_content());
        let had_content: HashSet<_> = filled.map(|file| &file.path).collect();
        self.last
            .iter()
            .any(|file| !file.has_content() && had_content.contains(&file.path))
    }

    /// Marks the last polled state as loaded. Call it before reading the files, so that a change
    /// during the read is reported again.
    ///
    /// Returns false if the files have the same content as at the last call, so that invalid
    /// content is reported only once.
    pub fn mark_loaded(&mut self) -> bool {
        self.loaded.clone_from(&self.last);
        self.empty_polls = 0;
        let mut hash = DefaultHasher::new();
        for Polled { path, .. } in &self.last {
            path.hash(&mut hash);
            // For a directory or an unreadable file, the error is hashed instead.
            let bytes = crate::files::read(path, MAX_DOCUMENT_BYTES as u64);
            bytes.map_err(|why| why.to_string()).hash(&mut hash);
        }
        self.content.replace(hash.finish()) != Some(hash.finish())
    }
}

/// A path that makes a [`Watch`] follow the entries of `directory` whose names start with `prefix`.
pub fn starting_with(directory: &Path, prefix: &str) -> PathBuf {
    directory.join(format!("{prefix}*"))
}

/// The directory and the prefix of a path from [`starting_with`].
fn as_pattern(path: &Path) -> Option<(&Path, &str)> {
    let prefix = path.file_name()?.to_str()?.strip_suffix('*')?;
    Some((path.parent()?, prefix))
}

fn poll(paths: &[PathBuf]) -> Vec<Polled> {
    let mut polled = Vec::new();
    for path in paths {
        // Follow symlinks, to see the file that would be read.
        let metadata = std::fs::metadata(path).ok();
        let is_directory = metadata.as_ref().is_some_and(Metadata::is_dir);
        polled.push(Polled::new(path.clone(), metadata.as_ref()));
        let (directory, prefix) = match as_pattern(path) {
            _ if is_directory => (path.as_path(), ""),
            Some(pattern) => pattern,
            None => continue,
        };
        if let Ok(entries) = std::fs::read_dir(directory) {
            let mut files = Vec::new();
            for entry in entries.flatten() {
                if entry.file_name().to_string_lossy().starts_with(prefix) {
                    files.push(entry.path());
                }
            }
            // Polls are compared as lists, and `read_dir` has no fixed order.
            files.sort();
            for file in files {
                let metadata = std::fs::metadata(&file).ok();
                polled.push(Polled::new(file, metadata.as_ref()));
            }
        }
    }
    polled
}

/// The metadata that changes when a file is written or replaced: its device, inode, size, and times
/// of modification and of change.
pub fn fingerprint(metadata: &Metadata) -> [u64; 6] {
    // A directory's size and times also change with files outside the configuration.
    if metadata.is_dir() {
        // The size is 1, so that a directory does not look like an emptied file.
        return [metadata.dev(), metadata.ino(), 1, 0, 0, 0];
    }
    [
        metadata.dev(),
        metadata.ino(),
        metadata.size(),
        metadata.mtime().unsigned_abs(),
        metadata.mtime_nsec().unsigned_abs(),
        // The two parts of the time of change share a word, with the seconds in its upper half.
        metadata.ctime_nsec().unsigned_abs() ^ metadata.ctime().unsigned_abs().rotate_left(32),
    ]
}
