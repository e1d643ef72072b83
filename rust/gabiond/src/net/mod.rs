//! Listeners with a connection limit, optional TLS and timeouts.
//!
//! At the limit, new connections wait in the listen backlog. Idle and stalled connections are
//! closed, a slow handshake delays only its own connection, and a failed `accept` is retried.
//!
//! A [`Gate`] is a listener, a [`Visitor`] is one of its connections, and a [`View`] reads its
//! statistics. On HTTP/2 connections the visitor also inspects the bytes that pass: `authority`
//! rewrites the input, and `resets` finds failed calls in the output.
//!
//! Every port of gabiond is a gate. The limit and the timeouts keep clients that connect and then
//! do nothing from using up its file descriptors. A visitor implements `AsyncRead` and
//! `AsyncWrite`, so h2, hyper and axum all get these protections without knowing of them.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Sleep;
use tokio_rustls::Accept;
use tokio_rustls::server::TlsStream;
use tokio_stream::Stream;
use tonic::transport::server::Connected;

use crate::config::{self, Bind};
use crate::limits::ACCEPT_PAUSE;
use crate::tls::Source;
use gabion_support::throttle::Throttle;

mod authority;
mod failures;
mod idle;
mod listener;
mod resets;

use authority::AuthorityMask;
pub(crate) use failures::{Failure, Failures};
pub(crate) use idle::OpenCalls;
use idle::ReadTimeout;
pub(crate) use listener::SocketFile;
use listener::{Listener, Socket};
use resets::FrameScanner;

/// The connection limit and timeouts of a port.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// The most open connections.
    pub connections: usize,
    /// The handshake timeout: the time allowed for TLS and the first bytes.
    pub first_word: Duration,
    /// The idle timeout after the first bytes; `None` is unlimited.
    pub idle: Option<Duration>,
    /// The write timeout: how long a write may make no progress.
    pub stuck: Duration,
    /// Permissions of the file of a Unix socket.
    pub socket_mode: u32,
}

impl From<&config::Server> for Bounds {
    fn from(server: &config::Server) -> Self {
        Self {
            connections: server.max_connections,
            first_word: server.handshake_timeout,
            idle: server.idle_timeout,
            stuck: server.write_timeout,
            socket_mode: server.socket_mode,
        }
    }
}

/// A port's connection counters. They synchronise nothing, so all accesses are relaxed.
#[derive(Debug, Default)]
pub struct Events {
    accepted: AtomicU64,
    accept_errors: AtomicU64,
    /// Connections that were closed by the handshake or idle timeout.
    silent: AtomicU64,
    /// Connections that were closed by the write timeout.
    stuck: AtomicU64,
    handshakes_failed: AtomicU64,
    open: AtomicU64,
    pub(crate) failures: Failures,
}

impl Events {
    /// Names and counts, as `/snapshot` shows them.
    pub fn counts(&self) -> [(&'static str, u64); 5] {
        [
            ("accepted", &self.accepted),
            ("accept_errors", &self.accept_errors),
            ("closed_silent", &self.silent),
            ("closed_stuck", &self.stuck),
            ("handshakes_failed", &self.handshakes_failed),
        ]
        .map(|(name, count)| (name, count.load(Ordering::Relaxed)))
    }
}

fn count(event: &AtomicU64) {
    event.fetch_add(1, Ordering::Relaxed);
}

/// A handle to a port's statistics.
#[derive(Clone, Debug)]
pub struct View {
    events: Arc<Events>,
    connections: usize,
    tls: Option<Arc<Source>>,
}

impl View {
    /// The port's counters.
    pub fn events(&self) -> &Events {
        &self.events
    }

    /// The number of open connections.
    pub fn open(&self) -> u64 {
        self.events.open.load(Ordering::Relaxed)
    }

    /// The connection limit.
    pub fn most(&self) -> usize {
        self.connections
    }

