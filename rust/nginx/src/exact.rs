//! `pace: exact` between workers. Only the leader runs the driver, so every worker sends its claims
//! to the leader over a Unix socket, and gets the owners' rulings back. See `docs/spec/exact.md`.
//!
//! The master opens the listening socket and all workers inherit it, so connections wait in its
//! queue while the lease changes hands. A closed connection returns the worker's grants.

#![cfg_attr(not(feature = "ngx-module"), allow(dead_code))] // the workers' side needs nginx

mod closing;
mod record;
pub(crate) mod server;
pub(crate) mod tickets;

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use gabion::driver::random_node_id;

static LISTENER: OnceLock<UnixListener> = OnceLock::new();

/// Counts the charges that older workers have relayed. Returns false if it must leave them, since a
/// reload copies or has replaced its zones.
#[derive(Clone)]
pub(crate) struct Collect(pub(crate) Arc<dyn Fn() -> bool + Send + Sync>);

impl fmt::Debug for Collect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Collect")
    }
}

/// Opens the listening socket, once. For the master. The socket has a random abstract name, and is
/// closed on exec, so the new master of a binary upgrade gets its own.
pub(crate) fn listen() -> io::Result<()> {
    if LISTENER.get().is_none() {
        let name = format!("gabion-exact-{:016x}", random_node_id());
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?)?;
        listener.set_nonblocking(true)?;
        LISTENER.get_or_init(|| listener);
    }
    Ok(())
}

/// The socket that [`listen`] opened.
pub(crate) fn listener() -> Option<&'static UnixListener> {
    LISTENER.get()
}
