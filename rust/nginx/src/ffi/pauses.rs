//! Has a worker's event loop follow the master's [pauses](crate::reload::pause).

use std::os::fd::AsRawFd as _;

use super::cycle::Cycle;
use super::event::{Connection, Direction, Event};
use super::{caught, log, upkeep};
use crate::reload::pause;

/// Starts to watch for pauses. A worker calls it just before it takes requests.
pub(super) fn follow(cycle: Cycle<'_>) {
    let Some(signal) = pause::signal() else {
        return;
    };
    let connection = Connection::leak();
    connection.set_descriptor(signal.as_raw_fd());
    let log = cycle.error_log().as_ptr();
    connection.edit(|raw| raw.log = log);
    connection.read().bind(on_pause, connection.as_ptr(), log);
    if connection.read().watch(Direction::Read).is_some() {
        pause::join();
    } else {
        let text =
            "this worker cannot watch for reloads, so one that replaces a zone can lose hits";
        log::say(log::ERROR, text, "drain_unavailable");
    }
}

extern "C" fn on_pause(_: Event<'_>) {
    caught((), || {
        pause::join();
        // The worker may now have hits to relay, for which it needs its timer.
        if let Some(cycle) = Cycle::active()
            && let Some(ready) = cycle.ready()
        {
            upkeep::start(cycle, ready);
        }
    });
}
