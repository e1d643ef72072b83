//! Lets the kernel receive the whole body of a queued request, so that nginx sees its client leave.
//!
//! In HTTP/1, a client's close arrives behind its body. nginx reads no body while a request waits,
//! so a body that exceeds the socket's buffer hides the close, and the abandoned upload would run.
//! Reading the body instead would bypass the settings with which the location's handler reads it.

use std::cell::Cell;
use std::ffi::c_int;

use ngx::ffi::NGX_HTTP_VERSION_20;

use super::request::Request;
use super::subject::Subject as _;

/// The most that the bodies of one worker's requests may take.
const TOTAL_BYTES_MAX: u32 = 64 << 20;
/// A shorter body fits into the buffer that a socket starts with.
const BODY_BYTES_MIN: u32 = 32 << 10;
/// The longest body that gets room, so that one request cannot take the whole budget.
const BODY_BYTES_MAX: u32 = 8 << 20;
/// The room for a chunked body, which is nginx's default `client_max_body_size`.
const UNKNOWN_LENGTH_BYTES: u32 = 1 << 20;

thread_local! {
    /// The sum of this worker's [`Share`]s.
    static TAKEN_BYTES: Cell<u32> = const { Cell::new(0) };
}

/// One request's part of the budget, until the request ends.
struct Share {
    bytes: u32,
}

impl Share {
    fn take(bytes: u32) -> Option<Share> {
        let total = TAKEN_BYTES.get() + bytes;
        if total > TOTAL_BYTES_MAX {
            return None;
        }
        TAKEN_BYTES.set(total);
        Some(Share { bytes })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        TAKEN_BYTES.set(TAKEN_BYTES.get() - self.bytes);
    }
}

/// Enlarges the socket's buffer to fit the request's body, if that is needed and there is room.
pub(super) fn make_room(r: Request<'_>) {
    let Some(bytes) = unread_bytes(r) else {
        return;
    };
    if (BODY_BYTES_MIN..=BODY_BYTES_MAX).contains(&bytes)
        && r.pool().keep_with(|| Share::take(bytes)).is_some()
    {
        // The kernel counts its own overhead and that of TLS against the buffer too.
        enlarge(r.connection().get().fd, (2 * bytes).cast_signed());
    }
}

/// The expected length of a body that can hide a close. nginx keeps reading an HTTP/2 or HTTP/3
/// connection, so it sees the reset of a stream.
fn unread_bytes(r: Request<'_>) -> Option<u32> {
    let request = r.get();
    if request.http_version >= NGX_HTTP_VERSION_20 as usize || !request.request_body.is_null() {
        return None;
    }
    if request.headers_in.transfer_encoding.is_null() {
        request.headers_in.content_length_n.try_into().ok()
    } else {
        Some(UNKNOWN_LENGTH_BYTES)
    }
}

/// Linux grows a socket's buffer to fit its low-water mark, up to `net.ipv4.tcp_rmem`, and keeps
/// that size when the mark is reset. `SO_RCVBUF` has a far lower ceiling, and would end the
/// kernel's own tuning. After a failure, the request waits with the buffer that it had.
fn enlarge(socket: c_int, bytes: c_int) {
    for mark in [bytes, 1] {
        let value = (&raw const mark).cast();
        let size = c_int::BITS / 8;
        // SAFETY: `value` points to `size` bytes.
        unsafe { libc::setsockopt(socket, libc::SOL_SOCKET, libc::SO_RCVLOWAT, value, size) };
    }
    // Any read makes the kernel announce the larger window, before the client next probes for it.
    let mut byte = 0u8;
    let flags = libc::MSG_PEEK | libc::MSG_DONTWAIT;
    // SAFETY: the buffer has the one byte.
    unsafe { libc::recv(socket, (&raw mut byte).cast(), 1, flags) };
}
