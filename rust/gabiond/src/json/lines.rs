//! Carries many [calls of an application](crate::requests) on one connection, a line for each.
//!
//! HTTP/1.1 answers in order, so a call that waits in a queue would hold up the calls behind it,
//! and even the release that it waits for. The Python and Node packages therefore upgrade their
//! connection, and number their calls:
//!
//! ```text
//! > 7 /check {"attributes":{"user":"ann"}}
//! < 7 200 {"allowed":true,...}
//! > 8 cancel          ends the wait of call 8, whose answer is then 499
//! >                   an empty line is echoed, which tells a long wait from a silent gabiond
//! < bye               gabiond has counted no call that it has not answered, and closes
//! ```

use std::collections::HashMap;
use std::io::{self, Write as _};
use std::pin::pin;
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::{Bytes, BytesMut};
use futures_util::future::{AbortHandle, BoxFuture, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use gabion_pipeline::stats::Cause;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::watch;

use super::{Caller, Endpoint, TOO_LARGE};
use crate::http_port::stopped;
use crate::limits::STREAMS_DEFAULT;
use crate::requests::{Reply, Route};

const PATH: &str = "/gabion-calls";
const PROTOCOL: &str = "gabion";
const READ_BYTES: usize = 16 << 10;
/// How long a caller has to read the last lines. Its next call would otherwise fail at once, and it
/// could take that for a crash.
const LINGER: Duration = Duration::from_millis(100);

/// Whether a request asks to switch to this protocol.
pub(super) fn is_requested(head: &Parts) -> bool {
    head.method == Method::GET
        && head.uri.path() == PATH
        && head.extensions.get::<OnUpgrade>().is_some()
        && head
            .headers
            .get(header::UPGRADE)
            .is_some_and(|name| name == PROTOCOL)
}

pub(super) fn acceptance() -> Response {
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, PROTOCOL)];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

/// Serves the connection that `head` has upgraded, until the caller leaves or `stop` is set.
pub(super) async fn serve(
    endpoint: &Endpoint,
    caller: &Caller,
    mut head: Parts,
    stop: watch::Receiver<bool>,
) {
    let Some(upgrade) = head.extensions.remove::<OnUpgrade>() else {
        return;
    };
    let Ok(socket) = upgrade.await else { return };
    let mut socket = TokioIo::new(socket);
    let mut calls = Calls {
        endpoint,
        caller,
        head: &head,
        waiting: FuturesUnordered::new(),
        cancellations: HashMap::new(),
        output: Vec::new(),
    };
    if calls.exchange(&mut socket, stop).await.is_err() {
        return;
    }
    let _ = tokio::time::timeout(LINGER, async {
        socket.write_all(b"bye\n").await?;
        socket.shutdown().await?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    })
    .await;
}

/// The open calls of one connection. Dropping them ends their waits.
struct Calls<'c> {
    endpoint: &'c Endpoint,
    caller: &'c Caller,
    /// The request for the upgrade, which has the caller's token.
    head: &'c Parts,
    waiting: FuturesUnordered<BoxFuture<'c, (u64, Reply)>>,
    cancellations: HashMap<u64, AbortHandle>,
    /// The lines that have yet to be written.
    output: Vec<u8>,
}

