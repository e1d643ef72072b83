//! Holds this instance's events and their history. The master opens them once in shared memory (see
//! `ffi::events`), so all workers add to one history.

use std::sync::{Arc, OnceLock};

use gabion_driver::DriverHandle;
use gabion_observe::events::Events;

pub(crate) static EVENTS: OnceLock<Arc<Events>> = OnceLock::new();

/// `None` before the first configuration is active, or if there was no memory.
pub(crate) fn get() -> Option<&'static Events> {
    Some(EVENTS.get()?)
}

/// Has the driver record each reset of a key in the shared events, where every worker sees it.
pub(crate) fn follow_resets(driver: &DriverHandle) {
    if let Some(events) = get() {
        driver.set_reset_listener(events.reset_listener());
    }
}
