//! The demo's measurements: replication lag, and an open-loop load on every adapter.

use std::sync::Arc;
use std::time::{Duration, Instant};

use gabion_loader::mix::MixSpec;
use gabion_loader::progress;
use gabion_loader::report::{Latencies, Report, Summary};
use gabion_loader::rls::charge;
use gabion_loader::run::{Live, Plan, run};
use gabion_loader::schedule::{Arrivals, Schedule};
use gabion_loader::target::Target;
use gabion_loader::template::{HitsField, Shape};
use gabion_testkit::http;
use gabion_testkit::member::Member;
use gabion_testkit::nginx::Nginx;
use tonic::transport::{Channel, Endpoint};

use crate::AnyError;
use crate::cluster::{Cluster, Served};

/// How long the load lasts.
pub(crate) const SECONDS: f64 = 10.0;
/// Requests per second to each target: nginx, both Envoys, and gabiond directly.
const RATE_EACH_PER_S: f64 = 60.0;
/// Requests per second in all.
pub(crate) const RATE_PER_S: f64 = 4.0 * RATE_EACH_PER_S;
/// Hits whose replication is timed.
const PROBES: usize = 30;
/// The limit of the probe's rule.
const PROBE_LIMIT: usize = 60;
/// A hit that takes longer to replicate means that gossip is broken.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The load's results.
pub(crate) struct Load {
    pub(crate) nginx: Report,
    pub(crate) envoy: Report,
    pub(crate) module: Report,
    /// Direct gRPC calls to gabiond.
    pub(crate) direct: Report,
    /// Requests that reached the upstreams.
    pub(crate) served: Served,
    pub(crate) gossip_bytes_per_s: f64,
}

/// Times how long a hit at one member takes to reach each other gabiond. nginx's count cannot be
/// read without charging it, so replication to nginx is checked only by the limit holding.
pub(crate) async fn convergence(cluster: &Cluster) -> Result<Summary, AnyError> {
    let mut channels = Vec::new();
    for member in &cluster.members {
        channels.push(connect(member).await?);
    }
    // One hit gives each member a row for the probe. Without one, a member shows remote counts only
    // once they could affect its decisions.
    let value = std::process::id().to_string();
    for channel in &channels {
        charge_probe(channel, &value, 1).await?;
    }
    hit_nginx(&cluster.nginx, &value).await?;
    wait_agreed(&channels, &value, channels.len() + 1).await?;
    let mut times = Latencies::new();
    for i in 0..PROBES {
        let at = i % (channels.len() + 1);
        let asked = channels.get(at);
        let before = charge_probe(asked.unwrap_or(&channels[0]), &value, 0).await?;
        match asked {
            Some(channel) => charge_probe(channel, &value, 1).await.map(|_left| ())?,
            None => hit_nginx(&cluster.nginx, &value).await?,
        }
        let start = Instant::now();
        for (other, channel) in channels.iter().enumerate() {
            while other != at && charge_probe(channel, &value, 0).await? >= before {
                if start.elapsed() > PROBE_TIMEOUT {
                    let from = asked.map_or("nginx".to_owned(), |_| format!("gabiond {}", at + 1));
                    let to = other + 1;
                    return Err(format!("gabiond {to} has not heard of {from}'s hit").into());
                }
            }
        }
        times.record(u64::try_from(start.elapsed().as_nanos()).unwrap_or(u64::MAX));
    }
    Ok(times.summary())
}

/// Waits until each of `channels` has counted one hit from each of `members`.
async fn wait_agreed(channels: &[Channel], value: &str, members: usize) -> Result<(), AnyError> {
    let start = Instant::now();
    for channel in channels {
        let mut left = charge_probe(channel, value, 0).await?;
        while left as usize != PROBE_LIMIT - members {
            if start.elapsed() > PROBE_TIMEOUT {
                return Err(format!("the members do not agree: {left} left at one").into());
            }
            left = charge_probe(channel, value, 0).await?;
        }
    }
    Ok(())
}

/// One hit of the probe `value` in nginx.
async fn hit_nginx(nginx: &Nginx, value: &str) -> Result<(), AnyError> {
    let reply = http::get(nginx.listener, &format!("/probe?value={value}"), &[]).await?;
    match reply.status {
        200 => Ok(()),
        status => Err(format!("nginx answers a probe with {status}: {}", reply.body).into()),
    }
}

pub(crate) async fn connect(member: &Member) -> Result<Channel, AnyError> {
    Ok(Endpoint::from_shared(format!("http://{}", member.envoy))?
        .connect()
        .await?)
}

/// Charges `hits` to the probe `value` (0 only reads) and returns what remains.
async fn charge_probe(channel: &Channel, value: &str, hits: u64) -> Result<u32, AnyError> {
    let status = charge(channel.clone(), "edge", &[("probe", value)], hits).await?;
    Ok(status.limit_remaining)
}

/// Sends the load on one key, a quarter to each target. Arrivals are random, determined by `seed`.
pub(crate) async fn load(cluster: &Cluster, seed: u64) -> Result<Load, AnyError> {
    let plan = |targets: Vec<Target>, shape: Shape, seed: u64| -> Result<Plan, AnyError> {
        Ok(Plan {
            schedule: Schedule::constant(RATE_EACH_PER_S, SECONDS)?.spread(Arrivals::Independent),
            targets,
            mix: MixSpec::Single("api".to_owned()),
            seed,
            shape,
            concurrency: 256,
            connections: 1,
            timeout: Duration::from_secs(5),
        })
    };
    let direct: Result<Vec<Target>, _> = cluster
        .members
        .iter()
        .map(|member| member.envoy.to_string().parse())
        .collect();
    let direct_shape = Shape::grpc("edge", &["route={key}".to_owned()], HitsField::Request)?;
    let direct = plan(direct?, direct_shape, seed)?;
    let http = |listener: std::net::SocketAddr, seed: u64| -> Result<Plan, AnyError> {
        let through = vec![listener.to_string().parse()?];
        plan(through, Shape::http("/{key}/", &[])?, seed)
    };
    let envoy = http(cluster.envoy.listener, seed + 1)?;
    let nginx = http(cluster.nginx.listener, seed + 2)?;
    let module = http(cluster.module.envoy.listener, seed + 3)?;
    let all = [&direct, &envoy, &nginx, &module];
    let total = all.iter().map(|plan| plan.schedule.count()).sum();
    println!(
        "Sending {total} requests in {SECONDS} s, a quarter each to nginx, to both Envoys and to \
         gabiond itself (seed {seed}):"
    );
    let live = Arc::new(Live::default());
    let before = cluster.served();
    let bytes = cluster.gossip_bytes().await?;
    let start = Instant::now();
    let shown = progress::show(Arc::clone(&live), total);
    let (direct, envoy, module, nginx) = tokio::join!(
        run(direct, Arc::clone(&live)),
        run(envoy, Arc::clone(&live)),
        run(module, Arc::clone(&live)),
        run(nginx, live)
    );
    drop(shown);
    let bytes = cluster.gossip_bytes().await?.saturating_sub(bytes);
    let after = cluster.served();
    Ok(Load {
        nginx: nginx?,
        envoy: envoy?,
        module: module?,
        direct: direct?,
        served: Served {
            envoy: after.envoy - before.envoy,
            nginx: after.nginx - before.nginx,
            module: after.module - before.module,
        },
        gossip_bytes_per_s: bytes as f64 / start.elapsed().as_secs_f64(),
    })
}
