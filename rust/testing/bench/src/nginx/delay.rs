//! Delayed requests: the rate that a cluster passes upstream, and their memory.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use gabion_testkit::wait::PATIENCE;
use gabion_testkit::{http, procfs};

use super::NginxOptions;
use super::server::{Launch, Server};
use crate::BenchError;
use crate::report::{Bar, Figure};

const RATE: u32 = 100;
const OFFERED: u32 = 4 * RATE;
const SECONDS: u32 = 30;
pub(super) const DELAYED: usize = 10_000;

/// Three instances share `rate=100r/s burst=200` and are offered four times that.
pub(super) async fn pacing(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    let logging = "location / { access_log arrivals time; return 204; }";
    let upstream = Server::start(
        options,
        Launch::Workers(1),
        "log_format time $msec;",
        logging,
    )
    .await?;
    let location = format!(
        "location / {{ gabion_limit_req zone=z burst=200; proxy_pass http://{}; }}",
        upstream.addr
    );
    let zone = format!("gabion_limit_req_zone all zone=z:1m rate={RATE}r/s;");
    let servers = Server::cluster(options, 3, &zone, &location).await?;
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / OFFERED);
    let mut requests = tokio::task::JoinSet::new();
    for addr in servers
        .iter()
        .map(|s| s.addr)
        .cycle()
        .take((OFFERED * SECONDS) as usize)
    {
        ticks.tick().await;
        requests.spawn(async move { http::get(addr, "/", &[]).await.map(drop) });
    }
    requests
        .join_all()
        .await
        .into_iter()
        .collect::<Result<(), _>>()?;
    let log = std::fs::read_to_string(upstream.dir.path().join("arrivals"))?;
    let times: Vec<f64> = log.lines().filter_map(|line| line.parse().ok()).collect();
    let before = |s: u32| times.partition_point(|time| time - times[0] < f64::from(s)) as f64;
    let rate = before(SECONDS) / f64::from(SECONDS);
    let peak = (0..SECONDS)
        .map(|s| before(s + 1) - before(s))
        .fold(0.0, f64::max);
    let error = (rate / f64::from(RATE) - 1.0).abs() * 100.0;
    Ok(vec![
        Figure::stated("three instances: upstream rate", rate, "1/s"),
        Figure::stated("three instances: busiest second", peak, "1/s"),
        Figure::barred("three instances: rate error", error, "%", Bar::AtMost(2.0)),
    ])
}

/// The memory of 10,000 delayed requests, against `limit_req`.
pub(super) async fn memory(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    let (stock, ours) = (
        growth_kb(options, "").await?,
        growth_kb(options, "gabion_").await?,
    );
    Ok(vec![
        Figure::stated("10,000 delayed: limit_req", stock, "kB"),
        Figure::stated("10,000 delayed: gabion_limit_req", ours, "kB"),
        Figure::barred(
            "10,000 delayed: against limit_req",
            ours / stock,
            "x",
            Bar::AtMost(1.1),
        ),
    ])
}

/// The memory that [`DELAYED`] requests take, under directives with this prefix.
pub(super) async fn growth_kb(options: &NginxOptions, prefix: &str) -> Result<f64, BenchError> {
    let zone = format!("{prefix}limit_req_zone all zone=z:1m rate=1r/m;");
    let location = format!(
        "location / {{ {prefix}limit_req zone=z burst={DELAYED};
             error_log delays info; empty_gif; }}"
    );
    let server = Server::start(options, Launch::Workers(1), &zone, &location).await?;
    http::get(server.addr, "/", &[]).await?;
    let before = resident_kb(&server)?;
    let _clients = open_clients(&server, DELAYED)?;
    let (log, start) = (server.dir.path().join("delays"), std::time::Instant::now());
    while std::fs::read_to_string(&log)?
        .matches("delaying request")
        .count()
        < DELAYED
    {
        if start.elapsed() > PATIENCE {
            return Err(BenchError::Void("not every request was delayed".into()));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(resident_kb(&server)? - before)
}

pub(super) fn resident_kb(server: &Server) -> Result<f64, BenchError> {
    let kb = procfs::status(server.workers()[0], "VmRSS:").map(|kb| kb as f64);
    kb.ok_or_else(|| BenchError::Void("the worker has no VmRSS".into()))
}

/// Connections that have each sent one request.
pub(super) fn open_clients(server: &Server, count: usize) -> Result<Vec<TcpStream>, BenchError> {
    let open = |_| {
        let mut client = TcpStream::connect(server.addr)?;
        client.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")?;
        Ok(client)
    };
    (0..count).map(open).collect()
}
