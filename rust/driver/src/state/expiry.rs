//! Deletes the default state files whose content has expired.
//!
//! Such a file is named after a configuration, so each configuration that is moved or abandoned
//! leaves a file that nobody opens again.

use std::fs;
use std::path::Path;

use super::{runs, store};

/// Ends the name of a default state file, before the suffixes of its companions.
pub(super) const EXTENSION: &str = ".state";

/// Deletes each expired default state file beside `state_file`, unless a running member uses it.
pub(super) fn sweep(state_file: &Path, now_s: u64) {
    let entries = fs::read_dir(store::directory(state_file));
    for entry in entries.into_iter().flatten().flatten() {
        let path = entry.path();
        let name = entry.file_name();
        let Some((stem, suffix)) = name.to_str().and_then(split) else {
            continue;
        };
        let has_expired = store::needed_until_s(&path).is_some_and(|until_s| until_s < now_s);
        if !has_expired {
            continue;
        }
        let owner = path.with_file_name(stem);
        let runs = runs::open_runs(&owner);
        if runs.iter().any(|run| run.is_alive) {
            continue;
        }
        let _ = fs::remove_file(&path);
        let is_last = store::candidates(&owner).iter().all(|file| !file.exists());
        // The lock file must go too, since it would tell a later start that counts were lost.
        if is_last && !suffix.starts_with(".old") {
            for companion in store::companions(&owner, ".") {
                // A file that was set aside has an expiry of its own.
                if store::header(&companion).is_none() {
                    let _ = fs::remove_file(companion);
                }
            }
        }
    }
}

/// Splits `nginx-0123456789abcdef.state.old1` before `.old1`; `None` for any name that an operator
/// has chosen.
fn split(name: &str) -> Option<(&str, &str)> {
    let (stem, _) = name.split_once(EXTENSION)?;
    let (_, hash) = stem.rsplit_once('-')?;
    let is_hash = hash.len() == 16 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_hash.then(|| name.split_at(stem.len() + EXTENSION.len()))
}
