//! Instructions that a request costs more, counted by callgrind: the same whatever else runs.
//!
//! nginx runs as one process. A location's cost is the difference of two runs of different length,
//! so that start and end are not in it; a rule's cost is what its location has more than the one
//! without a limiter.

use gabion_testkit::raw::Connection;

use super::rates::{LOCATIONS, RULES};
use super::server::{Server, Way};
use super::NginxOptions;
use crate::limits::{NGINX_COUNTED_REQUESTS, NGINX_REQUEST_INSTRUCTIONS_MAX};
use crate::report::{Bar, Figure};
use crate::BenchError;

const CALLGRIND: [&str; 3] = [
    "valgrind",
    "--tool=callgrind",
    "--callgrind-out-file=/dev/null",
];

/// Instructions of a whole run with so many requests.
async fn run(options: &NginxOptions, path: &str, count: u64) -> Result<f64, BenchError> {
    let way = Way::Under(&CALLGRIND);
    let server = Server::start(options, way, RULES, LOCATIONS).await?;
    let mut connection = Connection::to(server.addr)?;
    for _ in 0..count {
        connection.get(path)?;
    }
    drop(connection);
    let out = server.dir.path().join("nginx.log");
    let said = server.stop_and_read(&out).await?;
    let collected = said.rsplit_once("Collected :").map(|(_, rest)| rest);
    let number = collected.and_then(|rest| rest.split_whitespace().next()?.parse().ok());
    number.ok_or_else(|| BenchError::Void(format!("callgrind's answer is not understood: {said}")))
}

/// Instructions of one request to a location.
async fn cost(options: &NginxOptions, path: &str) -> Result<f64, BenchError> {
    let few = run(options, path, NGINX_COUNTED_REQUESTS).await?;
    let many = run(options, path, 2 * NGINX_COUNTED_REQUESTS).await?;
    Ok((many - few) / NGINX_COUNTED_REQUESTS as f64)
}

/// Counts.
///
/// # Errors
/// valgrind or nginx does not run.
pub(super) async fn measure(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    let none = cost(options, "/none").await?;
    let mut figures = vec![Figure::stated(
        "a request without a limiter",
        none,
        "instructions",
    )];
    for (name, path, most) in [
        ("added by core limit_req, admitted", "/limit_req", None),
        ("added by gabion_limit_req, admitted", "/prefixed", None),
        (
            "added by one rule, admitted",
            "/one",
            Some(NGINX_REQUEST_INSTRUCTIONS_MAX),
        ),
        (
            "added by one token bucket, admitted",
            "/burst",
            Some(1_200.0),
        ),
        ("added by four rules, admitted", "/four", Some(3_600.0)),
        (
            "added by one rule and all headers",
            "/headers",
            Some(2_500.0),
        ),
    ] {
        let added = cost(options, path).await? - none;
        figures.push(Figure::new(
            name,
            added,
            "instructions",
            most.map(Bar::AtMost),
        ));
    }
    let core = cost(options, "/core_rejects").await?;
    let ours = cost(options, "/rejects").await? - core;
    let name = "a rejection, more than limit_req's";
    figures.push(Figure::stated(name, ours, "instructions"));
    Ok(figures)
}
