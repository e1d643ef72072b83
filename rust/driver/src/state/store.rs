//! File-system operations on the state file. A crash must leave either the old file or the new one,
//! and several processes may share the file. So it has these companions:
//!
//! - `FILE.tmp` receives each save, and is then renamed into place.
//! - `FILE.lock` excludes other writers, and records when a save has failed.
//! - `FILE.recovery` and `FILE.recovery2` receive the saves while `FILE` cannot be loaded, so that
//!   a damaged or foreign file is not overwritten.
//! - `FILE.run-` and two numbers marks a process that uses the file; see [`super::runs`].
//! - `FILE.old1` and so on are files that were written under another counter secret, and so
//!   match no client.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions};
use std::io::{self, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use rustix::fs::{Access, AtFlags, CWD, FlockOperation, Mode, OFlags, accessat, flock};
use rustix::io::Errno;

use super::format::{Header, read_expiry};

/// How long a save waits for another writer before it fails.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);

/// The configured file, then the files that are used while those before them are rejected.
pub(super) fn candidates(path: &Path) -> [PathBuf; 3] {
    // Renaming over a symbolic link would replace the link instead of its target, so one link is
    // followed.
    let path = fs::read_link(path).map_or_else(|_| path.to_owned(), |to| directory(path).join(to));
    ["", ".recovery", ".recovery2"].map(|suffix| with_suffix(&path, suffix))
}

/// Appends `suffix` to the last component of `path`.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

pub(super) fn directory(path: &Path) -> &Path {
    let parent = path.parent().filter(|parent| *parent != Path::new(""));
    parent.unwrap_or(Path::new("."))
}

/// Creates the directory of `path`, unless it exists.
///
/// # Errors
/// The directory cannot be created.
pub fn create_directory(path: &Path) -> io::Result<()> {
    // The mode is explicit, since a daemon may run without a umask.
    let mut folders = DirBuilder::new();
    folders.recursive(true).mode(0o755).create(directory(path))
}

/// Some file systems cannot sync a directory, so this reports no error.
pub(super) fn sync_directory(path: &Path) {
    let _ = File::open(directory(path)).and_then(|directory| directory.sync_all());
}

/// Checks that this process could create `path` and its missing directories, and writes nothing.
pub(super) fn check_writable(path: &Path) -> io::Result<()> {
    let mut ancestors = directory(path).ancestors();
    let existing = ancestors.find(|ancestor| ancestor.exists());
    let existing = existing.unwrap_or(Path::new("."));
    if !existing.is_dir() {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    let access = Access::WRITE_OK | Access::EXEC_OK;
    Ok(accessat(CWD, existing, access, AtFlags::empty())?)
}

/// The files whose names consist of the name of `path`, `infix` and anything else.
pub fn companions(path: &Path, infix: &str) -> Vec<PathBuf> {
    let prefix = with_suffix(Path::new(path.file_name().unwrap_or_default()), infix);
    let prefix = prefix.as_os_str().as_encoded_bytes();
    let entries = fs::read_dir(directory(path))
        .into_iter()
        .flatten()
        .flatten();
    entries
        .filter(|entry| entry.file_name().as_encoded_bytes().starts_with(prefix))
        .map(|entry| entry.path())
        .collect()
}

/// The second since 1970 after which a file has no effect, if it says so.
pub(super) fn needed_until_s(path: &Path) -> Option<u64> {
    read_expiry(&mut BufReader::with_capacity(64, open(path).ok()?))
}

/// Whether some process has ever begun to save `path`.
pub(super) fn has_lock_file(path: &Path) -> bool {
    with_suffix(path, ".lock").exists()
}

/// The header of a file, which is not verified.
pub(super) fn header(path: &Path) -> Option<Header> {
    Header::read(&mut BufReader::with_capacity(64, open(path).ok()?)).ok()
}

/// The secret for hashing counter keys, from the most recently changed file that stores one.
pub(super) fn stored_secret(path: &Path) -> Option<[u8; 16]> {
    let (_, secret) = candidates(path)
        .iter()
        .filter_map(|path| {
            let stamp = Stamp::of(path).ok()??;
            Some((stamp.changed, header(path)?.secret()?))
        })
        .max()?;
    Some(secret)
}

fn require_regular(metadata: &Metadata) -> io::Result<()> {
    if !metadata.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    Ok(())
}

/// Opens a regular file. A FIFO or a device could block forever.
pub(super) fn open(path: &Path) -> io::Result<File> {
    require_regular(&fs::metadata(path)?)?;
    File::open(path)
}

/// Changes whenever a file is replaced, modified or given other permissions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    inode: u64,
    /// The inode's time of change, in seconds and nanoseconds.
    changed: (i64, i64),
    pub(super) bytes: u64,
}

impl Stamp {
    /// `None` if there is no such file.
    pub(super) fn of(path: &Path) -> io::Result<Option<Self>> {
        match fs::metadata(path) {
            Ok(file) => Ok(Some(Self {
                inode: file.ino(),
                changed: (file.ctime(), file.ctime_nsec()),
                bytes: file.len(),
            })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

fn open_lock_file(path: &Path) -> Result<OwnedFd, Errno> {
    let path = with_suffix(path, ".lock");
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)
}

/// Excludes other writers of `path` until the result is dropped. It locks `FILE.lock`, since each
/// save replaces the file itself. spec: state-6
///
/// A user who cannot open `FILE.lock` takes another lock file, so that a restart under a new user
/// can still save. Writers that run as different users may therefore not exclude each other.
pub(super) fn lock(path: &Path) -> io::Result<File> {
    if let Ok(existing) = fs::metadata(path) {
        require_regular(&existing)?;
    }
    create_directory(path)?;
    // A run under another user may have left a lock file that this user cannot open. The lock files
    // of the recovery files are used in that case.
    let [_, recovery @ ..] = candidates(path);
    let mut file = open_lock_file(path);
    for next in &recovery {
        if matches!(file, Err(Errno::ACCESS)) {
            file = open_lock_file(next);
        }
    }
    let file = file?;
    let started = Instant::now();
    // Any other error means a file system without locks, where a single writer still works.
    while flock(&file, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
        if started.elapsed() > LOCK_TIMEOUT {
            return Err(io::Error::other("another process holds its lock"));
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(file.into())
}

/// Replaces `path` with what `fill` writes, or leaves it as it was. It writes `FILE.tmp` with mode
/// 0600, syncs and renames that, and then syncs the directory. spec: state-3
pub(super) fn replace(path: &Path, fill: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
    let temporary = with_suffix(path, ".tmp");
    let _ = fs::remove_file(&temporary); // left by a killed writer
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temporary)?;
    let written = fill(&file)
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&temporary, path));
    if let Err(error) = written {
        let _ = fs::remove_file(&temporary);
        return Err(error);
    }
    sync_directory(path);
    Ok(())
}

/// Lets the user whose directory holds `path` read a file that root writes there.
///
/// A reload can change the user of nginx's workers from root. The master then gives the directory
/// to the new user, while an old worker has yet to make its last save.
pub(super) fn give_to_directory_owner(file: &File, path: &Path) {
    if rustix::process::geteuid().is_root()
        && let Ok(directory) = fs::metadata(directory(path))
    {
        // The file serves root all the same on a file system that has no owners.
        let _ = fchown(file, Some(directory.uid()), None);
    }
}

/// Records when a save failed, so that the next start knows that the file lacks hits.
///
/// The disk may be full, so the record needs no new block or inode: the lock file gets a length of
/// 1, and the time as its date of modification. spec: use-14
pub(super) fn mark_unsaved(lock: &File, unix_s: u64) -> io::Result<()> {
    lock.set_len(1)?;
    lock.set_modified(UNIX_EPOCH + Duration::from_secs(unix_s))
}

/// When a save last failed, in seconds since 1970, from the latest record that `mark_unsaved` has
/// left in any of the lock files.
///
/// A successful save clears only the lock file that it holds, so a record can be out of date.
/// `StateStatus::loss` ignores a record that is older than the loaded state file.
pub(super) fn unsaved_s(path: &Path) -> Option<u64> {
    let locks = candidates(path).map(|file| fs::metadata(with_suffix(&file, ".lock")));
    let marked = locks.into_iter().flatten().filter(|lock| lock.len() > 0);
    marked.map(|lock| lock.mtime()).max()?.try_into().ok()
}

/// Clears the record of a failed save.
pub(super) fn mark_saved(lock: &File) {
    let _ = lock.set_len(0); // a mark that stays is older than the file, and so means nothing
}

/// Renames a file to the first free name among `FILE.old1`, `FILE.old2` and so on.
pub(super) fn set_aside(path: &Path) -> io::Result<PathBuf> {
    let mut names = (1..=u16::MAX).map(|n| with_suffix(path, &format!(".old{n}")));
    let aside = names
        .find(|name| !name.exists())
        .ok_or(io::ErrorKind::AlreadyExists)?;
    fs::rename(path, &aside).map(|()| aside)
}
