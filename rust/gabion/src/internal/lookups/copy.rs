//! The last good copy of a lookup on disk, and the record of the last attempt beside it.
//! spec: lkp-2
//!
//! Both are only replaced by a rename, and only by the holder of the lock.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use gabion_rule::internal::lists::Snapshot;
use gabion_table::internal::map_file;
use serde_json::{json, Value};

use crate::internal::watch::fingerprint;

/// How following a source has gone, for all processes that follow it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Record {
    /// The digest of the last good copy.
    pub(super) digest: u64,
    /// Its source's entity tag, or its file's fingerprint.
    pub(super) version: String,
    /// When the source was last found good, in milliseconds since 1970; 0 for never.
    pub(super) confirmed_ms: u64,
    /// When the last attempt ended.
    pub(super) attempted_ms: u64,
    /// If that failed, the fingerprint of the file, and the reason.
    pub(super) failure: Option<(String, String)>,
}

impl Record {
    fn json(&self) -> Value {
        json!({
            "digest": self.digest,
            "version": self.version,
            "confirmed_ms": self.confirmed_ms,
            "attempted_ms": self.attempted_ms,
            "failure": self.failure,
        })
    }

    fn of(json: &Value) -> Option<Record> {
        Some(Record {
            digest: json["digest"].as_u64()?,
            version: text(&json["version"])?,
            confirmed_ms: json["confirmed_ms"].as_u64()?,
            attempted_ms: json["attempted_ms"].as_u64()?,
            failure: text(&json["failure"][0]).zip(text(&json["failure"][1])),
        })
    }
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

/// A file, and its fingerprint when it was last read.
struct Watched {
    path: PathBuf,
    seen: Option<[u64; 6]>,
}

impl Watched {
    fn new(path: PathBuf) -> Self {
        Watched { path, seen: None }
    }

    fn has_changed(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|found| Some(fingerprint(&found)) != self.seen)
    }

    /// Opens it if it has changed.
    fn open_if_new(&mut self) -> Option<File> {
        let current = fingerprint(&fs::metadata(&self.path).ok()?);
        if self.seen == Some(current) {
            return None;
        }
        self.seen = Some(current);
        File::open(&self.path).ok()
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
        file.set_len(0)?;
        file.write_all(bytes)?;
        if is_durable {
            file.sync_all()?;
        }
        fs::rename(temporary, &self.path)
    }
}

/// The outcome of [`Store::lock`].
pub(super) enum Lock {
    /// Closing the file releases it.
    Acquired(File),
    /// Another follower has it.
    Busy,
    /// The directory is unusable, so each process loads its own copy.
    Unavailable(io::Error),
}

fn create(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(true).mode(0o600).open(path)
}

/// The files of one source.
pub(super) struct Store {
    directory: PathBuf,
    copy: Watched,
    record: Watched,
    lock: PathBuf,
}

/// The directory that systemd provides, or else one for this user that outlasts a reboot.
fn default_directory() -> PathBuf {
    let state = std::env::var_os("STATE_DIRECTORY");
    match state.and_then(|all| std::env::split_paths(&all).next()) {
        Some(state) => state.join("lookups"),
        None => format!("/var/tmp/gabion-lookups-{}", user()).into(),
    }
}

fn user() -> u32 {
    rustix::process::geteuid().as_raw()
}

impl Store {
    pub(super) fn new(directory: Option<&Path>, identity: u64) -> Store {
        // A volume that is mounted for all users can then hold a private directory.
        let own = directory.map(|parent| parent.join(format!("gabion-lookups-{}", user())));
        let directory = own.unwrap_or_else(default_directory);
        let stem = directory.join(format!("{identity:016x}"));
        Store {
            copy: Watched::new(stem.with_extension("list")),
            record: Watched::new(stem.with_extension("json")),
            lock: stem.with_extension("lock"),
            directory,
        }
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Makes the directory. Whoever can write there decides limits, so it must be this user's.
    fn prepare(&self) -> io::Result<()> {
        let mut builder = DirBuilder::new();
        builder
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)?;
        let found = fs::symlink_metadata(&self.directory)?;
        if !found.is_dir() || found.uid() != user() || found.mode() & 0o002 != 0 {
            return Err(io::Error::other("another user can write there"));
        }
        Ok(())
    }

    /// Makes the directory, and tries to take the lock.
    pub(super) fn lock(&self) -> Lock {
        let file = match self.prepare().and_then(|()| create(&self.lock)) {
            Ok(file) => file,
            Err(error) => return Lock::Unavailable(error),
        };
        match file.try_lock() {
            Ok(()) => Lock::Acquired(file),
            Err(TryLockError::WouldBlock) => Lock::Busy,
            Err(TryLockError::Error(error)) => Lock::Unavailable(error),
        }
    }

    /// The record and the copy, each if it has changed since the last call and is whole.
    pub(super) fn updates(&mut self) -> (Option<Record>, Option<Snapshot>) {
        let has_changed = self.record.has_changed() || self.copy.has_changed();
        if !has_changed || self.prepare().is_err() {
            return (None, None);
        }
        // The copy is replaced first, so in this order it is never older than the record.
        let record = self.record.open_if_new().map(io::BufReader::new);
        let record = record.and_then(|file| Record::of(&serde_json::from_reader(file).ok()?));
        let copy = self.copy.open_if_new();
        let copy = copy.and_then(|file| Snapshot::open(Box::new(map_file(&file).ok()?)));
        (record, copy)
    }

    /// Whether the copy that was last read is still there.
    pub(super) fn has_copy(&self) -> bool {
        self.copy.seen.is_some() && self.copy.path.exists()
    }

    pub(super) fn save_copy(&self, snapshot: &Snapshot) -> io::Result<()> {
        self.copy.replace(snapshot.bytes(), true)
    }

    pub(super) fn save_record(&self, record: &Record) -> io::Result<()> {
        self.record
            .replace(record.json().to_string().as_bytes(), false)
    }
}
