//! The member's non-blocking UDP socket: binding, buffer sizes, batched I/O, dual-stack address
//! mapping and error classification. Retries are in [`crate::port`].

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;

use quinn_udp::{BATCH_SIZE, UdpSocketState};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

use crate::address::for_family;
use crate::batch::{BATCH_FRAMES, Datagram, Inbox};
use crate::limits::SOCKET_BUFFER_BYTES;

/// The socket operations that the loop uses. Tests inject errors through it.
pub(crate) trait Link: Send + 'static {
    /// Takes datagrams that are ready and returns how many, or `WouldBlock`.
    fn try_recv(&self, inbox: &mut Inbox) -> io::Result<usize>;
    /// Sends one datagram, or `WouldBlock`.
    fn try_send(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()>;
    /// Sends the first datagrams of a non-empty batch and returns how many. An error concerns
    /// the first one.
    fn try_send_batch(&self, batch: &[Datagram]) -> io::Result<usize> {
        self.try_send(batch[0].bytes(), batch[0].to).map(|()| 1)
    }
    /// The bound address.
    fn local_addr(&self) -> SocketAddr;
    /// Granted receive and send buffers in bytes.
    fn buffers(&self) -> (usize, usize);
    /// Resolves when a datagram may be ready.
    fn readable(&self) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + '_>>;
    /// Resolves when a datagram may be sent.
    fn writable(&self) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + '_>>;
}

/// Creates a [`Link`], and another whenever one fails.
pub(crate) trait Binder: Send + 'static {
    /// Binds `addr` inside the driver's runtime.
    fn bind(&mut self, addr: SocketAddr) -> io::Result<Box<dyn Link>>;
}

/// Binds real sockets.
pub(crate) struct UdpBinder;

impl Binder for UdpBinder {
    fn bind(&mut self, addr: SocketAddr) -> io::Result<Box<dyn Link>> {
        Ok(Box::new(UdpLink::bind(addr)?))
    }
}

/// A real UDP socket.
pub(crate) struct UdpLink {
    socket: UdpSocket,
    /// `None` if batching is unavailable; datagrams are then read one by one.
    batcher: Option<UdpSocketState>,
    local: SocketAddr,
    buffers: (usize, usize),
}

impl UdpLink {
    pub(crate) fn bind(addr: SocketAddr) -> io::Result<Self> {
        let domain = Domain::for_address(addr);
        let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
        if addr.is_ipv6() && addr.ip().is_unspecified() {
            // A socket on `[::]` serves IPv4 peers too, whatever the system's default is.
            socket.set_only_v6(false)?;
        }
        // If a size is refused, the kernel's default is good enough.
        let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
        let _ = socket.set_send_buffer_size(SOCKET_BUFFER_BYTES);
        socket.set_nonblocking(true)?;
        socket.bind(&addr.into())?;
        let buffers = (
            socket.recv_buffer_size().unwrap_or(0),
            socket.send_buffer_size().unwrap_or(0),
        );
        let socket = UdpSocket::from_std(socket.into())?;
        let local = socket.local_addr()?;
        // `UdpSocketState::new` enables GRO and disables IP fragmentation on its socket. Neither is
        // wanted here, so it gets a throwaway socket.
        let spare = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP));
        let batcher = spare
            .and_then(|spare| UdpSocketState::new((&spare).into()))
            .ok();
        Ok(Self {
            socket,
            batcher,
            local,
            buffers,
        })
    }
}

impl Link for UdpLink {
    fn try_recv(&self, inbox: &mut Inbox) -> io::Result<usize> {
        let Some(batcher) = &self.batcher else {
            let (len, addr) = self.socket.try_recv_from(&mut inbox.buffers[0])?;
            let header = &mut inbox.headers[0];
            header.len = len;
            header.addr = addr;
            return Ok(1);
        };
        let mut count = 0;
        let result = self.socket.try_io(tokio::io::Interest::READABLE, || {
            let mut buffers = inbox.buffers.each_mut().map(|b| io::IoSliceMut::new(b));
            count = batcher.recv((&self.socket).into(), &mut buffers, &mut inbox.headers)?;
            // A short batch emptied the queue. `WouldBlock` clears readiness and saves a syscall.
            // quinn reads at most `BATCH_SIZE` datagrams in a call, which depends on the platform.
            if count < BATCH_FRAMES.min(BATCH_SIZE) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            Ok(count)
        });
        // If datagrams were read, the `WouldBlock` above was only for tokio.
        if count > 0 { Ok(count) } else { result }
    }

    fn try_send(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        // An IPv6 socket reaches an IPv4 peer at its IPv4-mapped address.
        let to = for_family(to, self.local);
        self.socket.try_send_to(bytes, to).map(|_sent| ())
    }

