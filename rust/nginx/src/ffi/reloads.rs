//! Follows the master's reloads. nginx does not report a failed one to modules, but it drops the
//! new configuration without having activated it.

use std::cell::{Cell, RefCell};
use std::sync::{Arc, Weak};

use crate::shared::Shared;

thread_local! {
    static ACTIVE: RefCell<Weak<Shared>> = const { RefCell::new(Weak::new()) };
    static LOADING: Cell<bool> = const { Cell::new(false) };
}

/// Lives as long as one configuration.
pub(super) struct Attempt(());

impl Default for Attempt {
    fn default() -> Self {
        LOADING.set(true);
        Self(())
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let has_failed = LOADING.take();
        if has_failed {
            super::events::refused();
        }
        match ACTIVE.with_borrow(Weak::upgrade) {
            Some(shared) if has_failed => shared.record_reload(true),
            _ => {}
        }
    }
}

/// A configuration has become the active one.
pub(super) fn activated(shared: Option<&Arc<Shared>>) {
    LOADING.set(false);
    let previous = ACTIVE.replace(shared.map(Arc::downgrade).unwrap_or_default());
    if let (Some(_), Some(shared)) = (previous.upgrade(), shared) {
        shared.record_reload(false);
    }
}
