//! Another configuration for a running member.
//!
//! I own when a configuration is read again, and what is said about it. I promise that a new one is
//! in force whole or not at all, that the same bad content is reported once, that every change is
//! logged rule by rule, and that requests never wait for a file. All of it happens on one thread of
//! its own, one reload after the other.

mod watch;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::PathBuf;
use std::sync::{mpsc, Arc, Weak};
use std::time::Instant;

pub use gabion::runtime::{changes, Change, What};
pub use gabion::runtime::{Applied, Counts};

pub use crate::reload_queue::{Outcome, Reloads};

use crate::config::{read_bounded, Config, FullConfig, StateSettings};
use crate::limits::{CHANGES_LOGGED, CONFIG_BYTES, WATCH_EVERY, WATCH_TIME_PART};
use crate::member::Member;
use crate::reference::Process;
use crate::reload_queue::Ask;
use crate::systemd;
use watch::Watch;

/// Reads the configuration again, as it was read at the start.
///
/// Errors say all faults.
pub type Load = Box<dyn Fn() -> Result<Config, String> + Send>;

type LoadFull = Box<dyn Fn() -> Result<FullConfig, String> + Send>;

/// Where a configuration comes from.
pub struct Origin {
    load: LoadFull,
    watch: Watch,
    /// Of the configuration that was loaded last.
    state: StateSettings,
    /// Set if the process runs on the reference service's environment.
    pub(crate) process: Option<&'static Process>,
}

impl Origin {
    /// To be made before the configuration is read for the first time, so that no change is missed.
    /// `watched`: files and directories whose change means another configuration, as far as they
    /// are known yet; those that a configuration names itself come with it.
    pub fn new(watched: Vec<PathBuf>, load: Load) -> Self {
        Self::full(watched, Box::new(move || load().map(FullConfig::from)))
    }

    /// Adds the state file to the configuration that was loaded last.
    pub(crate) fn complete(&self, config: Config) -> FullConfig {
        let state = self.state.clone();
        FullConfig { config, state }
    }

    pub(crate) fn full(watched: Vec<PathBuf>, load: LoadFull) -> Self {
        Self {
            state: StateSettings::default(),
            process: None,
            load,
            watch: Watch::new(watched),
        }
    }

    /// Reads the configuration.
    ///
    /// # Errors
    /// All its faults.
    pub fn load(&mut self) -> Result<Config, String> {
        let FullConfig { mut config, state } = (self.load)()?;
        let xds = self.process.and_then(|p| p.options.xds.as_ref());
        if xds.is_some_and(|xds| xds.files.load().is_none()) {
            // No counters until the first update: the state file and catch-up start with them,
            // and would skip the counts of rules that are not known yet.
            config.storage.override_cardinality = Some(0);
        }
        self.state = state;
        self.watch.set_paths(&config.watched);
        Ok(config)
    }
}

/// Starts the thread that reloads `member`, which ends with it.
///
/// # Errors
/// What the system says when it gives no thread.
pub fn start(member: &Arc<Member>, origin: Origin) -> std::io::Result<Reloads> {
    let (asks, asked) = mpsc::channel();
    let reloader = Reloader {
        member: Arc::downgrade(member),
        origin,
        tried: None,
    };
    std::thread::Builder::new()
        .name("gabiond-reload".to_owned())
        .spawn(move || reloader.run(&asked))?;
    Ok(Reloads { asks })
}

struct Reloader {
    member: Weak<Member>,
    origin: Origin,
    /// Names the content that was tried last.
    tried: Option<u64>,
}

impl Reloader {
    fn run(mut self, asked: &mpsc::Receiver<Ask>) {
        let mut pause = WATCH_EVERY;
        loop {
            match asked.recv_timeout(pause) {
                Ok(Ask { why, answer }) => {
                    let outcome = self.reload(why, true);
                    if let (Some(answer), Some(outcome)) = (answer, outcome) {
                        let _ = answer.send(outcome); // nobody waits any more
                    }
                }
                Err(mpsc::RecvTimeoutError::Timeout) => {
                    let before = cpu_time();
                    let is_due = self.origin.watch.is_due();
                    pause = WATCH_EVERY.max(cpu_time().saturating_sub(before) * WATCH_TIME_PART);
                    if is_due {
                        self.reload("its files changed", false);
                    }
                }
                Err(mpsc::RecvTimeoutError::Disconnected) => return,
            }
            if self.member.strong_count() == 0 {
                return;
            }
        }
    }

    /// Tries the configuration as it is now; `None` when there was nothing to do.
    fn reload(&mut self, why: &'static str, asked: bool) -> Option<Outcome> {
        self.origin.watch.take();
        let content = self.content();
        if !asked && self.tried == Some(content) {
            return None; // touched, or replaced by its equal
        }
        self.tried = Some(content);
        let member = self.member.upgrade()?;
        let notify = systemd::has_started();
        if notify {
            systemd::reloading();
        }
        let since = Instant::now();
        let applied = self.origin.load().and_then(|config| {
            let read = since.elapsed();
            let applied = member.apply_full(self.origin.complete(config));
            let mut applied = applied.map_err(|error| error.to_string())?;
            applied.took += read;
            Ok(applied)
        });
        if notify {
            systemd::ready();
        }
        Some(match applied {
            Ok(applied) => {
                let said = say(why, &applied);
                member.runtime.record_reload(None);
                Ok(said)
            }
            Err(faults) => {
                let faults = faults.replace('\n', "; ");
                tracing::error!(
                    "{why}, and the new configuration was refused; the one in force stays: {faults}"
                );
                member.runtime.record_reload(Some(faults.clone()));
                Err(faults)
            }
        })
    }

    /// Names what the watched files hold.
    fn content(&self) -> u64 {
        let mut hash = DefaultHasher::new();
        for path in self.origin.watch.files() {
            path.hash(&mut hash);
            // Of what cannot be read, or is a directory, the reason.
            let bytes = read_bounded(path, CONFIG_BYTES);
            bytes.map_err(|why| why.to_string()).hash(&mut hash);
        }
        hash.finish()
    }
}

/// The processor time of this thread. Unlike elapsed time, it does not grow during a pause.
fn cpu_time() -> std::time::Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.try_into().unwrap_or_default()
}

/// Logs what a reload did; gives its first line.
fn say(why: &str, applied: &Applied) -> String {
    let first = format!("{why}: {applied}");
    tracing::info!(target: crate::logging::UNTHINNED, "{first}");
    for change in applied.changes.iter().take(CHANGES_LOGGED) {
        tracing::info!(target: crate::logging::UNTHINNED, "reload: {change}");
    }
    let more = applied.changes.len().saturating_sub(CHANGES_LOGGED);
    if more > 0 {
        tracing::info!("reload: {more} more rules changed");
    }
    for notice in &applied.notices {
        match notice.strip_prefix(crate::config::WARNING) {
            Some(warning) => tracing::warn!("reload: {warning}"),
            None => tracing::info!(target: crate::logging::UNTHINNED, "reload: {notice}"),
        }
    }
    if !applied.restart.is_empty() {
        tracing::warn!(
            "reload: what changed here takes effect at the next start only: {}",
            applied.restart.join(", ")
        );
    }
    first
}
