//! The `tower` layer around real routers and bodies.

use std::convert::Infallible;
use std::future::{Future, Ready, pending, ready};
use std::net::SocketAddr;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use axum::Router;
use axum::extract::ConnectInfo;
use axum::routing::get;
use bytes::Bytes;
use gabion::{Limiter, RateLimitLayer};
use http::{Request, Response};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Empty, Full};
use tower_layer::Layer as _;
use tower_service::Service;

fn limiter(options: &str) -> Limiter {
    let rule = format!("name: a, domain: d, descriptors: [{{key: key}}], {options}");
    Limiter::builder(format!("limits: [{{{rule}}}]"))
        .build()
        .unwrap()
}

fn once() -> Limiter {
    limiter("rate: 1r/d, burst: 1, raw_body: denied")
}

fn request(path: &str) -> Request<String> {
    Request::get(path).body(String::new()).unwrap()
}

async fn status(app: &mut Router, request: Request<String>) -> u16 {
    app.call(request).await.unwrap().status().as_u16()
}

/// Answers with the body that its function makes.
#[derive(Clone)]
struct Answer<F>(F);

impl<F: Fn() -> B, B> Service<Request<String>> for Answer<F> {
    type Response = Response<B>;
    type Error = Infallible;
    type Future = Ready<Result<Response<B>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request<String>) -> Self::Future {
        ready(Ok(Response::new(self.0())))
    }
}

// spec: ban-18
#[tokio::test]
async fn a_banned_network_is_denied_by_the_layer_and_by_a_check() {
    let limiter = limiter("rate: 9r/d, burst: 9");
    let disk = gabion_testkit::Scratch::new();
    let token = "0123456789abcdef";
    let ban = Request::post("/ban?client=203.0.113.0/24&for=1h").header("gabion-token", token);
    let admin = limiter.admin().token_file(disk.file("token", token));
    let mut admin = admin.unwrap();
    let answer = admin.call(ban.body(()).unwrap()).await.unwrap();
    assert_eq!(answer.status(), 200, "{}", answer.body());
    let layer = RateLimitLayer::new(limiter.clone(), |_| [("key", "k")]);
    let mut app = Router::new().route("/", get("")).layer(layer);
    for (address, expected) in [("203.0.113.1", 429), ("203.0.114.1", 200)] {
        let mut request = request("/");
        let peer = SocketAddr::new(address.parse().unwrap(), 1);
        request.extensions_mut().insert(ConnectInfo(peer));
        assert_eq!(status(&mut app, request).await, expected);
        assert_eq!(
            limiter.check(&[("key", address)]).is_allowed(),
            expected == 200
        );
    }
}

#[tokio::test]
async fn a_rule_without_match_applies_to_a_request_with_more_attributes() {
    let limiter = limiter("rate: 1r/d, burst: 2");
    let attributes = [("key", "k"), ("plan", "pro")];
    assert!(limiter.check(&attributes).is_allowed());
    let layer = RateLimitLayer::new(limiter, move |_| attributes);
    let mut app = Router::new().route("/", get("")).layer(layer);
    for expected in [200, 429] {
        assert_eq!(status(&mut app, request("/")).await, expected);
    }
}

#[tokio::test]
async fn a_nested_router_matches_the_full_path() {
    let limiter = limiter("rate: 1r/d, burst: 1, match: request, only_if: [{path: /api/v1/*}]");
    let layer = RateLimitLayer::new(limiter, |_| [("key", "k")]);
    let inner = Router::new().route("/x", get("")).layer(layer);
    let mut app = Router::new()
        .nest("/api", Router::new().nest("/v1", inner.clone()))
        .merge(inner);
    for (path, expected) in [("/api/v1/x", 200), ("/api/v1/x", 429), ("/x", 200)] {
        assert_eq!(status(&mut app, request(path)).await, expected, "{path}");
    }
}

