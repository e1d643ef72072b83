//! Times what the tower layer adds to a service that does nothing.

use std::convert::Infallible;
use std::future::{Future, Ready, ready};
use std::hint::black_box;
use std::net::SocketAddr;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use gabion::{Builder, Families, RateLimitLayer};
use http::{Request, Response};
use tower_layer::Layer;
use tower_service::Service;

use crate::{KEYS, ROUNDS, median};

struct Empty;

impl Service<Request<()>> for Empty {
    type Response = Response<String>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<()>) -> Self::Future {
        black_box(request);
        ready(Ok(Response::default()))
    }
}

/// Nanoseconds per request, with one for each user. Each must be admitted at once.
fn time(service: &mut impl Service<Request<()>, Response = Response<String>>) -> f64 {
    let started = Instant::now();
    for user in 0..KEYS {
        let request = Request::get("/api/items")
            .header("host", "example.com")
            .header("x-user", user)
            .header("x-forwarded-for", format!("198.51.100.{}", 1 + user % 250))
            .extension(SocketAddr::from(([127, 0, 0, 1], 50_000)))
            .body(());
        let response = pin!(service.call(request.expect("a valid request")));
        let polled = response.poll(&mut Context::from_waker(Waker::noop()));
        assert!(matches!(polled, Poll::Ready(Ok(response)) if response.status() == 200));
    }
    started.elapsed().as_secs_f64() * 1e9 / KEYS as f64
}

/// Prints a name and the median nanoseconds for each case.
pub(crate) fn run(policy: &str) -> Result<(), gabion::Error> {
    for (name, families) in [
        ("no headers", Families::NONE),
        ("all headers", Families::ALL),
    ] {
        let limiter = Builder::from_file(policy)?.build()?;
        let layer = RateLimitLayer::new(limiter, |request| {
            [("key", request.headers["x-user"].clone())]
        });
        let mut limited = layer.headers(families).layer(Empty);
        let added = (0..ROUNDS).map(|_| time(&mut limited) - time(&mut Empty));
        println!("{name}: {:.1}", median(added.collect()));
    }
    Ok(())
}
