//! The directory in which a member keeps what must outlast a restart and a reboot, unless its
//! configuration names another place.

use std::env;
use std::ffi::OsString;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// Where the Filesystem Hierarchy Standard puts the state of a system service.
const SYSTEM: &str = "/var/lib/gabion";

/// The variable through which nginx passes its directory to a new master, in a binary upgrade. It
/// does not pass on `STATE_DIRECTORY`, which its workers would get too, and take for their own.
pub const INHERITED: &str = "GABION_INHERITED_STATE_DIRECTORY";

/// The directory that the service manager provides, as systemd does for `StateDirectory=`.
pub fn provided() -> Option<PathBuf> {
    first_of(env::var_os("STATE_DIRECTORY")).or_else(|| env::var_os(INHERITED).map(PathBuf::from))
}

fn first_of(directories: Option<OsString>) -> Option<PathBuf> {
    env::split_paths(&directories?).find(|directory| !directory.as_os_str().is_empty())
}

/// The [`provided`] directory, or else the system's for root, and the user's own for anybody else.
pub fn path() -> PathBuf {
    if let Some(provided) = provided() {
        return provided;
    }
    if rustix::process::geteuid().is_root() {
        return SYSTEM.into();
    }
    of_user(env::var_os("XDG_STATE_HOME"), env::home_dir())
}

/// Follows the XDG Base Directory Specification, which ignores a relative path. A service account
/// often has no home, and can then only use a system directory that was made for it.
fn of_user(state_home: Option<OsString>, home: Option<PathBuf>) -> PathBuf {
    let state_home = state_home.map(PathBuf::from);
    if let Some(state_home) = state_home.filter(|path| path.is_absolute()) {
        return state_home.join("gabion");
    }
    match home {
        Some(home) if home != Path::new("/") && home.is_dir() => home.join(".local/state/gabion"),
        _ => SYSTEM.into(),
    }
}

/// Creates `directory` and its missing parents, for this user alone.
///
/// # Errors
/// The directory does not exist and cannot be created.
pub fn create(directory: &Path) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_provided_directory_is_used() {
        let of = |text: &str| first_of(Some(text.into()));
        assert_eq!(of("/var/lib/a:/var/lib/b"), Some("/var/lib/a".into()));
        assert_eq!(of(""), None);
    }

    #[test]
    fn a_user_keeps_state_at_home_if_there_is_one() {
        let home = env::temp_dir();
        let at_home = home.join(".local/state/gabion");
        let of =
            |state_home: &str, home: &Path| of_user(Some(state_home.into()), Some(home.into()));
        assert_eq!(of("/state", &home), Path::new("/state/gabion"));
        assert_eq!(of("relative", &home), at_home);
        assert_eq!(of("", Path::new("/nonexistent")), Path::new(SYSTEM));
        assert_eq!(of("", Path::new("/")), Path::new(SYSTEM));
    }
}
