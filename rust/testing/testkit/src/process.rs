//! A child process that logs to a file and is ended on drop.

use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::wait::{POLL, poll, until};
use crate::{LocalError, procfs};

/// Bytes of a log that an error shows.
const LOG_TAIL_BYTES: usize = 3_000;

/// The folder of this build's programs and modules, such as `target/debug`.
///
/// Cargo keeps tests below that folder at a depth that depends on its version, so the folder is
/// recognised by Cargo's lock file. Outside a Cargo build, it is this program's own folder.
pub fn build_dir() -> PathBuf {
    let mut own = std::env::current_exe().unwrap_or_default();
    own.pop();
    let locked = own.ancestors().find(|dir| dir.join(".cargo-lock").exists());
    locked.unwrap_or(&own).to_owned()
}

/// A command that does not inherit the shell's `GABION_*` variables, which gabiond reads as
/// settings.
pub fn without_settings(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (variable, _) in std::env::vars_os() {
        if variable.to_string_lossy().starts_with("GABION_") {
            command.env_remove(variable);
        }
    }
    command
}

/// Sends a signal such as `HUP` to a process that the caller started; returns whether it exists.
pub fn signal(pid: u32, name: &str) -> bool {
    let signal = match name {
        "CONT" => Signal::CONT,
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "QUIT" => Signal::QUIT,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        "USR2" => Signal::USR2,
        "WINCH" => Signal::WINCH,
        _ => panic!("SIG{name} is not supported"),
    };
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| kill_process(pid, signal).is_ok())
}

/// A running child.
#[derive(Debug)]
pub struct Process {
    name: String,
    /// The underlying handle.
    pub child: Child,
    log: PathBuf,
    released: bool,
    /// How long it gets to obey SIGTERM on drop.
    pub(crate) grace: Duration,
}

impl Process {
    /// Starts `command` with its output in `dir/NAME.log`. `fix` is the advice for a missing
    /// program. Unless the command names a state directory, that is `dir`, with the
    /// [test token](crate::token) in it.
    pub fn start(
        name: &str,
        mut command: Command,
        dir: &Path,
        fix: &'static str,
    ) -> Result<Process, LocalError> {
        if !command
            .get_envs()
            .any(|(name, _)| name == "STATE_DIRECTORY")
        {
            command.env("STATE_DIRECTORY", dir); // or what it stores would outlast the test
            crate::token::plant(dir).map_err(LocalError::file(dir))?;
        }
        let log = dir.join(format!("{name}.log"));
        let out = File::create(&log).map_err(LocalError::file(&log))?;
        let err = out.try_clone().map_err(LocalError::file(&log))?;
        let program = PathBuf::from(command.get_program());
        let child = command.stdin(Stdio::null()).stdout(out).stderr(err).spawn();
        let child = child.map_err(|source| LocalError::Start {
            program,
            source,
            fix,
        })?;
        Ok(Process {
            name: name.to_owned(),
            child,
            log,
            released: false,
            grace: Duration::ZERO,
        })
    }

