//! The hooks of the master and the workers. A worker's gossip thread starts and ends with it.
//!
//! With `master_process off`, one process has both roles and outlives a reload, so [`init_module`]
//! also restarts its threads.

use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::ptr;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ngx::core::{CoreModuleMainConf as _, NgxCoreModule};
use ngx::ffi::ngx_int_t;

use super::conf::Ready;
use super::cycle::{Cycle, Process};
use super::{
    caught, code, events, log, lookups, mapping, migration, pauses, planted, reloads, unsettled,
    upkeep,
};
use crate::config::settings::Settings;
use crate::leader::drain::Drain;
use crate::leader::gossip::{Duty, Leader, Part, Say, Stop};
use crate::limits::{RELAY_BYTES, RELAY_PATIENCE_MS};
use crate::lock;
use crate::reload::presence::{self, Role};
use crate::reload::{pause, relay};

/// How often a leader that has finished its requests checks whether the other workers have exited.
const LINGER: Duration = Duration::from_millis(10);

/// The gossip thread of this process.
struct Running {
    /// Tells the thread to end.
    stop: Arc<Stop>,
    /// Says whether this worker must stay on as the leader while it exits.
    drain: Arc<Drain>,
    thread: JoinHandle<()>,
}

static RUNNING: Mutex<Option<Running>> = Mutex::new(None);

/// A new configuration is active in this process. The one before is dropped, and its memory
/// unmapped, only after this.
pub(super) extern "C" fn init_module(cycle: Cycle<'_>) -> ngx_int_t {
    caught(code::OK, || {
        log::use_log(cycle);
        let old = cycle.previous().and_then(Cycle::ready);
        let ready = cycle.ready();
        if let (Some(ready), Some(core)) = (ready, NgxCoreModule::main_conf(cycle.get())) {
            // The old master's pid file exists only during a binary upgrade, which is how `duty`
            // detects one.
            let path = String::from_utf8_lossy(core.oldpid.as_bytes());
            // nginx counts the terminating zero of this name.
            let path = path.trim_end_matches('\0').into();
            ready.settings.old_pid_file.get_or_init(|| path);
        }
        if let Some(ready) = ready {
            // This comes first, since the token would get a directory that workers cannot enter.
            super::state_file::prepare(cycle, ready);
            ready.generated_token.load();
        }
        lookups::prepare(old, ready);
        reloads::activated(ready.and_then(|ready| ready.shared.get()));
        migration::migrate(old, ready);
        // Requests that are queued in old workers must learn their new limits.
        upkeep::publish_limits(old, ready);
        // A rule that has just gained a runtime flag gets the setting which the flag already has.
        for (plan, zone) in ready.into_iter().flat_map(Ready::planned_zones) {
            crate::memory::commands::adopt_flags(zone, &plan.control_ids);
        }
        open_channels(ready);
        events::activated(old, ready);
        // A single process has no worker that ends with the old configuration, whose memory is
        // about to be unmapped: its thread must not outlive it.
        if let Some(ready) = ready
            && lookups::is_following()
        {
            without_signals(|| lookups::follow(ready));
        }
        let was_running = stop(|_| {});
        if was_running && let Some(ready) = ready {
            start(ready);
        }
        code::OK
    })
}

/// Opens the files and memory through which workers reach each other. They inherit those.
///
/// The handoff passes the peers' counts from one leader to the next, and `presence` has the files
/// of the roles. The bell lets a request wake a sleeping gossip thread. A failure only costs that
/// feature, so it is logged, and nginx goes on.
fn open_channels(ready: Option<&Ready>) {
    if let Some(ready) = ready
        && let Err(error) = crate::leader::state::prepare_handoff(&ready.settings)
    {
        let text = format!("reloads will drop peers' counts: {error}");
        log::say(log::ERROR, &text, "handoff_unavailable");
    }
    let opened = presence::open().and_then(|()| pause::open());
    if let Err(error) = opened.and_then(|()| relay::open(enlarge_pipe)) {
        let text = format!("workers that drain may lose the costs of their requests: {error}");
        log::say(log::ERROR, &text, "drain_unavailable");
    }
    if ready.is_some_and(|ready| ready.settings.needs_driver())
        && let Err(error) = mapping::open_bell()
    {
        let text = format!("requests cannot wake the gossip thread, so it polls: {error}");
        log::say(log::WARN, &text, "wake_unavailable");
    }
}

