//! Outgoing connections, with or without TLS: to an xDS server or a trace collector.
//!
//! gabiond gets rules from an xDS server, and sends spans to a collector. Both are configured by
//! environment variables with different names, so a `Remote` holds the names of its variables, and
//! errors can quote them. The URI's scheme decides whether TLS is used.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hyper::Uri;
use hyper_rustls::{
    DefaultServerNameResolver, FixedServerNameResolver, HttpsConnector, ResolveServerName,
};
use hyper_util::client::legacy::connect::HttpConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use crate::environment::{invalid, text};
use crate::limits::CERTIFICATE_BYTES;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Dead servers are found by TCP probes, because gRPC servers disconnect clients that ping.
const TCP_KEEPALIVE: Duration = Duration::from_secs(15);

/// A server, and the environment variables that name the PEM files for an `https` URI.
#[derive(Debug)]
pub(crate) struct Remote {
    pub(crate) uri: Uri,
    /// Trusted in addition to the system's roots.
    pub(crate) ca_variable: String,
    pub(crate) cert_variable: String,
    pub(crate) key_variable: String,
    /// The name that the server's certificate must have, instead of the URI's host.
    pub(crate) server_name: Option<ServerName<'static>>,
}

impl Remote {
    /// A gRPC channel that connects on first use.
    pub(crate) fn channel(&self, call_timeout: Option<Duration>) -> Result<Channel, String> {
        let uri = self.uri.clone();
        let connector = self
            .connector(super::GRPC)?
            .map_request(move |_: Uri| uri.clone());
        // tonic would add its own TLS to an `https` endpoint. It therefore gets this placeholder,
        // and the connector above replaces that with the real URI.
        let mut endpoint = Endpoint::from_static("http://unused.invalid");
        if let Some(timeout) = call_timeout {
            endpoint = endpoint.timeout(timeout);
        }
        Ok(endpoint
            .origin(self.uri.clone())
            .connect_timeout(CONNECT_TIMEOUT)
            .connect_with_connector_lazy(connector))
    }

    /// A connector with the current contents of the PEM files.
    pub(crate) fn connector(
        &self,
        alpn: &[&[u8]],
    ) -> Result<HttpsConnector<HttpConnector>, String> {
        let mut tcp = HttpConnector::new();
        // The TCP connector must accept `https` URIs too, since the TLS connector wraps it.
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(TCP_KEEPALIVE));
        tcp.set_keepalive_interval(Some(TCP_KEEPALIVE));
        tcp.set_keepalive_retries(Some(3));
        let mut tls = self.tls()?;
        tls.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        let name: Arc<dyn ResolveServerName + Send + Sync> = match &self.server_name {
            Some(name) => Arc::new(FixedServerNameResolver::new(name.clone())),
            None => Arc::new(DefaultServerNameResolver::default()),
        };
        // `false` allows plain `http` URIs.
        Ok(HttpsConnector::new(tcp, tls, false, name))
    }

    fn tls(&self) -> Result<ClientConfig, String> {
        let builder = ClientConfig::builder_with_provider(super::provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;
        let mut roots = RootCertStore::empty();
        // The connector needs a TLS configuration even for plain HTTP, but never uses it.
        if self.uri.scheme_str() != Some("https") {
            return Ok(builder.with_root_certificates(roots).with_no_client_auth());
        }
        let ca = &self.ca_variable;
        let cert = &self.cert_variable;
        let key = &self.key_variable;
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        for root in read_pem(ca)? {
            roots.add(root).map_err(|error| invalid(ca, error))?;
        }
        if roots.is_empty() {
            tracing::warn!(
                event = "no_ca_certificates",
                "this system has no CA certificates, so TLS will fail; set {ca}"
            );
        }
        let builder = builder.with_root_certificates(roots);
        let chain = read_pem::<CertificateDer>(cert)?;
        match read_pem::<PrivateKeyDer>(key)?.pop() {
            None if chain.is_empty() => Ok(builder.with_no_client_auth()),
            Some(der) if !chain.is_empty() => builder
                .with_client_auth_cert(chain, der)
                .map_err(|error| invalid(key, error)),
            _ => Err(invalid(cert, format!("set it together with {key}"))),
        }
    }
}

/// The items in the file that `variable` names; none if it is unset.
fn read_pem<T: PemObject>(variable: &str) -> Result<Vec<T>, String> {
    let Some(path) = text(variable) else {
        return Ok(Vec::new());
    };
    let bytes = gabion_support::files::read(Path::new(&path), CERTIFICATE_BYTES)
        .map_err(|error| invalid(variable, format!("{path}: {error}")))?;
    let items: Result<Vec<T>, _> = T::pem_slice_iter(&bytes).collect();
    match items {
        Ok(items) if !items.is_empty() => Ok(items),
        _ => Err(invalid(
            variable,
            format!("{path} is not a PEM file of the right kind"),
        )),
    }
}

/// Parses an HTTP URL, or `HOST:PORT` with the scheme that `tls` implies.
pub(crate) fn parse_url(text: &str, tls: bool) -> Option<Uri> {
    let scheme = if text.contains("://") {
        ""
    } else if tls {
        "https://"
    } else {
        "http://"
    };
    let uri: Uri = format!("{scheme}{text}").parse().ok()?;
    let host = uri.host().filter(|host| !host.is_empty())?;
    // `Uri` accepts a port that is no number, and then reports none. So without a port, the
    // authority must be only the host.
    let port_is_valid = uri.port().is_some() || uri.authority()? == host;
    (port_is_valid && matches!(uri.scheme_str()?, "http" | "https")).then_some(uri)
}
