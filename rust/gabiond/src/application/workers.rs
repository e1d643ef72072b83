//! The list of an application's workers, with a file for each.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use rustix::process::{Pid, test_kill_process};

use super::Application;

/// A process that uses the application's gabiond.
pub(crate) struct Worker {
    pub(crate) pid: i32,
    pub(crate) policy: Option<PathBuf>,
}

impl Application {
    fn file_of(&self, pid: i32) -> PathBuf {
        self.file("workers").join(pid.to_string())
    }

    pub(super) fn add_worker(&self, worker: &Worker) -> io::Result<()> {
        let policy = worker
            .policy
            .as_ref()
            .map(std::path::absolute)
            .transpose()?;
        // gabiond reads the list at any time, so the file appears at once.
        let unfinished = self.file("worker.tmp");
        fs::write(
            &unfinished,
            policy.unwrap_or_default().into_os_string().into_vec(),
        )?;
        fs::rename(unfinished, self.file_of(worker.pid))
    }

    pub(super) fn remove_worker(&self, pid: i32) {
        let _ = fs::remove_file(self.file_of(pid)); // another process may have found it dead
    }

    /// The workers that are alive, in the order in which they joined. It forgets the others.
    pub(super) fn workers(&self) -> Vec<Worker> {
        let mut alive = Vec::new();
        for entry in fs::read_dir(self.file("workers"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let Some(pid) = entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse().ok())
            else {
                continue;
            };
            if Pid::from_raw(pid).is_none_or(|pid| test_kill_process(pid).is_err()) {
                self.remove_worker(pid);
                continue;
            }
            let text = fs::read(entry.path()).unwrap_or_default();
            let policy = (!text.is_empty()).then(|| OsString::from_vec(text).into());
            let joined_at = entry.metadata().and_then(|file| file.modified()).ok();
            alive.push((joined_at, Worker { pid, policy }));
        }
        alive.sort_by_key(|(joined_at, _)| *joined_at);
        alive.into_iter().map(|(_, worker)| worker).collect()
    }

    /// The policy of the newest worker that has one.
    pub(super) fn policy(&self) -> Option<PathBuf> {
        self.workers()
            .into_iter()
            .rev()
            .find_map(|worker| worker.policy)
    }
}
