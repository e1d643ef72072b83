//! Runs one gabiond for all workers of an application, so that its developer manages no daemon.
//!
//! Each worker *joins* before its first call, and again if gabiond has crashed. The first to join
//! starts gabiond, which stops once no worker is alive. A worker that stops in good order *leaves*,
//! and the last waits for gabiond's exit, since a container ends with its application.
//!
//! The processes meet in a private directory, which follows from the application's name:
//!
//! - `control` is locked to join, to leave, and by gabiond when it decides to stop.
//! - `running` is locked for as long as gabiond runs.
//! - `ready` exists while gabiond takes new workers.
//! - `workers/PID` has the path of each worker's policy, or nothing.
//! - `socket` is the JSON port, and `ports` has the other addresses.

mod directory;
mod serve;
mod workers;

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

pub(crate) use workers::Worker;

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The longest wait for a start, or for a stop with its last save.
const PATIENCE: Duration = Duration::from_secs(30);
const NAME_BYTES_MAX: usize = 40;

/// The part of the ports file that other processes need.
#[derive(Deserialize)]
struct Ports {
    pid: i32,
    admin: Option<String>,
}

#[derive(Clone, Debug)]
pub(crate) struct Application {
    name: String,
    directory: PathBuf,
}

impl Application {
    /// Creates the application's directory, unless it exists.
    pub(crate) fn named(name: &str) -> Result<Self, String> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let starts_with_letter = name.starts_with(|first: char| first.is_ascii_alphabetic());
        if !starts_with_letter || name.len() > NAME_BYTES_MAX || !name.bytes().all(is_plain) {
            return Err(format!(
                "{name:?} is no name of an application; write a letter and then letters, digits, \
                 -, _ or ., at most {NAME_BYTES_MAX} in all"
            ));
        }
        Ok(Self {
            name: name.to_owned(),
            directory: directory::create(name)?,
        })
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    fn failure(&self, error: &io::Error) -> String {
        format!("{}: {error}", self.directory.display())
    }

    /// Waits for the lock on a file, which lasts until the result is dropped.
    fn lock(&self, name: &str) -> io::Result<File> {
        let file = File::create(self.file(name))?;
        file.lock()?;
        Ok(file)
    }

    fn is_running(&self) -> io::Result<bool> {
        match File::create(self.file("running"))?.try_lock_shared() {
            Ok(()) => Ok(false),
            Err(TryLockError::WouldBlock) => Ok(true),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn is_ready(&self) -> io::Result<bool> {
        Ok(self.is_running()? && self.file("ready").exists())
    }

    fn ports(&self) -> io::Result<Ports> {
        Ok(serde_json::from_slice(&fs::read(self.file("ports"))?)?)
    }

    /// Signals the gabiond that is ready. Its lock shows that its process id has not been reused.
    fn signal(&self, signal: Signal) -> io::Result<()> {
        let pid = Pid::from_raw(self.ports()?.pid).ok_or(io::ErrorKind::InvalidData)?;
        Ok(kill_process(pid, signal)?)
    }

    /// Where the running gabiond serves its admin API.
    pub(crate) fn admin_address(&self) -> Result<String, String> {
        let name = &self.name;
        if !self.is_ready().map_err(|error| self.failure(&error))? {
            return Err(format!(
                "no gabiond runs for the application {name}. Send the application a request, and \
                 run this command as its user, with its STATE_DIRECTORY and in its container"
            ));
        }
        let ports = self.ports().map_err(|error| self.failure(&error))?;
        let why = "its admin API is off; remove GABION_ADMIN_BIND";
        ports.admin.ok_or_else(|| why.to_owned())
    }

    /// Adds a worker, and returns the socket of a gabiond that is ready.
    pub(crate) fn join(&self, worker: &Worker) -> Result<PathBuf, String> {
        self.try_join(worker)
            .map_err(|error| self.failure(&error))?;
        Ok(self.file("socket"))
    }

    fn try_join(&self, worker: &Worker) -> io::Result<()> {
        let _control = self.lock("control")?;
        let former_policy = self.policy();
        self.add_worker(worker)?;
        // After a deploy, the new workers' policy is in another folder. gabiond is ready again once
        // it has loaded that.
        if self.is_ready()? && self.policy() != former_policy {
            self.refuse_workers();
            self.signal(Signal::USR1)?;
        }
        // A gabiond may also be stopping, or be starting for a worker that was killed.
        wait_until(|| Ok(!self.is_running()? || self.is_ready()?))?;
        if self.is_ready()? {
            return Ok(());
        }
        self.refuse_workers(); // a crash leaves the file `ready`
        let mut child = self.spawn()?;
        wait_until(|| match child.try_wait()? {
            Some(status) => Err(io::Error::other(format!(
                "gabiond did not start ({status})"
            ))),
            None => self.is_ready(),
        })
    }

    /// gabiond keeps the standard error of its starter, so that it logs where the application does.
    fn spawn(&self) -> io::Result<Child> {
        Command::new(std::env::current_exe()?)
            .args(["app", "serve", &self.name])
            // systemd would take gabiond's notifications for the application's.
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
    }

    /// Removes a worker. If it was the last, this returns once gabiond has stopped.
    pub(crate) fn leave(&self, pid: i32) -> Result<(), String> {
        self.try_leave(pid).map_err(|error| self.failure(&error))
    }

    fn try_leave(&self, pid: i32) -> io::Result<()> {
        let _control = self.lock("control")?;
        self.remove_worker(pid);
        if !self.workers().is_empty() {
            return Ok(());
        }
        if self.is_ready()? {
            self.refuse_workers();
            self.signal(Signal::TERM)?;
        }
        wait_until(|| Ok(!self.is_running()?))
    }
}

fn wait_until(mut is_done: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    let deadline = Instant::now() + PATIENCE;
    while !is_done()? {
        if Instant::now() > deadline {
            let why = format!("gabiond has neither started nor stopped within {PATIENCE:?}");
            return Err(io::Error::other(why));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
