//! An axum service that shares its limits with nginx or gabiond. See `docs/guides/embedding.md`.

use std::net::SocketAddr;

use axum::Router;
use axum::routing::get;
use gabion::{Builder, Cluster, RateLimitLayer};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [policy, listen, gossip, peers @ ..] = &arguments[..] else {
        return Err("usage: axum POLICY_FILE HTTP_ADDRESS GOSSIP_ADDRESS [PEER...]".into());
    };

    let mut cluster = Cluster::new(gossip.parse()?);
    for peer in peers {
        cluster.peers.listed.push(peer.parse()?);
    }
    let limiter = Builder::from_file(policy)?.cluster(cluster).build()?;

    // The layer adds `peer`, `path` and the other standard attributes.
    let layer = RateLimitLayer::new(limiter.clone(), |_| None::<(_, &str)>);
    let app = Router::new()
        .route("/", get("hello\n"))
        .layer(layer)
        // In production, serve these two on a private port.
        .nest_service("/admin", limiter.admin())
        .route("/metrics", get(|| async move { limiter.metrics() }));

    let listener = tokio::net::TcpListener::bind(listen).await?;
    Ok(axum::serve(
        listener,
        app.into_make_service_with_connect_info::<SocketAddr>(),
    )
    .await?)
}
