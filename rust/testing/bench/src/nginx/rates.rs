//! Requests per CPU second of the workers on one key, alternating between limiters.

use std::collections::BTreeMap;

use super::NginxOptions;
use super::server::{Launch, Server};
use crate::BenchError;
use crate::limits::{
    EXACT_LIMIT, HOT_KEY_RATIO_MIN, HOT_KEY_WORKERS, NGINX_FOUR_RULES_RATIO_MIN,
    NGINX_ONE_RULE_RATIO_MIN, NGINX_PREFIXED_RATIO_MIN, NGINX_REJECTION_RATIO_MIN,
    NGINX_TO_LIMIT_REQ_RATIO_MIN,
};
use crate::report::{Bar, Figure, median};

pub(super) const RULES: &str = "
    limit_req_zone $binary_remote_addr zone=admits:10m rate=100000000r/s;
    limit_req_zone $binary_remote_addr zone=rejects:10m rate=1r/m;
    gabion_limit_req_zone $binary_remote_addr zone=admits:10m rate=100000000r/s;
    gabion_limit_zone zone=z:10m;
    gabion_limit_rule a $binary_remote_addr rate=4000000000r/w;
    gabion_limit_rule b b:$remote_addr rate=4000000000r/w;
    gabion_limit_rule c c:$host rate=4000000000r/w;
    gabion_limit_rule d d:$server_port rate=4000000000r/w;
    gabion_limit_rule unless f:$binary_remote_addr rate=4000000000r/w except_if=$is_args;
    gabion_limit_rule pair g:$binary_remote_addr h:$uri rate=4000000000r/w;
    gabion_limit_rule burst e:$binary_remote_addr rate=1000000000r/s burst=1000000000;
    gabion_limit_rule rejects $binary_remote_addr rate=1r/w limiter=rejects pace=fast;";

/// A name, and the directives of its location.
pub(super) type Case = (&'static str, &'static str);

pub(super) const NONE: Case = ("no limiter", "");
pub(super) const STOCK: Case = ("limit_req", "limit_req zone=admits burst=1000000 nodelay;");
pub(super) const PREFIXED: Case = (
    "gabion_limit_req",
    "gabion_limit_req zone=admits burst=1000000 nodelay;",
);
pub(super) const ONE: Case = ("one rule", "gabion_headers off; gabion_limit a;");
pub(super) const BUCKET: Case = ("a token bucket", "gabion_headers off; gabion_limit burst;");
pub(super) const FOUR: Case = ("four rules", "gabion_headers off; gabion_limit a b c d;");
pub(super) const HEADERS: Case = ("one rule with all headers", "gabion_limit a;");
pub(super) const STOCK_REJECTS: Case = ("limit_req's rejection", "limit_req zone=rejects;");
pub(super) const REJECTS: Case = ("a rejection", "gabion_headers off; gabion_limit rejects;");

/// Every case is served at `/a` by its own nginx, because path and location lookup affect the cost.
pub(super) fn location(limit: &str) -> String {
    format!("location = /a {{ {limit} try_files /x.txt =404; }}")
}

/// Each of `pairs` is a case, the case it is compared with, and the lowest ratio allowed.
async fn compare(
    options: &NginxOptions,
    workers: usize,
    pairs: &[(Case, Case, f64)],
) -> Result<Vec<Figure>, BenchError> {
    let cases = pairs.iter().flat_map(|pair| [pair.0, pair.1]);
    let mut rates: BTreeMap<_, _> = cases.map(|case| (case, Vec::new())).collect();
    let mut order = Vec::new();
    for ((_, limit), rates) in &mut rates {
        let server =
            Server::start(options, Launch::Workers(workers), RULES, &location(limit)).await?;
        order.push((server, rates));
    }
    for _ in 0..options.turns {
        for (server, rates) in &mut order {
            let before = server.cpu_seconds()?;
            let requests = server.wrk(&[])?.requests;
            rates.push(requests as f64 / (server.cpu_seconds()? - before));
        }
        order.reverse(); // so that drift in the machine's speed affects all alike
    }
    let name = |what: &str| format!("workers={workers}, per CPU second: {what}");
    let absolute = rates
        .iter()
        .map(|(case, rates)| Figure::stated(name(case.0), median(rates.clone()), "requests"));
    let ratios = pairs.iter().map(|(case, other, least)| {
        let ratio = median(rates[case].iter().zip(&rates[other]).map(|(a, b)| a / b));
        let name = name(&format!("{} against {}", case.0, other.0));
        Figure::barred(name, ratio, "x", Bar::AtLeast(*least))
    });
    Ok(absolute.chain(ratios).collect())
}

/// One worker.
pub(super) async fn measure(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    let pairs = [
        (PREFIXED, STOCK, NGINX_PREFIXED_RATIO_MIN),
        (ONE, STOCK, NGINX_TO_LIMIT_REQ_RATIO_MIN),
        (ONE, NONE, NGINX_ONE_RULE_RATIO_MIN),
        (FOUR, NONE, NGINX_FOUR_RULES_RATIO_MIN),
        (REJECTS, STOCK_REJECTS, NGINX_REJECTION_RATIO_MIN),
    ];
    compare(options, 1, &pairs).await
}

/// Several workers that contend for the key.
pub(super) async fn measure_hot(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    let pairs = [(ONE, STOCK, HOT_KEY_RATIO_MIN)];
    compare(options, HOT_KEY_WORKERS, &pairs).await
}

/// What those workers admit of a limit at full speed.
pub(super) async fn measure_exact(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    gabion_testkit::wait::avoid_midnight(60);
    let rules = RULES.replace("rate=1r/w", &format!("rate={EXACT_LIMIT}r/d"));
    let mode = Launch::Workers(HOT_KEY_WORKERS);
    let server = Server::start(options, mode, &rules, &location(REJECTS.1)).await?;
    let counted = server.wrk(&[])?;
    let name = format!("admitted of {} requests", counted.requests);
    let admitted = (counted.requests - counted.denied) as f64;
    let target = Bar::Exactly(EXACT_LIMIT as f64);
    Ok(vec![Figure::barred(name, admitted, "hits", target)])
}
