//! Takes back the slots of calls that were cancelled after they had been answered.
//!
//! Envoy cancels a call when it times out or its client leaves. If the response was already on its
//! way, Envoy never learns the lease's id, and the slot would stay in use until its expiry. Nothing
//! confirms that a response has arrived, so each connection remembers its latest `REVOCABLE_SLOTS`.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use gabion::in_flight::LeaseId;

use crate::limits::REVOCABLE_SLOTS;
use crate::service::Service;

/// The ids of the latest slots that one connection was sent, newest first, each with its HTTP/2
/// stream.
pub(super) struct SentLeases {
    service: Service,
    slots: Mutex<VecDeque<(u32, LeaseId)>>,
}

impl SentLeases {
    pub(super) fn new(service: Service) -> Self {
        let slots = Mutex::default();
        Self { service, slots }
    }

    fn slots(&self) -> MutexGuard<'_, VecDeque<(u32, LeaseId)>> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(&self, stream: u32, id: LeaseId) {
        let mut slots = self.slots();
        slots.truncate(REVOCABLE_SLOTS - 1);
        slots.push_front((stream, id));
    }

    /// Takes back the slot that was sent on a stream which the client has reset, if there was one.
    #[cold]
    pub(super) fn cancel(&self, stream: u32) {
        let found = self
            .slots()
            .iter()
            .copied()
            .find(|(sent, _)| *sent == stream);
        if let Some((_, id)) = found {
            self.service.revoke(id);
        }
    }
}
