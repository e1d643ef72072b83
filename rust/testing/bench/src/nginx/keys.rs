//! Requests per CPU second against `limit_req`, with a million live keys replicated to a peer.
//!
//! Each limiter has its own nginx, so that gossip's CPU time is charged to the one that causes it.

use std::time::Duration;

use gabion_testkit::raw::Connection;

use super::NginxOptions;
use super::rates::location;
use super::server::{Launch, Server};
use crate::BenchError;
use crate::limits::{NGINX_PREFIXED_RATIO_MIN, NGINX_TO_LIMIT_REQ_RATIO_MIN};
use crate::report::{Bar, Figure, median};

pub(super) const KEYS: u64 = 1_000_000;
const PIPELINED: u64 = 100;
/// Longer than gossip holds back an update.
pub(super) const FLUSH: Duration = Duration::from_millis(600);

// No key expires or reaches its limit during a run.
const ZONE: &str = "limit_req_zone $args zone=z:160m rate=1r/m;";
const LIMIT: &str = "limit_req zone=z burst=1000 nodelay;";
const RULE: &str = "gabion_limit_zone zone=z:96m; gabion_limit_rule a $args rate=1000r/d;";

/// Hits every key once, at the servers in turn.
pub(super) fn fill(servers: &[Server]) -> Result<(), BenchError> {
    fill_at(servers, |_| "/a".to_owned())
}

/// As [`fill`], with the path that each key's request has.
pub(super) fn fill_at(servers: &[Server], path: impl Fn(u64) -> String) -> Result<(), BenchError> {
    let connections = servers.iter().map(|server| Connection::to(server.addr));
    let mut connections: Vec<_> = connections.collect::<Result<_, _>>()?;
    for (batch, at) in (0..KEYS / PIPELINED).zip((0..servers.len()).cycle()) {
        let connection = &mut connections[at];
        let request = |n| {
            let key = batch * PIPELINED + n;
            format!("HEAD {}?{key} HTTP/1.1\r\nHost: x\r\n\r\n", path(key))
        };
        connection.send_raw(&(1..=PIPELINED).map(request).collect::<String>())?;
        for _ in 0..PIPELINED {
            connection.receive_head()?;
        }
    }
    Ok(())
}

/// Waits until a server has a cell for every key.
pub(super) async fn wait_for_all(server: &Server) -> Result<(), BenchError> {
    let cells = |status: &serde_json::Value| status["gossip"]["node_counters"]["cells"].as_u64();
    let has_all = |status: &_| cells(status) >= Some(KEYS);
    server.wait_for("the peer has every key", has_all).await
}

/// Sends random keys to the first server; returns each server's CPU microseconds per request.
pub(super) async fn turn(servers: &[Server], seed: usize) -> Result<Vec<f64>, BenchError> {
    let script = format!(
        r#"math.randomseed({seed})
        function request()
            return "GET /a?" .. math.random({KEYS}) .. " HTTP/1.1\r\nHost: x\r\n\r\n"
        end"#
    );
    std::fs::write(servers[0].dir.path().join("keys.lua"), script)?;
    let spent = || -> Result<Vec<_>, _> { servers.iter().map(Server::cpu_seconds).collect() };
    let before = spent()?;
    let counted = servers[0].wrk(&["--script=keys.lua"])?;
    if counted.denied > 0 {
        return Err(BenchError::Void(format!("{counted:?}")));
    }
    tokio::time::sleep(FLUSH).await;
    let per_request = |(after, before)| (after - before) * 1e6 / counted.requests as f64;
    Ok(spent()?.into_iter().zip(before).map(per_request).collect())
}

pub(super) async fn measure(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    gabion_testkit::wait::avoid_midnight(600);
    let stock = [Server::start(options, Launch::Workers(1), ZONE, &location(LIMIT)).await?];
    fill(&stock)?;
    let native = [RULE, "gabion_headers off; gabion_limit a;"].map(str::to_owned);
    let prefixed = [ZONE, LIMIT].map(|directive| format!("gabion_{directive}"));
    let mut figures = Vec::new();
    for (limiter, [http, limit], least) in [
        ("one rule", native, NGINX_TO_LIMIT_REQ_RATIO_MIN),
        ("gabion_limit_req", prefixed, NGINX_PREFIXED_RATIO_MIN),
    ] {
        let cluster = Server::cluster(options, 2, &http, &location(&limit)).await?;
        fill(&cluster[..1])?;
        wait_for_all(&cluster[1]).await?;
        let mut turns = Vec::new();
        for seed in 1..=options.turns {
            turns.push([turn(&stock, seed).await?, turn(&cluster, seed).await?].concat());
        }
        let name = |what| format!("{KEYS} keys, gossip on, {limiter}: {what}");
        for (i, what) in ["limit_req's CPU", "CPU", "peer's CPU"]
            .into_iter()
            .enumerate()
        {
            let cpu_us = median(turns.iter().map(|turn| turn[i]));
            figures.push(Figure::stated(name(what), cpu_us, "us per request"));
        }
        let ratio = median(turns.iter().map(|turn| turn[0] / turn[1]));
        let name = name("requests per CPU second");
        figures.push(Figure::barred(
            name,
            ratio,
            "x limit_req",
            Bar::AtLeast(least),
        ));
    }
    Ok(figures)
}
