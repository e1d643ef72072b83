//! Temporary directories that are removed on drop.

use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::LocalError;

/// The directory of a benchmark, lab or demo run.
#[derive(Debug)]
pub struct RunDir(TempDir);

impl RunDir {
    /// Creates a directory whose name starts with `prefix`.
    pub fn new(prefix: &str) -> Result<RunDir, LocalError> {
        let dir = TempDir::with_prefix(format!("{prefix}-"));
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
