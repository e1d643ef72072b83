//! The addresses that gabiond can listen on, and the section `server`. Nothing is bound here.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use gabion::config::values::{ADDRESS_ADVICE, number, parse_address, size, time};
use gabion_rule::on_off::is_off;
use gabion_rule::policy::MapReader;
use gabion_rule::policy::values::parsed;
use serde::de::IntoDeserializer as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::limits::{self, CONNECTIONS_MAX, HEADER_BYTES_MAX, REQUEST_BYTES_MAX, STREAMS_MAX};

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
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Server {
    /// The most open connections; further ones wait in the listen backlog.
    #[serde(deserialize_with = "number::<1, CONNECTIONS_MAX, _, _>")]
    pub max_connections: usize,
    /// The most concurrent calls on one connection.
    #[serde(rename = "max_streams_per_connection")]
    #[serde(deserialize_with = "number::<1, STREAMS_MAX, _, _>")]
    pub max_streams: u32,
    /// Largest request message, bytes.
    #[serde(deserialize_with = "size::<1_024, REQUEST_BYTES_MAX, _, _>")]
    pub max_request_bytes: usize,
    /// Largest set of request headers, bytes.
    #[serde(deserialize_with = "size::<1_024, HEADER_BYTES_MAX, _, _>")]
    pub max_header_bytes: u32,
    /// How often an idle client is pinged; `None` disables pings.
    #[serde(deserialize_with = "connection_time_or_off")]
    pub keepalive_interval: Option<Duration>,
    /// How long a client may take to answer a ping.
    #[serde(deserialize_with = "connection_time")]
    pub keepalive_timeout: Duration,
    /// The time allowed for the TLS handshake and the first bytes.
    #[serde(deserialize_with = "connection_time")]
    pub handshake_timeout: Duration,
    /// How long an established connection may send nothing; `None` is unlimited.
    #[serde(deserialize_with = "connection_time_or_off")]
    pub idle_timeout: Option<Duration>,
    /// How long a write may make no progress.
    #[serde(deserialize_with = "connection_time")]
    pub write_timeout: Duration,
    /// The age at which a connection is gracefully closed; `None` is unlimited.
    #[serde(deserialize_with = "connection_time_or_off")]
    pub max_connection_age: Option<Duration>,
    /// Whether gRPC reflection is enabled.
    pub reflection: bool,
    /// Permissions of socket files.
    #[serde(deserialize_with = "file_mode")]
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

/// The value of a setting such as `json_bind`; `None` if the listener is `off`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Listener(pub(super) Option<Bind>);

impl TryFrom<String> for Listener {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if is_off(&text) {
            return Ok(Self(None));
        }
        let bind = match text.strip_prefix("unix:") {
            Some(path) => socket_path(path)?,
            None => parse_address(&text).map(Bind::Tcp).ok_or_else(|| {
                format!("`{text}` is {ADDRESS_ADVICE}, or unix:/path/of/socket, or off")
            })?,
        };
        Ok(Self(Some(bind)))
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

impl Server {
    /// Reports timeouts that contradict each other.
    pub(super) fn check(&self, document: &MapReader<'_, '_>) {
        if let (Some(idle), Some(every)) = (self.idle_timeout, self.keepalive_interval)
            && idle < every
        {
            let why = format!(
                "{}s is less than keepalive_interval ({}s): healthy clients would be disconnected \
                 before the first ping. Raise it, or lower keepalive_interval",
                idle.as_secs_f64(),
                every.as_secs_f64()
            );
            document.problem("server.idle_timeout", why);
        }
    }
}

/// A timeout or interval of a connection.
fn connection_time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    time::<{ limits::CONNECTION_TIME_MIN_NS }, { limits::CONNECTION_TIME_MAX_NS }, _, _>(
        deserializer,
    )
}

fn connection_time_or_off<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(deserializer)?;
    if is_off(&text) {
        return Ok(None);
    }
    connection_time(text.into_deserializer()).map(Some)
}

/// An octal file mode.
fn file_mode<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    parsed(deserializer, |text| {
        let digits = text.strip_prefix("0o").unwrap_or(text);
        match u32::from_str_radix(digits, 8) {
            Ok(mode) if mode <= 0o777 && !digits.starts_with('+') => Ok(mode),
            _ => Err(format!(
                "`{text}` is not a file mode; write three octal digits, such as 0660"
            )),
        }
    })
}
