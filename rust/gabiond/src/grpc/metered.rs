//! Limits how much a connection reads between two rounds of answers.
//!
//! h2 reads until the socket is empty and keeps every call that it finds, including cancelled
//! ones, which count against no stream limit. Pausing the reads bounds that memory without
//! refusing anything: the rest of a backlog waits in the kernel.
//!
//! The connection's task works in rounds: it reads calls, answers them all, and resets the `Meter`.
//! A paused read registers no waker, so that reset also wakes the task.
//!
//! `Metered` is the socket that h2 reads, so it also passes on the streams that the client has
//! reset. If a response on such a stream handed out a concurrency slot, `SentLeases` takes the slot
//! back.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::sent_leases::SentLeases;
use crate::limits::BATCH_BYTES;
use crate::net::Visitor;

/// The bytes read in this round. Only the connection's task uses it.
#[derive(Default)]
pub(super) struct Meter {
    bytes: AtomicUsize,
}

impl Meter {
    /// Starts the next round, and wakes the task if reading was paused.
    pub(super) fn reset(&self, cx: &Context<'_>) {
        if self.bytes.load(Relaxed) >= BATCH_BYTES {
            cx.waker().wake_by_ref();
        }
        self.bytes.store(0, Relaxed);
    }
}

/// A socket whose reads are pending from [`BATCH_BYTES`] until [`Meter::reset`].
pub(super) struct Metered<'m> {
    pub(super) socket: Visitor,
    pub(super) meter: &'m Meter,
    pub(super) sent_leases: &'m SentLeases,
}

impl AsyncRead for Metered<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Metered {
            socket,
            meter,
            sent_leases,
        } = &mut *self;
        let used = meter.bytes.load(Relaxed);
        if used >= BATCH_BYTES {
            return Poll::Pending;
        }
        let start = buf.filled().len();
        let read = Pin::new(&mut *socket).poll_read(cx, buf);
        meter
            .bytes
            .store(used + buf.filled().len() - start, Relaxed);
        // The socket finds these resets in the bytes that were just read.
        for stream in socket.cancelled() {
            sent_leases.cancel(stream);
        }
        read
    }
}

impl AsyncWrite for Metered<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
