//! Notices when the client of a stream session leaves while the session waits in a queue.
//!
//! nginx does not read from a session before its limits have admitted it, so a client that left
//! would keep its place in the queue. Once a wait has become long, the read handler here peeks at
//! the socket on each event.
//!
//! In TCP, a client that has closed looks like a client that has only finished sending. So the
//! client counts as gone only after a socket error, or if it closed without sending anything and
//! `proxy_half_close` is off, so that it could get no answer either.

use std::io::ErrorKind;
use std::mem::MaybeUninit;
use std::os::fd::BorrowedFd;

use ngx::ffi::{NGX_STREAM_OK, ngx_connection_t, ngx_event_t};
use socket2::SockRef;

use super::event::{Direction, Event};
use super::handle::{Handle, Hook, raw};
use super::stream::finalize;

/// Ends the connection's session if its client leaves. A UDP client cannot leave. With
/// `proxy_half_close` (`has_half_close`), a client that has closed its side can still get an
/// answer.
pub(super) fn watch(connection: Handle<'_, ngx_connection_t>, has_half_close: bool) {
    if connection.get().type_ != libc::SOCK_STREAM {
        return;
    }
    let read = connection.read();
    let on_read = if has_half_close {
        on_read::<true>
    } else {
        on_read::<false>
    };
    let was_ready = read.get().ready();
    // nginx does not start to watch an event that is ready, so that flag is cleared for the call.
    read.edit(|event| {
        event.handler = raw::<Hook<ngx_event_t, ()>>(on_read);
        event.set_ready(0);
    });
    let _ = read.watch(Direction::Read); // otherwise the queue's timeout ends the session
    read.edit(|event| event.set_ready(was_ready));
    // The client may have left already, which causes no new event, so the handler runs once now.
    read.post();
}

extern "C" fn on_read<const HAS_HALF_CLOSE: bool>(read: Event<'_>) {
    // SAFETY: the data of a connection's event is the connection.
    let Some(connection) = (unsafe { Handle::<ngx_connection_t>::new(read.get().data.cast()) })
    else {
        return;
    };
    // With `use poll`, unread data would otherwise trigger the event again and again.
    let is_watched = read.watch(Direction::Read).is_some();
    let has_left = has_left(connection.get().fd, HAS_HALF_CLOSE);
    // nginx sets `close` when an exiting worker ends its remaining connections.
    if connection.get().close() != 0 || !is_watched || has_left {
        finalize(connection, NGX_STREAM_OK as _);
    }
}

/// Peeks at the socket. It consumes nothing, since what the client has sent is for the upstream.
fn has_left(fd: libc::c_int, has_half_close: bool) -> bool {
    // SAFETY: the connection owns the descriptor, and is open during the call.
    let socket = unsafe { BorrowedFd::borrow_raw(fd) };
    let socket = SockRef::from(&socket);
    let flags = libc::MSG_PEEK | libc::MSG_DONTWAIT;
    match socket.recv_with_flags(&mut [MaybeUninit::uninit()], flags) {
        Ok(0) => !has_half_close,
        Ok(_) => false,
        Err(error) => !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted),
    }
}
