//! Detects changes to configuration files by polling their metadata.
//!
//! Polling by path works on any file system and for any kind of update: a write in place, a rename,
//! or a symlink swap as in a Kubernetes ConfigMap. A change is reported only when two consecutive
//! polls agree, so that a file is not read while it is being written.

use std::collections::HashMap;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::limits::WATCH_EMPTY_LOOKS;

/// A path and its metadata fingerprint, which is `None` if `stat` fails.
type Fingerprint = (PathBuf, Option<[u64; 6]>);

/// Watched paths, with their fingerprints at the last load (`loaded`) and the last poll (`last`).
#[derive(Debug)]
pub(super) struct Watch {
    paths: Vec<PathBuf>,
    loaded: Vec<Fingerprint>,
    last: Vec<Fingerprint>,
    empty_polls: u32,
}

impl Watch {
    /// Watches `paths`. A directory includes its direct entries.
    pub(super) fn new(paths: Vec<PathBuf>) -> Self {
        let loaded = poll(&paths);
        Self {
            last: loaded.clone(),
            paths,
            loaded,
            empty_polls: 0,
        }
    }

    /// Replaces the watched paths. Pending changes to paths that remain are still reported.
    pub(super) fn set_paths(&mut self, paths: &[PathBuf]) {
        if self.paths == paths {
            return;
        }
        let mut watch = Self::new(paths.to_vec());
        let known: HashMap<_, _> = self.loaded.drain(..).collect();
        for (path, fingerprint) in &mut watch.loaded {
            if let Some(loaded) = known.get(path) {
                *fingerprint = *loaded;
            }
        }
        *self = watch;
    }

    /// Every file that is watched now.
    pub(super) fn files(&self) -> impl Iterator<Item = &Path> {
        self.last.iter().map(|(path, _)| path.as_path())
    }

    /// Polls. True if the files differ from the last load and are unchanged since the last poll.
    pub(super) fn is_due(&mut self) -> bool {
        let now = poll(&self.paths);
        let quiet = now == self.last;
        self.last = now;
        if self.last == self.loaded {
            self.empty_polls = 0;
            return false;
        }
        // A file that was emptied or removed may be about to be rewritten, so wait a few polls.
        let loaded: HashMap<_, _> = self.loaded.iter().map(|(path, was)| (path, *was)).collect();
        let emptied = |(path, fingerprint): &Fingerprint| {
            let is_empty = fingerprint.is_none_or(|fingerprint| fingerprint[2] == 0);
            is_empty
                && loaded
                    .get(path)
                    .is_some_and(|was| was.is_some_and(|was| was[2] > 0))
        };
        if self.last.iter().any(emptied) && self.empty_polls < WATCH_EMPTY_LOOKS {
            self.empty_polls += 1;
            return false;
        }
        quiet
    }

    /// Marks the last polled state as loaded. Call it before reading the files, so that a change
    /// during the read is reported again.
    pub(super) fn mark_loaded(&mut self) {
        self.loaded.clone_from(&self.last);
        self.empty_polls = 0;
    }
}

fn poll(paths: &[PathBuf]) -> Vec<Fingerprint> {
    let mut fingerprints = Vec::new();
    for path in paths {
        // Follow symlinks, to see the file that would be read.
        let metadata = std::fs::metadata(path).ok();
        let is_directory = metadata.as_ref().is_some_and(Metadata::is_dir);
        fingerprints.push((path.clone(), metadata.as_ref().map(fingerprint)));
        if let (true, Ok(entries)) = (is_directory, std::fs::read_dir(path)) {
            let mut files: Vec<PathBuf> = entries
                .filter_map(|entry| Some(entry.ok()?.path()))
                .collect();
            files.sort();
            fingerprints.extend(files.into_iter().map(|file| {
                let metadata = std::fs::metadata(&file).ok();
                (file, metadata.as_ref().map(fingerprint))
            }));
        }
    }
    fingerprints
}

