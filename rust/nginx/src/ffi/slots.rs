//! Releases slots when their requests end, and those of workers that have crashed. spec: slt-10

use std::ffi::c_void;
use std::io;

use gabion::table::in_flight::{Slot, Slots as _};
use ngx::ffi::{ngx_add_timer, ngx_cycle, ngx_event_t};

use super::ask::Asked;
use super::conf::Ready;
use super::subject::Subject;
use super::{caught, log, shm};
use crate::evaluate::Scratch;
use crate::limits::SLOT_REAP_MS;
use crate::slots::SlotZone;

// SAFETY: all zeros is the initial state of an event.
static mut TIMER: ngx_event_t = unsafe { std::mem::zeroed() };

unsafe extern "C" fn release(held: *mut c_void) {
    // SAFETY: nginx passes what `hold_slots` stored. A configuration outlives its requests.
    let (zone, slot) = unsafe { *held.cast::<(&SlotZone, Slot)>() };
    caught((), || zone.release(slot));
}

impl<'r, R: Subject<'r>> Asked<'r, R> {
    /// Keeps the slots that a decision has taken until the request's pool is destroyed.
    #[inline]
    pub(super) fn hold_slots(&self, scratch: &mut Scratch) {
        while let Some((zone, slot)) = self.ready.slots.get().zip(scratch.batch.slots.pop()) {
            if self.r.pool().add_cleanup(release, (zone, slot)).is_none() {
                zone.release(slot);
                self.report_internal_error();
            }
        }
    }
}

/// Releases what is recorded under this process id, at the start or the end of a worker.
pub(super) fn release_own(ready: &Ready) {
    ready
        .slots
        .get()
        .inspect(|zone| _ = zone.reap(|pid| pid == std::process::id()));
}

/// Starts looking for workers that have ended, unless this process does already.
pub(super) fn watch(ready: &Ready) {
    let timer = &raw mut TIMER;
    // SAFETY: the event is static, and this is nginx's thread.
    unsafe {
        (*timer).handler = Some(on_timer);
        (*timer).log = (*ngx_cycle).log;
        (*timer).data = timer.cast(); // debug builds of nginx read a descriptor through it
        (*timer).set_cancelable(1);
        if ready.slots.get().is_some() && (*timer).timer_set() == 0 {
            ngx_add_timer(timer, SLOT_REAP_MS as _);
        }
    }
}

fn has_ended(pid: u32) -> bool {
    // SAFETY: signal 0 only tests whether the process exists.
    let is_signalled = pid
        .try_into()
        .is_ok_and(|pid| unsafe { libc::kill(pid, 0) } == 0);
    !is_signalled && io::Error::last_os_error().raw_os_error() == Some(libc::ESRCH)
}

extern "C" fn on_timer(_: *mut ngx_event_t) {
    // SAFETY: the cycle in force is valid.
    let ready = unsafe { shm::ready_in(ngx_cycle) };
    if let Some((ready, zone)) = ready.and_then(|ready| Some((ready, ready.slots.get()?))) {
        watch(ready);
        caught((), || {
            zone.shrink();
            if let slots @ 1.. = zone.reap(has_ended) {
                let text = format!("released {slots} slots of a worker that has crashed");
                log::say(log::WARN, &text, "slots_recovered");
            }
        });
    }
}
