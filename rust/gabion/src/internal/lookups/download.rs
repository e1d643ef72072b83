//! Fetches a lookup's URL, with a client that also posts events. spec: lkp-3

use std::error::Error;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use gabion_rule::DurationText;
use gabion_rule::lists::Remote;
use http::header::{self, HeaderName, HeaderValue};
use http::{Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::{Body, Incoming};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use url::Url;

use super::feed::{is_gzip, too_large};
use super::poller::{Download, Failure};
use super::trust;
use crate::files;

const REDIRECTS_MAX: usize = 5;
pub(crate) const AGENT: &str = concat!("gabion/", env!("CARGO_PKG_VERSION"));
/// Object stores return whatever `Content-Encoding` an upload had, such as `aws-chunked` or
/// `UTF-8`. So only these are refused, and gzip is told by its bytes.
const OTHER_COMPRESSIONS: [&str; 4] = ["br", "compress", "deflate", "zstd"];

/// `None` if the body still has this entity tag.
pub(super) fn get(
    remote: &Remote,
    etag: Option<&str>,
    max_bytes: u64,
) -> Result<Option<Download>, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.map_err(|error| describe(&error))?;
    let result = runtime.block_on(async {
        let fetch = fetch(remote, etag, max_bytes);
        tokio::time::timeout(Duration::from_nanos(remote.timeout_ns), fetch).await
    });
    // A name server that does not answer must not hold this thread.
    runtime.shutdown_background();
    let timeout = DurationText(remote.timeout_ns);
    result.map_err(|_| format!("there was no complete answer within the timeout of {timeout}"))?
}

/// A URL, and the text to request.
pub(crate) struct Target {
    url: Url,
    pub(crate) uri: Uri,
}

impl Target {
    /// A signature covers a URL as it is written, so it is normalised only if it must be.
    pub(crate) fn new(url: Url, written: &str) -> Result<Target, String> {
        let uri = match written.parse::<Uri>() {
            Ok(uri) if uri.scheme_str() == Some(url.scheme()) && uri.host() == url.host_str() => {
                uri
            }
            _ => Uri::try_from(url.as_str()).map_err(|error| describe(&error))?,
        };
        Ok(Target { url, uri })
    }

    fn redirected(&self, location: &str) -> Result<Target, String> {
        match self.url.join(location) {
            Ok(to) if to.scheme() == "https" || to.scheme() == self.url.scheme() => {
                Target::new(to, location)
            }
            _ => Err("it redirects to something that is not https".to_owned()),
        }
    }
}

async fn fetch(
    remote: &Remote,
    etag: Option<&str>,
    max_bytes: u64,
) -> Result<Option<Download>, Failure> {
    let first = Url::parse(&remote.url).map_err(|error| describe(&error))?;
    let token = remote.token_file.as_deref().map(bearer).transpose()?;
    let mut target = Target::new(first.clone(), &remote.url)?;
    for _ in 0..=REDIRECTS_MAX {
        let mut request = Request::get(&target.uri)
            .header(header::USER_AGENT, AGENT)
            .header(header::ACCEPT, "text/plain, text/csv, */*;q=0.1")
            .header(header::ACCEPT_ENCODING, "gzip");
        if let Some(token) = &token
            && target.url.origin() == first.origin()
        {
            request = request.header(header::AUTHORIZATION, token);
        }
        if let Some(etag) = etag {
            request = request.header(header::IF_NONE_MATCH, etag);
        }
        let request = request
            .body(Empty::<Bytes>::new())
            .map_err(|error| describe(&error))?;
        let response = client(remote.ca_file.as_deref(), &target.url)?.request(request);
        let response = response.await.map_err(|error| describe(&error))?;
        match (response.status(), text(&response, header::LOCATION)) {
            (StatusCode::OK | StatusCode::NON_AUTHORITATIVE_INFORMATION, _) => {
                return Ok(Some(body(response, max_bytes).await?));
            }
            (StatusCode::NOT_MODIFIED, _) if etag.is_some() => return Ok(None),
            (status, Some(location)) if status.is_redirection() => {
                target = target.redirected(location)?;
            }
            _ => return Err(refusal(&response)),
        }
    }
    Err(format!("it redirects more than {REDIRECTS_MAX} times").into())
}

fn date(response: &Response<Incoming>, name: HeaderName) -> Option<SystemTime> {
    httpdate::parse_http_date(text(response, name)?).ok()
}

