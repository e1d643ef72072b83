//! A blocking HTTP/1.1 client that sends requests byte for byte.
//!
//! hyper, which [`crate::http`] uses, cannot send pipelined, unfinished or malformed requests.
//! Responses still go through its parser.

use std::io::{BufRead as _, BufReader, Error, ErrorKind, Read, Result, Write};
use std::net::{SocketAddr, TcpStream};

use crate::wait::PATIENCE;

/// A response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The headers in order, with lower-case names.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub body: String,
}

impl Response {
    /// The values of every header of this name.
    pub fn all(&self, name: &str) -> Vec<&str> {
        let headers = self.headers.iter();
        let named = headers.filter(|(key, _)| key.eq_ignore_ascii_case(name));
        named.map(|(_, value)| value.as_str()).collect()
    }

    /// The value of a header; panics if it is repeated.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut values = self.all(name);
        assert!(values.len() < 2, "{name} is repeated: {self:?}");
        values.pop()
    }

    /// The value of a header that must be present and numeric.
    pub fn number(&self, name: &str) -> u64 {
        let value = self.header(name).and_then(|text| text.parse().ok());
        value.unwrap_or_else(|| panic!("no number in {name}: {self:?}"))
    }
}

/// A connection that stays open between requests.
#[derive(Debug)]
pub struct Connection<S = TcpStream>(BufReader<S>);

impl Connection {
    /// Connects to a port of 127.0.0.1.
    pub fn open(port: u16) -> Result<Connection> {
        Connection::to(([127, 0, 0, 1], port).into())
    }

    /// Connects to an address.
    pub fn to(address: SocketAddr) -> Result<Connection> {
        Connection::over_tcp(TcpStream::connect(address)?)
    }

    /// Takes over a connected socket and gives it a read timeout.
    pub fn over_tcp(stream: TcpStream) -> Result<Connection> {
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.set_nodelay(true)?;
        Ok(Connection::over(stream))
    }
}

impl<S: Read + Write> Connection<S> {
    /// Takes over any stream, such as TLS or a Unix socket.
    pub fn over(stream: S) -> Self {
        Connection(BufReader::new(stream))
    }

    /// Sends these bytes unchanged.
    pub fn send_raw(&mut self, bytes: &(impl AsRef<[u8]> + ?Sized)) -> Result<()> {
        self.0.get_mut().write_all(bytes.as_ref())
    }

    /// Pipelines a GET for each path. Each line of `headers` ends in CR LF.
    pub fn send(&mut self, paths: &[&str], headers: &str) -> Result<()> {
        let get = |path| head(&format!("GET {path}"), headers);
        self.send_raw(&paths.iter().map(get).collect::<String>())
    }

    /// Sends a request such as `POST /reload` and reads the response.
    pub fn request(&mut self, line: &str, headers: &str) -> Result<Response> {
        self.send_raw(&head(line, headers))?;
        if line.starts_with("HEAD ") {
            return self.receive_head();
        }
        self.receive()
    }

    /// Sends a GET and reads the response.
    pub fn get(&mut self, path: &str) -> Result<Response> {
        self.request(&format!("GET {path}"), "")
    }

    /// Reads a response up to its body.
    pub fn receive_head(&mut self) -> Result<Response> {
        let head = read_through(&mut self.0, b"\r\n\r\n")?;
        let mut headers = [httparse::EMPTY_HEADER; 128];
        let mut parsed = httparse::Response::new(&mut headers);
        parsed.parse(&head).map_err(Error::other)?;
        let headers = parsed.headers.iter();
        let headers = headers.map(|header| (header.name.to_lowercase(), text(header.value)));
        Ok(Response {
            status: parsed.code.ok_or(ErrorKind::InvalidData)?,
            headers: headers.collect(),
            body: String::new(),
        })
    }

    /// Reads a whole response.
    pub fn receive(&mut self) -> Result<Response> {
        let mut response = self.receive_head()?;
        let length = response.header("content-length").unwrap_or("0");
        let mut body = self.bytes(length.parse().map_err(Error::other)?)?;
        let mut more_chunks = response.header("transfer-encoding").is_some();
        while more_chunks {
            let line = text(&read_through(&mut self.0, b"\r\n")?);
            let length = usize::from_str_radix(line.trim_end(), 16).map_err(Error::other)?;
            body.extend(&self.bytes(length + 2)?[..length]);
            more_chunks = length > 0;
        }
        response.body = text(&body);
        Ok(response)
    }

    fn bytes(&mut self, length: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.0.read_exact(&mut bytes).map(|()| bytes)
    }
}

/// A request head, with a Host header unless `headers` has one.
fn head(line: &str, headers: &str) -> String {
    let has_host = headers.lines().any(|line| line.starts_with("Host:"));
    let host = if has_host { "" } else { "Host: localhost\r\n" };
    format!("{line} HTTP/1.1\r\n{host}{headers}\r\n")
}

/// Reads lines until the input ends with `end`.
pub(crate) fn read_through(reader: &mut BufReader<impl Read>, end: &[u8]) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while !bytes.ends_with(end) {
        if reader.read_until(b'\n', &mut bytes)? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(bytes)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// One GET on a new connection to a port of 127.0.0.1; panics if there is no response.
pub fn get_with(port: u16, path: &str, headers: &str) -> Response {
    let (line, headers) = (
        format!("GET {path}"),
        format!("Connection: close\r\n{headers}"),
    );
    let mut connection = Connection::open(port).expect("the server listens");
    connection.request(&line, &headers).expect(&line)
}
