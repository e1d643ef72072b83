//! Limits how much a connection reads between two rounds of answers.
//!
//! h2 reads until the socket is empty and keeps every call that it finds, including cancelled
//! ones, which count against no stream limit. Pausing the reads bounds that memory without
//! refusing anything: the rest of a backlog waits in the kernel.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::handed::Handed;
use crate::limits::BATCH_BYTES;
use crate::net::Visitor;

/// The bytes read in this round. Only the connection's task uses it.
#[derive(Default)]
pub(super) struct Meter(AtomicUsize);

impl Meter {
    /// Starts the next round, and wakes the task if reading was paused.
    pub(super) fn reset(&self, cx: &Context<'_>) {
        if self.0.load(Relaxed) >= BATCH_BYTES {
            cx.waker().wake_by_ref();
        }
        self.0.store(0, Relaxed);
    }
}

/// A socket whose reads are pending from [`BATCH_BYTES`] until [`Meter::reset`].
pub(super) struct Metered<'m>(
    pub(super) Visitor,
    pub(super) &'m Meter,
    pub(super) &'m Handed,
);

impl AsyncRead for Metered<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (used, start) = (self.1 .0.load(Relaxed), buf.filled().len());
        if used >= BATCH_BYTES {
            return Poll::Pending;
        }
        let read = Pin::new(&mut self.0).poll_read(cx, buf);
        self.1 .0.store(used + buf.filled().len() - start, Relaxed);
        let Metered(socket, _, handed) = &mut *self;
        socket.cancelled().for_each(|stream| handed.cancel(stream));
        read
    }
}

impl AsyncWrite for Metered<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
