//! A peer as an operator configures it: a socket address, or a host name with a port.
//!
//! Peer lists and peer files are parsed into this type, so that a typing error is reported when the
//! text is read. Host names are resolved later, and again whenever their records expire.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use crate::error::DiscoveryError;

/// A peer as an operator writes it: `10.0.0.7:7946`, `[fd00::7]:7946` or `edge-1.example:7946`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerAddress(Kind);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Kind {
    Socket(SocketAddr),
    Name(String, u16),
}

impl PeerAddress {
    /// The peer at `port` of an IP address or host name. Unlike parsing, this checks nothing.
    pub fn new(host: impl Into<String>, port: u16) -> Self {
        let host = host.into();
        match host.parse::<IpAddr>() {
            Ok(ip) => SocketAddr::new(ip, port).into(),
            Err(_) => Self(Kind::Name(host, port)),
        }
    }

    /// The socket address, or `None` for a host name.
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        match self.0 {
            Kind::Socket(addr) => Some(addr),
            Kind::Name(..) => None,
        }
    }

    /// The host name or IP address.
    pub fn host(&self) -> String {
        match &self.0 {
            Kind::Socket(addr) => addr.ip().to_string(),
            Kind::Name(name, _) => name.clone(),
        }
    }

    /// The gossip port.
    pub fn port(&self) -> u16 {
        match self.0 {
            Kind::Socket(addr) => addr.port(),
            Kind::Name(_, port) => port,
        }
    }
}

impl From<SocketAddr> for PeerAddress {
    fn from(addr: SocketAddr) -> Self {
        Self(Kind::Socket(addr))
    }
}

impl FromStr for PeerAddress {
    type Err = DiscoveryError;

    fn from_str(text: &str) -> Result<Self, DiscoveryError> {
        if let Ok(addr) = text.parse::<SocketAddr>() {
            return Ok(addr.into());
        }
        match text
            .rsplit_once(':')
            .map(|(host, port)| (host, port.parse()))
        {
            Some((host, Ok(port @ 1..))) if is_host_name(host) => Ok(Self::new(host, port)),
            _ => Err(DiscoveryError::NotAName {
                what: "address or host name with a port",
                text: text.chars().take(64).collect(),
                advice: "write 10.0.0.7:7946, [fd00::7]:7946 or gabion.example:7946",
            }),
        }
    }
}

impl fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Kind::Socket(addr) => addr.fmt(f),
            Kind::Name(name, port) => write!(f, "{name}:{port}"),
        }
    }
}

/// Whether `text` is within the DNS limits of 253 bytes for a name and 63 for a label. Text of only
/// digits and dots, such as `10.0.0.256`, is a mistyped address and not a name.
fn is_host_name(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_numeric = name.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    name.len() <= 253 && name.split('.').all(is_label) && !is_numeric
}

fn is_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && label
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_names_print_as_written() {
        for text in [
            "10.0.0.7:1",
            "[fd00::7]:1",
            "localhost:1",
            "a_b.C-1.example.:65535",
        ] {
            assert_eq!(text.parse::<PeerAddress>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn typing_errors_are_not_host_names() {
        for text in [
            "",
            "a",
            "a:0",
            "a:65536",
            ":1",
            "10.0.0.256:1",
            "10.1:1",
            "a..b:1",
            "a b:1",
            "fd00::7:1",
            "udp://a:1",
        ] {
            assert!(text.parse::<PeerAddress>().is_err(), "{text}");
        }
    }
}
