//! Reloads a running member's configuration, on request or when its files change.
//!
//! Reloads run one at a time on their own thread, so requests never wait for file I/O. A new
//! configuration applies completely or not at all. Invalid content is reported once, unless a
//! reload is requested explicitly.
//!
//! The thread waits for a request from SIGHUP, the admin API or the xDS client, and polls the files
//! whenever that wait times out. It reads the configuration through an `Origin`, has the `Member`
//! (this process's limiter) switch to it, and logs what changed.

use std::path::PathBuf;
use std::sync::{Arc, Weak, mpsc};
use std::time::Instant;

use gabion::runtime::Applied;
use gabion_observe::events::Event;
use gabion_support::heap;
use gabion_support::watch::Watch;

use crate::application::Application;
use crate::config::Config;
use crate::limits::{CHANGES_LOGGED, WATCH_EVERY, WATCH_TIME_PART};
use crate::logging::RELOAD_TARGET;
use crate::member::Member;
use crate::reference::Process;
use crate::reload_queue::ReloadRequest;
pub(crate) use crate::reload_queue::{Outcome, Reloads};
use crate::systemd;

/// Reads the configuration from the same sources as at start-up. An error lists every problem.
pub(crate) type Load = Box<dyn Fn() -> Result<Config, String> + Send>;

/// Where a configuration comes from.
pub struct Origin {
    load: Load,
    /// Polls the configuration's files for changes.
    watch: Watch,
    /// Set if the process is configured by the environment variables of envoyproxy/ratelimit, which
    /// gabiond can replace.
    pub(crate) process: Option<&'static Process>,
    /// Set if the process serves the workers of one application, and ends with them.
    pub(crate) application: Option<Application>,
}

impl Origin {
    /// Create it before the first read of the configuration, so that no change is missed. `watched`
    /// holds the paths known so far; each load replaces them with those of the configuration.
    pub fn new(watched: Vec<PathBuf>, load: Load) -> Self {
        Self {
            process: None,
            application: None,
            load,
            watch: Watch::new(watched),
        }
    }

    /// Reads the configuration.
    ///
    /// # Errors
    /// Every problem in the configuration.
    pub fn load(&mut self) -> Result<Config, String> {
        let mut config = (self.load)()?;
        config.check_counter_secret()?;
        let xds = self.process.and_then(|p| p.options.xds.as_ref());
        if xds.is_some_and(|xds| xds.files.load().is_none()) {
            // No rules have come from the xDS server yet. Without counters for the limits that
            // requests bring, there are no counters at all. That delays reading the state file and
            // copying the peers' counts, which would both skip the counts of unknown rules.
            config.storage.override_cardinality = Some(0);
        }
        self.watch.set_paths(&config.watched);
        Ok(config)
    }
}

/// Starts the reload thread, which exits when `member` is dropped.
///
/// # Errors
/// The thread cannot be spawned.
pub(crate) fn start(member: &Arc<Member>, origin: Origin) -> std::io::Result<Reloads> {
    let (sender, requests) = mpsc::channel();
    let reloader = Reloader {
        member: Arc::downgrade(member),
        origin,
    };
    std::thread::Builder::new()
        .name("gabiond-reload".to_owned())
        .spawn(move || reloader.run(&requests))?;
    Ok(Reloads { sender })
}

struct Reloader {
    member: Weak<Member>,
    origin: Origin,
}

