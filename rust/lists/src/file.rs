//! Watches the file of a list, so that it is not read while it is written. spec: lkp-3

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use gabion_support::files::{self, FileError};
use gabion_support::watch::fingerprint;

use super::feed::too_large;

/// How long a file may be written in place until that is a failure.
const WRITING_MAX: Duration = Duration::from_secs(5);

/// Changes when a file does.
fn version_of(found: &io::Result<Metadata>) -> String {
    let version = found.as_ref().map(fingerprint).map_err(io::Error::kind);
    format!("{version:x?}")
}

pub(super) fn read_file(path: &Path, max_bytes: u64) -> Result<Vec<u8>, String> {
    let version = version_of(&fs::metadata(path));
    let bytes = files::read(path, max_bytes).map_err(|error| match error {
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

    fn is_unchanged(&self) -> bool {
        let content = |own: &Metadata| (own.len(), own.mtime(), own.mtime_nsec());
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

pub(super) struct ListFile {
    path: PathBuf,
    /// As of the last look.
    version: String,
    is_stable: bool,
    /// The file that the last look found, if that was a change.
    latest: Option<Opened>,
    /// The one before it, if that was replaced without having been written to again.
    replaced: Option<Opened>,
    /// Since when no look has found a version that can be read.
    unreadable_since: Option<Instant>,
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

    /// A file is whole once it has not changed from one look to the next, even if a rename has
    /// replaced it meanwhile.
    pub(super) fn look(&mut self, now: Instant) {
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
            file.look(start + Duration::from_secs(second.into()));
            assert_eq!(file.version(), None);
        }
        assert!(file.failure().is_some());
        for text in ["c\n", "d\n"] {
            fs::rename(folder.file("next", text), &path).unwrap();
            file.look(start + Duration::from_secs(6));
        }
        assert!(file.version().is_some() && file.failure().is_none());
        assert_eq!(file.read(2).unwrap(), b"c\n");
        assert!(file.read(1).is_err());
    }
}
