//! The directory in which the processes of one user share the files of lookups, so that only one of
//! nginx's workers downloads and parses a list. spec: lkp-2

use std::fs::{self, DirBuilder, File, TryLockError};
use std::hash::Hasher as _;
use std::io::{self, BufReader, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use gabion_support::state_directory;
use gabion_support::watch::fingerprint;
use serde::Serialize;
use serde::de::DeserializeOwned;
use siphasher::sip::SipHasher13;

/// Hashes what a file depends on, to name it. The result must be the same in every release, so the
/// key is fixed. Each part follows its length, so that `ab, c` differs from `a, bc`.
pub(super) fn hash<'p>(parts: impl IntoIterator<Item = &'p [u8]>) -> u64 {
    let mut hasher = SipHasher13::new();
    for part in parts {
        hasher.write(&(part.len() as u64).to_le_bytes());
        hasher.write(part);
    }
    hasher.finish()
}

/// A path as a part of a [`hash`].
pub(super) fn absolute(path: Option<&Path>) -> Vec<u8> {
    let Some(path) = path else {
        return Vec::new();
    };
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    path.as_os_str().as_bytes().to_vec()
}

fn user() -> u32 {
    rustix::process::geteuid().as_raw()
}

fn create(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(true).mode(0o600).open(path)
}

/// What decides where the workers of nginx keep their copies, for their master to look there.
#[derive(Debug)]
pub struct Workers {
    /// The id of their user.
    pub user: u32,
    /// The state directory that their environment provides.
    pub state_directory: Option<PathBuf>,
}

/// The outcome of [`Directory::lock`].
pub(super) enum Lock {
    /// Closing the file releases it.
    Acquired(File),
    /// Another process has it.
    Busy,
    /// The directory is unusable, so each process works alone.
    Unavailable(io::Error),
}

/// The path of the directory, which is created when a lock is first taken.
///
/// Files that belong together have the same stem, and differ in their extension: `.json` for a
/// record, `.list` or `.body` for the data, and `.lock`. Only the holder of a stem's lock writes
/// its files, and only by renaming a complete file into place. So a reader needs no lock, and never
/// sees half a file.
#[derive(Debug)]
pub(super) struct Directory(PathBuf);

impl Directory {
    /// Chooses the directory: a private one in `copy_dir`, or else the one that systemd provides,
    /// or else one in `/var/tmp`, which outlasts a reboot.
    pub(super) fn new(copy_dir: Option<&Path>) -> Self {
        Self::choose(copy_dir, user(), state_directory::provided().as_deref())
    }

    /// The directory that [`Directory::new`] chooses in those workers.
    pub(super) fn of_workers(copy_dir: Option<&Path>, workers: &Workers) -> Self {
        Self::choose(copy_dir, workers.user, workers.state_directory.as_deref())
    }

    fn choose(copy_dir: Option<&Path>, user: u32, state: Option<&Path>) -> Self {
        // The name has the user's id, so that a volume that is mounted for all users can hold a
        // private directory for each.
        let private = format!("gabion-lookups-{user}");
        Directory(match (copy_dir, state) {
            (Some(parent), _) => parent.join(private),
            (None, Some(state)) => state.join("lookups"),
            (None, None) => Path::new("/var/tmp").join(private),
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn file(&self, stem: &str, extension: &str) -> SharedFile {
        SharedFile {
            path: self.0.join(stem).with_extension(extension),
            seen: None,
        }
    }

    /// Fails unless the directory is this user's, is no symbolic link and is not world-writable.
    /// Anyone who could write there could plant a list, and so change clients' limits.
    pub(super) fn check_owner(&self) -> io::Result<()> {
        let found = fs::symlink_metadata(&self.0)?;
        if !found.is_dir() || found.uid() != user() || found.mode() & 0o002 != 0 {
            return Err(io::Error::other("another user can write there"));
        }
        Ok(())
    }

    fn open_lock(&self, stem: &str) -> io::Result<File> {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700).create(&self.0)?;
        self.check_owner()?;
        create(&self.0.join(stem).with_extension("lock"))
    }

    /// Makes the directory, and tries to take the lock of the files with this stem.
    pub(super) fn lock(&self, stem: &str) -> Lock {
        let file = match self.open_lock(stem) {
            Ok(file) => file,
            Err(error) => return Lock::Unavailable(error),
        };
        match file.try_lock() {
            Ok(()) => Lock::Acquired(file),
            Err(TryLockError::WouldBlock) => Lock::Busy,
            Err(TryLockError::Error(error)) => Lock::Unavailable(error),
        }
    }

    /// The stems that have a record.
    pub(super) fn stems(&self) -> Vec<String> {
        let mut stems = Vec::new();
        for entry in fs::read_dir(&self.0).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let stem = name.to_str().and_then(|name| name.strip_suffix(".json"));
            stems.extend(stem.map(str::to_owned));
        }
        stems
    }

    /// Removes the files of each stem that `is_candidate` accepts, if its record has not been
    /// written for `age`.
    pub(super) fn sweep(&self, age: Duration, is_candidate: impl Fn(&str) -> bool) {
        for stem in self.stems() {
            let path = self.0.join(&stem);
            let written =
                fs::metadata(path.with_extension("json")).and_then(|stat| stat.modified());
            let is_old = written.is_ok_and(|time| time.elapsed().is_ok_and(|since| since > age));
            if is_old && is_candidate(&stem) {
                // The record goes last, since `stems` would no longer find the other files without
                // it.
                for extension in ["list", "body", "lock", "json"] {
                    let _ = fs::remove_file(path.with_extension(extension));
                }
            }
        }
    }
}

/// A file in the directory. It remembers the fingerprint of its metadata when it was last read, so
/// that noticing another process's write costs only a `stat`.
#[derive(Debug)]
pub(super) struct SharedFile {
    path: PathBuf,
    seen: Option<[u64; 6]>,
}

impl SharedFile {
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn has_changed(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|found| Some(fingerprint(&found)) != self.seen)
    }

    /// Opens it if it has changed.
    pub(super) fn open_if_new(&mut self) -> Option<File> {
        let current = fingerprint(&fs::metadata(&self.path).ok()?);
        if self.seen == Some(current) {
            return None;
        }
        self.seen = Some(current);
        File::open(&self.path).ok()
    }

    /// Parses the file as JSON, if it has changed and is valid.
    pub(super) fn record_if_new<T: DeserializeOwned>(&mut self) -> Option<T> {
        serde_json::from_reader(BufReader::new(self.open_if_new()?)).ok()
    }

    /// Replaces the file by this JSON. Unlike [`SharedFile::save`], it does not wait for the disk.
    pub(super) fn save_record(&self, record: &impl Serialize) -> io::Result<()> {
        self.replace(&serde_json::to_vec(record)?, false)
    }

    /// Makes the bytes durable before they replace the file.
    pub(super) fn save(&self, bytes: &[u8]) -> io::Result<()> {
        self.replace(bytes, true)
    }

    fn replace(&self, bytes: &[u8], is_durable: bool) -> io::Result<()> {
        let temporary = self.path.with_added_extension("new");
        let written = self.write_through(&temporary, bytes, is_durable);
        if written.is_err() {
            let _ = fs::remove_file(&temporary);
        }
        written
    }

    fn write_through(&self, temporary: &Path, bytes: &[u8], is_durable: bool) -> io::Result<()> {
        let mut file = create(temporary)?;
        // A process that died may have left a longer temporary file.
        file.set_len(0)?;
        file.write_all(bytes)?;
        if is_durable {
            file.sync_all()?;
        }
        fs::rename(temporary, &self.path)
    }
}
