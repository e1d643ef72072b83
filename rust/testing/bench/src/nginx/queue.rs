//! What requests cost while they wait in a queue, beyond those that `limit_req` delays.
//!
//! The one worker also runs the driver, so its memory and CPU are those of the whole member.

use std::time::Duration;

use super::NginxOptions;
use super::delay::{DELAYED, growth_kb, open_clients, resident_kb};
use super::server::{Launch, Server};
use crate::BenchError;
use crate::report::{Bar, Figure};

const BYTES_MAX: f64 = 1_000.0;
const MEASURED: Duration = Duration::from_secs(10);
/// Long enough for the driver to rest.
const SETTLE: Duration = Duration::from_secs(1);

async fn core_percent(server: &Server) -> Result<f64, BenchError> {
    tokio::time::sleep(SETTLE).await;
    let before = server.cpu_seconds()?;
    tokio::time::sleep(MEASURED).await;
    Ok(100.0 * (server.cpu_seconds()? - before) / MEASURED.as_secs_f64())
}

pub(super) async fn measure(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    let stock_kb = growth_kb(options, "").await?;
    let upstream = std::net::TcpListener::bind("127.0.0.1:0")?;
    let location = format!(
        "location / {{ gabion_limit_conn z 1 queue={DELAYED} queue_timeout=1h;
             proxy_read_timeout 1h; proxy_pass http://{}; }}",
        upstream.local_addr()?
    );
    let zone = "gabion_limit_conn_zone all zone=z:1m;";
    let server = Server::start(options, Launch::Workers(1), zone, &location).await?;
    let _running = open_clients(&server, 1)?;
    let without = core_percent(&server).await?;
    let before_kb = resident_kb(&server)?;
    let _waiters = open_clients(&server, DELAYED)?;
    let are_waiting =
        |status: &serde_json::Value| status["zones"][0]["rules"][0]["queue"]["waiting"] == DELAYED;
    server.wait_for("all wait", are_waiting).await?;
    let with = core_percent(&server).await?;
    let bytes = (resident_kb(&server)? - before_kb - stock_kb) * 1_024.0 / DELAYED as f64;
    Ok(vec![
        Figure::barred(
            "a waiter, beyond a delayed request",
            bytes,
            "B",
            Bar::AtMost(BYTES_MAX),
        ),
        Figure::stated("CPU without waiters", without, "% of a core"),
        Figure::stated("CPU with 10,000 waiters", with, "% of a core"),
    ])
}
