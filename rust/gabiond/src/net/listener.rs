//! TCP and Unix listening sockets.
//!
//! A stale Unix socket file is replaced, and a live one is an error. The file is removed when its
//! guard is dropped. Files that are not sockets are never touched.
//!
//! `Gate`, in the parent module, adds the connection limit, TLS and timeouts. `Listener` and
//! `Socket` let it treat both kinds of socket alike. A socket file is *stale* if nobody listens on
//! it, as after a crash.

use std::io;
use std::net::Ipv6Addr;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll};

use socket2::{Domain, SockAddr, Type};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use crate::config::Bind;
use crate::limits::BACKLOG;

/// A bound socket.
#[derive(Debug)]
pub(super) enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Listener {
    /// Returns the listener, its actual address and, for a Unix socket, the guard of its file.
    pub(super) fn bind(bind: &Bind, mode: u32) -> io::Result<(Self, Bind, Option<SocketFile>)> {
        match bind {
            Bind::Tcp(addr) => {
                let any_v6 = addr.ip() == Ipv6Addr::UNSPECIFIED;
                let socket =
                    match socket2::Socket::new(Domain::for_address(*addr), Type::STREAM, None) {
                        // `[::]` means every address, also on a host without IPv6.
                        Err(_) if any_v6 => {
                            return Self::bind(&Bind::Tcp(([0; 4], addr.port()).into()), mode);
                        }
                        socket => socket?,
                    };
                if any_v6 {
                    socket.set_only_v6(false)?;
                }
                // Allow a restart while the previous process's connections are in TIME_WAIT.
                socket.set_reuse_address(true)?;
                socket.bind(&(*addr).into())?;
                socket.listen(BACKLOG)?;
                socket.set_nonblocking(true)?;
                let listener = TcpListener::from_std(socket.into())?;
                let bound = Bind::Tcp(listener.local_addr()?);
                Ok((Listener::Tcp(listener), bound, None))
            }
            Bind::Unix(path) => {
                remove_stale_socket(path)?;
                let socket = socket2::Socket::new(Domain::UNIX, Type::STREAM, None)?;
                socket.bind(&SockAddr::unix(path)?)?;
                let file = SocketFile::of(path)?;
                // No client can connect before `listen`, so none sees the default mode.
                std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
                socket.listen(BACKLOG)?;
                socket.set_nonblocking(true)?;
                let listener = UnixListener::from_std(socket.into())?;
                Ok((Listener::Unix(listener), bind.clone(), Some(file)))
            }
        }
    }

    pub(super) async fn accept(&self) -> io::Result<Socket> {
        match self {
            Listener::Tcp(listener) => {
                let (stream, _) = listener.accept().await?;
                // Failure only costs latency.
                let _ = stream.set_nodelay(true);
                Ok(Socket::Tcp(stream))
            }
            Listener::Unix(listener) => Ok(Socket::Unix(listener.accept().await?.0)),
        }
    }
}

/// Removes a stale socket file. Fails if anything else is at `path`.
fn remove_stale_socket(path: &Path) -> io::Result<()> {
    let metadata = match std::fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    if !metadata.file_type().is_socket() {
        return Err(in_use("a file that is not a socket exists at this path"));
    }
    let probe = socket2::Socket::new(Domain::UNIX, Type::STREAM, None)?;
    probe.set_nonblocking(true)?;
    match probe.connect(&SockAddr::unix(path)?) {
        // Only a refusal proves that the socket is stale. A full backlog, for example, does not.
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            tracing::info!(
                event = "stale_socket_replaced",
                "stale socket {}: nobody listens on it any more; replaced",
                path.display()
            );
            std::fs::remove_file(path)
        }
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(error),
        Ok(()) | Err(_) => Err(in_use("another process listens on this socket")),
    }
}

fn in_use(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::AddrInUse, why)
}

/// Removes a Unix socket's file on drop, unless another file has replaced it.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    /// The file's device and inode.
    identity: (u64, u64),
}

impl SocketFile {
    fn of(path: &Path) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            identity: identity(path)?,
        })
    }
}

fn identity(path: &Path) -> io::Result<(u64, u64)> {
    std::fs::symlink_metadata(path).map(|metadata| (metadata.dev(), metadata.ino()))
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if identity(&self.path).is_ok_and(|now| now == self.identity) {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// A connection, TCP or Unix.
#[derive(Debug)]
pub(super) enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Socket {
    /// The peer's address: `None` on a Unix socket, and 0.0.0.0:0 if it has already hung up.
    pub(super) fn peer(&self) -> Option<std::net::SocketAddr> {
        match self {
            Socket::Tcp(stream) => Some(stream.peer_addr().unwrap_or(([0; 4], 0).into())),
            Socket::Unix(_) => None,
        }
    }
}

/// Dispatches a call to the underlying stream.
macro_rules! either {
    ($this:expr, $stream:ident => $call:expr) => {
        match $this.get_mut() {
            Socket::Tcp(stream) => {
                let $stream = Pin::new(stream);
                $call
            }
            Socket::Unix(stream) => {
                let $stream = Pin::new(stream);
                $call
            }
        }
    };
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        either!(self, stream => stream.poll_read(cx, buf))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        either!(self, stream => stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self, stream => stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true // both stream types support it
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, stream => stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, stream => stream.poll_shutdown(cx))
    }
}
