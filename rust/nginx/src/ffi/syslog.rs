//! Sends a thread's lines to an `error_log syslog:`.
//!
//! Threads cannot use nginx's own writer, which keeps its state in the `ngx_syslog_peer_t` without
//! a lock, and drops any line that comes while it sends another. They use a copy of the socket that
//! the master opened, or else a new socket for each line.

use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};
use std::ptr;
use std::sync::OnceLock;

use ngx::ffi::{
    ngx_cycle, ngx_log_t, ngx_log_writer_pt, ngx_syslog_peer_t, ngx_syslog_writer, ngx_uint_t,
};
use socket2::SockRef;

/// The peer of a log, if it is one for syslog.
pub(super) fn peer_of(log: &ngx_log_t) -> Option<*const ngx_syslog_peer_t> {
    const WRITER: ngx_log_writer_pt = Some(ngx_syslog_writer);
    ptr::fn_addr_eq(log.writer?, WRITER?).then_some(log.wdata.cast_const().cast())
}

/// Copies of the sockets that this process has from its master, by the address of their peer.
static INHERITED: OnceLock<Vec<(usize, OwnedFd)>> = OnceLock::new();

/// Keeps the open sockets of a chain of logs, since a worker may lack the right to open its own.
///
/// # Safety
///
/// `next` is a log of the active cycle, and this is nginx's thread.
pub(super) unsafe fn keep_sockets(mut next: *const ngx_log_t) {
    let mut sockets = Vec::new();
    // SAFETY: only nginx's thread opens and closes a peer's socket.
    unsafe {
        while let Some(log) = next.as_ref() {
            if let Some(peer) = peer_of(log).filter(|peer| (**peer).conn.fd >= 0) {
                let copy = BorrowedFd::borrow_raw((*peer).conn.fd).try_clone_to_owned();
                sockets.extend(copy.map(|copy| (peer.addr(), copy)));
            }
            next = log.next;
        }
    }
    INHERITED.get_or_init(|| sockets);
}

/// Sends a line as nginx does: in the format of RFC 3164, and without waiting.
///
/// # Safety
///
/// `peer` is that of a log of the active cycle.
pub(super) unsafe fn send(
    peer: *const ngx_syslog_peer_t,
    level: ngx_uint_t,
    time: &str,
    line: &[u8],
) {
    // SAFETY: these fields keep the values that the configuration gave them, and the server's
    // address has `socklen` bytes.
    unsafe {
        // RFC 3164 counts severities from 0, and nginx from 1.
        let priority = (*peer).facility * 8 + level - 1;
        let mut message = format!("<{priority}>{time} ").into_bytes();
        if ngx_syslog_peer_t::nohostname_raw(peer) == 0 {
            message.extend((*ngx_cycle).hostname.as_bytes());
            message.push(b' ');
        }
        message.extend([(*peer).tag.as_bytes(), b": ", line.trim_ascii_end()].concat());
        let mut inherited = INHERITED.get().into_iter().flatten();
        if let Some((_, socket)) = inherited.find(|(address, _)| *address == peer.addr()) {
            // This fails once the syslog server has restarted, and a new socket is then tried
            // below.
            if SockRef::from(socket).send(&message).is_ok() {
                return;
            }
        }
        let server = (*peer).server;
        let kind = libc::SOCK_DGRAM | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
        let socket = libc::socket((*server.sockaddr).sa_family.into(), kind, 0);
        if socket >= 0 {
            let socket = OwnedFd::from_raw_fd(socket);
            libc::sendto(
                socket.as_raw_fd(),
                message.as_ptr().cast(),
                message.len(),
                0,
                server.sockaddr.cast(),
                server.socklen,
            );
        }
    }
}
