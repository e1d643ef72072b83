//! Starts the demo's members on loopback, and introduces them to each other.

use std::net::SocketAddr;
use std::time::Duration;

use gabion::KeyRing;

use super::{Fallible, LIMIT, MEMBERS};
use crate::cli::keygen::new_keys;
use crate::config::{Bind, Config, Variables};
use crate::member::Member;
use crate::server::embedded::Embedded;
use gabion_admin::instance::State;

/// The longest wait for the members to reach each other.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The addresses that the kernel chose for one member.
#[derive(Clone, Copy)]
pub(super) struct Ports {
    pub(super) json: SocketAddr,
    pub(super) admin: SocketAddr,
    gossip: SocketAddr,
}

impl Ports {
    fn of(member: &Member) -> Option<Self> {
        let addresses = member.addresses();
        Some(Self {
            json: addresses.json.as_ref().and_then(Bind::tcp)?,
            admin: addresses.admin.as_ref().and_then(Bind::tcp)?,
            gossip: addresses.gossip?,
        })
    }
}

/// The members, which serve until this is dropped.
pub(super) struct Cluster {
    members: Vec<Embedded>,
    pub(super) ports: [Ports; MEMBERS],
}

impl Cluster {
    /// Returns when every member exchanges counts with all others.
    pub(super) async fn start() -> Fallible<Self> {
        // The gossip key keeps the other processes of this host out of the cluster.
        // The first of the two new keys is the signing key.
        let [(_, _, keys), _] = new_keys()?;
        let mut members = Vec::new();
        for _ in 0..MEMBERS {
            members.push(Embedded::start(configuration(&keys, &[])?).await?);
        }
        let ports = Vec::from_iter(members.iter().filter_map(|one| Ports::of(&one.member)));
        let ports = <[Ports; MEMBERS]>::try_from(ports);
        let ports = ports.map_err(|_| "a UDP port of 127.0.0.1 cannot be bound")?;
        // The gossip ports are known only now, so the peers arrive by a reload.
        for (one, own) in members.iter().zip(&ports) {
            let all = ports.iter().map(|ports| ports.gossip);
            let peers = Vec::from_iter(all.filter(|peer| *peer != own.gossip));
            one.member.apply(configuration(&keys, &peers)?)?;
        }
        let cluster = Self { members, ports };
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, cluster.connected()).await;
        connected.map_err(|_| "the members do not reach each other; allow UDP on 127.0.0.1")?;
        Ok(cluster)
    }

    async fn connected(&self) {
        while !self.members.iter().all(|one| is_connected(&one.member)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether a member is ready, and its gossip with each other member works in both directions.
fn is_connected(member: &Member) -> bool {
    let snapshot = crate::snapshot::of(member);
    let peers = snapshot["gossip"]["peers"].as_array().into_iter().flatten();
    let reached = peers.filter(|peer| peer["up"] == true && peer["hears_us"] == true);
    reached.count() == MEMBERS - 1 && member.state() == State::Ready
}

/// One member's configuration, on which the environment has no effect.
fn configuration(keys: &str, peers: &[SocketAddr]) -> Fallible<Config> {
    let peers = Vec::from_iter(peers.iter().map(|peer| format!("'{peer}'"))).join(", ");
    // The window slides. A fixed window could end during the report's traffic, and admit the limit
    // twice.
    let text = format!(
        "envoy_bind: off
json_bind: 127.0.0.1:0
admin_bind: 127.0.0.1:0
response_headers: always
storage: {{table_bytes: 8m}}
observe: {{sample: 1}}
gossip: {{bind: '127.0.0.1:0', cluster_id: demo}}
discovery: {{static: [{peers}]}}
limits:
- {{name: per-user, domain: api, descriptors: [{{key: user}}], rate: {LIMIT}r/m, bucket: 5s}}
"
    );
    let mut config = Config::parse("demo", &text, &Variables::default())?;
    if let Some(gossip) = &mut config.gossip {
        gossip.keys = Some(KeyRing::parse(keys)?);
    }
    config.never_traces = true;
    Ok(config)
}
