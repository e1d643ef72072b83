//! gabiond processes, alone or as a cluster.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::process::{Process, without_settings};
use super::wait::{PATIENCE, retry};
use super::{LocalError, http, port};

/// The content of gabiond's `--ports-file`.
#[derive(Clone, Debug)]
pub struct Ports(pub serde_json::Value);

impl Ports {
    /// The address of `envoy`, `admin`, `json` or `gossip`, unless it is off or a Unix socket.
    pub fn get(&self, name: &str) -> Option<SocketAddr> {
        self.0[name].as_str()?.parse().ok()
    }
}

/// Runs a gabiond command and waits until it listens. Its log goes beside `ports_file`.
pub async fn launch(
    name: &str,
    mut command: Command,
    ports_file: &Path,
) -> Result<(Process, Ports), LocalError> {
    let _ = std::fs::remove_file(ports_file); // from an earlier start
    if !command.get_args().any(|word| word == "--ports-file") {
        command.arg("--ports-file").arg(ports_file);
    }
    let fix = "build it: cargo build -p gabion-server";
    let mut process = Process::start(name, command, &ports_file.with_file_name(""), fix)?;
    let read = || serde_json::from_slice(&std::fs::read(ports_file).ok()?).ok();
    let ports = process.wait_until(PATIENCE, read).await?;
    Ok((process, Ports(ports)))
}

/// Settings for a cluster of gabiond members.
#[derive(Clone, Debug)]
pub struct ClusterSpec {
    /// Path of `gabiond`.
    pub program: PathBuf,
    /// The `limits:` section, as YAML.
    pub limits: String,
    /// How many members.
    pub members: usize,
}

/// One running member.
#[derive(Debug)]
pub struct Member {
    /// Its process.
    pub process: Process,
    /// Its gRPC address.
    pub envoy: SocketAddr,
    /// Its admin address.
    pub admin: SocketAddr,
    /// Its gossip address.
    pub gossip: SocketAddr,
}

/// Starts all members and waits until each is ready and connected to the others. On failure, those
/// already started are stopped.
pub async fn start_cluster(spec: &ClusterSpec, dir: &Path) -> Result<Vec<Member>, LocalError> {
    let gossip = free_udp_ports(spec.members)?;
    let mut members = Vec::new();
    for i in 0..spec.members {
        members.push(start_member(spec, dir, i, &gossip).await?);
    }
    // Readiness depends on finding peers, so all members start before any is awaited.
    for member in &members {
        member.wait_ready().await?;
        member
            .wait_connected(spec.members.saturating_sub(1))
            .await?;
    }
    Ok(members)
}

/// Starts or restarts member `i` and waits until it listens. `gossip` lists every member's address.
pub async fn start_member(
    spec: &ClusterSpec,
    dir: &Path,
    i: usize,
    gossip: &[SocketAddr],
) -> Result<Member, LocalError> {
    let name = format!("member-{}", i + 1);
    let config = dir.join(format!("{name}.yaml"));
    let text = config_text(&spec.limits, &name, i, gossip);
    std::fs::write(&config, text).map_err(LocalError::file(&config))?;
    let mut command = without_settings(&spec.program);
    command.arg(&config);
    Member::launch(&name, command, dir).await
}

impl Member {
    /// [`launch`] for a member that binds gRPC, admin and gossip. Its files go into `dir`.
    pub async fn launch(name: &str, command: Command, dir: &Path) -> Result<Member, LocalError> {
        let ports_file = dir.join(format!("{name}.ports.json"));
        let (process, ports) = launch(name, command, &ports_file).await?;
        let missing = |what| process.failed(format!("has no {what} address"));
        let port = |what| ports.get(what).ok_or_else(|| missing(what));
        Ok(Member {
            envoy: port("envoy")?,
            admin: port("admin")?,
            gossip: port("gossip")?,
            process,
        })
    }

    /// Polls `/readyz` until it returns 200.
    pub async fn wait_ready(&self) -> Result<(), LocalError> {
        retry(|| async {
            match http::get(self.admin, "/readyz", &[]).await {
                Ok(reply) if reply.status == 200 => Ok(()),
                reply => Err(self.process.failed(format!("is not ready: {reply:?}"))),
            }
        })
        .await
    }

    /// Waits until it has two-way gossip with at least `peers` members.
    pub async fn wait_connected(&self, peers: usize) -> Result<(), LocalError> {
        retry(|| async {
            match peers_up(&self.snapshot().await?) {
                up if up >= peers => Ok(()),
                up => Err(self.process.failed(format!("has {up} of {peers} peers"))),
            }
        })
        .await
    }

    /// Its `/snapshot`.
    pub async fn snapshot(&self) -> Result<serde_json::Value, LocalError> {
        http::get_json(self.admin, "/snapshot").await
    }

    /// Total gossip bytes sent, counting UDP payload only.
    pub async fn gossip_bytes(&self) -> Result<u64, LocalError> {
        let snapshot = self.snapshot().await?;
        let bytes = snapshot.pointer("/gossip/driver_counters/sent_bytes");
        let bytes = bytes.and_then(serde_json::Value::as_u64);
        bytes.ok_or_else(|| LocalError::answer("/snapshot", "no count of gossip bytes"))
    }
}

/// Peers in a snapshot with which frames pass in both directions.
pub fn peers_up(snapshot: &serde_json::Value) -> usize {
    let peers = snapshot["gossip"]["peers"].as_array().into_iter().flatten();
    let up = peers.filter(|peer| peer["up"] == true && peer["hears_us"] == true);
    up.count()
}

/// The configuration of gabiond as member `i` of those that gossip on these addresses.
pub fn config_text(limits: &str, name: &str, i: usize, gossip: &[SocketAddr]) -> String {
    let mut text = String::from("envoy_bind: 127.0.0.1:0\nadmin_bind: 127.0.0.1:0\n");
    if !limits.contains("response_headers:") {
        // As in envoy/gabiond.yaml; Envoy writes the other headers.
        text.push_str("response_headers: [denied, retry_after]\n");
    }
    let _ = writeln!(
        text,
        "gossip:\n  bind: {}\ndiscovery:\n  static:",
        gossip[i]
    );
    for address in gossip {
        let _ = writeln!(text, "    - {address}");
    }
    let _ = writeln!(
        text,
        "runtime:\n  node_id_seed: {name}-{}",
        gossip[i].port()
    );
    text.push_str(limits);
    text
}

/// The same for the Envoy module, with its admin API on `admin`.
pub fn module_text(limits: &str, admin: SocketAddr, i: usize, gossip: &[SocketAddr]) -> String {
    let (own, peers) = (gossip[i], serde_json::json!(gossip));
    format!(
        "admin_bind: {admin}\ngossip: {{bind: {own}}}\ndiscovery: {{static: {peers}}}\n{limits}"
    )
}

/// Reserves `n` gossip addresses with [`port::reserve`].
pub fn free_udp_ports(n: usize) -> Result<Vec<SocketAddr>, LocalError> {
    (0..n).map(|_| port::reserve()).collect()
}
