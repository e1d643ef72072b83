//! Takes back the slots of JSON answers that their caller never gets.
//!
//! An answer can carry the id of a lease, which is followed through three stages, and revoked if
//! it is lost in any:
//!
//! 1. [`LeasedBody`] has it until the HTTP server reads the answer's body.
//! 2. [`Unsent`] has it until the connection, a [`Delivery`], next writes.
//! 3. If the caller had closed before that write, a task waits for the TCP reset.
//!
//! The last stage exists because a caller that has timed out has closed its connection, but its
//! call may still be read. A caller that has closed only its sending half looks the same, except
//! that it accepts the answer instead of resetting the connection.
// spec: slt-9

use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use gabion::in_flight::LeaseId;
use hyper::body::{Frame, SizeHint};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Sleep;

use crate::net::Visitor;
use crate::service::Service;

/// How long to wait for a TCP reset. A caller with a longer round trip keeps its leases until they
/// expire.
const RESET_WAIT: Duration = Duration::from_secs(1);
/// How long a call may still take once its caller has stopped sending. Then it is cancelled.
const ANSWER_WAIT: Duration = Duration::from_millis(100);

/// The leases of a connection's answers that have not been written yet.
#[derive(Clone, Default)]
pub(super) struct Unsent(Arc<Mutex<Vec<LeaseId>>>);

impl Unsent {
    fn leases(&self) -> MutexGuard<'_, Vec<LeaseId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ties a lease to the body of its answer.
    pub(super) fn track(&self, id: LeaseId, body: Body, service: &Service) -> Body {
        Body::new(LeasedBody {
            body,
            lease: Some(id),
            unsent: self.clone(),
            service: service.clone(),
        })
    }

    /// Ties a lease to the connection's next write.
    pub(super) fn push(&self, id: LeaseId) {
        self.leases().push(id);
    }

    fn take(&self) -> Vec<LeaseId> {
        std::mem::take(&mut self.leases())
    }
}

/// Revokes its lease if it is dropped unread, as after the reset of an HTTP/2 stream.
struct LeasedBody {
    body: Body,
    lease: Option<LeaseId>,
    unsent: Unsent,
    service: Service,
}

impl HttpBody for LeasedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if let Some(id) = self.lease.take() {
            self.unsent.push(id);
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for LeasedBody {
    fn drop(&mut self) {
        if let Some(id) = self.lease {
            self.service.revoke(id);
        }
    }
}

/// A connection that revokes the leases which it fails to deliver.
pub(super) struct Delivery {
    visitor: Visitor,
    unsent: Unsent,
    service: Service,
    /// Whether anything was read since the last write.
    owes_answer: bool,
    /// Holds back the end of the input, at which the server would drop the call.
    answer_wait: Option<Pin<Box<Sleep>>>,
}

impl Delivery {
    pub(super) fn new(visitor: Visitor, unsent: Unsent, service: Service) -> Self {
        Delivery {
            visitor,
            unsent,
            service,
            owes_answer: false,
            answer_wait: None,
        }
    }
}

/// Revokes the leases if the caller's host refuses the answer that was just written.
async fn revoke_if_reset(socket: TcpStream, leases: Vec<LeaseId>, service: Service) {
    let reset = tokio::time::timeout(RESET_WAIT, socket.ready(Interest::ERROR)).await;
    if matches!(reset, Ok(Ok(_))) {
        leases.into_iter().for_each(|id| service.revoke(id));
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        for id in self.unsent.take() {
            self.service.revoke(id);
        }
    }
}

impl AsyncRead for Delivery {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.visitor).poll_read(cx, buf))?;
        // A read of no bytes is the end of the input. If a call is still unanswered, that end is
        // held back for `ANSWER_WAIT`, since the caller may only have closed its sending half.
        if buf.filled().len() > before {
            self.owes_answer = true;
        } else if self.owes_answer {
            let wait = self
                .answer_wait
                .get_or_insert_with(|| Box::pin(tokio::time::sleep(ANSWER_WAIT)));
            ready!(wait.as_mut().poll(cx));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Delivery {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // This is checked before the write. Afterwards, a caller may have closed because it has its
        // answer.
        let closed = if self.unsent.leases().is_empty() {
            None
        } else {
            self.visitor.socket_if_closed()
        };
        let written = ready!(Pin::new(&mut self.visitor).poll_write(cx, bytes))?;
        self.owes_answer = false;
        // These leases now count as delivered, unless the caller had closed and resets.
        let leases = self.unsent.take();
        if let Some(socket) = closed {
            tokio::spawn(revoke_if_reset(socket, leases, self.service.clone()));
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.visitor).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.visitor).poll_shutdown(cx)
    }
}
