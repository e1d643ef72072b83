//! Notices when the client of a stream session leaves while the session waits in a queue.

use ngx::ffi::{ngx_connection_t, ngx_event_t, NGX_STREAM_OK};

use super::event::{Direction, Event};
use super::handle::{raw, Handle, Hook};
use super::stream::finalize;

/// Ends the connection's session if its client leaves. A UDP client cannot.
pub(super) fn watch(connection: Handle<'_, ngx_connection_t>) {
    if connection.get().type_ != libc::SOCK_STREAM {
        return;
    }
    let read = connection.read();
    let was_ready = read.get().ready();
    // nginx does not start to watch an event that is ready.
    read.edit(|event| {
        event.handler = raw::<Hook<ngx_event_t, ()>>(on_read);
        event.set_ready(0);
    });
    let _ = read.watch(Direction::Read); // otherwise the queue's timeout ends the session
    read.edit(|event| event.set_ready(was_ready));
    read.post();
}

extern "C" fn on_read(read: Event<'_>) {
    // SAFETY: the data of a connection's event is the connection.
    let Some(connection) = (unsafe { Handle::<ngx_connection_t>::new(read.get().data.cast()) })
    else {
        return;
    };
    // With `use poll`, unread data would otherwise trigger the event again and again.
    let is_watched = read.watch(Direction::Read).is_some();
    if connection.get().close() != 0 || !is_watched || has_closed(connection.get().fd) {
        finalize(connection, NGX_STREAM_OK as _);
    }
}

/// Reads nothing, since what the client has sent is for the upstream.
fn has_closed(fd: libc::c_int) -> bool {
    let mut socket = libc::pollfd {
        fd,
        events: libc::POLLRDHUP,
        revents: 0,
    };
    // SAFETY: the call writes only to this one entry.
    unsafe { libc::poll(&mut socket, 1, 0) == 1 }
}
