//! An ordinary site's policy and traffic, on which every adapter is measured.
//!
//! It has a token bucket per client address, a quota per user with plans from a list, and a login
//! rule that the traffic does not match. No limit is reached.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use gabion_sim::rng::mix;
use gabion_testkit::raw::Connection;
use gabion_testkit::{Scratch, http};
use serde_json::Value;

use crate::BenchError;

pub(crate) const USERS: u64 = 10_000;
pub(crate) const PATH: &str = "/api/items";
/// Names the user, who is the attribute `key`.
pub(crate) const USER_HEADER: &str = "x-user";
pub(crate) const ADDRESSES: u64 = 250;
/// A pass of the scrub takes a minute, and a row may have to wait for the second.
const SCRUB_PATIENCE: Duration = Duration::from_secs(300);

const POLICY: &str = "\
attributes:
  client_ip: {client_address: {trusted_proxies: [127.0.0.1], ipv6_prefix: 64}}
  plan: {lookup: {from: key, file: FOLDER/plans.txt, copy_dir: FOLDER}}
limits:
- {name: address, domain: bench, match: request, descriptors: [{key: client_ip}],
   rate: 1000000r/s, burst: 1000000}
- {name: user, domain: bench, match: request, descriptors: [{key: key}],
   rate: 10000000r/d, tiers: {by: plan, rates: {pro: 100000000r/d}}}
- {name: login, domain: bench, match: request, descriptors: [{key: client_ip}],
   rate: 10r/m, only_if: [{path: '/login*'}]}
";

/// The users who are in the list of plans.
pub(crate) fn paying_users() -> impl Iterator<Item = u64> {
    (0..USERS).step_by(2)
}

/// Writes the list of plans into `files`, and returns the policy.
pub(crate) fn policy(files: &Scratch) -> String {
    let plans = String::from_iter(paying_users().map(|user| format!("{user} pro\n")));
    files.file("plans.txt", &plans);
    POLICY.replace("FOLDER", &files.0.to_string_lossy())
}

/// The header lines of the `n`th request. The first [`USERS`] requests name each user once.
pub(crate) fn headers(n: u64) -> String {
    let user = if n < USERS { n } else { mix(n) % USERS };
    let host = 1 + mix(!n) % ADDRESSES;
    format!("{USER_HEADER}: {user}\r\nx-forwarded-for: 198.51.100.{host}\r\n")
}

/// Sends one request on each connection, and then reads all responses. So a server has the same
/// batches of events in every run, however slow it is.
pub(crate) fn send_in_lockstep(
    (server, path): (SocketAddr, &str),
    requests: Range<u64>,
    connections: usize,
) -> Result<(), BenchError> {
    let connections = (0..connections).map(|_| Connection::to(server));
    send_on(
        &mut connections.collect::<Result<Vec<_>, _>>()?,
        path,
        requests,
    )
}

/// [`send_in_lockstep`] on open connections.
pub(crate) fn send_on(
    connections: &mut [Connection],
    path: &str,
    mut requests: Range<u64>,
) -> Result<(), BenchError> {
    while !requests.is_empty() {
        let mut sent = 0;
        for (connection, n) in connections.iter_mut().zip(&mut requests) {
            connection.send(&[path], &headers(n))?;
            sent += 1;
        }
        for connection in &mut connections[..sent] {
            let status = connection.receive()?.status;
            if status != 200 {
                return Err(BenchError::Void(format!("{path}: status {status}")));
            }
        }
    }
    Ok(())
}

/// Waits until the status page at `path` shows that this many rows were freed. Their keys then
/// return, as after an idle minute.
pub(crate) async fn wait_until_freed(
    (admin, path): (SocketAddr, &str),
    rows: u64,
) -> Result<(), BenchError> {
    let started = Instant::now();
    while freed_in(&http::get_json(admin, path).await?) < rows {
        if started.elapsed() > SCRUB_PATIENCE {
            let why = format!("fewer than {rows} rows were freed");
            return Err(BenchError::Void(why));
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    Ok(())
}

/// The rows that the scrub has freed, or that other keys have taken once they had expired.
/// nginx has a table for each zone, and so has the count at another depth than Envoy.
fn freed_in(status: &Value) -> u64 {
    let number = |count: &Value| count.as_u64().unwrap_or(0);
    match status {
        Value::Object(fields) => match fields.get("claims").zip(fields.get("live")) {
            Some((claims, live)) => number(claims).saturating_sub(number(live)),
            None => fields.values().map(freed_in).max().unwrap_or(0),
        },
        Value::Array(items) => items.iter().map(freed_in).max().unwrap_or(0),
        _ => 0,
    }
}

/// The same traffic as a script for wrk.
pub(crate) fn wrk_script(path: &str) -> String {
    format!(
        r#"function request()
            return "GET {path} HTTP/1.1\r\nHost: x\r\n{USER_HEADER}: " .. math.random({USERS}) - 1
                .. "\r\nx-forwarded-for: 198.51.100." .. math.random({ADDRESSES}) .. "\r\n\r\n"
        end"#
    )
}
