//! One HTTP/2 connection: routing, keepalive, maximum age and graceful shutdown.
//!
//! Each poll is one *round*: it accepts the calls that have arrived, answers them as a batch, and
//! then polls the timers and the calls that are still waiting. The next poll flushes all responses
//! together.
//!
//! The gRPC server runs `serve` in one task for each accepted socket. `ShouldRateLimit` is answered
//! in this task, which saves a task and a write for each call. Other methods, such as health
//! checks, go to tonic through `bridge`. The `Meter` bounds the bytes that one round reads, and
//! `repoll_fn` starts the next round without a trip through the scheduler.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use h2::{Ping, PingPong};
use tokio::time::{sleep, timeout};

use super::call::{self, Call};
use super::metered::{Meter, Metered};
use super::repoll::repoll_fn;
use super::{Client, Server, bridge};
use crate::limits::FAULTY_STREAMS;
use crate::net::Visitor;

/// The receive window of a connection and of each stream.
const WINDOW_BYTES: u32 = 1 << 20;

/// What a timer or a waiting call yields when it ends.
enum Event {
    CallEnded,
    /// Send GOAWAY, and close once the open calls have ended.
    Drain,
    Close,
}

struct Connection<'s> {
    server: &'s Server,
    client: &'s Client,
    http2: h2::server::Connection<Metered<'s>, Bytes>,
    meter: &'s Meter,
    /// The calls of this round. It is a field only to reuse its allocation.
    batch: Vec<Call>,
    /// Timers, and the calls that wait for the rest of their message, in a queue, or for another
    /// member.
    events: FuturesUnordered<BoxFuture<'s, Event>>,
    /// Set by each call and cleared by the keepalive timer.
    active: &'s AtomicBool,
}

/// Serves a connection until either side closes it.
pub(super) async fn serve(
    server: &Server,
    client: &Client,
    socket: Visitor,
) -> Result<(), h2::Error> {
    let settings = &server.settings;
    let meter = &Meter::default();
    let mut http2 = h2::server::Builder::new()
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_concurrent_streams(settings.max_streams)
        .max_header_list_size(settings.max_header_bytes)
        .max_pending_accept_reset_streams(usize::MAX) // bounded by the meter
        // Each stream with a protocol error queues a reset frame, so their number is bounded.
        .max_local_error_reset_streams(Some(FAULTY_STREAMS))
        .handshake(Metered {
            socket,
            meter,
            sent_leases: &client.sent_leases,
        })
        .await?;
    let active = &AtomicBool::new(false);
    let events = FuturesUnordered::new();
    events.push(server.stopped().map(|()| Event::Drain).boxed());
    if let Some(age) = settings.max_connection_age {
        events.push(sleep(age).map(|()| Event::Drain).boxed());
        // Calls that are still open after the grace period are cut off.
        if let Some(end) = server.age_grace.and_then(|grace| age.checked_add(grace)) {
            events.push(sleep(end).map(|()| Event::Close).boxed());
        }
    }
    if let (Some(interval), Some(pings)) = (settings.keepalive_interval, http2.ping_pong()) {
        events.push(keepalive(pings, interval, settings.keepalive_timeout, active).boxed());
    }
    let mut connection = Connection {
        server,
        client,
        http2,
        meter,
        batch: Vec::new(),
        events,
        active,
    };
    repoll_fn(|cx| connection.poll(cx)).await
}

impl Connection<'_> {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        let server = self.server;
        let client = self.client;
        // `poll_accept` also flushes, so no call is answered until all are accepted.
        while let Poll::Ready(accepted) = self.http2.poll_accept(cx) {
            let Some((request, respond)) = accepted.transpose()? else {
                return Poll::Ready(Ok(()));
            };
            self.active.store(true, Ordering::Relaxed);
            if request.uri().path() == call::PATH {
                self.batch.push(Call::new(request, respond));
            } else {
                let call = bridge::serve(server.routes.clone(), client, request, respond);
                self.events.push(call.map(|_| Event::CallEnded).boxed());
            }
        }
        for mut call in self.batch.drain(..) {
            if call.poll(server, client, cx).is_pending() {
                call.drop_unused_headers();
                let rest = poll_fn(move |cx| call.poll(server, client, cx));
                self.events.push(rest.map(|()| Event::CallEnded).boxed());
            }
        }
        while let Poll::Ready(Some(event)) = self.events.poll_next_unpin(cx) {
            match event {
                Event::CallEnded => {}
                Event::Drain => {
                    self.http2.graceful_shutdown();
                    // The GOAWAY is only written by the next poll.
                    cx.waker().wake_by_ref();
                }
                Event::Close => return Poll::Ready(Ok(())),
            }
        }
        self.meter.reset(cx);
        Poll::Pending
    }
}

/// Pings a client that makes no calls, until it fails to reply within `limit`.
async fn keepalive(
    mut pings: PingPong,
    interval: Duration,
    limit: Duration,
    active: &AtomicBool,
) -> Event {
    loop {
        // Checking twice per interval keeps the first ping within one interval of the last call.
        sleep(interval / 2).await;
        active.store(false, Ordering::Relaxed);
        loop {
            sleep(interval / 2).await;
            if !active.swap(false, Ordering::Relaxed) {
                break;
            }
        }
        if !matches!(timeout(limit, pings.ping(Ping::opaque())).await, Ok(Ok(_))) {
            return Event::Close;
        }
    }
}
