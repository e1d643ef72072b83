//! The xDS client's settings, from the environment variables of envoyproxy/ratelimit. They are read
//! once, at the start.

use std::time::Duration;

use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use prost_types::Struct;
use tonic::transport::{Channel, Endpoint};

use super::protocol::Node;
use crate::environment::{boolean, duration, host_name, invalid, parsed, text};
use crate::tls::client::{Remote, parse_url};

/// A floor for both backoff settings, so that a value of 0 causes no busy loop.
const MIN_BACKOFF: Duration = Duration::from_millis(10);

pub(super) struct Settings {
    pub(super) url: String,
    server: Server,
    pub(super) node: Node,
    pub(super) headers: HeaderMap,
    pub(super) max_message_bytes: usize,
    initial_backoff: Duration,
    max_backoff: Duration,
    jitter: bool,
}

enum Server {
    Tcp(Box<Remote>),
    Unix(Box<Endpoint>),
}

impl Settings {
    pub(super) fn from_env() -> Result<Self, String> {
        let url =
            text("CONFIG_GRPC_XDS_SERVER_URL").unwrap_or_else(|| "localhost:18000".to_owned());
        let max_bytes = parsed("XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES", "a number", |n| {
            n.parse().ok()
        })?;
        Ok(Self {
            server: server(&url)?,
            url,
            node: node(),
            headers: headers()?,
            // 0 means the default too, which is 64 MiB.
            max_message_bytes: max_bytes.filter(|&bytes| bytes > 0).unwrap_or(64 << 20),
            initial_backoff: duration("XDS_CLIENT_BACKOFF_INITIAL_INTERVAL")?
                .or(duration("CONFIG_GRPC_XDS_SERVER_CONNECT_RETRY_INTERVAL")?)
                .unwrap_or(Duration::from_millis(250)),
            max_backoff: duration("XDS_CLIENT_BACKOFF_MAX_INTERVAL")?
                .unwrap_or(Duration::from_secs(10)),
            jitter: boolean("XDS_CLIENT_BACKOFF_JITTER")?.unwrap_or(true),
        })
    }

    /// A new channel, so that each connection uses the current certificates.
    pub(super) fn channel(&self) -> Result<Channel, String> {
        match &self.server {
            Server::Tcp(remote) => remote.channel(None),
            Server::Unix(endpoint) => Ok(endpoint.connect_lazy()),
        }
    }

    /// The delay before reconnecting: doubled for each earlier failure, less up to half as jitter.
    pub(super) fn backoff(&self, failures: u32) -> Duration {
        let delay = self
            .initial_backoff
            .max(MIN_BACKOFF)
            .saturating_mul(2u32.saturating_pow(failures));
        let delay = delay.min(self.max_backoff.max(MIN_BACKOFF));
        // A random byte, so up to 255/512 of the delay is taken off. The generator of gossip's
        // incarnation numbers serves only as a source of randomness here.
        let random = gabion_driver::random_incarnation().to_le_bytes()[1];
        delay - delay / 512 * u32::from(if self.jitter { random } else { 0 })
    }
}

/// Parses the server's address. It is written as a gRPC target, so it may start with `unix:`,
/// `dns:///` or `passthrough:///`, and `:18000` means localhost.
fn server(url: &str) -> Result<Server, String> {
    let tls = boolean("CONFIG_GRPC_XDS_SERVER_USE_TLS")?.unwrap_or(false);
    if url.starts_with("unix:") && !tls {
        let endpoint = Endpoint::from_shared(url.to_owned()).map_err(|_| bad_url(url))?;
        return Ok(Server::Unix(endpoint.into()));
    }
    let address = url
        .trim_start_matches("dns:///")
        .trim_start_matches("passthrough:///");
    let host = if address.starts_with(':') {
        "localhost"
    } else {
        ""
    };
    let uri = parse_url(&format!("{host}{address}"), tls);
    let remote = Remote {
        uri: uri
            .filter(|uri| !tls || uri.scheme_str() == Some("https"))
            .ok_or_else(|| bad_url(url))?,
        ca_variable: "CONFIG_GRPC_XDS_SERVER_TLS_CACERT".into(),
        cert_variable: "CONFIG_GRPC_XDS_CLIENT_TLS_CERT".into(),
        key_variable: "CONFIG_GRPC_XDS_CLIENT_TLS_KEY".into(),
        server_name: host_name("CONFIG_GRPC_XDS_SERVER_TLS_SAN")?,
    };
    remote.connector(&[])?; // reports bad certificate files at start-up
    Ok(Server::Tcp(remote.into()))
}

fn bad_url(url: &str) -> String {
    let why = format!("`{url}` is not HOST:PORT or, without TLS, unix:PATH");
    invalid("CONFIG_GRPC_XDS_SERVER_URL", why)
}

fn node() -> Node {
    let metadata = text("CONFIG_GRPC_XDS_NODE_METADATA").unwrap_or_default();
    let pairs = metadata.split(',').filter_map(|pair| pair.split_once('='));
    let fields = pairs
        .map(|(key, value)| (key.into(), value.into()))
        .collect();
    Node {
        id: text("CONFIG_GRPC_XDS_NODE_ID").unwrap_or_else(|| "default".to_owned()),
        metadata: Some(Struct { fields }),
    }
}

fn header(pair: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = pair.split_once(':')?;
    // From bytes, because the conversion from text refuses all but ASCII.
    let value = HeaderValue::from_bytes(value.trim().as_bytes()).ok()?;
    Some((name.trim().parse().ok()?, value))
}

/// The error does not quote the value, which usually holds a credential.
fn headers() -> Result<HeaderMap, String> {
    const NAME: &str = "CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS";
    let headers: Option<_> = text(NAME)
        .unwrap_or_default()
        .split_terminator(',')
        .map(header)
        .collect();
    headers.ok_or_else(|| invalid(NAME, "expected name:value pairs separated by commas"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_may_have_any_text_but_control_characters() {
        let (name, value) = header("X-Site: Zürich ").unwrap();
        assert_eq!(name, "x-site");
        assert_eq!(value.as_bytes(), "Zürich".as_bytes());
        assert_eq!(header("x-site: a\nb"), None);
    }
}
