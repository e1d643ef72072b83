//! Downloads a list with one conditional GET. spec: lkp-3
//!
//! The source's thread has no async runtime, so each download builds a runtime and blocks on it.
//!
//! A wrong body would replace a good list, so error statuses, HTML pages and bodies that may be
//! truncated are refused. At most five redirects are followed, and none from `https` to `http`.

use std::time::Duration;

use bytes::Bytes;
use gabion_rule::DurationText;
use gabion_rule::lists::Remote;
use gabion_support::client::{AGENT, Target, bearer, client, describe, retry_after, text};
use http::header::{self, HeaderName};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use url::Url;

use super::body::{Download, Failure, is_gzip, too_large};

const REDIRECTS_MAX: usize = 5;
/// Object stores return whatever `Content-Encoding` an upload had, such as `aws-chunked` or
/// `UTF-8`. So only these encodings are refused, and gzip is recognised by its bytes.
const OTHER_COMPRESSIONS: [&str; 4] = ["br", "compress", "deflate", "zstd"];

/// Downloads the URL, and blocks for at most its timeout. Returns `None` if the body still has the
/// entity tag `etag`.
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
        // A redirect must not disclose the token to another scheme, host or port.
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

/// The failure for a response with an unexpected status.
fn refusal(response: &Response<Incoming>) -> Failure {
    let mut why = format!("the server answered {}", response.status());
    let retry_after = retry_after(response);
    if let Some(wait) = retry_after {
        why += &format!(", and asked for a pause of {} s", wait.as_secs());
    }
    Failure { why, retry_after }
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

/// Reads a body of at most `max_bytes`, and checks that it is complete.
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
    // Such a body ends when the connection closes, even by accident. gzip is safe, since it has an
    // end marker of its own.
    if length.is_none() && !is_chunked && !is_gzip(&body) {
        let why = "the server sent neither Content-Length nor chunks, so a truncated list would \
                   pass unseen";
        return Err(why.to_owned());
    }
    Ok(Download { body, etag })
}
