//! Sets up events (notifications about bans, thresholds and reloads) across nginx's processes.
//! spec: evt-9
//!
//! The master maps the memory for events and their history once, so that it survives reloads. Each
//! worker logs its own events and posts them to the configured receiver from a thread. The master
//! can have no thread, so it logs the events of reloads and sends them over a socket to a worker,
//! which posts them.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::Duration;

use gabion::runtime::{changes, reload_losses};
use gabion_driver::monotonic_now;
use gabion_observe::billing::{Sweeper, is_billed};
use gabion_observe::events::{Event, Events, MEMORY_BYTES, Reader};
use gabion_observe::history::{HISTORY_BYTES, History};
use gabion_rule::RuleTable;

use super::conf::Ready;
use super::cycle::Process;
use super::process::without_signals;
use super::request::worker;
use super::{log, mapping, timeline, upkeep};
use crate::memory::events::{self, EVENTS};

/// The master kills a worker that takes much longer to obey `nginx -s stop`.
const FLUSH_WHEN_TERMINATING: Duration = Duration::from_millis(700);

/// The socket pair that takes the master's events to the workers of one configuration.
struct Relay {
    sender: UnixDatagram,
    receiver: UnixDatagram,
}

thread_local! {
    /// The number of the active configuration, or 0 if there is none. The monotonic time of its
    /// activation serves as that number.
    static CONFIGURATION: Cell<u64> = const { Cell::new(0) };
    static RELAY: RefCell<Option<Relay>> = const { RefCell::new(None) };
    /// Whether this process runs the threads for events, as a worker or a single process does.
    static IS_STARTED: Cell<bool> = const { Cell::new(false) };
}

/// Maps whatever memory these rules need that is not mapped yet, and replaces the [`Relay`].
///
/// The memory for names is mapped only once a rule is exported for billing, and the relay exists
/// only if the policy has a receiver.
fn open(rules: &RuleTable) -> io::Result<()> {
    RELAY.take();
    if EVENTS.get().is_none() {
        // The second block is used only by rules with `notify`.
        let [always, of_notify] = MEMORY_BYTES.map(mapping::words);
        let [header, of_rules, ledger, journal, networks, timeline] =
            HISTORY_BYTES.map(mapping::words);
        let history = History::new([header?, of_rules?, ledger?, journal?, networks?, timeline?]);
        let events = Events::of_processes([always?, of_notify?], history)?;
        EVENTS.get_or_init(|| events.into());
    }
    if let Some(events) = events::get()
        && is_billed(rules)
    {
        events.names().allocate(mapping::words)?;
    }
    if rules.receiver().is_some() {
        let (sender, receiver) = UnixDatagram::pair()?;
        sender.set_nonblocking(true)?;
        receiver.set_nonblocking(true)?;
        RELAY.set(Some(Relay { sender, receiver }));
    }
    Ok(())
}

/// Called when `ready` has become the active configuration. `None` means that it lacks the module.
pub(super) fn activated(old: Option<&Ready>, ready: Option<&Ready>) {
    let Some(ready) = ready else {
        CONFIGURATION.set(0);
        // In a single process, the zones (counter tables) are about to be unmapped, so remove the
        // three callbacks that read them.
        if let Some(events) = events::get() {
            events.look_again(None, 0);
            events.names().set_sweeper(None);
            events.history().timeline.read_from(0, None);
        }
        return;
    };
    let rules = &ready.catalog.table;
    if let Err(error) = open(rules) {
        let text = format!("events will be lost: {error}");
        log::say(log::ERROR, &text, "events_unavailable");
    }
    let is_reload = CONFIGURATION.replace(monotonic_now().as_nanos()) != 0;
    timeline::switch(CONFIGURATION.get(), old, ready);
    if is_reload {
        let count = rules.rules().len();
        let changes = old.map(|old| changes(&old.catalog.table, rules));
        let losses = reload_losses(&changes.unwrap_or_default());
        let message = format!("the configuration was reloaded: {count} rules active{losses}");
        announce(Event::reloaded(&message, rules));
        if let Some(events) = events::get() {
            // The new configuration may determine a client's address differently.
            events.history().forget_addresses();
        }
    }
    // A single process gets no new worker, so it starts the new configuration's threads here.
    if IS_STARTED.get() {
        start(ready);
    }
}

/// nginx has dropped a configuration without activating it.
pub(super) fn refused() {
    if CONFIGURATION.get() != 0 {
        let message = "the new configuration was refused; the active one stays";
        announce(Event::reload_refused(message));
    }
}

/// Logs an event of the master, and passes it to a worker for posting.
fn announce(event: Event) {
    let Some(events) = events::get() else {
        return;
    };
    let json = log::listening(|| events.log(event));
    RELAY.with_borrow(|relay| {
        if let Some(relay) = relay
            && let Err(error) = relay.sender.send(json.as_bytes())
        {
            let text = format!("the event of this reload is not posted: {error}");
            log::say(log::ERROR, &text, "events_unavailable");
        }
    });
}

/// Starts the threads that this worker's configuration needs.
pub(super) fn start(ready: &Ready) {
    let Some(events) = events::get() else {
        return;
    };
    IS_STARTED.set(true);
    log::listen_to_library();
    events.note_worker(worker(), CONFIGURATION.get());
    let relayed = RELAY.with_borrow(|relay| relay.as_ref()?.receiver.try_clone().ok());
    events.look_again(counter_reader(ready), ready.settings.tunables.heartbeat_ns);
    // A *sweep* checks customers' names against the counters, which a `sink` gives access to.
    let sweeper =
        upkeep::sink(ready).map(|sink| -> Sweeper { Box::new(move |sweep| sweep.over(&sink)) });
    events.names().set_sweeper(sweeper);
    if ready.is_reload && worker() == 0 {
        // A reload may have removed customers from a lookup that is written in the configuration.
        // The master has seen that change, but it reads no counters, so one worker sweeps.
        events.names().sweep_values(&ready.catalog.table);
    }
    without_signals(|| {
        events.configure(&ready.catalog.table);
        timeline::start(CONFIGURATION.get(), ready);
        if let Some(socket) = relayed {
            events.relay_from(socket);
        }
    });
}

/// Lets a key's counter be read again after its last request, when peers' hits may have taken it
/// over a threshold. `None` without gossip.
fn counter_reader(ready: &Ready) -> Option<Reader> {
    ready.settings.gossip_bind()?;
    let sink = upkeep::sink(ready)?;
    let zone = Arc::clone(ready.first_zone()?);
    Some(Box::new(move |look| {
        let now = zone.cluster_time(monotonic_now());
        look.at(&sink.catalog.table, &sink, now);
    }))
}

/// Posts the events that this worker has left, for a bounded time. After a graceful stop for a
/// reload, the new workers get the events that the receiver has not taken.
pub(super) fn finish() {
    let Some(events) = events::get() else {
        return;
    };
    if Process::now().is_terminating {
        events.flush(FLUSH_WHEN_TERMINATING);
    } else {
        events.retire(CONFIGURATION.get());
    }
    events.close();
}