pub(crate) fn retry_after(response: &Response<Incoming>) -> Option<Duration> {
    if let Ok(seconds) = text(response, header::RETRY_AFTER)?.trim().parse() {
        return Some(Duration::from_secs(seconds));
    }
    // A date is by the server's clock.
    let now = date(response, header::DATE).unwrap_or_else(SystemTime::now);
    date(response, header::RETRY_AFTER)?
        .duration_since(now)
        .ok()
}

fn refusal(response: &Response<Incoming>) -> Failure {
    let mut why = format!("the server answered {}", response.status());
    let retry_after = retry_after(response);
    if let Some(wait) = retry_after {
        why += &format!(", and asked for a pause of {} s", wait.as_secs());
    }
    Failure { why, retry_after }
}

/// The file is read for each request, so that the token can be rotated.
pub(crate) fn bearer(path: &Path) -> Result<HeaderValue, String> {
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

pub(crate) type Https<B> = Client<HttpsConnector<HttpConnector>, B>;

pub(crate) fn client<B>(ca_file: Option<&Path>, url: &Url) -> Result<Https<B>, String>
where
    B: Body<Data = Bytes> + Send,
{
    let tls = trust::config(ca_file, url.scheme() == "https")?;
    let connector = HttpsConnectorBuilder::new().with_tls_config(tls);
    let connector = connector.https_or_http().enable_http1().build();
    Ok(Client::builder(TokioExecutor::new()).build(connector))
}

fn text(response: &Response<Incoming>, name: HeaderName) -> Option<&str> {
    std::str::from_utf8(response.headers().get(name)?.as_bytes()).ok()
}

fn lowercase(response: &Response<Incoming>, name: HeaderName) -> String {
    text(response, name)
        .unwrap_or_default()
        .to_ascii_lowercase()
}

/// Refuses, by its headers, a body that is no list.
fn check_headers(response: &Response<Incoming>) -> Result<(), String> {
    if lowercase(response, header::CONTENT_TYPE).contains("html") {
        let why = "the server sent an HTML page; a list must have another Content-Type, such as \
                   text/plain";
        return Err(why.to_owned());
    }
    let encodings = lowercase(response, header::CONTENT_ENCODING);
    let mut encodings = encodings.split(',').map(str::trim);
    match encodings.find(|encoding| OTHER_COMPRESSIONS.contains(encoding)) {
        Some(other) => Err(format!(
            "the server sent a body compressed with {other}; only gzip is read"
        )),
        None => Ok(()),
    }
}

async fn body(response: Response<Incoming>, max_bytes: u64) -> Result<Download, String> {
    check_headers(&response)?;
    let length = text(&response, header::CONTENT_LENGTH).and_then(|text| text.parse::<u64>().ok());
    let is_chunked = lowercase(&response, header::TRANSFER_ENCODING).ends_with("chunked");
    if length > Some(max_bytes) {
        return Err(too_large(max_bytes));
    }
    let etag = text(&response, header::ETAG).map(str::to_owned);
    let mut frames = response.into_body();
    let mut body = Vec::new();
    while let Some(frame) = frames.frame().await {
        let frame = frame.map_err(|error| format!("it is truncated: {}", describe(&error)))?;
        body.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
        if body.len() as u64 > max_bytes {
            return Err(too_large(max_bytes));
        }
    }
    // gzip has an end of its own.
    if length.is_none() && !is_chunked && !is_gzip(&body) {
        let why = "the server sent neither Content-Length nor chunks, so a truncated list would \
                   pass unseen";
        return Err(why.to_owned());
    }
    Ok(Download { body, etag })
}

/// An I/O error skips the error that it wraps when it is asked for its source.
fn cause<'e>(error: &'e (dyn Error + 'static)) -> Option<&'e (dyn Error + 'static)> {
    match error
        .downcast_ref::<io::Error>()
        .and_then(io::Error::get_ref)
    {
        Some(wrapped) => Some(wrapped),
        None => error.source(),
    }
}

/// The innermost cause, since the outer ones only name a layer.
pub(crate) fn describe(mut error: &(dyn Error + 'static)) -> String {
    while let Some(inner) = cause(error) {
        error = inner;
    }
    match error.downcast_ref().and_then(trust::explain) {
        Some(text) => text.to_owned(),
        None => error.to_string(),
    }
}
