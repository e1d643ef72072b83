//! A worker's connection to the leader, on nginx's event loop. See [`crate::leader::exact`].
//!
//! The connection is not one of nginx's `worker_connections`, so clients cannot crowd it out, and
//! it neither keeps a worker from exiting nor is closed while the worker drains.

use std::cell::RefCell;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;

use gabion_rule::Monotonic;
use ngx::ffi::ngx_event_t;
use socket2::{Domain, SockRef, Socket, Type};

use super::caught;
use super::cycle::Cycle;
use super::event::{Connection, Direction, Event};
use super::request::monotonic_now;
use crate::leader::exact::listener;
use crate::leader::exact::tickets::Tickets;
use crate::limits::{EXACT_READ_BYTES, EXACT_RETRY_MS};

thread_local! {
    static CONNECTION: Connection = new_connection();
    static LEADER: RefCell<Leader> = const {
        RefCell::new(Leader { tickets: Tickets::new(), socket: None, heard_at: Monotonic::ZERO })
    };
}

/// This worker's side of the connection.
pub(super) struct Leader {
    /// The open requests, and the bytes to send. Each parked request has an event, which is valid
    /// while its ticket is open.
    pub(super) tickets: Tickets<*mut ngx_event_t>,
    /// `None` before the first request, and between a failure and the next attempt.
    socket: Option<UnixStream>,
    /// When the socket was opened, or last had input.
    heard_at: Monotonic,
}

/// Runs `body`. What it queues is sent once nginx has handled the current events.
pub(super) fn with_leader<T>(body: impl FnOnce(&mut Leader) -> T) -> T {
    LEADER.with_borrow_mut(|leader| {
        let result = body(leader);
        // An armed timer is the pause before reconnecting, which must not be cut short.
        if !leader.tickets.output.is_empty() && !connection().write().is_armed() {
            connection().write().post();
        }
        result
    })
}

/// Creates the structures through which nginx's event loop watches the socket.
fn new_connection() -> Connection {
    let connection = Connection::leak();
    // A cancelable timer does not keep an exiting worker alive.
    connection.write().edit(|event| event.set_cancelable(1));
    connection
}

/// The connection, with the log of the active cycle.
fn connection() -> Connection {
    let connection = CONNECTION.with(|connection| *connection);
    let log = Cycle::active().map(|cycle| cycle.error_log().as_ptr());
    if let Some(log) = log.filter(|log| *log != connection.get().log) {
        connection.edit(|raw| raw.log = log);
        for event in [connection.read(), connection.write()] {
            event.bind(on_event, connection.as_ptr(), log);
        }
    }
    connection
}

/// The handler of both events. The write event also fires when output is queued, and when the pause
/// before reconnecting ends.
extern "C" fn on_event(event: Event<'_>) {
    let is_readable = event.get().write() == 0;
    caught((), || {
        LEADER.with_borrow_mut(|leader| {
            if leader.exchange(is_readable).is_err() {
                leader.disconnect();
            }
        });
    });
}

/// Connects to the master's socket without blocking, and gives the socket to the connection.
fn connect() -> io::Result<UnixStream> {
    let listener = SockRef::from(listener().ok_or(ErrorKind::NotConnected)?);
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    socket.connect(&listener.local_addr()?)?;
    connection().set_descriptor(socket.as_raw_fd());
    Ok(socket.into())
}

/// Sets which events are ready, and has nginx watch the others.
fn watch(is_readable: bool, is_writable: bool) -> io::Result<()> {
    let read = connection().read();
    let write = connection().write();
    read.edit(|event| event.set_ready(is_readable.into()));
    write.edit(|event| event.set_ready(is_writable.into()));
    let read_watched = read.watch(Direction::Read);
    let write_watched = write.watch(Direction::Write);
    if read_watched.is_none() || write_watched.is_none() {
        return Err(ErrorKind::Other.into());
    }
    Ok(())
}

/// Resumes the request of a ticket.
fn wake(event: *mut ngx_event_t) {
    // SAFETY: only `Tickets` calls this, with the event of an open ticket.
    if let Some(event) = unsafe { Event::new(event) } {
        event.post();
    }
}

impl Leader {
    /// Has the queued requests select their rules again. Workers notice a change at different
    /// times, so the leader recalls the requests of all workers at once. Otherwise those of the
    /// first worker would overtake the rest.
    pub(super) fn recall(&mut self) {
        if self.socket.is_some() {
            self.tickets.ask_for_recall();
        } else {
            // There is no leader to ask, so this worker recalls only its own requests.
            self.tickets.recall(wake);
        }
    }

    /// Disconnects from a leader that has sent nothing for this long, since another worker may have
    /// the lease now.
    pub(super) fn leave_if_silent(&mut self, silence_ns: u64) {
        if monotonic_now() - self.heard_at >= silence_ns && self.socket.is_some() {
            self.disconnect();
        }
    }

    /// Connects if needed, reads the answers that have arrived, and writes as much as the socket
    /// takes.
    fn exchange(&mut self, is_readable: bool) -> io::Result<()> {
        let mut socket = match &self.socket {
            Some(socket) => socket,
            None if is_readable => return Ok(()), // an event of the previous socket
            None => {
                // The leader may be a new one, so the open requests are sent again.
                self.tickets.restart();
                self.heard_at = monotonic_now();
                self.socket.insert(connect()?)
            }
        };
        if is_readable {
            let mut buffer = [0; EXACT_READ_BYTES];
            while let Some(read) = unless_blocked(socket.read(&mut buffer))? {
                self.tickets.receive(&buffer[..read], wake);
                self.heard_at = monotonic_now();
            }
        }
        let output = &mut self.tickets.output;
        while !output.is_empty() {
            let Some(written) = unless_blocked(socket.write(output))? else {
                break;
            };
            output.drain(..written);
        }
        // Input is always watched, and writability only while output is left.
        watch(false, output.is_empty())
    }

    /// Closes the socket. Open requests move to a new one after a pause.
    fn disconnect(&mut self) {
        if let Some(socket) = self.socket.take() {
            // This removes the events from `poll` and `select`. Closing removes them from `epoll`.
            let _ = watch(true, true);
            drop(socket);
        }
        self.tickets.output.clear();
        // After a reload, the next leader must hear of the waiters under their new limits.
        self.tickets.recall(wake);
        let connection = connection();
        connection.edit(|raw| raw.fd = -1);
        for event in [connection.read(), connection.write()] {
            event.edit(|event| event.set_active(0));
        }
        if !self.tickets.is_empty() {
            connection.write().arm(EXACT_RETRY_MS);
        }
    }
}

/// The bytes that a read or write moved; `None` if it would block. 0 bytes mean that the leader has
/// closed the socket, which is an error here.
fn unless_blocked(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}
