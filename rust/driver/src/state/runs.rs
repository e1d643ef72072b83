//! Marks each run that uses a state file, so that a crash leaves evidence. spec: state-12
//!
//! A marker is an empty file beside the state file. Its owner holds a lock on it, and removes it
//! after the last save. A marker that nobody locks therefore belongs to a run that has crashed. Its
//! date of modification is the time up to which that run's hits were saved.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use super::store;
use crate::entropy::random_node_id;

const INFIX: &str = ".run-";

/// The marker of this process.
pub(super) struct Marker {
    path: PathBuf,
    file: File,
}

impl Marker {
    pub(super) fn create(state_file: &Path, incarnation: u64, now_s: u64) -> io::Result<Self> {
        // nginx's workers share one incarnation, and two of them can overlap in a reload.
        let suffix = format!("{INFIX}{incarnation:016x}-{:016x}", random_node_id());
        let path = store::with_suffix(state_file, &suffix);
        // It gets its name only when it is locked, or another process could take it for dead.
        let unfinished = store::with_suffix(&path, ".tmp");
        let mut options = File::options();
        let file = options.write(true).create_new(true).mode(0o600);
        let file = file.open(&unfinished)?;
        // On a file system without locks, others report a crash, which this member withdraws.
        let _ = file.try_lock();
        let marker = Marker { path, file };
        marker.set_saved_until(now_s);
        fs::rename(&unfinished, &marker.path)?;
        store::sync_directory(state_file);
        Ok(marker)
    }

    /// Whether it is still there. An operator may have emptied the directory.
    pub(super) fn exists(&self) -> bool {
        self.path.exists()
    }

    /// A date that cannot be set stays earlier, which only widens the gap after a crash.
    pub(super) fn set_saved_until(&self, unix_s: u64) {
        let _ = self
            .file
            .set_modified(UNIX_EPOCH + Duration::from_secs(unix_s));
    }

    pub(super) fn remove(self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// The marker of any process.
pub(super) struct Run {
    pub(super) path: PathBuf,
    pub(super) incarnation: u64,
    pub(super) saved_until_s: u64,
    pub(super) is_alive: bool,
}

/// The runs that have used a state file, and have not closed it.
pub(super) fn open_runs(state_file: &Path) -> Vec<Run> {
    let markers = store::companions(state_file, INFIX).into_iter();
    markers.filter_map(read).collect()
}

fn read(path: PathBuf) -> Option<Run> {
    let (_, ids) = path.file_name()?.to_str()?.rsplit_once(INFIX)?;
    if ids.ends_with(".tmp") {
        return None;
    }
    let (incarnation, _) = ids.split_once('-')?;
    let incarnation = u64::from_str_radix(incarnation, 16).ok()?;
    let is_alive = File::open(&path)
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)));
    // This comes after the lock. An owner removes its marker before it unlocks it, so a run that
    // has just stopped in good order is not found here.
    let saved_until_s = fs::metadata(&path).ok()?.mtime().try_into().unwrap_or(0);
    Some(Run {
        path,
        incarnation,
        saved_until_s,
        is_alive,
    })
}
