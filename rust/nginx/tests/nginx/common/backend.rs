//! An upstream whose requests stay open until the test answers them.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use crate::common::server::PATIENCE;
use crate::http::Response;

pub(crate) struct Backend(TcpListener);

/// A request that has reached the backend.
pub(crate) struct Running {
    pub(crate) client: TcpStream,
    pub(crate) upstream: TcpStream,
    /// The request line, as the backend saw it.
    pub(crate) line: String,
}

pub(crate) fn connect(port: u16, text: &str) -> TcpStream {
    let mut client = TcpStream::connect(("127.0.0.1", port)).unwrap();
    client.set_read_timeout(Some(PATIENCE)).unwrap();
    client.write_all(text.as_bytes()).unwrap();
    client
}

/// Waits until nginx closes the connection. It has released the request's slots by then.
pub(crate) fn drain(mut client: &TcpStream) -> Vec<u8> {
    let mut all = Vec::new();
    let ended = client.read_to_end(&mut all).err().map(|error| error.kind());
    assert!(matches!(
        ended,
        None | Some(std::io::ErrorKind::ConnectionReset)
    ));
    all
}

fn response(client: &TcpStream) -> Response {
    crate::http::Connection::over(std::io::Cursor::new(drain(client)))
        .receive()
        .unwrap()
}

impl Backend {
    pub(crate) fn new() -> Backend {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        Backend(listener)
    }

    pub(crate) fn address(&self) -> String {
        self.0.local_addr().unwrap().to_string()
    }

    /// A request that has arrived, and its first line.
    pub(crate) fn accept(&self) -> Option<(TcpStream, String)> {
        let (stream, _) = self.0.accept().ok()?;
        let lines = BufReader::new(&stream).lines().map(Result::unwrap);
        let mut head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        Some((stream, head.swap_remove(0)))
    }

    /// Waits for the next request, which is that of `client`.
    pub(crate) fn serve(&self, client: TcpStream) -> Running {
        let (upstream, line) = gabion_testkit::wait::until("a request", || self.accept());
        Running {
            client,
            upstream,
            line,
        }
    }

    /// Waits for the next request, which must name one of the clients, and removes that one.
    pub(crate) fn serve_any(&self, clients: &mut Vec<(&str, TcpStream)>) -> Running {
        let (upstream, line) = gabion_testkit::wait::until("a request", || self.accept());
        let at = clients.iter().position(|(name, _)| line.contains(name));
        let (_, client) = clients.remove(at.unwrap_or_else(|| panic!("out of turn: {line}")));
        Running {
            client,
            upstream,
            line,
        }
    }

    /// Sends a request, and waits until it reaches the backend or nginx ends it.
    pub(crate) fn open(&self, port: u16, path: &str) -> Option<Running> {
        let client = connect(port, &format!("GET {path} HTTP/1.0\r\n\r\n"));
        client.set_nonblocking(true).unwrap();
        let has_ended = || {
            !client
                .peek(&mut [0])
                .is_err_and(|e| e.kind() == std::io::ErrorKind::WouldBlock)
        };
        let arrived = gabion_testkit::wait::until(path, || {
            self.accept().map(Some).or(has_ended().then_some(None))
        });
        client.set_nonblocking(false).unwrap();
        arrived.map(|(upstream, line)| Running {
            client,
            upstream,
            line,
        })
    }
}

impl Running {
    /// Answers with these headers and body, and returns what the client gets.
    pub(crate) fn finish(mut self, headers: &str, body: &str) -> Response {
        let length = body.len();
        write!(
            self.upstream,
            "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n{headers}\r\n{body}"
        )
        .unwrap();
        drop(self.upstream);
        response(&self.client)
    }
}
