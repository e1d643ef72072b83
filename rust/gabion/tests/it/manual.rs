//! Uses every Rust name that the manual shows, in the way that it shows them.
//!
//! Programs that follow the manual must keep working. So a change that needs an edit here breaks
//! those programs too, and needs an upgrade step in the changelog.

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use gabion::{Builder, Cluster, ClusterId, Decision, Limiter, RateLimitLayer};
use gabion_testkit::wait::{PATIENCE, wait_for};
use gabion_testkit::{AssertText as _, Scratch, http};

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

const ALICE: &[(&str, &str)] = &[("user", "alice")];

/// A policy with one rule that counts by `user`.
fn policy(options: &str) -> String {
    let rule = "name: per_user, domain: api, match: request, descriptors: [{key: user}]";
    format!("limits: [{{{rule}, {options}}}]")
}

fn limiter_with(options: &str) -> Outcome<Limiter> {
    let folder = Scratch::new();
    Ok(Builder::from_file(folder.file("policy.yaml", &policy(options)))?.build()?)
}

async fn serve(app: Router) -> Outcome<SocketAddr> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let service = app.into_make_service_with_connect_info::<SocketAddr>();
    tokio::spawn(axum::serve(listener, service).into_future());
    Ok(address)
}

#[test]
fn a_key_is_checked() -> Outcome {
    let limiter = Limiter::per_key("100r/m")?;
    assert!(limiter.check_key("alice").is_allowed());
    assert!((0..10_000).any(|_| !limiter.check_key("alice").is_allowed()));
    assert!(limiter.check_key("bob").is_allowed());
    Ok(())
}

#[test]
fn a_decision_tells_its_delay() -> Outcome {
    let limiter = limiter_with("rate: 1r/h, burst: 5, delay: 0")?;
    assert!(limiter.check(ALICE).is_allowed());
    let decision: Decision = limiter.check(&[("user", "alice"), ("path", "/login")]);
    assert!(decision.is_allowed());
    assert!(decision.delay() > Some(Duration::from_secs(60)));
    Ok(())
}

#[tokio::test]
async fn a_response_is_charged() -> Outcome {
    let limiter = limiter_with("rate: 1r/d, burst: 2, charge: {after: response, status: [401]}")?;
    assert!(limiter.check(ALICE).charges_response());
    limiter.charge_response(&[("user", "alice")], 401);
    let login = limiter.check_async(ALICE).await;
    assert!(login.is_allowed());
    login.finish(401);
    assert!(!limiter.check(ALICE).is_allowed());
    Ok(())
}

#[tokio::test]
async fn a_slot_is_held_until_it_is_dropped() -> Outcome {
    let limiter = limiter_with("concurrency: 1")?;
    let running = limiter.check_async(&[("user", "alice")]).await;
    assert!(running.is_allowed());
    assert!(!limiter.check_async(ALICE).await.is_allowed());
    drop(running);
    assert!(limiter.check_async(ALICE).await.is_allowed());
    Ok(())
}

#[tokio::test]
async fn a_reservation_is_settled() -> Outcome {
    let limiter = limiter_with("rate: 20r/d, burst: 6000, reserve: true")?;
    let call = limiter.reserve(ALICE, 4000).await;
    assert!(!limiter.reserve(ALICE, 4000).await.is_allowed());
    call.settle(1250);
    assert!(!limiter.reserve(ALICE, 5000).await.is_allowed());
    assert!(limiter.reserve(ALICE, 4000).await.is_allowed());
    Ok(())
}

#[test]
fn a_policy_is_reloaded() -> Outcome {
    let [open, closed] = ["rate: 1000000r/s", "rate: 1r/s, mode: deny"].map(policy);
    let folder = Scratch::new();
    let builder = Builder::from_file(folder.file("policy.yaml", &open))?;
    let limiter = builder.watch().memory(4 << 20).build()?;
    assert!(limiter.check(ALICE).is_allowed());
    folder.replace("policy.yaml", &closed);
    wait_for("the new policy", || !limiter.check(ALICE).is_allowed());
    limiter.reload(open)?;
    assert!(limiter.check(ALICE).is_allowed());
    Ok(())
}

#[test]
fn a_member_joins_and_leaves_a_secured_cluster() -> Outcome {
    let folder = Scratch::new();
    let silent_peer = std::net::UdpSocket::bind("127.0.0.1:0")?;
    let mut cluster = Cluster::new("127.0.0.1:0".parse()?);
    cluster.id = ClusterId::parse("production")?;
    cluster.read_keys(folder.file("gossip.keys", &format!("1:{}\n", "0f".repeat(32))))?;
    cluster.read_key_secret(folder.file("counters.secret", &"a5".repeat(16)))?;
    let peer = silent_peer.local_addr()?.to_string();
    cluster.peers.listed.push(peer.parse()?);
    let builder = Builder::from_file(folder.file("policy.yaml", &policy("rate: 9r/d")))?;
    let limiter = builder.cluster(cluster).build()?;
    silent_peer.set_read_timeout(Some(PATIENCE))?;
    assert!(silent_peer.recv(&mut [0; 2048])? > 0, "a greeting");
    limiter.shutdown(Duration::from_secs(1));
    assert!(!limiter.is_ready());
    Ok(())
}

#[tokio::test]
async fn a_layer_limits_each_peer() -> Outcome {
    let layer = RateLimitLayer::per_peer(Limiter::per_key("1r/y")?);
    let address = serve(Router::new().route("/", get("hello")).layer(layer)).await?;
    for status in [200, 429] {
        assert_eq!(http::get(address, "/", &[]).await?.status, status);
    }
    Ok(())
}

#[tokio::test]
async fn a_server_has_its_own_attributes_the_admin_api_and_metrics() -> Outcome {
    let folder = Scratch::new();
    let path = folder.file("policy.yaml", &policy("rate: 1r/d, burst: 1"));
    let limiter = Builder::from_file(path)?.sample_keys().build()?;
    wait_for("readiness", || limiter.is_ready());
    let layer = RateLimitLayer::new(limiter.clone(), |_| Some(("user", "alice")));
    let token_file = folder.file("admin.token", "0123456789abcdef");
    let app = Router::new()
        .route("/", get("hello"))
        .layer(layer)
        .nest_service("/admin", limiter.admin().token_file(token_file)?)
        .route("/metrics", get(|| async move { limiter.metrics() }));
    let address = serve(app).await?;
    for (path, status) in [("/", 200), ("/", 429), ("/admin/snapshot", 200)] {
        assert_eq!(http::get(address, path, &[]).await?.status, status);
    }
    let metrics = http::get(address, "/metrics", &[]).await?.body;
    metrics.assert_contains("gabion_requests_total{decision=\"allowed\"} 1\n");
    Ok(())
}