#[tokio::test]
async fn a_client_that_hangs_up_is_charged_as_status_499() {
    for (statuses, expected) in [
        ("", 429),
        (", status: ['499']", 429),
        (", status: ['401']", 200),
    ] {
        let charge = format!("charge: {{after: response{statuses}}}");
        // Without an owner to wait for, the first poll reaches the service.
        let options = format!("rate: 1r/d, burst: 1, match: request, pace: fast, {charge}");
        let limiter = limiter(&options);
        let app = Router::new()
            .route("/", get(""))
            .route("/slow", get(pending::<()>));
        let mut app = app.layer(RateLimitLayer::new(limiter, |_| [("key", "k")]));
        let mut slow = Box::pin(app.call(request("/slow")));
        assert!(
            slow.as_mut()
                .poll(&mut Context::from_waker(Waker::noop()))
                .is_pending()
        );
        drop(slow);
        assert_eq!(status(&mut app, request("/")).await, expected, "{charge}");
    }
}

#[tokio::test]
async fn common_bodies_carry_responses_and_denials() {
    macro_rules! check {
        ($inner:expr, $text:expr) => {
            let mut service = RateLimitLayer::new(once(), |_| [("key", "k")]).layer($inner);
            for (status, text) in [(200, $text), (429, "denied")] {
                let response = service.call(request("/")).await.unwrap();
                assert_eq!(response.status(), status);
                let body = response.into_body().collect().await.unwrap();
                assert_eq!(body.to_bytes(), text);
            }
        };
    }
    let full = || Full::<Bytes>::from("ok");
    check!(Answer(full), "ok");
    check!(Answer(Empty::<Bytes>::new), "");
    check!(Answer(|| BoxBody::new(full())), "ok");
    check!(Answer(|| full().boxed_unsync()), "ok");
    check!(Answer(|| tonic::body::Body::new(full())), "ok");
    #[cfg(feature = "tower-http")]
    check!(
        tower_http::trace::TraceLayer::new_for_http().layer(Answer(full)),
        "ok"
    );
}

#[tokio::test]
async fn a_body_that_has_from_string_keeps_its_type() {
    let layer = RateLimitLayer::new(once(), |_| [("key", "k")]);
    let mut service = layer.layer(Answer(Vec::<u8>::new));
    let _: Response<Vec<u8>> = service.call(request("/")).await.unwrap();
    assert_eq!(service.call(request("/")).await.unwrap().body(), b"denied");
}

#[tokio::test]
async fn a_denied_grpc_call_is_resource_exhausted() {
    let layer = RateLimitLayer::new(once(), |_| [("key", "k")]);
    let mut service = layer.layer(Answer(tonic::body::Body::empty));
    let call = || Request::post("/a.B/C").header("content-type", "application/grpc+proto");
    for code in [None, Some(tonic::Code::ResourceExhausted)] {
        let response = service
            .call(call().body(String::new()).unwrap())
            .await
            .unwrap();
        assert_eq!(response.status(), 200);
        let status = tonic::Status::from_header_map(response.headers());
        assert_eq!(status.map(|status| status.code()), code);
        assert!(hyper::body::Body::is_end_stream(response.body()));
    }
}

#[tokio::test]
async fn peers_are_limited_by_address_and_a_handler_answers_denials() {
    let layer = RateLimitLayer::per_peer(once()).on_denied(|decision, request| {
        let text = format!("{} on {}", decision.rule().unwrap(), request.uri);
        Response::builder()
            .status(503)
            .header("retry-after", "7")
            .body(text)
            .unwrap()
    });
    let mut app = Router::new().route("/", get("")).layer(layer);
    let from = |peer: &str| {
        let mut request = request("/");
        request
            .extensions_mut()
            .insert(ConnectInfo::<SocketAddr>(peer.parse().unwrap()));
        request
    };
    assert_eq!(status(&mut app, from("192.0.2.1:1")).await, 200);
    assert_eq!(status(&mut app, from("192.0.2.2:1")).await, 200);
    assert_eq!(status(&mut app, request("/")).await, 200, "fails open");
    let (head, body) = app
        .call(from("[::ffff:192.0.2.1]:2"))
        .await
        .unwrap()
        .into_parts();
    assert_eq!(head.status, 503);
    assert_eq!(Vec::from_iter(head.headers.get_all("retry-after")), ["7"]);
    assert_eq!(head.headers["x-ratelimit-remaining"], "0");
    assert_eq!(body.collect().await.unwrap().to_bytes(), "a on /");
}