    #[cfg(target_os = "linux")]
    fn try_send_batch(&self, batch: &[Datagram]) -> io::Result<usize> {
        use rustix::net::{MMsgHdr, SendAncillaryBuffer, SendFlags, SocketAddrAny, sendmmsg};

        if let [only] = batch {
            return self.try_send(only.bytes(), only.to).map(|()| 1);
        }
        let parts = batch.iter().map(|datagram| {
            let to = SocketAddrAny::from(for_family(datagram.to, self.local));
            (
                to,
                [io::IoSlice::new(datagram.bytes())],
                SendAncillaryBuffer::default(),
            )
        });
        let mut parts: Vec<_> = parts.collect();
        let mut messages: Vec<_> = parts
            .iter_mut()
            .map(|(to, bytes, control)| MMsgHdr::new_with_addr(to, bytes, control))
            .collect();
        self.socket.try_io(tokio::io::Interest::WRITABLE, || {
            Ok(sendmmsg(&self.socket, &mut messages, SendFlags::empty())?)
        })
    }

    fn local_addr(&self) -> SocketAddr {
        self.local
    }

    fn buffers(&self) -> (usize, usize) {
        self.buffers
    }

    fn readable(&self) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + '_>> {
        Box::pin(self.socket.readable())
    }

    fn writable(&self) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + '_>> {
        Box::pin(self.socket.writable())
    }
}

/// What an I/O error means for the socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorScope {
    /// Nothing to read, or no space to write: retry on readiness.
    NotReady,
    /// It concerns one peer, route or datagram: count it and continue.
    Peer,
    /// The socket itself is unusable: bind a new one.
    Socket,
}

/// Linux's numbers for errors that have no [`io::ErrorKind`], and leave the socket usable.
const EMSGSIZE: i32 = 90;
const EAFNOSUPPORT: i32 = 97;
const ENOBUFS: i32 = 105;

/// Classifies a receive or send error.
pub(crate) fn classify(error: &io::Error) -> ErrorScope {
    use io::ErrorKind as Kind;
    match error.kind() {
        Kind::WouldBlock => ErrorScope::NotReady,
        Kind::Interrupted
        | Kind::ConnectionRefused
        | Kind::ConnectionReset
        | Kind::HostUnreachable
        | Kind::NetworkUnreachable
        | Kind::PermissionDenied
        | Kind::InvalidInput
        | Kind::OutOfMemory => ErrorScope::Peer,
        Kind::AddrNotAvailable | Kind::NetworkDown | Kind::NotConnected | Kind::BrokenPipe => {
            ErrorScope::Socket
        }
        _ => match error.raw_os_error() {
            Some(EMSGSIZE | EAFNOSUPPORT | ENOBUFS) => ErrorScope::Peer,
            _ => ErrorScope::Socket,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_dual_stack_socket_talks_to_ipv4_by_its_plain_address() {
        let dual = UdpLink::bind("[::]:0".parse().unwrap()).expect("this test needs IPv6");
        let plain = UdpLink::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        plain.writable().await.unwrap();
        let to = SocketAddr::from(([127, 0, 0, 1], dual.local_addr().port()));
        plain.try_send(b"ping", to).unwrap();
        let (from, bytes) = receive(&dual).await;
        assert_eq!((&bytes[..], from), (&b"ping"[..], plain.local_addr()));
        dual.try_send(b"pong", from).unwrap();
        assert_eq!(receive(&plain).await.1, b"pong");
    }

    async fn receive(link: &UdpLink) -> (SocketAddr, Vec<u8>) {
        let mut inbox = Inbox::new();
        loop {
            link.readable().await.unwrap();
            match link.try_recv(&mut inbox) {
                Ok(count) => {
                    let (from, bytes) = inbox.datagrams(count).next().unwrap();
                    return (from, bytes.to_vec());
                }
                Err(e) => assert_eq!(classify(&e), ErrorScope::NotReady, "{e}"),
            }
        }
    }

    #[tokio::test]
    async fn a_taken_port_is_an_error_and_not_a_shared_socket() {
        let first = UdpLink::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let error = UdpLink::bind(first.local_addr()).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn errors_are_classified_by_scope() {
        let os = io::Error::from_raw_os_error;
        assert_eq!(
            classify(&io::ErrorKind::WouldBlock.into()),
            ErrorScope::NotReady
        );
        assert_eq!(classify(&os(111)), ErrorScope::Peer); // ECONNREFUSED
        assert_eq!(classify(&os(90)), ErrorScope::Peer); // EMSGSIZE
        assert_eq!(classify(&os(9)), ErrorScope::Socket); // EBADF
        assert_eq!(classify(&os(100)), ErrorScope::Socket); // ENETDOWN
    }
}
