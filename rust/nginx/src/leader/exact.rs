//! Lets every worker use exact limits and queues, although only one runs the gossip driver.
//!
//! A worker sends the request's claims over a Unix socket to the leader, and gets back a ruling for
//! each claim. [`tickets`] is the worker's side, [`server`] the leader's, and `record` the format.
//!
//! The master opens the listening socket and all workers inherit it, so connections wait in its
//! queue while the lease changes hands. A closed connection returns the worker's grants.
//!
//! # Recalls
//!
//! A waiter is a request in a queue, and a line is the queue of one key. A waiter's limit can
//! change while it waits. So every member recalls its waiters after a reload, a flag change, a
//! reset, a manual ban or exemption, and a change of a lookup. They are selected again, and rejoin
//! with their first arrival time. To keep their order, no line asks for a grant until all waiters
//! are back, or the exact timeout's maximum has passed. Meanwhile each line keeps its *mark*, which
//! tells peers that the member has waiters for the key. A change in that time causes another
//! recall.
//!
//! In nginx, waiters stay with their worker, which sends them to each new leader. A new leader asks
//! for no waiter's grant during its first 200 ms, and then recalls the waiters. The last leader's
//! marks stay for 500 ms. The leader also recalls the waiters of all workers when one worker
//! connects, or reports a change (`ffi::upkeep`, `ffi::list_lag`).
//!
//! After a reload, old workers learn the new limits through `newer_limits`. Rules that the reload
//! has added do not apply to their waiters, but later resets of a limiter and flag changes do
//! ([`crate::memory::commands`]). If the reload has replaced a zone, the leader judges a waiter's
//! hits by the new counts, and the hits are relayed there before the waiter's grants end. A leader
//! whose own zone is being replaced cannot count those hits, so it keeps their grants until it
//! stops.
// defines: que-8

#![cfg_attr(not(feature = "ngx-module"), allow(dead_code))] // the workers' side needs nginx

mod closing;
mod record;
pub(crate) mod server;
pub(crate) mod tickets;

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use gabion_driver::random_node_id;

static LISTENER: OnceLock<UnixListener> = OnceLock::new();

/// A callback that counts the charges which workers from before a reload have relayed. It returns
/// false if it must leave the charges to newer workers, because another reload is copying or has
/// replaced its own zones.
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