    /// The port's certificates, if it uses TLS.
    pub fn tls(&self) -> Option<&Arc<Source>> {
        self.tls.as_ref()
    }
}

/// A listener that holds at most a fixed number of connections open.
#[derive(Debug)]
pub struct Gate {
    listener: Listener,
    /// The actual address.
    bound: Bind,
    /// Removes a Unix socket's file when it is dropped.
    file: Option<SocketFile>,
    bounds: Bounds,
    /// One permit for each connection that may be open.
    permits: Arc<Semaphore>,
    full_warning: Throttle,
    tls: Option<Arc<Source>>,
    events: Arc<Events>,
}

impl Gate {
    /// Listens on `bind`, with TLS if `tls` is given.
    ///
    /// # Errors
    /// The socket cannot be created or bound.
    pub fn bind(bind: &Bind, mut bounds: Bounds, tls: Option<Arc<Source>>) -> io::Result<Self> {
        let (listener, bound, file) = Listener::bind(bind, bounds.socket_mode)?;
        bounds.connections = bounds.connections.min(Semaphore::MAX_PERMITS);
        Ok(Self {
            listener,
            bound,
            file,
            permits: Arc::new(Semaphore::new(bounds.connections)),
            full_warning: Throttle::default(),
            bounds,
            tls,
            events: Arc::default(),
        })
    }

    /// The actual address, including the port that the kernel chose for port 0.
    pub fn bound(&self) -> &Bind {
        &self.bound
    }

    /// Takes the guard of the Unix socket's file, so that the file can outlive this listener.
    pub(crate) fn take_file(&mut self) -> Option<SocketFile> {
        self.file.take()
    }

    /// A handle to this port's statistics.
    pub fn view(&self) -> View {
        View {
            events: Arc::clone(&self.events),
            connections: self.bounds.connections,
            tls: self.tls.clone(),
        }
    }