/// A worker starts.
pub(super) extern "C" fn init_process(cycle: Cycle<'_>) -> ngx_int_t {
    caught(code::OK, || {
        log::use_log(cycle);
        // nginx also calls this in the cache manager and loader. They serve no requests, and their
        // worker number of 0 would clash with the first worker's.
        if Process::now().is_worker {
            // This lets slow work, such as an admin page, return freed heap to the system.
            gabion_support::heap::allow_trimming();
            Role::Running.take();
            Role::Serving.take();
            if let Some(ready) = cycle.ready() {
                // A worker that crashed may have had the same process id. Its concurrency slots
                // would then never be released, since their owner seems alive.
                upkeep::release_own(ready);
                upkeep::start(cycle, ready);
                events::start(ready);
                start(ready);
                without_signals(|| lookups::follow(ready));
                // Old workers wait for this worker's lists before their queues follow the new
                // limits.
                upkeep::catch_up_lists(ready);
                pauses::follow(cycle);
            }
        }
        code::OK
    })
}

/// A worker exits. A leader without a successor first waits for the other workers, so that their
/// last hits are still replicated. See [`Drain`].
pub(super) extern "C" fn exit_process(cycle: Cycle<'_>) {
    caught((), || {
        let ready = if Process::now().is_worker {
            cycle.ready()
        } else {
            None
        };
        if let Some(ready) = ready {
            // A fast stop ends no request, so the open ones are charged and their slots freed here.
            unsettled::charge_all();
            upkeep::count_exclusions(ready);
            upkeep::release_own(ready);
        }
        relay::send_backlog();
        pause::leave();
        Role::Serving.give_up();
        // The next workers get the keys that requests have sought in lists whose source has failed.
        lookups::hand_over();
        collect_charges(ready);
        stop(|drain| {
            while must_linger(drain) {
                std::thread::sleep(LINGER);
                collect_charges(ready);
            }
            collect_charges(ready);
            drain.finish();
        });
        finish_relaying();
        events::finish();
    });
}

fn must_linger(drain: &Drain) -> bool {
    if Process::now().is_terminating {
        drain.awaits_last_charges()
    } else {
        drain.is_needed()
    }
}

/// Waits until newer workers have made room for this worker's backlog, and logs what is lost.
fn finish_relaying() {
    let patience = Duration::from_millis(RELAY_PATIENCE_MS);
    let has_reader = || Role::Running.has_other() == Some(true);
    let mut unsent = relay::unsent();
    let mut progressed_at = Instant::now();
    while !relay::send_backlog() && has_reader() && progressed_at.elapsed() < patience {
        if relay::unsent() < unsent {
            unsent = relay::unsent();
            progressed_at = Instant::now();
        }
        std::thread::sleep(LINGER);
    }
    let unsent = relay::unsent();
    if unsent > 0 {
        let text = format!(
            "the reload lost {unsent} charges of this worker, since no newer worker took them in \
             time"
        );
        log::say(log::ERROR, &text, "reload_lost_counts");
    }
}

fn collect_charges(ready: Option<&Ready>) {
    if let Some(ready) = ready {
        upkeep::collect(ready);
    }
}

/// Enlarges the relay's pipe. A system that refuses leaves the pipe at its default size.
fn enlarge_pipe(pipe: BorrowedFd<'_>) {
    // SAFETY: the descriptor is open, and this command takes an integer.
    unsafe { libc::fcntl(pipe.as_raw_fd(), libc::F_SETPIPE_SZ, RELAY_BYTES) };
}

