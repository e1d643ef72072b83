//! Requests from a chosen loopback address, sent without normalizing the path.

use std::net::{Ipv4Addr, SocketAddr};

use gabion_testkit::raw;
pub use gabion_testkit::raw::Response as Answer;
use socket2::{Domain, Socket, Type};

use crate::{AnyError, PATIENCE};

/// A connection that stays open.
#[derive(Debug)]
pub struct Connection {
    raw: raw::Connection,
    to: SocketAddr,
}

impl Connection {
    /// Connects from an address of this machine.
    pub fn open(to: SocketAddr, from: Ipv4Addr) -> Result<Connection, AnyError> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((from, 0)).into())?;
        socket.connect_timeout(&to.into(), PATIENCE)?;
        let raw = raw::Connection::over_tcp(socket.into())?;
        Ok(Connection { raw, to })
    }

    /// Sends a request such as `GET /v2/x` with these headers, and returns the response.
    pub fn ask(&mut self, line: &str, headers: &[(&str, &str)]) -> Result<Answer, AnyError> {
        let mut lines = format!("Host: {}\r\n", self.to);
        lines.extend(headers.iter().map(|(k, v)| format!("{k}: {v}\r\n")));
        Ok(self.raw.request(line, &lines)?)
    }

    /// Sends a POST with these headers and this body, and returns the response.
    pub fn post(
        &mut self,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Result<Answer, AnyError> {
        let mut head = format!("POST {path} HTTP/1.1\r\nHost: {}\r\n", self.to);
        head.extend(headers.iter().map(|(k, v)| format!("{k}: {v}\r\n")));
        let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
        self.raw.send_raw(&request)?;
        Ok(self.raw.receive()?)
    }
}

/// One request on a connection of its own, from 127.0.0.1.
pub fn ask(to: SocketAddr, line: &str, headers: &[(&str, &str)]) -> Result<Answer, AnyError> {
    ask_from(Ipv4Addr::LOCALHOST, to, line, headers)
}

/// Like [`ask`], from any address in 127.0.0.0/8.
pub fn ask_from(
    from: Ipv4Addr,
    to: SocketAddr,
    line: &str,
    headers: &[(&str, &str)],
) -> Result<Answer, AnyError> {
    let answer = Connection::open(to, from).and_then(|mut one| one.ask(line, headers));
    answer.map_err(|error| format!("{to}: {line}: {error}").into())
}
