//! HTTP middleware between kube's watcher and the API server.
//!
//! It observes what the watcher does not expose: when the server was last heard from, including its
//! periodic bookmarks, Retry-After, and watches that end early. It also enforces timeouts and
//! response size limits, and backs off if the server keeps closing watches at once. Payloads pass
//! unchanged.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::RETRY_AFTER;
use http::{Request, Response};
use http_body::{Body as HttpBody, Frame, SizeHint};
use kube::Client;
use kube::client::Body;
use tokio::time::{Instant, Sleep};
use tower_service::Service;

use super::retry::Jitter;
use crate::Health;
use crate::limits::{
    KUBE_ANSWER_MS, KUBE_MAX_EVENT_BYTES, KUBE_MAX_LIST_BYTES, KUBE_MAX_RETRY_AFTER_MS,
    KUBE_SHORT_WATCH_MS, KUBE_SILENCE_MS,
};

const SILENCE: Duration = Duration::from_millis(KUBE_SILENCE_MS);

type BoxError = Box<dyn std::error::Error + Send + Sync>;

fn timed_out(after: Duration) -> BoxError {
    format!("no data for {} s", after.as_secs()).into()
}

/// Backoff state and health of one namespace's watch, kept across reconnects.
pub(super) struct WatchState {
    /// The statistics of discovery. `fresh` records that the peer set is confirmed as current.
    pub(super) health: Health,
    state: Mutex<State>,
}

struct State {
    jitter: Jitter,
    /// Watches in a row that ended too soon.
    short: u32,
    /// The Retry-After of the last error response.
    retry_after: Option<Duration>,
    /// When a watch was last opened.
    opened: Option<Instant>,
}

impl WatchState {
    pub(super) fn new(health: Health, jitter: Jitter) -> Arc<Self> {
        let state = State {
            jitter,
            short: 0,
            retry_after: None,
            opened: None,
        };
        Arc::new(WatchState {
            health,
            state: Mutex::new(state),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a watch was opened after `then`.
    pub(super) fn opened_since(&self, then: Instant) -> bool {
        self.state().opened.is_some_and(|opened| opened > then)
    }

    /// The backoff after `failures` consecutive failures, or the server's Retry-After if that is
    /// longer. The header of the last error response, which is used once, takes precedence over
    /// `retry_after`, which comes from an error's body.
    pub(super) fn pause(&self, failures: u32, retry_after: Option<Duration>) -> Duration {
        let mut state = self.state();
        let retry_after = state.retry_after.take().or(retry_after);
        let most = Duration::from_millis(KUBE_MAX_RETRY_AFTER_MS);
        let retry_after = retry_after.map(|least| state.jitter.beyond(least.min(most)));
        state
            .jitter
            .pause(failures)
            .max(retry_after.unwrap_or_default())
    }

    /// A random number less than `below`.
    pub(super) fn random_below(&self, below: u32) -> u32 {
        self.state().jitter.below(below)
    }

    /// The pause before a watch is opened. kube reopens a watch that ends normally at once, which
    /// would be a busy loop if the server keeps closing them.
    fn before_watch(&self) -> Duration {
        let mut state = self.state();
        match state.short {
            0 => Duration::ZERO,
            short => state.jitter.pause(short),
        }
    }

    /// Records the headers of a response: that a watch has opened, or an error's Retry-After.
    fn answered(&self, response: &Response<Body>, watching: bool) {
        let mut state = self.state();
        if response.status().is_success() {
            if watching {
                // The server sends all changes since the requested version at once, so an open
                // watch confirms the peer set.
                state.opened = Some(Instant::now());
                self.health.fresh();
            }
            return;
        }
        let seconds = response.headers().get(RETRY_AFTER);
        let seconds = seconds.and_then(|text| text.to_str().ok()?.trim().parse().ok());
        state.retry_after = seconds.map(Duration::from_secs);
    }

    /// Records how long a watch has lasted, to count the short ones in a row.
    fn ended(&self, lasted: Duration) {
        let mut state = self.state();
        let short = lasted < Duration::from_millis(KUBE_SHORT_WATCH_MS);
        state.short = if short {
            state.short.saturating_add(1)
        } else {
            0
        };
    }
}

/// A client that monitors its responses.
pub(super) struct Tap {
    client: Client,
    watch: Arc<WatchState>,
}

impl Tap {
    pub(super) fn new(client: Client, watch: Arc<WatchState>) -> Self {
        Tap { client, watch }
    }
}

impl Service<Request<Body>> for Tap {
    type Response = Response<MonitoredBody>;
    type Error = kube::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let client = self.client.clone();
        let watch = Arc::clone(&self.watch);
        let query = request.uri().query().unwrap_or_default();
        let watching = query.split('&').any(|part| part.starts_with("watch="));
        Box::pin(async move {
            if watching {
                tokio::time::sleep(watch.before_watch()).await;
            }
            let most = Duration::from_millis(KUBE_ANSWER_MS);
            let sent = tokio::time::timeout(most, client.send(request)).await;
            let response = sent.map_err(|_| kube::Error::Service(timed_out(most)))??;
            watch.answered(&response, watching);
            let success = response.status().is_success();
            Ok(response.map(|body| MonitoredBody {
                body,
                watch,
                success,
                watching,
                began: Instant::now(),
                silence: Box::pin(tokio::time::sleep(SILENCE)),
                bytes: 0,
            }))
        })
    }
}

/// A response body with a size limit and an idle timeout.
pub(super) struct MonitoredBody {
    body: Body,
    watch: Arc<WatchState>,
    /// Whether the response has a success status.
    success: bool,
    /// Whether the request was a watch rather than a list.
    watching: bool,
    began: Instant,
    /// The idle timeout.
    silence: Pin<Box<Sleep>>,
    /// Bytes received of the list, or of the current watch event.
    bytes: u64,
}

impl MonitoredBody {
    /// Enforces the size limit. A watch is an endless body with one event in each line, so its
    /// count starts again after each newline.
    fn count_bytes(&mut self, data: &Bytes) -> Result<(), BoxError> {
        let (most, since) = if self.watching && self.success {
            let end = data.iter().rposition(|byte| *byte == b'\n');
            (KUBE_MAX_EVENT_BYTES, end)
        } else {
            (KUBE_MAX_LIST_BYTES, None)
        };
        self.bytes = match since {
            Some(end) => (data.len() - end - 1) as u64,
            None => self.bytes.saturating_add(data.len() as u64),
        };
        if self.bytes > most {
            let what = if self.watching { "an event" } else { "a list" };
            let advice = "name the members' Services (service_allow)";
            return Err(format!("{what} of more than {most} bytes; {advice}").into());
        }
        // Any data from the server, even a bookmark, shows that the peer set is current.
        if self.success {
            self.watch.health.fresh();
        }
        Ok(())
    }
}

impl HttpBody for MonitoredBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
            // No data is ready. The metrics count a silent connection, like a broken one, as
            // `reset`.
            std::task::ready!(self.silence.as_mut().poll(context));
            self.watch.health.failed("reset");
            return Poll::Ready(Some(Err(timed_out(SILENCE))));
        };
        self.silence.as_mut().reset(Instant::now() + SILENCE);
        Poll::Ready(match frame {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    self.count_bytes(data)?;
                }
                Some(Ok(frame))
            }
            Some(Err(error)) => {
                // Counted here, because the watcher treats some of these errors as a normal end.
                self.watch.health.failed("reset");
                Some(Err(error.into()))
            }
            None => None,
        })
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for MonitoredBody {
    fn drop(&mut self) {
        if self.watching && self.success {
            self.watch.ended(self.began.elapsed());
        }
    }
}