/// Starts the thread that competes for the lease and runs gossip, if the configuration needs one.
fn start(ready: &Ready) {
    upkeep::prepare_collection(ready);
    // Each part is a zone, with the descriptions of its rules that replication needs.
    let parts = Vec::from_iter(ready.planned_zones().map(|(plan, zone)| Part {
        zone: Arc::clone(zone),
        names: ready.retention.names(plan, &ready.catalog),
        subs: plan.pump.clone(),
        limiters: plan.limiters.clone(),
        control_ids: plan.control_ids.clone(),
    }));
    log::listen_to_library();
    if !ready.settings.needs_driver() || parts.is_empty() {
        return;
    }
    let has_state_file = ready.settings.state_file().is_some();
    let state = has_state_file.then(|| crate::leader::state::status(&parts[0].zone));
    let drain = Arc::new(Drain::new(ready.mapped_zones().cloned().collect()));
    let draining = Arc::clone(&drain);
    let random = gabion_driver::random_node_id();
    let leader = Leader {
        parts,
        pid: std::process::id(),
        // The lease id must not be 0, which means that the lease is free.
        me: u32::try_from(random & u64::from(u32::MAX))
            .unwrap_or(1)
            .max(1),
    };
    let site = ready.site();
    let stop = Arc::new(Stop::default());
    let stopping = Arc::clone(&stop);
    let thread = without_signals(|| {
        std::thread::Builder::new()
            .name("gabion-lease".to_owned())
            .spawn(move || {
                leader.run(
                    &site.settings,
                    &stopping,
                    &|| duty(&draining, &site.settings),
                    &log_event,
                    &mut site.executor(),
                );
            })
    });
    match thread {
        Ok(thread) => {
            *lock(&RUNNING) = Some(Running {
                stop,
                drain,
                thread,
            });
            // The worker serves nothing until the state file is loaded. Connections wait in the
            // listen queue meanwhile.
            if let Some(state) = state {
                state.wait_until_loaded();
            }
        }
        Err(error) => log::say(
            log::ERROR,
            &format!(
                "the gossip thread could not start, so this worker cannot run gossip: {error}"
            ),
            "gossip_thread_failed",
        ),
    }
}

/// Logs a message of the gossip thread, which must not use nginx's logging directly.
fn log_event(what: &Say<'_>, event: &str) {
    match what {
        Say::Notice(text) => log::say_from_thread(log::NOTICE, text, event),
        Say::Failure(text) => log::say_from_thread(log::ERROR, text, event),
    }
}

/// What the gossip thread, which calls this, should do now. A worker that drains resigns only if it
/// has a successor. In a binary upgrade it has none, but must free the port for the new master.
///
/// `Resign` leaves gossip to others, `Drain` keeps it but moves to a temporary port, and `Serve`
/// competes for the lease as usual.
fn duty(drain: &Drain, settings: &Settings) -> Duty {
    planted("gossip");
    let process = Process::now();
    let resigns = if process.is_terminating {
        !drain.has_last_charges_ahead()
    } else {
        process.is_leaving && drain.has_successor()
    };
    if resigns {
        Duty::Resign
    } else if process.is_leaving && settings.gossip_bind().is_some() && settings.is_upgrading() {
        Duty::Drain
    } else {
        Duty::Serve
    }
}

/// Runs `linger`, then ends the thread and waits for it. Returns whether there was one.
fn stop(linger: impl FnOnce(&Drain)) -> bool {
    super::background::finish();
    let Some(running) = lock(&RUNNING).take() else {
        return false;
    };
    linger(&running.drain);
    running.stop.ask();
    let _ = running.thread.join(); // a panic ended it: there is nothing more to end
    true
}

/// Runs `body` with all signals blocked, so that threads it starts never run nginx's handlers.
pub(super) fn without_signals<T>(body: impl FnOnce() -> T) -> T {
    // SAFETY: both sets are of this frame; the mask is the calling thread's and is put back.
    unsafe {
        let mut all: libc::sigset_t = std::mem::zeroed();
        let mut before: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&mut all);
        libc::pthread_sigmask(libc::SIG_SETMASK, &all, &mut before);
        let result = body();
        libc::pthread_sigmask(libc::SIG_SETMASK, &before, ptr::null_mut());
        result
    }
}
