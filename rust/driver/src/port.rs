//! Binds the gossip socket, and rebinds it with backoff after errors. Requests are decided on local
//! counts while there is no socket.
//!
//! An error of the socket replaces it. An error that concerns one peer is only counted, unless
//! [`SEND_ERRORS_BEFORE_REBIND`] sends fail in a row. The member keeps its port across rebinds. If
//! another process holds that port for [`FALLBACK_AFTER_NS`], the member uses a fallback port that
//! the kernel chooses, until its own is free.

use std::net::SocketAddr;

use gabion_rule::Monotonic;

use crate::batch::{Datagram, Inbox};
use crate::limits::{
    FALLBACK_AFTER_NS, FALLBACK_RETRY_NS, REBIND_MAX_NS, REBIND_MIN_NS, SEND_ERRORS_BEFORE_REBIND,
};
use crate::socket::{Binder, ErrorScope, Link, classify};
use crate::stats::DriverStats;

/// The result of an attempt to bind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// No attempt was due, or it failed.
    Nothing,
    /// There is a new socket.
    Bound,
    /// The configured address is now bound, but frames still use the fallback port. Peers know a
    /// member by its address, so tell them through the fallback port that it leaves, and then call
    /// [`Port::take_wanted`].
    Freed,
}

/// The socket, if there is one, and the state of the attempts to bind.
pub(crate) struct Port {
    /// The configured address. If its port was 0, it has the kernel's choice after the first bind.
    wanted: SocketAddr,
    link: Option<Box<dyn Link>>,
    /// `link` is on a fallback port, typically because the instance being replaced holds `wanted`.
    on_fallback: bool,
    /// The socket on the configured address, until it replaces the fallback.
    next: Option<Box<dyn Link>>,
    /// When binding began to fail; `None` if the last attempt succeeded.
    failing_since: Option<Monotonic>,
    /// The time of the next attempt to bind.
    retry_at: Monotonic,
    /// The current backoff between attempts to bind.
    pause_ns: u64,
    /// The sends that have failed since the last success.
    consecutive_errors: u32,
}

