//! A worker's connection to the leader, on nginx's event loop. See [`crate::exact`].
//!
//! It is not one of nginx's `worker_connections`, so clients cannot crowd it out, and it neither
//! keeps a worker from exiting nor is closed while the worker drains.

use std::cell::RefCell;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::mem::zeroed;
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::os::unix::net::UnixStream;

use ngx::ffi::{
    ngx_add_timer, ngx_connection_t, ngx_cycle, ngx_event_t, ngx_handle_read_event,
    ngx_handle_write_event, ngx_post_event, ngx_posted_events,
};

use super::request::monotonic_ns;
use super::{caught, code};
use crate::exact::listener;
use crate::exact::tickets::Tickets;
use crate::limits::{EXACT_READ_BYTES, EXACT_RETRY_MS};

// SAFETY: all zeros is the initial state of a connection and of an event.
static mut EVENTS: (ngx_connection_t, [ngx_event_t; 2]) = unsafe { zeroed() };

thread_local! {
    static LEADER: RefCell<Leader> = const {
        RefCell::new(Leader { tickets: Tickets::new(), socket: None, heard_ns: 0 })
    };
}

pub(super) struct Leader {
    /// Each parked request has an event, which is valid while its ticket is open.
    pub(super) tickets: Tickets<*mut ngx_event_t>,
    socket: Option<UnixStream>,
    /// When the socket was opened, or last had input.
    heard_ns: u64,
}

/// Runs `body`. What it queues is sent once nginx has handled the current events.
pub(super) fn with_leader<T>(body: impl FnOnce(&mut Leader) -> T) -> T {
    LEADER.with_borrow_mut(|leader| {
        let result = body(leader);
        let (_, _, write) = events();
        // SAFETY: the event is static, and this is nginx's thread.
        unsafe {
            if !leader.tickets.output.is_empty() && (*write).timer_set() == 0 {
                ngx_post_event(write, &raw mut ngx_posted_events);
            }
        }
        result
    })
}

/// The connection with its read and write events.
fn events() -> (*mut ngx_connection_t, *mut ngx_event_t, *mut ngx_event_t) {
    // SAFETY: only nginx's thread uses them. The log is that of the cycle in force.
    unsafe {
        let connection = &raw mut EVENTS.0;
        let (read, write) = (&raw mut EVENTS.1[0], &raw mut EVENTS.1[1]);
        if (*connection).log != (*ngx_cycle).log {
            ((*connection).read, (*connection).write) = (read, write);
            (*connection).log = (*ngx_cycle).log;
            for event in [read, write] {
                ((*event).data, (*event).log) = (connection.cast(), (*ngx_cycle).log);
                (*event).handler = Some(on_event);
            }
            (*write).set_write(1);
            (*write).set_cancelable(1);
        }
        (connection, read, write)
    }
}

extern "C" fn on_event(event: *mut ngx_event_t) {
    let exchange = |leader: &mut Leader| {
        if leader.exchange(event == events().1).is_err() {
            leader.disconnect();
        }
    };
    caught((), || LEADER.with_borrow_mut(exchange));
}

/// Connects to the master's socket without blocking.
fn connect() -> io::Result<UnixStream> {
    let listener = listener().ok_or(ErrorKind::NotConnected)?.as_raw_fd();
    let checked = |result| match result {
        -1 => Err(io::Error::last_os_error()),
        result => Ok(result),
    };
    let kind = libc::SOCK_STREAM | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
    // SAFETY: `length` is the size of `address`, and the new descriptor has no other owner.
    unsafe {
        let mut address: libc::sockaddr_un = zeroed();
        let mut length = libc::socklen_t::try_from(size_of_val(&address)).unwrap_or(0);
        let address = (&raw mut address).cast();
        checked(libc::getsockname(listener, address, &mut length))?;
        let socket = UnixStream::from_raw_fd(checked(libc::socket(libc::AF_UNIX, kind, 0))?);
        checked(libc::connect(socket.as_raw_fd(), address, length))?;
        Ok(socket)
    }
}

/// Sets which events are ready, and has nginx watch the others.
fn watch(is_readable: bool, is_writable: bool) -> io::Result<()> {
    let (_, read, write) = events();
    // SAFETY: the events are static, and their connection has an open socket.
    let results = unsafe {
        (*read).set_ready(is_readable.into());
        (*write).set_ready(is_writable.into());
        [
            ngx_handle_read_event(read, 0),
            ngx_handle_write_event(write, 0),
        ]
    };
    let is_watched = results == [code::OK; 2];
    is_watched.then_some(()).ok_or(ErrorKind::Other.into())
}

impl Leader {
    /// Leaves a leader that has said nothing for this long, since another may have the lease now.
    pub(super) fn leave_if_silent(&mut self, silence_ns: u64) {
        if monotonic_ns() - self.heard_ns >= silence_ns && self.socket.is_some() {
            self.disconnect();
        }
    }

    fn exchange(&mut self, is_readable: bool) -> io::Result<()> {
        let mut socket = match &self.socket {
            Some(socket) => socket,
            None if is_readable => return Ok(()), // an event of the previous socket
            None => {
                self.tickets.restart();
                self.heard_ns = monotonic_ns();
                let socket = self.socket.insert(connect()?);
                let (connection, fd) = (events().0, socket.as_raw_fd());
                // SAFETY: with `use poll`, `files` has an entry for every possible descriptor.
                unsafe {
                    (*connection).fd = fd;
                    if (fd.unsigned_abs() as usize) < (*ngx_cycle).files_n {
                        *(*ngx_cycle).files.add(fd.unsigned_abs() as usize) = connection;
                    }
                }
                socket
            }
        };
        // SAFETY: the event belongs to an open ticket.
        let wake = |event| unsafe { ngx_post_event(event, &raw mut ngx_posted_events) };
        if is_readable {
            let mut buffer = [0; EXACT_READ_BYTES];
            while let Some(read) = unless_blocked(socket.read(&mut buffer))? {
                self.tickets.receive(&buffer[..read], wake);
                self.heard_ns = monotonic_ns();
            }
        }
        let output = &mut self.tickets.output;
        while !output.is_empty() {
            let Some(written) = unless_blocked(socket.write(output))? else {
                break;
            };
            output.drain(..written);
        }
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
        let (connection, read, write) = events();
        // SAFETY: these are static, and this is nginx's thread.
        unsafe {
            (*connection).fd = -1;
            (*read).set_active(0);
            (*write).set_active(0);
            if !self.tickets.is_empty() {
                ngx_add_timer(write, EXACT_RETRY_MS.try_into().unwrap_or(1));
            }
        }
    }
}

/// The bytes that a read or write moved; `None` if it would block.
fn unless_blocked(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}