fn fingerprint(metadata: &Metadata) -> [u64; 6] {
    // A directory's size and times also change with files outside the configuration.
    if metadata.is_dir() {
        return [metadata.dev(), metadata.ino(), 1, 0, 0, 0];
    }
    [
        metadata.dev(),
        metadata.ino(),
        metadata.size(),
        metadata.mtime().unsigned_abs(),
        metadata.mtime_nsec().unsigned_abs(),
        metadata.ctime_nsec().unsigned_abs() ^ metadata.ctime().unsigned_abs().rotate_left(32),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Scratch(tempfile::TempDir);

    impl Scratch {
        fn new(name: &str) -> Self {
            Scratch(tempfile::TempDir::with_prefix(name).expect("a directory"))
        }

        fn write(&self, name: &str, text: &str) -> PathBuf {
            let path = self.0.path().join(name);
            std::fs::write(&path, text).expect("a scratch file");
            path
        }
    }

    /// Polls until a change is reported, and returns the number of polls.
    fn polls_until_due(watch: &mut Watch) -> u32 {
        (1..100).find(|_| watch.is_due()).expect("it is never due")
    }

    #[test]
    fn a_change_is_reported_once_after_it_has_settled() {
        let scratch = Scratch::new("settled");
        let path = scratch.write("a.yaml", "one");
        let mut watch = Watch::new(vec![path]);
        assert!(!watch.is_due());
        scratch.write("a.yaml", "tw");
        assert!(!watch.is_due(), "it may still be written");
        scratch.write("a.yaml", "two");
        assert!(!watch.is_due(), "it was written again");
        assert!(watch.is_due());
        watch.mark_loaded();
        assert!((0..5).all(|_| !watch.is_due()), "reported once");
        let other = scratch.write("b.yaml", "three");
        std::fs::rename(other, scratch.0.path().join("a.yaml")).expect("renamed");
        assert_eq!(polls_until_due(&mut watch), 2);
    }

    #[test]
    fn a_truncated_file_gets_time_to_be_written() {
        let scratch = Scratch::new("truncated");
        let path = scratch.write("a.yaml", "one");
        let mut watch = Watch::new(vec![path]);
        scratch.write("a.yaml", "");
        assert!((0..WATCH_EMPTY_LOOKS).all(|_| !watch.is_due()));
        scratch.write("a.yaml", "two");
        assert_eq!(polls_until_due(&mut watch), 2);
        watch.mark_loaded();
        scratch.write("a.yaml", "");
        assert_eq!(polls_until_due(&mut watch), WATCH_EMPTY_LOOKS + 1);
    }

    #[test]
    fn a_config_map_is_swapped_by_a_link_to_a_link() {
        let scratch = Scratch::new("configmap");
        let link = |to: &str, name: &str| {
            let part = scratch.0.path().join("part");
            std::os::unix::fs::symlink(to, &part).expect("a link");
            std::fs::rename(&part, scratch.0.path().join(name)).expect("renamed");
        };
        for (version, text) in [("..1", "one"), ("..2", "two")] {
            std::fs::create_dir(scratch.0.path().join(version)).expect("a version");
            scratch.write(&format!("{version}/gabiond.yaml"), text);
        }
        link("..1", "..data");
        link("..data/gabiond.yaml", "gabiond.yaml");
        let mut watch = Watch::new(vec![scratch.0.path().join("gabiond.yaml")]);
        assert!(!watch.is_due());
        link("..2", "..data");
        std::fs::remove_dir_all(scratch.0.path().join("..1")).expect("the old version is removed");
        assert_eq!(polls_until_due(&mut watch), 2);
        watch.mark_loaded();
        assert!(!watch.is_due() && !watch.is_due());
    }

    #[test]
    fn a_directory_includes_its_files() {
        let scratch = Scratch::new("directory");
        scratch.write("a.yaml", "one");
        let mut watch = Watch::new(vec![scratch.0.path().into()]);
        for change in 0..3 {
            match change {
                0 => drop(scratch.write("b.yaml", "new")),
                1 => drop(scratch.write("a.yaml", "changed")),
                _ => std::fs::remove_file(scratch.0.path().join("b.yaml")).expect("removed"),
            }
            polls_until_due(&mut watch);
            watch.mark_loaded();
            assert!(!watch.is_due(), "change {change} is reported once");
        }
    }

    #[test]
    fn a_change_is_not_missed_when_other_paths_are_watched() {
        let scratch = Scratch::new("paths");
        let (a, b) = (scratch.write("a.yaml", "one"), scratch.write("b.yaml", "1"));
        let mut watch = Watch::new(vec![a.clone()]);
        scratch.write("a.yaml", "three");
        watch.set_paths(&[a, b]);
        polls_until_due(&mut watch);
        watch.mark_loaded();
        assert!(!watch.is_due());
        scratch.write("b.yaml", "22");
        polls_until_due(&mut watch);
    }

    #[test]
    fn a_file_that_is_gone_for_a_moment_is_waited_for() {
        let scratch = Scratch::new("gone");
        let path = scratch.write("a.yaml", "one");
        let mut watch = Watch::new(vec![path.clone()]);
        std::fs::remove_file(&path).expect("removed");
        assert!(!watch.is_due() && !watch.is_due());
        scratch.write("a.yaml", "two");
        assert_eq!(polls_until_due(&mut watch), 2);
    }
}
