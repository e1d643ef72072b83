//! nginx processes, each with its configuration, pid file and logs in its own prefix directory.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

pub use super::port::reserve as free_tcp_port;
use super::process::Process;
use super::wait::PATIENCE;
use super::{LocalError, http, procfs};

const INSTALL: &str = "nginx is needed: run `./tools/nginx-module`, which installs and builds";

/// Directives for `http` that keep nginx out of the distribution's directories.
pub const TEMP_PATHS: &str = "client_body_temp_path body; proxy_temp_path proxy; \
    fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;";

/// Runs an nginx command on `nginx.conf` in `prefix`, without waiting for it.
pub fn spawn(mut command: Command, prefix: &Path) -> Result<Process, LocalError> {
    command.args(["-e", "error.log", "-p"]).arg(prefix);
    command.arg("-c").arg(prefix.join("nginx.conf"));
    let mut process = Process::start("nginx", command, prefix, INSTALL)?;
    process.grace = Duration::from_secs(10);
    Ok(process)
}

/// The master's pid, once it has `workers` workers. nginx writes `nginx.pid` after it has bound
/// its ports.
pub fn master(prefix: &Path, workers: usize) -> Option<u32> {
    let text = std::fs::read_to_string(prefix.join("nginx.pid")).ok()?;
    let pid = text.strip_suffix('\n')?.parse().ok()?;
    (procfs::children(pid).len() >= workers).then_some(pid)
}

/// [`spawn`]s nginx, whose configuration has `daemon off; pid nginx.pid;`, and waits for `workers`.
pub async fn launch(
    command: Command,
    prefix: &Path,
    workers: usize,
) -> Result<Process, LocalError> {
    let mut process = spawn(command, prefix)?;
    let pid = process.id();
    let ready = || master(prefix, workers).filter(|master| *master == pid);
    process.wait_until(PATIENCE, ready).await?;
    Ok(process)
}

/// What nginx is started with.
#[derive(Clone, Debug)]
pub struct NginxSpec {
    /// Path of `nginx`.
    pub program: PathBuf,
    /// Path of the module.
    pub module: PathBuf,
    /// The `limits:` section that gabiond reads, as YAML.
    pub limits: String,
    /// Lines of `http` that bind rules (`gabion_limit_rule NAME key:$variable;`).
    pub bindings: String,
    /// Lines of `server`: the locations.
    pub locations: String,
    /// Where its gossip is bound.
    pub gossip: SocketAddr,
    /// Gossip addresses of all members; its own may be among them.
    pub peers: Vec<SocketAddr>,
}

/// A running nginx with two workers.
#[derive(Debug)]
pub struct Nginx {
    /// The master process, which stops its workers when it terminates.
    pub process: Process,
    /// Where clients connect; also its `/gabion` page.
    pub listener: SocketAddr,
}

impl Nginx {
    /// Starts nginx and waits for its workers.
    pub async fn start(spec: &NginxSpec, dir: &Path) -> Result<Nginx, LocalError> {
        let listener = free_tcp_port()?;
        let prefix = dir.join("nginx");
        std::fs::create_dir_all(&prefix).map_err(LocalError::file(&prefix))?;
        let rules = prefix.join("limits.yaml");
        std::fs::write(&rules, &spec.limits).map_err(LocalError::file(&rules))?;
        let config = prefix.join("nginx.conf");
        std::fs::write(&config, config_text(spec, listener)).map_err(LocalError::file(&config))?;
        let process = launch(Command::new(&spec.program), &prefix, 2).await?;
        Ok(Nginx { process, listener })
    }

    /// The JSON of its status page.
    pub async fn status(&self) -> Result<serde_json::Value, LocalError> {
        http::get_json(self.listener, "/gabion").await
    }

    /// Total gossip bytes sent, counting UDP payload only.
    pub async fn gossip_bytes(&self) -> Result<u64, LocalError> {
        let status = self.status().await?;
        let bytes = status.pointer("/gossip/driver_counters/sent_bytes");
        let bytes = bytes.and_then(serde_json::Value::as_u64);
        bytes.ok_or_else(|| LocalError::answer("/gabion", "no count of gossip bytes"))
    }
}

fn config_text(spec: &NginxSpec, listener: SocketAddr) -> String {
    let peers: Vec<String> = spec.peers.iter().map(ToString::to_string).collect();
    format!(
        "load_module {module};
daemon off;
worker_processes 2;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    {TEMP_PATHS}
    gabion_limit_zone zone=counters:16m;
    gabion_rules_file limits.yaml;
    {bindings}
    gabion_log_level info;
    gabion_gossip_bind {gossip};
    gabion_peers {peers};
    server {{
        listen {listener};
        location = /gabion {{ gabion off; gabion_status; }}
        {locations}
    }}
}}
",
        module = spec.module.display(),
        bindings = spec.bindings,
        gossip = spec.gossip,
        peers = peers.join(" "),
        locations = spec.locations,
    )
}
