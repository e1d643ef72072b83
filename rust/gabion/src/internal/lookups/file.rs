//! Watches the file of a list, so that it is not read while it is written. spec: lkp-3

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::feed::too_large;
use crate::files::{self, FileError};
use crate::internal::watch::fingerprint;

/// How long a file may be written in place until that is a failure.
const WRITING_MAX: Duration = Duration::from_secs(5);

/// Changes when a file does.
fn version_of(found: &io::Result<Metadata>) -> String {
    let version = found.as_ref().map(fingerprint).map_err(io::Error::kind);
    format!("{version:x?}")
}

/// Whether the last thing that happened to a file was no write. A rename sets only `ctime`.
fn is_renamed(found: &io::Result<Metadata>) -> bool {
    found
        .as_ref()
        .is_ok_and(|file| (file.ctime(), file.ctime_nsec()) > (file.mtime(), file.mtime_nsec()))
}

pub(super) fn read_file(path: &Path, max_bytes: u64) -> Result<Vec<u8>, String> {
    let before = fs::metadata(path);
    let bytes = files::read(path, max_bytes).map_err(|error| match error {
        FileError::TooLarge(..) => too_large(max_bytes),
        other => other.to_string(),
    })?;
    let after = fs::metadata(path);
    if version_of(&after) != version_of(&before) && !(is_renamed(&before) && is_renamed(&after)) {
        return Err("it changed while it was read; replace it by a rename".into());
    }
    Ok(bytes)
}

pub(super) struct ListFile {
    pub(super) path: PathBuf,
    /// As of the last look.
    version: String,
    is_readable: bool,
    /// Since when every look has found a change, or the last of those that could be read.
    changing_since: Option<Instant>,
    is_overdue: bool,
}

impl ListFile {
    pub(super) fn new(path: &Path) -> ListFile {
        ListFile {
            path: path.to_owned(),
            version: version_of(&fs::metadata(path)),
            is_readable: false,
            changing_since: None,
            is_overdue: false,
        }
    }

    /// A file can be read once it has stopped changing, or while whole ones keep replacing it.
    pub(super) fn look(&mut self, now: Instant) {
        let found = fs::metadata(&self.path);
        let version = version_of(&found);
        if version == self.version {
            self.is_readable = true;
            self.changing_since = None;
        } else {
            self.is_readable = is_renamed(&found) && self.changing_since.is_some();
            if self.is_readable || self.changing_since.is_none() {
                self.changing_since = Some(now);
            }
        }
        let is_late = |since: Instant| now.duration_since(since) >= WRITING_MAX;
        self.is_overdue = !self.is_readable && self.changing_since.is_some_and(is_late);
        self.version = version;
    }

    /// The version that can be read now.
    pub(super) fn version(&self) -> Option<&str> {
        self.is_readable.then_some(&self.version)
    }

    pub(super) fn failure(&self) -> Option<&'static str> {
        let why = "it keeps changing, so it may not be whole; write it at most once a second";
        self.is_overdue.then_some(why)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::SystemTime;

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
            file.look(start + Duration::from_secs(second.into()));
            assert_eq!(file.version(), None);
        }
        assert!(file.failure().is_some());
        let next = folder.file("next", "c\n");
        let earlier = SystemTime::now() - Duration::from_secs(1);
        File::open(&next).unwrap().set_modified(earlier).unwrap();
        fs::rename(next, &path).unwrap();
        file.look(start + Duration::from_secs(6));
        assert!(file.version().is_some() && file.failure().is_none());
    }
}
