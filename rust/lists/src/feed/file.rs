//! Watches the file of a list, so that it is not read while it is being written. Half a list would
//! give wrong limits. spec: lkp-3

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use gabion_support::files::{self, FileError};
use gabion_support::watch::fingerprint;

use super::body::too_large;

/// How long a file may keep changing in place before that is reported as a failure.
const WRITING_MAX: Duration = Duration::from_secs(5);

/// The version for the result of a `stat`. An error is a version too, so that a missing file is
/// read, and its error reported, like any other change.
fn version_of(found: &io::Result<Metadata>) -> String {
    let version = found.as_ref().map(fingerprint).map_err(io::Error::kind);
    format!("{version:x?}")
}

/// Reads a file, and fails if it has changed meanwhile.
pub(super) fn read_file(path: &Path, max_bytes: u64) -> Result<Vec<u8>, String> {
    let version = version_of(&fs::metadata(path));
    let bytes = files::read_bytes(path, max_bytes).map_err(|error| match error {
        FileError::TooLarge(..) => too_large(max_bytes),
        other => other.to_string(),
    })?;
    if version_of(&fs::metadata(path)) != version {
        return Err("it changed while it was read; replace it by a rename".into());
    }
    Ok(bytes)
}

/// One version of a file, which stays open after another has taken its place.
struct Opened {
    file: File,
    metadata: Metadata,
    version: String,
}

impl Opened {
    fn new(path: &Path) -> Option<Opened> {
        // Opening a pipe would block.
        if !path.is_file() {
            return None;
        }
        let file = File::open(path).ok()?;
        let found = file.metadata();
        Some(Opened {
            version: version_of(&found),
            metadata: found.ok()?,
            file,
        })
    }

    /// Compares only the length and the time of modification, since being replaced by a rename
    /// changes other metadata.
    fn is_unchanged(&self) -> bool {
        let content = |stat: &Metadata| (stat.len(), stat.mtime(), stat.mtime_nsec());
        let now = self.file.metadata();
        now.is_ok_and(|now| content(&now) == content(&self.metadata))
    }

    fn read(&self, max_bytes: u64) -> Result<Vec<u8>, String> {
        let length = match usize::try_from(self.metadata.len()) {
            Ok(length) if self.metadata.len() <= max_bytes => length,
            _ => return Err(too_large(max_bytes)),
        };
        let mut bytes = vec![0; length];
        let read = self.file.read_exact_at(&mut bytes, 0);
        read.map_err(|error| error.to_string())?;
        Ok(bytes)
    }
}

/// The state of one watched file, whose version is a fingerprint of its metadata.
///
/// A version counts as complete once two checks in a row have found it. A file that is replaced by
/// a rename before every check would never get there, so each new version is kept open. If the next
/// check finds that open file unchanged, it is read even though another file has taken its path.
pub(super) struct ListFile {
    path: PathBuf,
    /// The version that the last check found.
    version: String,
    /// Whether the last two checks have found the same version.
    is_stable: bool,
    /// The file that the last check found, if that was a change.
    latest: Option<Opened>,
    /// The file before `latest`, if it was replaced without having been written to again. It is
    /// complete, and so is read while the file at the path is not yet stable.
    replaced: Option<Opened>,
    /// Since when no check has found a version that can be read.
    unreadable_since: Option<Instant>,
    /// Whether that has lasted for [`WRITING_MAX`].
    is_overdue: bool,
}

impl ListFile {
    pub(super) fn new(path: &Path) -> ListFile {
        ListFile {
            path: path.to_owned(),
            version: version_of(&fs::metadata(path)),
            is_stable: false,
            latest: None,
            replaced: None,
            unreadable_since: None,
            is_overdue: false,
        }
    }

    /// Compares the file with the last check, and so decides which version can be read.
    pub(super) fn check(&mut self, now: Instant) {
        let version = version_of(&fs::metadata(&self.path));
        self.is_stable = version == self.version;
        self.version = version;
        let previous = self.latest.take();
        self.replaced = None;
        if !self.is_stable {
            self.replaced = previous.filter(Opened::is_unchanged);
            self.latest = Opened::new(&self.path);
        }
        if self.version().is_some() {
            self.unreadable_since = None;
            self.is_overdue = false;
        } else {
            let since = *self.unreadable_since.get_or_insert(now);
            self.is_overdue = now.duration_since(since) >= WRITING_MAX;
        }
    }

    /// The version that can be read now.
    pub(super) fn version(&self) -> Option<&str> {
        match &self.replaced {
            Some(replaced) => Some(&replaced.version),
            None => self.is_stable.then_some(&self.version),
        }
    }

    /// The bytes of that version.
    pub(super) fn read(&self, max_bytes: u64) -> Result<Vec<u8>, String> {
        match &self.replaced {
            Some(replaced) => replaced.read(max_bytes),
            None => read_file(&self.path, max_bytes),
        }
    }

    /// The error to report for a file that has not stopped changing.
    pub(super) fn failure(&self) -> Option<&'static str> {
        let why = "it keeps changing, so it may not be whole; replace it by a rename";
        self.is_overdue.then_some(why)
    }
}

#[cfg(test)]
mod tests {
    use gabion_testkit::Scratch;

    use super::*;

    #[test]
    fn a_busy_file_is_read_if_it_is_renamed_and_otherwise_reported() {
        let folder = Scratch::new();
        let path = folder.file("list", "a\n");
        let mut file = ListFile::new(&path);
        let start = Instant::now();
        for second in 0..=5u8 {
            assert_eq!(file.failure(), None);
            fs::write(&path, "b\n".repeat(2 + usize::from(second))).unwrap();
            file.check(start + Duration::from_secs(second.into()));
            assert_eq!(file.version(), None);
        }
        assert!(file.failure().is_some());
        for text in ["c\n", "d\n"] {
            fs::rename(folder.file("next", text), &path).unwrap();
            file.check(start + Duration::from_secs(6));
        }
        assert!(file.version().is_some() && file.failure().is_none());
        assert_eq!(file.read(2).unwrap(), b"c\n");
        assert!(file.read(1).is_err());
    }
}
