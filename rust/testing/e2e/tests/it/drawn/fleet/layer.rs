//! An axum service with the library's layer.
//!
//! It is a process of its own, so that it can be killed and can have another date: the test program
//! runs the current test again, with a variable that makes it serve instead.

use std::future::IntoFuture as _;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use axum::Router;
use gabion::{Builder, Cluster, KeyRing, RateLimitLayer};
use gabion_testkit::wait::PATIENCE;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use super::{EXACT_TIMEOUTS_MS, KEYS, Node};
use crate::whole::fleet::forward;

const SETTINGS: &str = "ORACLE_LAYER";
/// A test that starts by calling [`serve_if_asked`].
const HOST_TEST: &str = "drawn::a_drawn_cluster_agrees_with_one_ideal_limiter";

pub(super) fn command(node: &Node, backend: SocketAddr) -> Command {
    let mut settings = node.settings();
    settings["web"] = json!(node.web);
    settings["backend"] = json!(backend);
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", HOST_TEST, "--nocapture"]);
    command.env(SETTINGS, settings.to_string());
    command
}

/// In a process that [`command`] has started, serves until SIGTERM and exits.
pub(in crate::drawn) fn serve_if_asked() {
    let Ok(settings) = std::env::var(SETTINGS) else {
        return;
    };
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().unwrap();
    runtime.block_on(serve(&serde_json::from_str(&settings).unwrap()));
    std::process::exit(0);
}

fn text<'v>(settings: &'v Value, pointer: &str) -> &'v str {
    settings.pointer(pointer).unwrap().as_str().unwrap()
}

async fn serve(settings: &Value) {
    let mut terminate = signal(SignalKind::terminate()).unwrap();
    let mut cluster = Cluster::new(text(settings, "/gossip/bind").parse().unwrap());
    cluster.keys = Some(KeyRing::parse(KEYS).unwrap());
    for peer in settings["discovery"]["static"]
        .as_array()
        .into_iter()
        .flatten()
    {
        cluster.peers.listed.push(text(peer, "").parse().unwrap());
    }
    let [min, max] = EXACT_TIMEOUTS_MS.map(Duration::from_millis);
    let builder = Builder::from_file(text(settings, "/rules_file")).unwrap();
    let builder = builder.state_file(text(settings, "/storage/state_file"));
    let builder = builder.cluster(cluster).exact_timeout(min, max);
    let limiter = builder.sample_keys().build().unwrap();
    let layer = RateLimitLayer::new(limiter.clone(), |request| {
        let user = request.headers.get("x-user");
        user.map(|user| ("user", user.as_bytes().to_vec()))
    });
    let backend = text(settings, "/backend").parse().unwrap();
    let admin = limiter.admin();
    let admin = admin.token_file(text(settings, "/admin_token_file"));
    let app = Router::new().fallback(move |request| forward(request, backend));
    let app = app.layer(layer).nest_service("/admin", admin.unwrap());
    let listener = tokio::net::TcpListener::bind(text(settings, "/web")).await;
    let app = app.into_make_service_with_connect_info::<SocketAddr>();
    tokio::spawn(axum::serve(listener.unwrap(), app).into_future());
    terminate.recv().await;
    limiter.shutdown(PATIENCE);
}
