//! The HTTP client of lists and webhooks. Errors are strings, since they are only logged or shown.

mod trust;

use std::error::Error;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::header::{self, HeaderName, HeaderValue};
use http::{Response, Uri};
use hyper::body::{Body, Incoming};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use url::Url;

use crate::files;

/// The `User-Agent` of every request.
pub const AGENT: &str = concat!("gabion/", env!("CARGO_PKG_VERSION"));

/// A URL, and the text to request.
pub struct Target {
    /// The parsed URL, for its scheme and origin.
    pub url: Url,
    /// The text of the request line.
    pub uri: Uri,
}

impl Target {
    /// Pairs a parsed URL with its `written` text. The signature of a signed URL covers it as it is
    /// written, so the text is normalised only if it must be.
    pub fn new(url: Url, written: &str) -> Result<Target, String> {
        let uri = match written.parse::<Uri>() {
            // The text is used as written if it is absolute, and has the URL's scheme and host.
            Ok(uri) if uri.scheme_str() == Some(url.scheme()) && uri.host() == url.host_str() => {
                uri
            }
            _ => Uri::try_from(url.as_str()).map_err(|error| describe(&error))?,
        };
        Ok(Target { url, uri })
    }

    /// Follows a `Location` header, but never from https to http.
    pub fn redirected(&self, location: &str) -> Result<Target, String> {
        match self.url.join(location) {
            Ok(to) if to.scheme() == "https" || to.scheme() == self.url.scheme() => {
                Target::new(to, location)
            }
            _ => Err("it redirects to something that is not https".to_owned()),
        }
    }
}

fn date(response: &Response<Incoming>, name: HeaderName) -> Option<SystemTime> {
    httpdate::parse_http_date(text(response, name)?).ok()
}

/// The pause that a response asks for in `Retry-After`.
pub fn retry_after(response: &Response<Incoming>) -> Option<Duration> {
    if let Ok(seconds) = text(response, header::RETRY_AFTER)?.trim().parse() {
        return Some(Duration::from_secs(seconds));
    }
    // A date is by the server's clock.
    let now = date(response, header::DATE).unwrap_or_else(SystemTime::now);
    date(response, header::RETRY_AFTER)?
        .duration_since(now)
        .ok()
}

/// The `Authorization` header for the token in a file. The file is read for each request, so that
/// the token can be rotated.
pub fn bearer(path: &Path) -> Result<HeaderValue, String> {
    read_bearer(path).map_err(|why| format!("token_file {}: {why}", path.display()))
}

fn read_bearer(path: &Path) -> Result<HeaderValue, String> {
    let bytes = files::read(path, files::SECRET_BYTES).map_err(|error| error.to_string())?;
    let mut lines = bytes.trim_ascii().split(|byte| *byte == b'\n');
    let token = lines.next().unwrap_or_default().trim_ascii();
    // The file may hold the token alone, or the whole value of the header.
    let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
    let mut value = match HeaderValue::from_bytes(&[b"Bearer ", token].concat()) {
        Ok(value) if !token.is_empty() => value,
        _ => return Err("one line with the token is expected".to_owned()),
    };
    value.set_sensitive(true);
    Ok(value)
}

/// A client for HTTP/1.1, with or without TLS.
pub type Https<B> = Client<HttpsConnector<HttpConnector>, B>;

/// Builds a client for `url`. With a `ca_file`, it trusts the certificates in that file.
pub fn client<B>(ca_file: Option<&Path>, url: &Url) -> Result<Https<B>, String>
where
    B: Body<Data = Bytes> + Send,
{
    let tls = trust::config(ca_file, url.scheme() == "https")?;
    let connector = HttpsConnectorBuilder::new().with_tls_config(tls);
    let connector = connector.https_or_http().enable_http1().build();
    Ok(Client::builder(TokioExecutor::new()).build(connector))
}

/// A header's value, if it is UTF-8.
pub fn text(response: &Response<Incoming>, name: HeaderName) -> Option<&str> {
    std::str::from_utf8(response.headers().get(name)?.as_bytes()).ok()
}

/// The next cause of an error. The `source` of an `io::Error` skips the error that it wraps, so
/// that case is unwrapped here.
fn cause<'e>(error: &'e (dyn Error + 'static)) -> Option<&'e (dyn Error + 'static)> {
    match error
        .downcast_ref::<io::Error>()
        .and_then(io::Error::get_ref)
    {
        Some(wrapped) => Some(wrapped),
        None => error.source(),
    }
}

/// The text of the innermost cause of an error, since the outer causes only name a layer.
pub fn describe(mut error: &(dyn Error + 'static)) -> String {
    while let Some(inner) = cause(error) {
        error = inner;
    }
    match error.downcast_ref().and_then(trust::explain) {
        Some(text) => text.to_owned(),
        None => error.to_string(),
    }
}
