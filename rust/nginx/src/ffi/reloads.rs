//! Follows the master's reloads. nginx does not report a failed one to modules, but it drops the
//! new configuration without having activated it.

use std::cell::{Cell, RefCell};
use std::sync::{Arc, Weak};

use super::conf::{Ready, SharedZone};
use crate::shared::Shared;

thread_local! {
    static ACTIVE: RefCell<Weak<Shared>> = const { RefCell::new(Weak::new()) };
    static LOADING: Cell<bool> = const { Cell::new(false) };
    /// The zones that the configuration which is being loaded replaces.
    static REPLACED: RefCell<Vec<Weak<SharedZone>>> = const { RefCell::new(Vec::new()) };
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
        for zone in REPLACED.take().iter().filter_map(Weak::upgrade) {
            zone.set_copied(false);
        }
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

/// The zones of `old` that `new` does not go on with.
pub(super) fn replaced_zones<'c>(old: &'c Ready, new: Option<&Ready>) -> Vec<&'c Arc<SharedZone>> {
    let mut replaced = Vec::new();
    for (plan, zone) in old.catalog.zones.iter().zip(&old.zones) {
        let mut plans = new.iter().flat_map(|new| &new.catalog.zones);
        if !plans.any(|new| new.memory_name == plan.memory_name && new.bytes == plan.bytes) {
            replaced.extend(zone.get());
        }
    }
    replaced
}

/// Has workers relay their late charges, since the copy of a zone might miss them. spec: slt-14
pub(super) fn begin_copy(old: &Ready, new: &Ready) {
    for zone in replaced_zones(old, Some(new)) {
        zone.set_copied(true);
        REPLACED.with_borrow_mut(|all| all.push(Arc::downgrade(zone)));
    }
}

/// A configuration has become the active one.
pub(super) fn activated(shared: Option<&Arc<Shared>>) {
    LOADING.set(false);
    REPLACED.take();
    let previous = ACTIVE.replace(shared.map(Arc::downgrade).unwrap_or_default());
    if let (Some(_), Some(shared)) = (previous.upgrade(), shared) {
        shared.record_reload(false);
    }
}
