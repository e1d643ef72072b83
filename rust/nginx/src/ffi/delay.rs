//! Suspends a request on an nginx timer, and watches for its client to leave.
//!
//! A phase handler suspends a request by returning `NGX_AGAIN`. nginx then calls the request's
//! write handler on each write event of the connection, and by default that handler would run the
//! phases again. The handler here keeps the request waiting instead, until its timer has fired or
//! its client has left.

use ngx::ffi::{
    ngx_http_block_reading, ngx_http_core_run_phases, ngx_http_finalize_request,
    ngx_http_request_t, ngx_http_test_reading, ngx_int_t,
};

use super::code;
use super::event::Direction;
use super::handle::raw;
use super::request::{Handler, Request};

impl Request<'_> {
    /// Runs the current phase handler again after `ms`. The handler returns the result. As with
    /// `limit_req`, the request ends if its client leaves meanwhile.
    ///
    /// The timer is the connection's write event, so it needs no memory, ends with the connection
    /// and keeps a worker alive through a reload.
    pub(super) fn delay(self, ms: u64) -> ngx_int_t {
        if self.watch_client().is_none() {
            return code::INTERNAL_SERVER_ERROR;
        }
        self.edit(|r| r.write_event_handler = raw::<Handler<()>>(on_write_event::<true>));
        let write = self.connection().write();
        write.edit(|event| event.set_delayed(1));
        write.arm(ms);
        code::AGAIN
    }

    /// Has nginx end the request if its client leaves. `None` on failure.
    pub(super) fn watch_client(self) -> Option<()> {
        let read = self.connection().read();
        // Events are edge-triggered, so a client that has already left causes no new one. An event
        // that is ready is therefore posted, which makes nginx test the connection.
        if read.get().ready() == 0 {
            read.watch(Direction::Read)?;
        } else {
            read.post();
        }
        // The client may have cancelled already. The write handler then ends the request.
        if self.is_cancelled() {
            self.connection().write().post();
        }
        self.edit(|r| r.read_event_handler = Some(ngx_http_test_reading));
        Some(())
    }

    /// An HTTP/3 client cancels a request with `STOP_SENDING`. nginx reports that only to the write
    /// handler, so `ngx_http_test_reading` misses it.
    pub(super) fn is_cancelled(self) -> bool {
        self.connection().write().get().error() != 0
    }

    /// Undoes [`Request::watch_client`], if that was called.
    pub(super) fn unwatch_client(self) {
        let watching: unsafe extern "C" fn(_) = ngx_http_test_reading;
        let handler = self.get().read_event_handler;
        if handler.is_some_and(|handler| std::ptr::fn_addr_eq(handler, watching)) {
            self.edit(|r| r.read_event_handler = Some(ngx_http_block_reading));
        }
    }
}

/// The write handler of a parked request. Its address identifies such a request.
pub(super) static STAY_PARKED: Option<unsafe extern "C" fn(*mut ngx_http_request_t)> =
    raw::<Handler<()>>(on_write_event::<false>);

/// What becomes of a suspended request after a write event.
enum Next {
    /// The request stays suspended.
    Wait,
    /// The request ends with this status.
    Finalize(ngx_int_t),
    /// The wait is over, and the phase handler runs again.
    RunPhases,
}

/// The write handler of a request that is delayed, or else parked.
///
/// Finalizing a request or running its phases may free it, so neither can be a safe method of a
/// handle. Safe code returns a [`Next`] instead, which is carried out here as the last step.
extern "C" fn on_write_event<const IS_DELAYED: bool>(r: Request<'_>) {
    let next = if r.is_cancelled() {
        Next::Finalize(code::CLIENT_CLOSED_REQUEST)
    } else if IS_DELAYED {
        continue_delay(r)
    } else {
        Next::Wait
    };
    // SAFETY: only nginx calls this handler, so no other handle to the request is in use, and this
    // one is not used after the call.
    unsafe {
        match next {
            Next::Wait => {}
            Next::Finalize(status) => ngx_http_finalize_request(r.as_ptr(), status),
            Next::RunPhases => ngx_http_core_run_phases(r.as_ptr()),
        }
    }
}

/// Called when the timer fires, which clears `delayed`, and whenever the socket becomes writable.
///
/// A writable socket alone does not end the delay: the request then goes on waiting. Once the delay
/// is over, the client is no longer watched, and the phases resume with the same handler.
fn continue_delay(r: Request<'_>) -> Next {
    let connection = r.connection();
    let is_due = connection.write().get().delayed() == 0;
    let watched = if is_due {
        connection.read().watch(Direction::Read)
    } else {
        connection.write().watch(Direction::Write)
    };
    if watched.is_none() {
        return Next::Finalize(code::INTERNAL_SERVER_ERROR);
    }
    if !is_due {
        return Next::Wait;
    }
    r.edit(|r| {
        r.read_event_handler = Some(ngx_http_block_reading);
        r.write_event_handler = Some(ngx_http_core_run_phases);
    });
    Next::RunPhases
}
