//! nginx's events: timers, posted events, and watching a socket.
//!
//! The calls are sound only if no event is freed while it is on one of nginx's lists. nginx takes
//! the events of a connection off those lists when it closes the connection. The module's own
//! events last as long as the process, or are [disarmed](Event::disarm) when they are dropped.

use std::os::fd::RawFd;

use ngx::ffi::{
    ngx_add_timer, ngx_connection_t, ngx_del_timer, ngx_delete_posted_event, ngx_event_t,
    ngx_handle_read_event, ngx_handle_write_event, ngx_log_t, ngx_post_event, ngx_posted_events,
};

use super::code;
use super::cycle::Cycle;
use super::handle::{Handle, Hook, Owned, raw};

/// nginx compares timers as signed numbers, which have 32 bits on some platforms.
const TIMER_MAX_MS: u64 = i32::MAX as u64;

pub(super) type Event<'e> = Handle<'e, ngx_event_t>;

/// Which of a connection's two events it is.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    Read,
    Write,
}

impl Event<'_> {
    /// Sets the handler of one of the module's own events. Debug builds of nginx read a descriptor
    /// through `data`, so it points to at least a few words.
    pub(super) fn bind<T>(
        self,
        handler: Hook<ngx_event_t, ()>,
        data: *const T,
        log: *mut ngx_log_t,
    ) {
        self.edit(|event| {
            event.handler = raw(handler);
            event.data = data.cast_mut().cast();
            event.log = log;
        });
    }

    pub(super) fn is_armed(self) -> bool {
        self.get().timer_set() != 0
    }

    /// Runs the handler after `ms`.
    pub(super) fn arm(self, ms: u64) {
        let ms = usize::try_from(ms.min(TIMER_MAX_MS)).unwrap_or(0);
        // SAFETY: see the module's comment.
        unsafe { ngx_add_timer(self.as_ptr(), ms) };
    }

    /// Runs the handler once nginx has handled the current events.
    pub(super) fn post(self) {
        // SAFETY: see the module's comment.
        unsafe { ngx_post_event(self.as_ptr(), &raw mut ngx_posted_events) };
    }

    /// Undoes [`Event::arm`] and [`Event::post`].
    pub(super) fn disarm(self) {
        // SAFETY: the event is on each list that it is taken off.
        unsafe {
            if self.is_armed() {
                ngx_del_timer(self.as_ptr());
            }
            if self.get().posted() != 0 {
                ngx_delete_posted_event(self.as_ptr());
            }
        }
    }

    /// Has nginx watch the socket of a connection's event, unless that is ready. `None` on failure.
    pub(super) fn watch(self, direction: Direction) -> Option<()> {
        // SAFETY: the event's data is its connection.
        let result = unsafe {
            match direction {
                Direction::Read => ngx_handle_read_event(self.as_ptr(), 0),
                Direction::Write => ngx_handle_write_event(self.as_ptr(), 0),
            }
        };
        (result == code::OK).then_some(())
    }
}

/// The structure through which nginx's event loop watches one of the module's own descriptors. It
/// is not one of nginx's `worker_connections`, and lasts as long as the process.
pub(super) type Connection = Handle<'static, ngx_connection_t>;

impl Connection {
    /// A connection with its two events, which have no handlers yet.
    pub(super) fn leak() -> Self {
        let read = Owned::<ngx_event_t>::leak();
        let write = Owned::<ngx_event_t>::leak();
        write.edit(|event| event.set_write(1));
        let connection = Owned::<ngx_connection_t>::leak();
        connection.edit(|raw| {
            raw.read = read.as_ptr();
            raw.write = write.as_ptr();
        });
        connection
    }

    pub(super) fn set_descriptor(self, fd: RawFd) {
        self.edit(|raw| raw.fd = fd);
        // With `use poll`, nginx finds a descriptor's connection in `files`.
        let at = fd.unsigned_abs() as usize;
        if let Some(cycle) = Cycle::active().filter(|cycle| at < cycle.get().files_n) {
            // SAFETY: with `use poll`, `files` has `files_n` entries, one for each descriptor.
            unsafe { cycle.get().files.add(at).write(self.as_ptr()) };
        }
    }
}
