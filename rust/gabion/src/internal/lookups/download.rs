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
        if let Some(token) = &token {
            if url.origin() == first.origin() {
                request = request.header(header::AUTHORIZATION, token);
            }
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
    match from.join(location) {
        Ok(to) if to.scheme() == "https" || to.scheme() == from.scheme() => Ok(to),
        _ => Err("it redirects to something that is not https".to_owned()),
    }
}

/// The file is read for each request, so that the token can be rotated.
fn bearer(path: &Path) -> Result<HeaderValue, String> {
    read_bearer(path).map_err(|why| format!("token_file {}: {why}", path.display()))
}

fn read_bearer(path: &Path) -> Result<HeaderValue, String> {
    let bytes = files::read(path, files::SECRET_BYTES).map_err(|error| error.to_string())?;
    let mut lines = bytes.trim_ascii().split(|byte| *byte == b'\n');
    let token = lines.next().unwrap_or_default().trim_ascii();
    let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
    let mut value = match HeaderValue::from_bytes(&[b"Bearer ", token].concat()) {
        Ok(value) if !token.is_empty() => value,
        _ => return Err("one line with the token is expected".to_owned()),
    };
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
    let (added, _ignored) = roots.add_parsable_certificates(certificates);
    if added > 0 {
        return Ok(roots);
    }
    match ca_file {
        Some(path) => Err(format!("ca_file {} has no PEM certificate", path.display())),
        None => Err("this system has no CA certificates; set ca_file".to_owned()),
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

fn lowercase(response: &Response<Incoming>, name: HeaderName) -> String {
    text(response, name)
        .unwrap_or_default()
        .to_ascii_lowercase()
}

/// Refuses, by its headers, a body that is no list or whose end could not be told.
fn check_headers(response: &Response<Incoming>, max_bytes: u64) -> Result<(), String> {
    let length = text(response, header::CONTENT_LENGTH).and_then(|text| text.parse::<u64>().ok());
    let is_chunked = lowercase(response, header::TRANSFER_ENCODING).ends_with("chunked");
    let problem = if lowercase(response, header::CONTENT_TYPE).contains("html") {
        "the server sent an HTML page; a list must have another Content-Type, such as text/plain"
    } else if !["", "identity"].contains(&&*lowercase(response, header::CONTENT_ENCODING)) {
        "the server sent a compressed body, which was not asked for"
    } else if length.is_none() && !is_chunked {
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
