//! Reads the listen addresses, and the sections `server`, `tls`, `admin_tls` and `json_tls`.
//!
//! Nothing is bound here. Each function takes a `MapReader`, a cursor on one YAML mapping, and
//! reports an invalid value to it with `problem`. It then continues with a default, so that the
//! operator sees all errors at once. `finish` reports the keys that nothing has read.
//!
//! Certificate files are loaded and checked as part of validation.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use gabion::config::ADDRESS_ADVICE;
use gabion::settings::parse_address;
use gabion_rule::on_off::is_off;
use gabion_rule::policy::MapReader;
use gabion_rule::policy::yaml::Node;
use serde::{Serialize, Serializer};

use crate::limits;
use crate::tls::{self, Tls, TlsFile};

/// An address that can be listened on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Bind {
    /// TCP.
    Tcp(SocketAddr),
    /// A Unix socket: an absolute path of at most 107 bytes.
    Unix(PathBuf),
}

impl Bind {
    /// The TCP address; `None` for a Unix socket.
    pub fn tcp(&self) -> Option<SocketAddr> {
        match self {
            Bind::Tcp(addr) => Some(*addr),
            Bind::Unix(_) => None,
        }
    }
}

impl fmt::Display for Bind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Bind::Tcp(addr) => addr.fmt(f),
            Bind::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

impl Serialize for Bind {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl From<SocketAddr> for Bind {
    fn from(addr: SocketAddr) -> Self {
        Bind::Tcp(addr)
    }
}

/// Limits and timeouts of the gRPC port, and the mode of all Unix socket files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// The most open connections; further ones wait in the listen backlog.
    pub max_connections: usize,
    /// The most concurrent calls on one connection.
    pub max_streams: u32,
    /// Largest request message, bytes.
    pub max_request_bytes: usize,
    /// Largest set of request headers, bytes.
    pub max_header_bytes: u32,
    /// How often an idle client is pinged; `None` disables pings.
    pub keepalive_interval: Option<Duration>,
    /// How long a client may take to answer a ping.
    pub keepalive_timeout: Duration,
    /// The time allowed for the TLS handshake and the first bytes.
    pub handshake_timeout: Duration,
    /// How long an established connection may send nothing; `None` is unlimited.
    pub idle_timeout: Option<Duration>,
    /// How long a write may make no progress.
    pub write_timeout: Duration,
    /// The age at which a connection is gracefully closed; `None` is unlimited.
    pub max_connection_age: Option<Duration>,
    /// Whether gRPC reflection is enabled.
    pub reflection: bool,
    /// Permissions of socket files.
    pub socket_mode: u32,
}

impl Default for Server {
    fn default() -> Self {
        Self {
            max_connections: limits::CONNECTIONS_DEFAULT,
            max_streams: limits::STREAMS_DEFAULT,
            max_request_bytes: limits::REQUEST_BYTES_DEFAULT,
            max_header_bytes: limits::HEADER_BYTES_DEFAULT,
            keepalive_interval: Some(limits::KEEPALIVE_EVERY),
            keepalive_timeout: limits::KEEPALIVE_ANSWER,
            handshake_timeout: limits::FIRST_WORD,
            idle_timeout: Some(limits::ENVOY_IDLE),
            write_timeout: limits::WRITE_TIMEOUT,
            max_connection_age: None,
            reflection: true,
            socket_mode: limits::SOCKET_MODE_DEFAULT,
        }
    }
}

/// Reports listeners that could not be bound together.
pub(super) fn check_distinct(map: &MapReader<'_, '_>, binds: &[(&str, Option<&Bind>)]) {
    for (index, (key, b)) in binds.iter().enumerate() {
        for (other, a) in &binds[..index] {
            let (Some(a), Some(b)) = (a, b) else {
                continue;
            };
            if overlap(a, b) {
                let text = format!("{b} cannot be bound beside {other} ({a}); change one of them");
                map.problem(key, text);
            }
        }
    }
}

/// Whether two listeners would need the same address. Port 0 never conflicts, since the kernel then
/// chooses a free port.
fn overlap(a: &Bind, b: &Bind) -> bool {
    let (Some(a), Some(b)) = (a.tcp(), b.tcp()) else {
        return a == b;
    };
    a.port() != 0 && a.port() == b.port() && (a == b || covers(a, b) || covers(b, a))
}

/// Whether `any` is a wildcard address that includes `one`. The IPv6 wildcard also includes IPv4,
/// since gabiond binds it for both.
fn covers(any: SocketAddr, one: SocketAddr) -> bool {
    any.ip().is_unspecified() && (any.is_ipv6() || one.is_ipv4())
}

/// Reads a listen address. `None` if the key is absent, `off`, or invalid and already reported.
pub(super) fn bind(map: &mut MapReader<'_, '_>, key: &'static str) -> Option<Bind> {
    let text = map.text(key)?;
    if is_off(text) {
        return None;
    }
    let parsed = match text.strip_prefix("unix:") {
        Some(path) => socket_path(path),
        None => parse_address(text).map(Bind::Tcp).ok_or_else(|| {
            format!("`{text}` is {ADDRESS_ADVICE}, or unix:/path/of/socket, or off")
        }),
    };
    match parsed {
        Ok(bind) => Some(bind),
        Err(message) => {
            map.problem(key, message);
            None
        }
    }
}

