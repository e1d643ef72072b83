//! Suspends a request on an nginx timer.

use ngx::ffi::{
    ngx_add_timer, ngx_handle_read_event, ngx_handle_write_event, ngx_http_block_reading,
    ngx_http_core_run_phases, ngx_http_finalize_request, ngx_http_request_t, ngx_http_test_reading,
    ngx_int_t, ngx_post_event, ngx_posted_events,
};

use super::code;
use super::request::Request;

/// nginx compares timers as signed numbers, which have 32 bits on some platforms.
const MAX_DELAY_MS: u64 = i32::MAX as u64;

impl Request<'_> {
    /// Runs the current phase handler again after `ms`. The handler returns the result.
    ///
    /// The timer is the connection's write event, so it needs no memory, ends with the connection
    /// and keeps a worker alive through a reload.
    pub(super) fn delay(self, ms: u64) -> ngx_int_t {
        let ms = usize::try_from(ms.min(MAX_DELAY_MS)).unwrap_or(0);
        let r = self.as_ptr();
        // SAFETY: the request, its connection and their events are valid; this is nginx's thread.
        unsafe {
            if self.watch_client().is_none() {
                return code::INTERNAL_SERVER_ERROR;
            }
            let write = (*(*r).connection).write;
            (*r).write_event_handler = Some(resume);
            (*write).set_delayed(1);
            ngx_add_timer(write, ms);
        }
        code::AGAIN
    }

    /// Ends the request if its client leaves. `None` if nginx cannot watch the connection.
    pub(super) fn watch_client(self) -> Option<()> {
        let r = self.as_ptr();
        // SAFETY: the request, its connection and their events are valid; this is nginx's thread.
        unsafe {
            let read = (*(*r).connection).read;
            // A client that has already left will not trigger another edge.
            if (*read).ready() != 0 {
                ngx_post_event(read, &raw mut ngx_posted_events);
            } else if ngx_handle_read_event(read, 0) != code::OK {
                return None;
            }
            (*r).read_event_handler = Some(ngx_http_test_reading);
        }
        Some(())
    }
}

/// Called when the timer fires, which clears `delayed`, and whenever the socket becomes writable.
unsafe extern "C" fn resume(r: *mut ngx_http_request_t) {
    // SAFETY: nginx passes a valid request, which is not used after a call that may free it.
    unsafe {
        let (read, write) = ((*(*r).connection).read, (*(*r).connection).write);
        let is_due = (*write).delayed() == 0;
        let rearmed = match is_due {
            true => ngx_handle_read_event(read, 0),
            false => ngx_handle_write_event(write, 0),
        };
        if rearmed != code::OK {
            ngx_http_finalize_request(r, code::INTERNAL_SERVER_ERROR);
        } else if is_due {
            (*r).read_event_handler = Some(ngx_http_block_reading);
            (*r).write_event_handler = Some(ngx_http_core_run_phases);
            ngx_http_core_run_phases(r);
        }
    }
}
