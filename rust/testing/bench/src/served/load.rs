//! Calls to a rate-limit service, singly or on a schedule.

use std::net::SocketAddr;
use std::sync::Arc;

use gabion_loader::mix::MixSpec;
use gabion_loader::report::Report;
use gabion_loader::run::{Plan, run};
use gabion_loader::schedule::{Arrivals, Schedule};
use gabion_loader::template::{HitsField, Shape};
use gabion_server::protocol::{
    Code, RateLimitRequest, RateLimitServiceClient, descriptor, request,
};
use gabion_testkit::member::Member;
use gabion_testkit::wait::PATIENCE;
use tonic::transport::{Channel, Endpoint};

use crate::BenchError;
use crate::limits::{PACED_CONCURRENCY, RATIO_CONNECTIONS};

pub(crate) type Client = RateLimitServiceClient<Channel>;

pub(crate) async fn connect(addr: SocketAddr) -> Result<Client, BenchError> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}"))?.tcp_nodelay(true);
    Ok(RateLimitServiceClient::new(endpoint.connect().await?))
}

/// A request of one hit on `key` under each of `descriptors` descriptors.
pub(crate) fn hits(key: &str, descriptors: usize) -> RateLimitRequest {
    let one = |i: usize| descriptor(&[(DESCRIPTOR_KEYS[i], key)]);
    request("bench", (0..descriptors).map(one).collect())
}

/// The keys of the descriptors of [`hits`].
pub(crate) const DESCRIPTOR_KEYS: [&str; 10] = [
    "key", "key1", "key2", "key3", "key4", "key5", "key6", "key7", "key8", "key9",
];

/// Charges one hit to `key`, which a limit must admit; returns what remains of that limit.
pub(crate) async fn remaining(client: &mut Client, key: &str) -> Result<u32, BenchError> {
    let answer = client.should_rate_limit(hits(key, 1)).await?.into_inner();
    match answer.statuses.first() {
        Some(first) if first.code() == Code::Ok && first.current_limit.is_some() => {
            Ok(first.limit_remaining)
        }
        _ => Err(BenchError::Void(format!(
            "a hit was not counted: {answer:?}"
        ))),
    }
}

/// Whether one hit is admitted for the descriptor `name` with the value `key`.
pub(crate) async fn admits(client: &mut Client, name: &str, key: &str) -> Result<bool, BenchError> {
    let call = request("bench", vec![descriptor(&[(name, key)])]);
    let answer = client.should_rate_limit(call).await?.into_inner();
    Ok(answer.overall_code() == Code::Ok)
}

/// Charges one hit to each of `keys` keys.
pub(crate) async fn fill(addr: SocketAddr, keys: u64) -> Result<(), BenchError> {
    let mut client = connect(addr).await?;
    for batch in Vec::from_iter(0..keys).chunks(10) {
        let one = |key: &u64| descriptor(&[("key", &key.to_string())]);
        let call = request("bench", batch.iter().map(one).collect());
        client.should_rate_limit(call).await?;
    }
    Ok(())
}

/// Offers the members about `calls` Poisson arrivals on one key. Every call must be answered.
pub(crate) fn offer(
    members: &[Member],
    key: u64,
    calls: u64,
    seconds: f64,
) -> impl std::future::Future<Output = Result<Report, BenchError>> + 'static + use<> {
    let targets: Result<_, _> = members
        .iter()
        .map(|m| m.envoy.to_string().parse())
        .collect();
    async move {
        let schedule = Schedule::constant(calls as f64 / seconds, seconds);
        let schedule = schedule.map_err(BenchError::start("load"))?;
        let shape = Shape::grpc("bench", &["key={key}".to_owned()], HitsField::Request);
        let plan = Plan {
            schedule: schedule.spread(Arrivals::Independent),
            targets: targets.map_err(BenchError::start("load"))?,
            mix: MixSpec::Single(key.to_string()),
            seed: key,
            shape: shape.map_err(BenchError::start("load"))?,
            concurrency: PACED_CONCURRENCY,
            connections: RATIO_CONNECTIONS,
            timeout: PATIENCE,
        };
        let report = run(plan, Arc::default()).await;
        let report = report.map_err(BenchError::start("load"))?;
        match report.error_count + report.unsent {
            0 => Ok(report),
            failed => Err(BenchError::Void(format!("{failed} calls failed"))),
        }
    }
}