impl Reloader {
    fn run(mut self, requests: &mpsc::Receiver<ReloadRequest>) {
        let mut pause = WATCH_EVERY;
        loop {
            match requests.recv_timeout(pause) {
                Ok(ReloadRequest { why, answer }) => {
                    let outcome = self.reload(why, true);
                    if let (Some(answer), Some(outcome)) = (answer, outcome) {
                        let _ = answer.send(outcome); // the caller may have stopped waiting
                    }
                }
                Err(mpsc::RecvTimeoutError::Timeout) => {
                    let before = cpu_time();
                    let is_due = self.origin.watch.is_due();
                    let spent = cpu_time().saturating_sub(before);
                    // Polling many files takes time, so the pause grows with it. A poll that took
                    // 100 ms is followed by 2 s, which keeps polling to about a twentieth of a
                    // core.
                    pause = self.origin.watch.pause().max(spent * WATCH_TIME_PART);
                    if is_due {
                        self.reload("a watched file changed", false);
                    }
                }
                Err(mpsc::RecvTimeoutError::Disconnected) => return,
            }
            let Some(member) = self.member.upgrade() else {
                return;
            };
            // Let the console's chart read the counters. Without gossip, no other thread wakes to
            // do so.
            member.runtime().events().history().timeline.tick();
        }
    }

    /// Loads and applies the configuration. `None` if the member is gone, or if the files have the
    /// same content as at the last attempt and the reload is not `forced`.
    fn reload(&mut self, why: &'static str, forced: bool) -> Option<Outcome> {
        let has_changed = self.origin.watch.mark_loaded();
        if !forced && !has_changed {
            return None;
        }
        let member = self.member.upgrade()?;
        // systemd takes the end of a reload for readiness, so it is told nothing before the real
        // start.
        let notify = systemd::has_started();
        if notify {
            systemd::reloading();
        }
        let since = Instant::now();
        // Parsing leaves much free memory in the heap, which this returns to the system.
        let applied = heap::trim_after(|| self.load_and_apply(&member, since));
        if notify {
            systemd::ready();
        }
        Some(match applied {
            Ok(applied) => {
                let summary = log_applied(&member, why, &applied);
                member.runtime().record_reload(None);
                Ok(summary)
            }
            Err(errors) => {
                let errors = errors.replace('\n', "; ");
                let message = format!(
                    "{why}: the new configuration was refused; the active one stays: {errors}"
                );
                member
                    .runtime()
                    .events()
                    .emit(Event::reload_refused(&message));
                member.runtime().record_reload(Some(errors.clone()));
                Err(errors)
            }
        })
    }

    /// The result's duration includes the time spent reading, from `since`.
    fn load_and_apply(&mut self, member: &Member, since: Instant) -> Result<Applied, String> {
        let config = self.origin.load()?;
        let read_in = since.elapsed();
        let mut applied = member.apply(config).map_err(|error| error.to_string())?;
        applied.took += read_in;
        Ok(applied)
    }
}

/// The processor time of this thread. Unlike elapsed time, it does not grow while the thread is not
/// running.
fn cpu_time() -> std::time::Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.try_into().unwrap_or_default()
}

/// Logs the changes of a reload, and returns the summary line.
///
/// The log throttles repeated lines, except those with `RELOAD_TARGET`. This function therefore
/// caps the number of changes itself.
fn log_applied(member: &Member, why: &str, applied: &Applied) -> String {
    let summary = format!("{why}: {applied}");
    let event = Event::reloaded(&summary, member.limiter().policy().rules());
    member.runtime().events().emit(event);
    for change in applied.changes.iter().take(CHANGES_LOGGED) {
        tracing::info!(target: RELOAD_TARGET, event = "rule_changed", "reload: {change}");
    }
    let more = applied.changes.len().saturating_sub(CHANGES_LOGGED);
    if more > 0 {
        tracing::info!(
            event = "rule_changes_omitted",
            "reload: {more} more rules changed"
        );
    }
    for notice in &applied.notices {
        match notice.strip_prefix(crate::config::WARNING) {
            Some(warning) => tracing::warn!(event = "config_warning", "reload: {warning}"),
            None => {
                tracing::info!(target: RELOAD_TARGET, event = "config_notice", "reload: {notice}");
            }
        }
    }
    if !applied.restart.is_empty() {
        tracing::warn!(
            event = "restart_required",
            "reload: a change to these settings takes effect at the next start only: {}",
            applied.restart.join(", ")
        );
    }
    summary
}
