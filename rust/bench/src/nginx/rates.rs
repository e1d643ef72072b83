//! Requests per CPU second of the workers on one key, alternating between locations.

use std::collections::BTreeMap;

use super::server::{Server, Way};
use super::NginxOptions;
use crate::limits::{
    EXACT_LIMIT, HOT_KEY_RATIO_MIN, HOT_KEY_WORKERS, NGINX_FOUR_RULES_RATIO_MIN,
    NGINX_ONE_RULE_RATIO_MIN, NGINX_PREFIXED_RATIO_MIN, NGINX_REJECTION_RATIO_MIN,
    NGINX_TO_LIMIT_REQ_RATIO_MIN,
};
use crate::report::{median, Bar, Figure};
use crate::BenchError;

pub(super) const RULES: &str = "
    limit_req_zone $binary_remote_addr zone=admits:10m rate=100000000r/s;
    limit_req_zone $binary_remote_addr zone=rejects:10m rate=1r/m;
    gabion_limit_req_zone $binary_remote_addr zone=admits:10m rate=100000000r/s;
    gabion_limit_zone zone=z:10m;
    gabion_limit_rule a $binary_remote_addr rate=4000000000r/w;
    gabion_limit_rule b b:$remote_addr rate=4000000000r/w;
    gabion_limit_rule c c:$host rate=4000000000r/w;
    gabion_limit_rule d d:$server_port rate=4000000000r/w;
    gabion_limit_rule burst e:$binary_remote_addr rate=1000000000r/s burst=1000000000;
    gabion_limit_rule rejects $binary_remote_addr rate=1r/w limiter=rejects;";

/// All serve one small file through `try_files`, so that each request passes the phase of limits.
pub(super) const LOCATIONS: &str = "
        location /none { gabion off; try_files /x.txt =404; }
        location /limit_req { gabion off; limit_req zone=admits burst=1000000 nodelay;
            try_files /x.txt =404; }
        location /prefixed { gabion_limit_req zone=admits burst=1000000 nodelay;
            try_files /x.txt =404; }
        location /one { gabion_headers off; gabion_limit a; try_files /x.txt =404; }
        location /burst { gabion_headers off; gabion_limit burst; try_files /x.txt =404; }
        location /four { gabion_headers off; gabion_limit a b c d; try_files /x.txt =404; }
        location /headers { gabion_limit a; try_files /x.txt =404; }
        location /core_rejects { gabion off; limit_req zone=rejects; try_files /x.txt =404; }
        location /rejects { gabion_headers off; gabion_limit rejects; try_files /x.txt =404; }";

/// Each of `pairs` is a location, the location it is compared with, and the lowest ratio allowed.
async fn compare(
    options: &NginxOptions,
    workers: usize,
    pairs: &[(&str, &str, f64)],
) -> Result<Vec<Figure>, BenchError> {
    let server = Server::start(options, Way::Workers(workers), RULES, LOCATIONS).await?;
    let paths = pairs.iter().flat_map(|pair| [pair.0, pair.1]);
    let mut rates: BTreeMap<_, _> = paths.map(|path| (path, Vec::new())).collect();
    let mut order: Vec<_> = rates.iter_mut().collect();
    for _ in 0..options.turns {
        for (path, rates) in &mut order {
            let before = server.cpu_seconds()?;
            let requests = server.wrk(path, &[])?.requests;
            rates.push(requests as f64 / (server.cpu_seconds()? - before));
        }
        order.reverse(); // so that drift in the machine's speed affects all alike
    }
    let name = |what: &str| format!("worker_processes {workers}, per CPU second: {what}");
    let absolute = rates
        .iter()
        .map(|(path, rates)| Figure::stated(name(path), median(rates.clone()), "requests"));
    let ratios = pairs.iter().map(|(path, other, least)| {
        let ratio = median(rates[path].iter().zip(&rates[other]).map(|(a, b)| a / b));
        let name = name(&format!("{path} against {other}"));
        Figure::barred(name, ratio, "x", Bar::AtLeast(*least))
    });
    Ok(absolute.chain(ratios).collect())
}

/// One worker.
pub(super) async fn measure(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    let pairs = [
        ("/prefixed", "/limit_req", NGINX_PREFIXED_RATIO_MIN),
        ("/one", "/limit_req", NGINX_TO_LIMIT_REQ_RATIO_MIN),
        ("/one", "/none", NGINX_ONE_RULE_RATIO_MIN),
        ("/four", "/none", NGINX_FOUR_RULES_RATIO_MIN),
        ("/rejects", "/core_rejects", NGINX_REJECTION_RATIO_MIN),
    ];
    compare(options, 1, &pairs).await
}

/// Several workers that contend for the key.
pub(super) async fn measure_hot(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    let pairs = [("/one", "/limit_req", HOT_KEY_RATIO_MIN)];
    compare(options, HOT_KEY_WORKERS, &pairs).await
}

/// What those workers admit of a limit at full speed.
pub(super) async fn measure_exact(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    gabion_testkit::wait::avoid_midnight(60);
    let rules = RULES.replace("rate=1r/w", &format!("rate={EXACT_LIMIT}r/d"));
    let server = Server::start(options, Way::Workers(HOT_KEY_WORKERS), &rules, LOCATIONS).await?;
    let counted = server.wrk("/rejects", &[])?;
    let name = format!("admitted of {} requests", counted.requests);
    let admitted = (counted.requests - counted.denied) as f64;
    let target = Bar::Exactly(EXACT_LIMIT as f64);
    Ok(vec![Figure::barred(name, admitted, "hits", target)])
}
