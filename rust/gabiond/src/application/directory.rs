//! Chooses the directory in which the processes of an application meet.
//!
//! It is below the state directory, which every process of the user finds, even with a private
//! `/tmp`. Containers can share that directory but not their process ids, so each gets its own.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use gabion_rule::flag_name;
use gabion_support::state_directory;

use crate::limits::SOCKET_PATH_BYTES;

/// Returns the directory, which only this user can enter. The temporary directory stands in for a
/// state directory that is read-only, or whose path is too long for a socket.
pub(super) fn create(name: &str) -> Result<PathBuf, String> {
    let state = std::path::absolute(state_directory::path()).unwrap_or_default();
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let processes = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    let place = format!("{name} {} {host} {}", state.display(), processes.display());
    let leaf = format!("{:016x}", flag_name(&place));
    let user = rustix::process::geteuid().as_raw();
    let temporary = std::env::temp_dir().join(format!("gabion-{user}"));
    let mut errors = Vec::new();
    for parent in [state.join("apps"), temporary] {
        match create_private(&parent, &leaf, user) {
            Ok(directory) => return Ok(directory),
            Err(error) => errors.push(format!("{}: {error}", parent.display())),
        }
    }
    Err(format!(
        "gabiond has no directory for its socket ({}). Name a writable directory in the variable \
         STATE_DIRECTORY",
        errors.join("; ")
    ))
}

fn create_private(parent: &Path, leaf: &str, user: u32) -> io::Result<PathBuf> {
    let directory = parent.join(leaf);
    if directory.join("socket").as_os_str().len() > SOCKET_PATH_BYTES {
        return Err(io::Error::other("its path is too long for a socket"));
    }
    state_directory::create(&directory.join("workers"))?;
    for path in [parent, &directory] {
        // The group's bits are not tested, because Kubernetes sets them on a volume's files.
        let metadata = fs::symlink_metadata(path)?;
        if metadata.uid() != user || metadata.mode() & 0o007 != 0 {
            return Err(io::Error::other("other users have access to it"));
        }
    }
    Ok(directory)
}
