//! Fetches a lookup's URL. spec: lkp-3

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gabion_rule::internal::lists::Remote;
use gabion_rule::DurationText;
use http::header::{self, HeaderName, HeaderValue};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{connect::HttpConnector, Client};
use hyper_util::rt::TokioExecutor;
use tokio_rustls::rustls::pki_types::{pem::PemObject as _, CertificateDer};
use tokio_rustls::rustls::{crypto, ClientConfig, RootCertStore};
use url::Url;

use super::source::too_large;
use crate::files;

const REDIRECTS_MAX: usize = 5;
const CA_BYTES_MAX: u64 = 4 << 20;
const AGENT: &str = concat!("gabion/", env!("CARGO_PKG_VERSION"));

/// A body with its entity tag, which may be empty. `None` if the tag is still the known one.
type Download = Option<(Vec<u8>, String)>;

/// # Errors
/// Why the response is not used. The text has neither the token nor a URL's query.
pub(super) fn get(remote: &Remote, etag: Option<&str>, max_bytes: u64) -> Result<Download, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.map_err(|error| describe(&error))?;
    let result = runtime.block_on(async {
        let fetch = fetch(remote, etag.filter(|etag| !etag.is_empty()), max_bytes);
        tokio::time::timeout(Duration::from_nanos(remote.timeout_ns), fetch).await
    });
    // A name server that does not answer must not hold this thread.
    runtime.shutdown_background();
    let timeout = DurationText(remote.timeout_ns);
    result.map_err(|_| format!("there was no complete answer within the timeout of {timeout}"))?
}

async fn fetch(remote: &Remote, etag: Option<&str>, max_bytes: u64) -> Result<Download, String> {
    let first = Url::parse(&remote.url).map_err(|error| describe(&error))?;
    let token = remote.token_file.as_deref().map(bearer).transpose()?;
    let mut url = first.clone();
    for _ in 0..=REDIRECTS_MAX {
        let mut request = Request::get(url.as_str())
            .header(header::USER_AGENT, AGENT)
            .header(header::ACCEPT, "text/plain, text/csv, */*;q=0.1")
            .header(header::ACCEPT_ENCODING, "identity");
        if let Some(token) = token.as_ref().filter(|_| url.origin() == first.origin()) {
            request = request.header(header::AUTHORIZATION, token);
        }
        if let Some(etag) = etag {
            request = request.header(header::IF_NONE_MATCH, etag);
        }
        let request = request.body(Empty::new());
        let response = client(remote, &url)?.request(request.map_err(|error| describe(&error))?);
        let response = response.await.map_err(|error| describe(&error))?;
        match (response.status(), text(&response, header::LOCATION)) {
            (StatusCode::OK, _) => return body(response, max_bytes).await.map(Some),
            (StatusCode::NOT_MODIFIED, _) if etag.is_some() => return Ok(None),
            (status, Some(location)) if status.is_redirection() => url = follow(&url, location)?,
            (status, _) => return Err(format!("the server answered {status}")),
        }
    }
    Err(format!("it redirects more than {REDIRECTS_MAX} times"))
}

fn follow(from: &Url, location: &str) -> Result<Url, String> {
    let to = from.join(location).ok();
    let is_safe = |to: &Url| ["https", from.scheme()].contains(&to.scheme());
    (to.filter(is_safe)).ok_or_else(|| "it redirects to something that is not https".to_owned())
}

/// The file is read for each request, so that the token can be rotated.
fn bearer(path: &Path) -> Result<HeaderValue, String> {
    let problem = |why: &dyn std::fmt::Display| format!("token_file {}: {why}", path.display());
    let bytes = files::read(path, files::SECRET_BYTES).map_err(|error| problem(&error))?;
    let mut lines = bytes.trim_ascii().split(|byte| *byte == b'\n');
    let token = lines.next().unwrap_or_default().trim_ascii();
    let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
    let value = HeaderValue::from_bytes(&[b"Bearer ", token].concat()).ok();
    let value = value.filter(|_| !token.is_empty());
    let mut value = value.ok_or_else(|| problem(&"one line with the token is expected"))?;
    value.set_sensitive(true);
    Ok(value)
}

fn roots(ca_file: Option<&Path>) -> Result<RootCertStore, String> {
    let certificates = match ca_file {
        Some(path) => {
            let pem = files::read(path, CA_BYTES_MAX);
            let pem = pem.map_err(|error| format!("ca_file {}: {error}", path.display()))?;
            CertificateDer::pem_slice_iter(&pem).flatten().collect()
        }
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    match (roots.add_parsable_certificates(certificates), ca_file) {
        ((0, _), Some(path)) => Err(format!("ca_file {} has no PEM certificate", path.display())),
        ((0, _), None) => Err("this system has no CA certificates; set ca_file".to_owned()),
        _ => Ok(roots),
    }
}

type Https = Client<HttpsConnector<HttpConnector>, Empty<Bytes>>;

fn client(remote: &Remote, url: &Url) -> Result<Https, String> {
    let roots = match url.scheme() {
        "https" => roots(remote.ca_file.as_deref())?,
        _ => RootCertStore::empty(),
    };
    #[allow(deprecated)] // it lacks post-quantum algorithms; the other provider needs aws-lc
    let tls = ClientConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| describe(&error))?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connector = HttpsConnectorBuilder::new().with_tls_config(tls);
    let connector = connector.https_or_http().enable_http1().build();
    Ok(Client::builder(TokioExecutor::new()).build(connector))
}

fn text(response: &Response<Incoming>, name: HeaderName) -> Option<&str> {
    response.headers().get(name)?.to_str().ok()
}

/// Refuses, by its headers, a body that is no list or whose end could not be told.
fn check_headers(response: &Response<Incoming>, max_bytes: u64) -> Result<(), String> {
    let lowercase = |name| {
        text(response, name)
            .unwrap_or_default()
            .to_ascii_lowercase()
    };
    let length = text(response, header::CONTENT_LENGTH).and_then(|text| text.parse::<u64>().ok());
    let problem = if lowercase(header::CONTENT_TYPE).contains("html") {
        "the server sent an HTML page; a list must have another Content-Type, such as text/plain"
    } else if !["", "identity"].contains(&&*lowercase(header::CONTENT_ENCODING)) {
        "the server sent a compressed body, which was not asked for"
    } else if length.is_none() && !lowercase(header::TRANSFER_ENCODING).ends_with("chunked") {
        "the server sent neither Content-Length nor chunks, so a truncated list would pass unseen"
    } else if length > Some(max_bytes) {
        return Err(too_large(max_bytes));
    } else {
        return Ok(());
    };
    Err(problem.to_owned())
}

async fn body(response: Response<Incoming>, max_bytes: u64) -> Result<(Vec<u8>, String), String> {
    check_headers(&response, max_bytes)?;
    let etag = text(&response, header::ETAG).unwrap_or_default().to_owned();
    let mut body = response.into_body();
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| format!("it is truncated: {}", describe(&error)))?;
        bytes.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
        if bytes.len() as u64 > max_bytes {
            return Err(too_large(max_bytes));
        }
    }
    Ok((files::without_bom(bytes), etag))
}

/// The innermost cause, since the outer ones only name a layer.
fn describe(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    causes.last().unwrap_or(error).to_string()
}