    /// Its process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Polls until `ready` returns a value. If the child exits or `patience` runs out first, the
    /// error includes the end of its log.
    pub async fn wait_until<T>(
        &mut self,
        patience: Duration,
        mut ready: impl FnMut() -> Option<T>,
    ) -> Result<T, LocalError> {
        let give_up = Instant::now() + patience;
        loop {
            if let Some(value) = ready() {
                return Ok(value);
            }
            self.check_running()?;
            if Instant::now() > give_up {
                return Err(self.failed(format!("was not ready within {patience:?}")));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns an error if the child has exited.
    pub fn check_running(&mut self) -> Result<(), LocalError> {
        match self.child.try_wait() {
            Ok(Some(status)) => Err(self.failed(format!("ended too early ({status})"))),
            _ => Ok(()),
        }
    }

    /// The complete lines logged so far.
    pub fn log(&self) -> String {
        let mut log = std::fs::read(&self.log).unwrap_or_default();
        log.truncate(log.iter().rposition(|b| *b == b'\n').map_or(0, |i| i + 1));
        String::from_utf8_lossy(&log).into_owned()
    }

    /// Waits for a log line that contains `part`; panics if none comes.
    pub fn log_line(&self, part: &str) -> String {
        let find = |log: String| log.lines().find(|l| l.contains(part)).map(str::to_owned);
        until(part, || find(self.log()))
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Waits for it to exit; panics if it does not.
    pub fn wait(&mut self) -> ExitStatus {
        until("the process exits", || self.child.try_wait().ok()?)
    }

    /// An error about this child, with the end of its log.
    pub fn failed(&self, what: String) -> LocalError {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let mut from = log.len().saturating_sub(LOG_TAIL_BYTES);
        while !log.is_char_boundary(from) {
            from += 1;
        }
        LocalError::Child {
            name: self.name.clone(),
            what,
            log: log[from..].to_owned(),
        }
    }

    /// Sends SIGSTOP and waits until the child has stopped. Its sockets stay open.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
        let _ = waitpid(Some(Pid::from_child(&self.child)), WaitOptions::UNTRACED);
    }

    /// Sends SIGCONT.
    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    /// Kills it and its children with SIGKILL, to simulate a crash, and waits for it.
    pub fn kill(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            let workers = procfs::children(self.id());
            let _ = self.child.kill();
            for worker in workers {
                signal(worker, "KILL");
            }
            let _ = self.child.wait();
        }
    }

    /// Sends SIGTERM and waits for it to exit. After `patience`, kills it and returns an error.
    pub async fn stop(&mut self, patience: Duration) -> Result<ExitStatus, LocalError> {
        self.stop_with(Signal::TERM, patience).await
    }

    /// Like [`Process::stop`], with SIGQUIT, on which nginx finishes open requests first.
    pub async fn quit(&mut self, patience: Duration) -> Result<ExitStatus, LocalError> {
        self.stop_with(Signal::QUIT, patience).await
    }

    async fn stop_with(
        &mut self,
        signal: Signal,
        patience: Duration,
    ) -> Result<ExitStatus, LocalError> {
        self.signal(signal);
        let give_up = Instant::now() + patience;
        loop {
            if let Ok(Some(status)) = self.child.try_wait() {
                return Ok(status);
            }
            if Instant::now() > give_up {
                let error = self.failed(format!("did not end within {patience:?} of {signal:?}"));
                self.kill();
                return Err(error);
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// A blocking [`Process::stop`] that ignores the outcome.
    pub fn end_in_order(&mut self, patience: Duration) {
        if !patience.is_zero() && matches!(self.child.try_wait(), Ok(None)) {
            self.terminate();
            poll(patience, || self.child.try_wait().ok()?);
        }
        self.kill();
    }

    /// Leaves the child running on drop, and returns its process id.
    pub fn release(&mut self) -> u32 {
        self.released = true;
        self.id()
    }

    /// Sends SIGHUP, which reloads its configuration.
    pub fn hang_up(&self) {
        self.signal(Signal::HUP);
    }

    fn signal(&self, signal: Signal) {
        let _ = kill_process(Pid::from_child(&self.child), signal);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("log of {} {}:\n{}", self.name, self.id(), self.log());
        }
        if !self.released {
            self.end_in_order(self.grace);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::RunDir;
    use super::*;

    #[tokio::test]
    async fn a_child_that_ends_too_early_shows_its_log() {
        let dir = RunDir::new("gabion-process").unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "echo bad luck; exit 3"]);
        let mut child = Process::start("unlucky", command, dir.path(), "").unwrap();
        let never = child
            .wait_until(Duration::from_secs(120), || None::<()>)
            .await;
        let text = never.unwrap_err().to_string();
        assert!(
            text.contains("unlucky ended too early") && text.contains("bad luck"),
            "{text}"
        );
    }

    #[tokio::test]
    async fn stop_ends_a_child_and_drop_leaves_none_behind() {
        let dir = RunDir::new("gabion-process").unwrap();
        let mut command = Command::new("sleep");
        command.arg("600");
        let mut child = Process::start("sleeper", command, dir.path(), "").unwrap();
        let status = child.stop(Duration::from_secs(120)).await.unwrap();
        assert!(!status.success());
        let mut command = Command::new("sleep");
        command.arg("600");
        let child = Process::start("sleeper2", command, dir.path(), "").unwrap();
        let pid = Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
        drop(child);
        assert!(rustix::process::test_kill_process(pid).is_err());
        let path = dir.path().to_owned();
        drop(dir);
        assert!(!path.exists());
    }

    #[test]
    fn a_program_that_is_not_there_says_what_to_do() {
        let dir = RunDir::new("gabion-process").unwrap();
        let command = Command::new("/nowhere/envoy");
        let error = Process::start("envoy", command, dir.path(), "run ./tools/test").unwrap_err();
        assert!(error.to_string().ends_with("run ./tools/test"), "{error}");
    }
}