impl Calls<'_> {
    /// Answers calls until gabiond stops or the connection is idle, and no call is open.
    ///
    /// # Errors
    /// The caller has left, or has sent what is no call.
    async fn exchange(
        &mut self,
        socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
        stop: watch::Receiver<bool>,
    ) -> io::Result<()> {
        let mut input = BytesMut::new();
        let mut stopping = pin!(stopped(stop));
        let mut is_stopping = false;
        while !(is_stopping && self.waiting.is_empty()) {
            let searched = input.len();
            input.reserve(READ_BYTES);
            tokio::select! {
                biased;
                () = &mut stopping, if !is_stopping => is_stopping = true,
                Some((id, reply)) = self.waiting.next() => {
                    self.cancellations.remove(&id);
                    self.send(id, reply);
                }
                read = socket.read_buf(&mut input) => match read {
                    Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                    Ok(_) => self.take_lines(&mut input, searched)?,
                    Err(error) if error.kind() == io::ErrorKind::TimedOut => return Ok(()),
                    Err(error) => return Err(error),
                },
            }
            if !self.output.is_empty() {
                socket.write_all(&self.output).await?;
                socket.flush().await?;
                self.output.clear();
            }
        }
        Ok(())
    }

    /// Takes the complete lines of `input`, whose first `searched` bytes end none.
    fn take_lines(&mut self, input: &mut BytesMut, mut searched: usize) -> io::Result<()> {
        while let Some(length) = memchr::memchr(b'\n', &input[searched..]) {
            let line = input.split_to(searched + length + 1).freeze();
            searched = 0;
            if line.len() > self.endpoint.body_bytes_max {
                return Err(self.refuse(Cause::TooLarge, TOO_LARGE));
            }
            if self.take_line(&line).is_none() {
                return Err(self.refuse(Cause::NoDescriptors, "its line has no id and path"));
            }
        }
        if input.len() > self.endpoint.body_bytes_max {
            return Err(self.refuse(Cause::TooLarge, TOO_LARGE));
        }
        Ok(())
    }

    fn refuse(&self, cause: Cause, why: &'static str) -> io::Error {
        self.endpoint.refuse(self.caller, None, cause, why);
        io::ErrorKind::InvalidData.into()
    }

    /// `None` if the line is malformed.
    fn take_line(&mut self, line: &Bytes) -> Option<()> {
        let text = line.trim_ascii_end();
        if text.is_empty() {
            self.output.push(b'\n');
            return Some(());
        }
        let mut words = text.splitn(3, |byte| *byte == b' ');
        let id = str::from_utf8(words.next()?).ok()?.parse().ok()?;
        let path = str::from_utf8(words.next()?).ok()?;
        if path == "cancel" {
            if let Some(call) = self.cancellations.get(&id) {
                call.abort();
            }
            return Some(());
        }
        match Route::of(path) {
            // A denial, since a flood must not fill the connection and then pass.
            Some(Route::Check) if self.waiting.len() >= STREAMS_DEFAULT as usize => {
                self.send(id, Reply::overload());
            }
            Some(route) => self.begin(id, route, line.slice_ref(words.next()?)),
            None => self.send(id, Reply::unknown_path()),
        }
        Some(())
    }

    /// Takes a call's first step at once, so that calls have their effects in order.
    fn begin(&mut self, id: u64, route: Route, body: Bytes) {
        let endpoint = self.endpoint;
        let caller = self.caller;
        let head = self.head;
        let mut call = Box::pin(async move {
            let _open = caller.calls.open();
            let span = endpoint.service.trace(route.span_name(), &head.headers);
            endpoint.requests.answer(route, &body, head, span).await
        });
        if let Some(reply) = call.as_mut().now_or_never() {
            return self.send(id, reply);
        }
        let (call, cancellation) = abortable(call);
        self.cancellations.insert(id, cancellation);
        let call = call.map(move |reply| (id, reply.unwrap_or_else(|_| Reply::cancelled())));
        self.waiting.push(call.boxed());
    }

    fn send(&mut self, id: u64, reply: Reply) {
        if let Some(why) = reply.refusal {
            let endpoint = self.endpoint;
            endpoint.refuse(self.caller, None, Cause::NoDescriptors, why);
        }
        if let Some(lease) = reply.lease {
            self.caller.unsent.push(lease);
        }
        // Writing to a vector cannot fail.
        let _ = write!(self.output, "{id} {} ", reply.status.as_str());
        self.output.extend_from_slice(&reply.body);
        self.output.push(b'\n');
    }
}