    /// Accepts a connection, first waiting until the port is below its connection limit.
    async fn next(&mut self) -> Visitor {
        if self.permits.available_permits() == 0
            && self.full_warning.pass(gabion_driver::monotonic_now())
        {
            tracing::warn!(
                event = "connection_limit_reached",
                port = %self.bound,
                connections = self.bounds.connections,
                "a port has its maximum of connections, so new ones wait unanswered. For the gRPC \
                 and JSON ports, raise server.max_connections"
            );
        }
        let permit = loop {
            match Arc::clone(&self.permits).acquire_owned().await {
                Ok(permit) => break permit,
                Err(_closed) => std::future::pending().await, // never closed
            }
        };
        loop {
            match self.listener.accept().await {
                Ok(socket) => {
                    count(&self.events.accepted);
                    return self.visitor(socket, permit);
                }
                Err(error) => {
                    count(&self.events.accept_errors);
                    tracing::warn!(
                        event = "accept_failed",
                        %error,
                        "a connection could not be accepted; retrying. If this continues, raise \
                         the open-file limit"
                    );
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn visitor(&self, socket: Socket, permit: OwnedSemaphorePermit) -> Visitor {
        let address = socket.peer();
        let transport = match &self.tls {
            None => Transport::Plain(socket),
            Some(source) => Transport::Handshaking {
                accept: Box::new(source.acceptor().accept(socket)),
                source: Arc::clone(source),
            },
        };
        Visitor {
            transport,
            peer: address.map_or_else(|| "a local process".to_owned(), |peer| peer.to_string()),
            address,
            frames: None,
            idle: ReadTimeout::new(&self.bounds),
            write_timeout: WriteTimeout {
                limit: self.bounds.stuck,
                sleep: None,
            },
            permit: ConnectionPermit::taken(permit, &self.events),
        }
    }

    /// The next connection of a port that speaks HTTP/2.
    pub(crate) async fn next_http2(&mut self) -> Visitor {
        let mut visitor = self.next().await;
        visitor.frames = Some(Default::default());
        visitor
    }

    /// The connections as a stream that never ends, for tonic.
    pub fn into_stream(self) -> impl Stream<Item = io::Result<Visitor>> {
        futures_util::stream::unfold(self, |mut gate| async move {
            Some((Ok(gate.next_http2().await), gate))
        })
    }
}

impl axum::serve::Listener for Gate {
    type Io = Visitor;
    type Addr = Bind;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        (self.next().await, self.bound.clone())
    }

    fn local_addr(&self) -> io::Result<Bind> {
        Ok(self.bound.clone())
    }
}

/// A connection's transport.
enum Transport {
    Plain(Socket),
    /// The TLS handshake is driven by reads and writes, so it delays only this connection.
    Handshaking {
        accept: Box<Accept<Socket>>,
        source: Arc<Source>,
    },
    Tls(Box<TlsStream<Socket>>),
    /// The handshake failed.
    Failed,
}

/// An accepted connection. Dropping it frees its permit under the connection limit.
pub struct Visitor {
    transport: Transport,
    /// The client's address as text, for log lines.
    peer: String,
    address: Option<SocketAddr>,
    /// The scanners of the input and the output, on HTTP/2 connections.
    frames: Option<(AuthorityMask, FrameScanner)>,
    idle: ReadTimeout,
    write_timeout: WriteTimeout,
    permit: ConnectionPermit,
}

/// A connection's permit under the limit, counted in `Events::open` while it is held.
struct ConnectionPermit {
    events: Arc<Events>,
    _permit: OwnedSemaphorePermit,
}

impl ConnectionPermit {
    fn taken(permit: OwnedSemaphorePermit, events: &Arc<Events>) -> Self {
        count(&events.open);
        Self {
            events: Arc::clone(events),
            _permit: permit,
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.events.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The write timeout, for a client that stops reading. An HTTP/2 ping cannot detect that: it queues
/// behind the unsent data, and the connection reads nothing in the meantime.
struct WriteTimeout {
    limit: Duration,
    /// Set while a write is pending.
    sleep: Option<Pin<Box<Sleep>>>,
}

impl WriteTimeout {
    /// Whether the pending write has timed out. A completed write clears the timer.
    fn has_expired(&mut self, cx: &mut Context<'_>, is_waiting: bool) -> bool {
        if !is_waiting {
            self.sleep = None;
            return false;
        }
        let limit = self.limit;
        let sleep = &mut self.sleep;
        let sleep = sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep(limit)));
        sleep.as_mut().poll(cx).is_ready()
    }
}

impl Visitor {
    /// The client's address, and the events of the port that it connected to.
    pub(crate) fn origin(&self) -> (String, Arc<Events>) {
        (self.peer.clone(), Arc::clone(&self.permit.events))
    }

    /// The client's address; `None` on a Unix socket.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// A duplicate of a TCP socket whose client has closed at least its sending half.
    pub(crate) fn socket_if_closed(&self) -> Option<TcpStream> {
        let socket = match &self.transport {
            Transport::Plain(socket) => socket,
            Transport::Tls(stream) => stream.get_ref().0,
            _ => return None,
        };
        let Socket::Tcp(stream) = socket else {
            return None;
        };
        let socket = socket2::SockRef::from(stream);
        // A peek that returns no bytes means that the client's input has ended.
        match socket.peek(&mut [std::mem::MaybeUninit::uninit()]) {
            Ok(0) => TcpStream::from_std(socket.try_clone().ok()?.into()).ok(),
            _ => None,
        }
    }

    /// The connection's open calls. While there are any, the client may stay silent.
    pub(crate) fn calls(&self) -> OpenCalls {
        self.idle.calls.clone()
    }

    /// Takes the HTTP/2 streams that the client has reset.
    pub(crate) fn cancelled(&mut self) -> impl Iterator<Item = u32> + '_ {
        self.frames
            .iter_mut()
            .flat_map(|(input, _)| input.cancelled.drain(..))
    }

    /// Records the stream resets in the part of `slices` that a write accepted.
    fn scan(&mut self, slices: &[io::IoSlice<'_>], written: &Poll<io::Result<usize>>) {
        let (Some((_, frames)), &Poll::Ready(Ok(mut left))) = (&mut self.frames, written) else {
            return;
        };
        for slice in slices {
            let sent = &slice[..left.min(slice.len())];
            frames.scan(sent, |code| {
                if let Some(failure) = resets::failure(code) {
                    let failures = &self.permit.events.failures;
                    failures.record(failure, &self.peer, &h2::Reason::from(code));
                }
            });
            left -= sent.len();
        }
    }

    /// Passes on a write's result, or fails it if it has been pending for too long.
    fn written<T>(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.write_timeout.has_expired(cx, written.is_pending()) {
            count(&self.permit.events.stuck);
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        written
    }

    /// Drives the TLS handshake, if any. Fails if the handshake fails or times out.
    fn poll_handshake(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Transport::Handshaking { accept, source } = &mut self.transport else {
            return Poll::Ready(Ok(()));
        };
        let Poll::Ready(accepted) = Pin::new(accept).poll(cx) else {
            return self.poll_idle(cx);
        };
        // The handshake has verified the client's chain. This checks its name, if one is required.
        let checked = accepted.and_then(|stream| {
            let (_, session) = stream.get_ref();
            source.check_client(session).map_err(io::Error::other)?;
            Ok(stream)
        });
        match checked {
            Ok(stream) => {
                self.transport = Transport::Tls(Box::new(stream));
                Poll::Ready(Ok(()))
            }
            Err(error) => {
                count(&self.permit.events.handshakes_failed);
                tracing::info!(
                    event = "tls_handshake_failed",
                    "a TLS handshake with {} failed: {error}",
                    self.peer
                );
                self.transport = Transport::Failed;
                Poll::Ready(Err(error))
            }
        }
    }

    /// Fails once the read timeout expires, and is pending until then.
    fn poll_idle(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.idle.has_expired(cx) {
            count(&self.permit.events.silent);
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Poll::Pending
    }
}

/// Dispatches a call to the underlying stream, once any handshake is complete.
macro_rules! on_transport {
    ($this:ident, $cx:ident, $stream:ident => $call:expr) => {{
        ready!($this.poll_handshake($cx))?;
        match &mut $this.transport {
            Transport::Plain(stream) => {
                let $stream = Pin::new(stream);
                $call
            }
            Transport::Tls(stream) => {
                let $stream = Pin::new(stream);
                $call
            }
            Transport::Handshaking { .. } | Transport::Failed => {
                Poll::Ready(Err(io::ErrorKind::NotConnected.into()))
            }
        }
    }};
}

impl Connected for Visitor {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Visitor {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let start = buf.filled().len();
        let read = on_transport!(this, cx, stream => stream.poll_read(cx, buf));
        if read.is_ready() {
            this.idle.received = true;
            if let Some((authorities, _)) = &mut this.frames {
                authorities.apply(&mut buf.filled_mut()[start..]);
            }
            return read;
        }
        this.poll_idle(cx)
    }
}

impl AsyncWrite for Visitor {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        let written = on_transport!(this, cx, stream => stream.poll_write(cx, bytes));
        this.scan(&[io::IoSlice::new(bytes)], &written);
        this.written(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        let written = on_transport!(this, cx, stream => stream.poll_write_vectored(cx, slices));
        this.scan(slices, &written);
        this.written(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        // With vectored writes, h2 makes a system call for each message of 256 bytes or more. They
        // are therefore off for HTTP/2, so that h2 gathers the responses in its buffer.
        self.frames.is_none()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let written = on_transport!(this, cx, stream => stream.poll_flush(cx));
        this.written(cx, written)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        match &mut this.transport {
            Transport::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Transport::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
            // There is no TLS session to close.
            Transport::Handshaking { .. } | Transport::Failed => Poll::Ready(Ok(())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    fn gate(connections: usize, first_word: Duration) -> Gate {
        let loopback = Bind::Tcp(([127, 0, 0, 1], 0).into());
        let bounds = Bounds {
            connections,
            first_word,
            idle: None,
            stuck: Duration::from_millis(20),
            socket_mode: 0o600,
        };
        Gate::bind(&loopback, bounds, None).unwrap()
    }

    #[tokio::test]
    async fn a_connection_beyond_the_limit_waits_for_a_free_permit() {
        let mut gate = gate(1, Duration::from_secs(60));
        let addr = gate.bound().tcp().unwrap();
        let view = gate.view();
        let _first = TcpStream::connect(addr).await.unwrap();
        let inside = gate.next().await;
        let mut second = TcpStream::connect(addr).await.unwrap();
        second.write_all(b"x").await.unwrap();
        assert_eq!(
            (view.open(), view.most()),
            (1, 1),
            "the only permit is taken"
        );
        let waiting = tokio::spawn(async move { gate.next().await });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(inside);
        let mut visitor = waiting.await.unwrap();
        assert_eq!(visitor.read_u8().await.unwrap(), b'x');
    }
}