impl Port {
    pub(crate) fn new(wanted: SocketAddr) -> Self {
        Self {
            wanted,
            link: None,
            on_fallback: false,
            next: None,
            failing_since: None,
            retry_at: Monotonic::ZERO,
            pause_ns: REBIND_MIN_NS,
            consecutive_errors: 0,
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.link.is_some()
    }

    pub(crate) fn local_addr(&self) -> Option<SocketAddr> {
        self.link.as_ref().map(|link| link.local_addr())
    }

    /// The configured address, while a fallback port is in use.
    pub(crate) fn fallback_for(&self) -> Option<SocketAddr> {
        self.on_fallback.then_some(self.wanted)
    }

    /// The sizes of the kernel's receive and send buffers, in bytes.
    pub(crate) fn buffers(&self) -> (usize, usize) {
        self.link.as_ref().map_or((0, 0), |link| link.buffers())
    }

    /// When to try binding again; `None` while the configured address is bound.
    pub(crate) fn retry_at(&self) -> Option<Monotonic> {
        (self.link.is_none() || self.on_fallback).then_some(self.retry_at)
    }

    /// Binds the configured address if it is not bound and an attempt is due.
    pub(crate) fn ensure(
        &mut self,
        now: Monotonic,
        binder: &mut impl Binder,
        stats: &mut DriverStats,
    ) -> Step {
        if (self.link.is_some() && !self.on_fallback) || now < self.retry_at {
            return Step::Nothing;
        }
        // Set first, so that a socket which fails at once is not replaced in a tight loop.
        self.retry_at = now.saturating_add(self.pause_ns);
        match binder.bind(self.wanted) {
            Ok(link) if self.on_fallback => {
                self.next = Some(link);
                Step::Freed
            }
            Ok(link) => {
                self.adopt(link, stats);
                Step::Bound
            }
            Err(error) => {
                stats.bind_failures += 1;
                self.failed(&error, now, binder, stats)
            }
        }
    }

    /// Switches from the fallback port to the configured address.
    pub(crate) fn take_wanted(&mut self, stats: &mut DriverStats) {
        if let Some(link) = self.next.take() {
            self.on_fallback = false;
            self.adopt(link, stats);
        }
    }

    /// Starts to use a socket on the configured address.
    fn adopt(&mut self, link: Box<dyn Link>, stats: &mut DriverStats) {
        let again = stats.binds > 0 || stats.bind_failures > 0;
        stats.binds += 1;
        self.wanted = link.local_addr();
        self.consecutive_errors = 0;
        self.failing_since = None;
        let verb = if again { "is bound again" } else { "is bound" };
        tracing::info!(
            event = "gossip_bound",
            addr = %link.local_addr(),
            "the gossip socket {verb}"
        );
        self.link = Some(link);
    }

    /// Handles a failure to bind the configured address: backs off, and binds a fallback port if
    /// another process has held the address for long enough.
    fn failed(
        &mut self,
        error: &std::io::Error,
        now: Monotonic,
        binder: &mut impl Binder,
        stats: &mut DriverStats,
    ) -> Step {
        let first = self.failing_since.is_none();
        let since = *self.failing_since.get_or_insert(now);
        if first {
            tracing::warn!(
                event = "gossip_bind_failed",
                addr = %self.wanted, %error,
                "the gossip port cannot be bound. Requests are decided on local counts while \
                 binding is retried; free the address or configure another"
            );
        }
        // On a fallback port the attempts do not back off, so that the configured port is taken as
        // soon as it is free.
        if self.on_fallback {
            return Step::Nothing;
        }
        self.back_off();
        let long = now.nanos_since(since) >= FALLBACK_AFTER_NS;
        // Another port helps only if a particular port is in use, not if the IP address is wrong.
        let taken = error.kind() == std::io::ErrorKind::AddrInUse && self.wanted.port() != 0;
        if !long || !taken {
            return Step::Nothing;
        }
        let any = SocketAddr::new(self.wanted.ip(), 0);
        let Ok(link) = binder.bind(any) else {
            return Step::Nothing;
        };
        stats.binds += 1;
        self.pause_ns = FALLBACK_RETRY_NS;
        self.retry_at = now.saturating_add(self.pause_ns);
        tracing::warn!(
            event = "gossip_fallback_port",
            addr = %link.local_addr(), wanted = %self.wanted,
            "gossip goes through another port until its own is free"
        );
        self.on_fallback = true;
        self.link = Some(link);
        Step::Bound
    }

    /// Receives waiting datagrams and returns their number. Counts errors, and closes a socket that
    /// is unusable.
    pub(crate) fn receive(&mut self, inbox: &mut Inbox, stats: &mut DriverStats) -> usize {
        // ICMP errors may be queued ahead of a datagram; skip a bounded number of them.
        for _ in 0..SEND_ERRORS_BEFORE_REBIND {
            let Some(link) = &self.link else { break };
            match link.try_recv(inbox) {
                Ok(count) => {
                    for (_, bytes) in inbox.datagrams(count) {
                        stats.received += 1;
                        stats.received_bytes += bytes.len() as u64;
                    }
                    return count;
                }
                Err(error) => match classify(&error) {
                    ErrorScope::NotReady => break,
                    ErrorScope::Peer => stats.receive_errors += 1,
                    ErrorScope::Socket => {
                        self.close(&error, stats);
                    }
                },
            }
        }
        0
    }

    /// Returns how many frames of a non-empty batch were sent or dropped; 0 if the send buffer is
    /// full. Without a socket all frames are dropped. An error concerns the first frame, so only
    /// that frame is dropped.
    pub(crate) fn send(&mut self, batch: &[Datagram], stats: &mut DriverStats) -> usize {
        let Some(link) = &self.link else {
            return batch.len();
        };
        match link.try_send_batch(batch) {
            Ok(sent) => {
                stats.sent += sent as u64;
                stats.sent_bytes += batch[..sent]
                    .iter()
                    .map(|d| d.bytes().len() as u64)
                    .sum::<u64>();
                self.consecutive_errors = 0;
                if !self.on_fallback {
                    self.pause_ns = REBIND_MIN_NS; // a success resets the backoff
                }
                return sent;
            }
            Err(error) => match classify(&error) {
                ErrorScope::NotReady => {
                    stats.send_waits += 1;
                    return 0;
                }
                ErrorScope::Peer => {
                    stats.send_errors += 1;
                    self.consecutive_errors = self.consecutive_errors.saturating_add(1);
                    if self.consecutive_errors >= SEND_ERRORS_BEFORE_REBIND {
                        self.close(&error, stats);
                    }
                }
                ErrorScope::Socket => {
                    stats.send_errors += 1;
                    self.close(&error, stats);
                }
            },
        }
        1
    }

    fn close(&mut self, error: &std::io::Error, stats: &mut DriverStats) {
        stats.socket_faults += 1;
        tracing::warn!(
            event = "gossip_socket_failed",
            addr = %self.wanted, %error,
            "the gossip socket failed and is replaced; requests use local counts meanwhile"
        );
        self.link = None;
        self.on_fallback = false;
        self.next = None;
        self.back_off();
    }

    fn back_off(&mut self) {
        self.pause_ns = self.pause_ns.saturating_mul(2).min(REBIND_MAX_NS);
    }

    pub(crate) async fn readable(&self) {
        match &self.link {
            // An error recurs in `receive`, which handles it.
            Some(link) => drop(link.readable().await),
            None => std::future::pending().await,
        }
    }

    pub(crate) async fn writable(&self) {
        match &self.link {
            Some(link) => drop(link.writable().await),
            None => std::future::pending().await,
        }
    }
}
