//! Watches the file of a list, so that it is not read while it is written. spec: lkp-3

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::feed::too_large;
use crate::files::{self, FileError};
use crate::internal::watch::fingerprint;

/// How long a file may be written in place until that is a failure.
const WRITING_MAX: Duration = Duration::from_secs(5);

/// A text that changes when a file does, and its inode.
fn version_of(path: &Path) -> (String, Option<u64>) {
    let found = std::fs::metadata(path).map_err(|error| error.kind());
    let inode = found.as_ref().ok().map(|metadata| metadata.ino());
    let version = found.map(|metadata| fingerprint(&metadata));
    (format!("{version:x?}"), inode)
}

pub(super) fn read_file(path: &Path, max_bytes: u64) -> Result<Vec<u8>, String> {
    let (version, inode) = version_of(path);
    let bytes = files::read(path, max_bytes).map_err(|error| match error {
        FileError::TooLarge(..) => too_large(max_bytes),
        other => other.to_string(),
    })?;
    let (version_now, inode_now) = version_of(path);
    if version_now != version && inode_now == inode {
        return Err("it changed while it was read; replace it by a rename".into());
    }
    Ok(bytes)
}

pub(super) struct ListFile {
    pub(super) path: PathBuf,
    /// As of the last look.
    version: String,
    inode: Option<u64>,
    is_readable: bool,
    /// Since when every look has found a change.
    changing_since: Option<Instant>,
    is_overdue: bool,
}

impl ListFile {
    pub(super) fn new(path: &Path) -> ListFile {
        let (version, inode) = version_of(path);
        ListFile {
            path: path.to_owned(),
            version,
            inode,
            is_readable: false,
            changing_since: None,
            is_overdue: false,
        }
    }

    /// A file can be read once it has stopped changing, or while whole ones keep replacing it.
    pub(super) fn look(&mut self, now: Instant) {
        let (version, inode) = version_of(&self.path);
        if version == self.version {
            self.is_readable = true;
            self.changing_since = None;
        } else {
            let is_renamed = inode.zip(self.inode).is_some_and(|(new, old)| new != old);
            self.is_readable = is_renamed && self.changing_since.is_some();
            self.changing_since.get_or_insert(now);
        }
        let is_late = |since: Instant| now.duration_since(since) >= WRITING_MAX;
        self.is_overdue = !self.is_readable && self.changing_since.is_some_and(is_late);
        self.version = version;
        self.inode = inode;
    }

    /// The version that can be read now.
    pub(super) fn version(&self) -> Option<&str> {
        self.is_readable.then_some(&self.version)
    }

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
            std::fs::write(&path, "b\n".repeat(2 + usize::from(second))).unwrap();
            file.look(start + Duration::from_secs(second.into()));
            assert_eq!(file.version(), None);
        }
        assert!(file.failure().is_some());
        std::fs::rename(folder.file("next", "c\n"), &path).unwrap();
        file.look(start + Duration::from_secs(6));
        assert!(file.version().is_some() && file.failure().is_none());
    }
}