#[tokio::test]
async fn delayed_requests_are_served_no_faster_than_the_rate() {
    let layer = RateLimitLayer::new(limiter("rate: 20r/s, burst: 9, delay: 0"), |_| {
        [("key", "k")]
    });
    let mut app = Router::new().route("/", get("")).layer(layer);
    let started = Instant::now();
    for _ in 0..4 {
        assert_eq!(status(&mut app, request("/")).await, 200);
    }
    assert!(started.elapsed().as_millis() >= 149, "three gaps of 50 ms");
}

#[tokio::test]
async fn the_tightest_of_stacked_layers_sets_the_headers() {
    for bursts in [[2, 99], [99, 2]] {
        let mut app = Router::new().route("/", get(""));
        for burst in bursts {
            let limiter = limiter(&format!("rate: 1r/d, burst: {burst}"));
            app = app.layer(RateLimitLayer::new(limiter, |_| [("key", "k")]));
        }
        for (status, remaining) in [(200, "1"), (200, "0"), (429, "0")] {
            let response = app.call(request("/")).await.unwrap();
            assert_eq!(response.status(), status);
            assert_eq!(response.headers()["x-ratelimit-remaining"], remaining);
            assert_eq!(response.headers()["x-ratelimit-limit"], "2");
        }
    }
}

/// The failures that a rule has counted for the key `k`.
fn failures(limiter: &Limiter) -> u32 {
    10 - limiter.check_n(&[("key", "k")], 0).remaining().unwrap()
}

// spec: pol-22
#[tokio::test]
async fn a_failed_grpc_call_is_charged_by_its_header_or_trailer() {
    let limiter =
        limiter("rate: 1r/d, burst: 10, match: request, charge: {after: response, status: [401]}");
    let answer = |in_trailers: bool, code: &'static str| async move {
        let status =
            http::HeaderMap::from_iter([("grpc-status".parse().unwrap(), code.parse().unwrap())]);
        let trailers = in_trailers.then(|| Ok(status.clone()));
        let body = Full::<Bytes>::from("x").with_trailers(ready(trailers));
        let mut response = Response::new(axum::body::Body::new(body));
        response
            .headers_mut()
            .insert("content-type", "application/grpc".parse().unwrap());
        response.headers_mut().extend(if in_trailers {
            Default::default()
        } else {
            status
        });
        response
    };
    for (in_trailers, code, counted) in [
        (false, "16", 1),
        (true, "0", 1),
        (true, "16", 2),
        (false, "5", 2),
    ] {
        let layer = RateLimitLayer::new(limiter.clone(), |_| [("key", "k")]);
        let mut app = Router::new()
            .route("/", get(move || answer(in_trailers, code)))
            .layer(layer);
        let body = app.call(request("/")).await.unwrap().into_body();
        body.collect().await.unwrap();
        assert_eq!(failures(&limiter), counted, "{in_trailers} {code}");
    }
}

#[tokio::test]
async fn a_condition_on_the_status_exempts_a_response() {
    let options = "except_if: [{status: '200'}], charge: {after: response}";
    let limiter = limiter(&format!("rate: 1r/d, burst: 10, match: request, {options}"));
    for (status, counted) in [(200, 0), (404, 1)] {
        limiter.check_async(&[("key", "k")]).await.finish(status);
        assert_eq!(failures(&limiter), counted);
    }
}