fn socket_path(text: &str) -> Result<Bind, String> {
    if !text.starts_with('/') {
        return Err(format!(
            "`unix:{text}` has no absolute path; write unix:/run/gabion/gabiond.sock"
        ));
    }
    // Accept the URL form `unix:///run/x` as well.
    let path = format!("/{}", text.trim_start_matches('/'));
    if path.ends_with('/') {
        return Err(format!(
            "`unix:{text}` is a directory; name the socket in it"
        ));
    }
    if path.len() > limits::SOCKET_PATH_BYTES {
        return Err(format!(
            "the path has {} bytes; a Unix socket path can have at most {}",
            path.len(),
            limits::SOCKET_PATH_BYTES
        ));
    }
    Ok(Bind::Unix(PathBuf::from(path)))
}

pub(super) fn server(map: &mut MapReader<'_, '_>) -> Server {
    let mut server = Server::default();
    let Some(mut map) = map.map("server") else {
        return server;
    };
    if let Some(n) = map.u64_in("max_connections", 1..=limits::CONNECTIONS_MAX) {
        server.max_connections = usize::try_from(n).unwrap_or(usize::MAX);
    }
    if let Some(n) = map.u64_in("max_streams_per_connection", 1..=limits::STREAMS_MAX) {
        server.max_streams = u32::try_from(n).unwrap_or(u32::MAX);
    }
    if let Some(n) = map.size_bytes("max_request_bytes", 1_024..=limits::REQUEST_BYTES_MAX) {
        server.max_request_bytes = usize::try_from(n).unwrap_or(usize::MAX);
    }
    if let Some(n) = map.size_bytes("max_header_bytes", 1_024..=limits::HEADER_BYTES_MAX) {
        server.max_header_bytes = u32::try_from(n).unwrap_or(u32::MAX);
    }
    times(&mut map, &mut server);
    server.reflection = map.bool("reflection").unwrap_or(server.reflection);
    server.socket_mode = socket_mode(&mut map).unwrap_or(server.socket_mode);
    map.finish();
    server
}

/// Reads the timeouts and intervals of `server`.
fn times(map: &mut MapReader<'_, '_>, server: &mut Server) {
    server.keepalive_interval =
        time_or_off(map, "keepalive_interval").unwrap_or(server.keepalive_interval);
    server.keepalive_timeout = time(map, "keepalive_timeout").unwrap_or(server.keepalive_timeout);
    server.handshake_timeout = time(map, "handshake_timeout").unwrap_or(server.handshake_timeout);
    server.idle_timeout = time_or_off(map, "idle_timeout").unwrap_or(server.idle_timeout);
    server.write_timeout = time(map, "write_timeout").unwrap_or(server.write_timeout);
    server.max_connection_age =
        time_or_off(map, "max_connection_age").unwrap_or(server.max_connection_age);
    if let (Some(idle), Some(every)) = (server.idle_timeout, server.keepalive_interval)
        && idle < every
    {
        map.problem(
            "idle_timeout",
            format!(
                "{}s is less than keepalive_interval ({}s): healthy clients \
                     would be disconnected before the first ping. Raise it, or lower \
                     keepalive_interval",
                idle.as_secs_f64(),
                every.as_secs_f64()
            ),
        );
    }
}

fn time(map: &mut MapReader<'_, '_>, key: &'static str) -> Option<Duration> {
    let range = limits::CONNECTION_TIME_MIN_NS..=limits::CONNECTION_TIME_MAX_NS;
    map.duration_ns(key, range).map(Duration::from_nanos)
}

/// `Some(None)` for `off`.
fn time_or_off(map: &mut MapReader<'_, '_>, key: &'static str) -> Option<Option<Duration>> {
    if map.node(key).and_then(Node::as_text).is_some_and(is_off) {
        return Some(None);
    }
    time(map, key).map(Some)
}

/// Reads an octal file mode.
fn socket_mode(map: &mut MapReader<'_, '_>) -> Option<u32> {
    let text = map.text("socket_mode")?;
    let digits = text.strip_prefix("0o").unwrap_or(text);
    match u32::from_str_radix(digits, 8) {
        Ok(mode) if mode <= 0o777 && !digits.starts_with('+') => Some(mode),
        _ => {
            let message =
                format!("`{text}` is not a file mode; write three octal digits, such as 0660");
            map.problem("socket_mode", message);
            None
        }
    }
}

/// Reads a TLS section, and loads its files once so that errors in them are reported now.
pub(super) fn tls(map: &mut MapReader<'_, '_>, section: &'static str) -> Option<Tls> {
    let mut map = map.map(section)?;
    let cert_file = map.required_text("cert_file").map(PathBuf::from);
    let key_file = map.required_text("key_file").map(PathBuf::from);
    let client_ca_file = map.text("client_ca_file").map(PathBuf::from);
    let only_tls13 = map.word("min_version", &["1.2", "1.3"]) == Some("1.3");
    let tls = cert_file.zip(key_file).map(|(cert_file, key_file)| Tls {
        cert_file,
        key_file,
        client_ca_file,
        only_tls13,
    });
    if let Some(Err(error)) = tls.as_ref().map(tls::check) {
        let key = match error.file {
            TlsFile::Certificate => "cert_file",
            TlsFile::Key => "key_file",
            TlsFile::ClientAuthority => "client_ca_file",
        };
        map.problem(key, error.to_string());
    }
    map.finish();
    tls
}
