//! Temporary directories that are removed on drop.

use std::hash::{BuildHasher as _, RandomState};
use std::path::{Path, PathBuf};

use tempfile::{Builder, TempDir};

use crate::LocalError;

/// Random letters that spell nothing. A path becomes part of configurations, in which tests replace
/// words such as `DIR`; a name like `gabion-xDIRab` would move a state file at each start.
fn random_name() -> String {
    const LETTERS: &[u8; 16] = b"bcdfghjkmnpqvwxz";
    let random = RandomState::new().hash_one(std::process::id());
    let letters = random.to_le_bytes().map(|byte| [byte >> 4, byte % 16]);
    let letters = letters.into_iter().flatten().take(12);
    let letters = letters.map(|digit| LETTERS[usize::from(digit)]);
    letters.map(char::from).collect()
}

/// The directory of a benchmark, lab or demo run.
#[derive(Debug)]
pub struct RunDir(TempDir);

impl RunDir {
    /// Creates a directory whose name starts with `prefix`.
    pub fn new(prefix: &str) -> Result<RunDir, LocalError> {
        let name = format!("{prefix}-{}", random_name());
        let dir = Builder::new().prefix(&name).rand_bytes(0).tempdir();
        dir.map(RunDir)
            .map_err(LocalError::file(&std::env::temp_dir()))
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Leaves the directory in place on drop.
    pub fn keep(&mut self) {
        self.0.disable_cleanup(true);
    }
}

/// The directory of a test. Its methods panic on I/O errors.
#[derive(Debug)]
pub struct Scratch(pub PathBuf, RunDir);

impl Scratch {
    /// Creates an empty directory.
    #[allow(clippy::new_without_default)] // it does I/O
    pub fn new() -> Scratch {
        let dir = RunDir::new("gabion").expect("a temporary directory");
        Scratch(dir.path().to_owned(), dir)
    }

    /// Writes a file, creating its parent directories, and returns its path.
    pub fn file(&self, name: &str, content: &str) -> PathBuf {
        let path = self.1.path().join(name);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect(name);
        std::fs::write(&path, content).expect(name);
        path
    }

    /// Replaces a file atomically, so that a watcher never reads half of it.
    pub fn replace(&self, name: &str, content: &str) {
        std::fs::rename(self.file(".part", content), self.0.join(name)).expect(name);
    }

    /// The content of a file; empty if it does not exist.
    pub fn read(&self, name: &str) -> String {
        String::from_utf8_lossy(&std::fs::read(self.0.join(name)).unwrap_or_default()).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_contains_a_placeholder() {
        let dirs = Vec::from_iter((0..50).map(|_| Scratch::new()));
        for dir in &dirs {
            let name = dir.0.file_name().expect("a name").to_string_lossy();
            assert!(!name.contains(char::is_uppercase), "{name}");
        }
    }
}
