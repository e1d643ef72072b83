//! The Kubernetes API client with which a member in a pod discovers its peers. It uses TLS with the
//! cluster's CA, and the service account's token.
//!
//! The token is read for each request, so rotation takes effect at once. kube's own client builder
//! is avoided because it would link the kubeconfig and plugin code.

use std::error::Error;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::header::{AUTHORIZATION, HeaderValue};
use http::uri::Authority;
use http::{Request, Response, Uri};
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use kube::Client;
use kube::client::Body;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tower_service::Service;

use crate::limits::{KUBE_CONNECT_MS, KUBE_KEEPALIVE_MS};

type BoxError = Box<dyn Error + Send + Sync>;

/// A client for the server at `authority`, using the service account directory `account`.
///
/// # Errors
/// The CA certificate is unreadable or invalid.
pub(super) fn client(
    authority: Authority,
    account: &Path,
    namespace: &str,
) -> Result<Client, BoxError> {
    let pem = std::fs::read(account.join("ca.crt"))?;
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&pem) {
        roots.add(certificate?)?;
    }
    if roots.is_empty() {
        return Err("ca.crt has no certificate".into());
    }
    #[allow(deprecated)] // it lacks post-quantum algorithms; the other provider needs aws-lc
    let tls = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let mut tcp = HttpConnector::new();
    // The TLS connector wraps this one, and passes it `https` addresses.
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(Duration::from_millis(KUBE_CONNECT_MS)));
    tcp.set_keepalive(Some(Duration::from_millis(KUBE_KEEPALIVE_MS)));
    let https = HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_only()
        .enable_http1()
        .wrap_connector(tcp);
    let pod = Pod {
        http: HttpClient::builder(TokioExecutor::new()).build(https),
        authority,
        token: account.join("token"),
    };
    Ok(Client::new(pod, namespace))
}

/// Sends requests to the server with the current token.
struct Pod {
    http: HttpClient<HttpsConnector<HttpConnector>, Body>,
    authority: Authority,
    token: PathBuf,
}

impl Pod {
    /// Adds the server's address and the token to a request of kube, which has only a path.
    fn authorize(&self, mut request: Request<Body>) -> Result<Request<Body>, BoxError> {
        let path = request.uri().path_and_query().cloned();
        let uri = Uri::builder()
            .scheme("https")
            .authority(self.authority.clone())
            .path_and_query(path.ok_or("no path")?);
        *request.uri_mut() = uri.build()?;
        let token = std::fs::read_to_string(&self.token)
            .map_err(|error| format!("{}: {error}", self.token.display()))?;
        let mut header = HeaderValue::try_from(format!("Bearer {}", token.trim()))?;
        header.set_sensitive(true);
        request.headers_mut().insert(AUTHORIZATION, header);
        Ok(request)
    }
}

impl Service<Request<Body>> for Pod {
    type Response = Response<Incoming>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let sent = self
            .authorize(request)
            .map(|request| self.http.request(request));
        Box::pin(async move { Ok(sent?.await?) })
    }
}
