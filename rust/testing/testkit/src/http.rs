//! HTTP requests on hyper, each on its own connection and with a deadline.

use std::net::SocketAddr;

use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::http::request::Builder;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use super::LocalError;
use crate::token;
use crate::wait::PATIENCE;

/// A response.
#[derive(Clone, Debug)]
pub struct Reply {
    /// Status code.
    pub status: u16,
    /// Headers, names in lower case.
    pub headers: hyper::HeaderMap,
    /// The body as text.
    pub body: String,
}

impl Reply {
    /// A header's text, if it is there.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }
}

/// GETs `path` from `address` with `headers`.
pub async fn get(
    address: SocketAddr,
    path: &str,
    headers: &[(&str, &str)],
) -> Result<Reply, LocalError> {
    let mut request = hyper::Request::get(path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    send(address, request, "").await
}

/// GETs JSON with the admin token, and fails on any status but 200.
pub async fn get_json(address: SocketAddr, path: &str) -> Result<serde_json::Value, LocalError> {
    let reply = get(address, path, &[("authorization", token::bearer())]).await?;
    let from = format!("http://{address}{path}");
    if reply.status != 200 {
        return Err(LocalError::answer(
            &from,
            format!("status {}", reply.status),
        ));
    }
    serde_json::from_str(&reply.body).map_err(|e| LocalError::answer(&from, e))
}

/// POSTs `body` to `path`, with the admin token.
pub async fn post(address: SocketAddr, path: &str, body: &str) -> Result<Reply, LocalError> {
    let request = hyper::Request::post(path).header("authorization", token::bearer());
    send(address, request, body).await
}

async fn send(address: SocketAddr, request: Builder, body: &str) -> Result<Reply, LocalError> {
    let path = request.uri_ref().cloned().unwrap_or_default();
    let exchange = async {
        let stream = TokioIo::new(TcpStream::connect(address).await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        tokio::spawn(connection);
        let request = request.header("host", address.to_string());
        let request = request.body(Full::<Bytes>::from(body.to_owned()))?;
        let (parts, body) = sender.send_request(request).await?.into_parts();
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>(Reply {
            status: parts.status.as_u16(),
            headers: parts.headers,
            body: String::from_utf8_lossy(&body.collect().await?.to_bytes()).into_owned(),
        })
    };
    let reply = tokio::time::timeout(PATIENCE, exchange).await;
    let reply = reply.unwrap_or_else(|elapsed| Err(elapsed.into()));
    reply.map_err(|error| LocalError::answer(&format!("http://{address}{path}"), error))
}
