//! Lets Envoy read the whole body of a waiting request, within a memory budget for the process.
//!
//! Envoy stops reading a waiting request at its buffer limit. In HTTP/2, the unread body then
//! occupies part of the connection's flow-control window. Once waiting requests occupy the whole
//! window, the admitted requests on that connection cannot finish their own bodies. Those requests
//! then never free the concurrency slots that the others are waiting for.
//!
//! In HTTP/1, a client's close arrives behind its body. An unread body that fills the socket's
//! buffer hides the close, and the abandoned upload would run when its turn comes.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::ffi::{Headers, HostStream};

/// The most that the bodies of all waiters may take.
const TOTAL_BYTES_MAX: u64 = 64 << 20;
/// The longest body that is read, so that one request cannot take the whole budget.
const BODY_BYTES_MAX: u64 = 8 << 20;
/// What is read of a body without a length, such as that of a gRPC call.
const UNKNOWN_LENGTH_BYTES: u64 = 1 << 20;

/// The sum of all [`BodyBuffer::bytes`]. It guards no other data.
static TAKEN_BYTES: AtomicU64 = AtomicU64::new(0);

/// One request's part of the budget, until it is dropped. A request that gets no part waits with
/// its body unread.
pub(crate) struct BodyBuffer {
    bytes: u64,
    /// The request's buffer limit before it was raised.
    limit_before: u64,
}

impl BodyBuffer {
    /// Raises the request's buffer limit to fit its body, if that is needed and there is room.
    #[cold]
    pub(crate) fn take(host: &HostStream<'_>) -> Option<Box<BodyBuffer>> {
        let bytes = body_bytes(host)?;
        let limit_before = host.buffer_limit()?;
        let is_unlimited = limit_before == 0;
        if is_unlimited || bytes <= limit_before || bytes > BODY_BYTES_MAX {
            return None;
        }
        let with_body = |taken: u64| Some(taken + bytes).filter(|sum| *sum <= TOTAL_BYTES_MAX);
        TAKEN_BYTES.try_update(Relaxed, Relaxed, with_body).ok()?;
        host.set_buffer_limit(bytes);
        Some(Box::new(BodyBuffer {
            bytes,
            limit_before,
        }))
    }

    /// Restores the buffer limit when the wait ends, because that limit also applies to later
    /// filters and to the response.
    pub(crate) fn give_back(self, host: &HostStream<'_>) {
        host.set_buffer_limit(self.limit_before);
    }
}

impl Drop for BodyBuffer {
    fn drop(&mut self) {
        TAKEN_BYTES.fetch_sub(self.bytes, Relaxed);
    }
}

/// The expected length of the request's body; `None` if it probably has none, or its
/// `content-length` is invalid.
fn body_bytes(host: &HostStream<'_>) -> Option<u64> {
    if let Some(length) = host.header(Headers::Request, "content-length") {
        return std::str::from_utf8(length).ok()?.parse().ok();
    }
    match host.header(Headers::Request, ":method")? {
        b"POST" | b"PUT" | b"PATCH" => Some(UNKNOWN_LENGTH_BYTES),
        _ => None,
    }
}
