//! Follows the master's reloads. nginx does not report a failed one to modules, but it drops the
//! new configuration without having activated it.
//!
//! So each new configuration owns an `Attempt`. If that is dropped before `activated` has run, the
//! reload was refused.

use std::cell::{Cell, RefCell};
use std::sync::{Arc, Weak};

use crate::memory::shared::Shared;

thread_local! {
    /// The shared memory of the active configuration, in which a refused reload is counted.
    static ACTIVE: RefCell<Weak<Shared>> = const { RefCell::new(Weak::new()) };
    /// Whether a configuration has been created, but not activated yet.
    static LOADING: Cell<bool> = const { Cell::new(false) };
}

/// Lives as long as one configuration. Dropping it before [`activated`] records a refused reload.
pub(super) struct Attempt(());

impl Default for Attempt {
    fn default() -> Self {
        LOADING.set(true);
        Self(())
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if !LOADING.take() {
            return;
        }
        super::events::refused();
        if let Some(shared) = ACTIVE.with_borrow(Weak::upgrade) {
            shared.record_reload(true);
        }
    }
}

/// A configuration has become the active one.
pub(super) fn activated(shared: Option<&Arc<Shared>>) {
    LOADING.set(false);
    let previous = ACTIVE.replace(shared.map(Arc::downgrade).unwrap_or_default());
    // Without an earlier configuration's memory, this is the start, or the first configuration with
    // metrics, so there is no reload to count.
    if previous.upgrade().is_some()
        && let Some(shared) = shared
    {
        shared.record_reload(false);
    }
}
