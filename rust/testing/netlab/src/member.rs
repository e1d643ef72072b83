//! One member of a lab: gabiond, or nginx with the module, in its own network namespace.
//!
//! It keeps its address across restarts, and inherits no Gabion or Kubernetes settings from the
//! shell.

use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

use gabion_loader::rls::{self, Descriptor, Entry, RateLimitRequest, UInt64Value};
use gabion_testkit::LocalError;
use gabion_testkit::member::{launch, peers_up};
use gabion_testkit::process::Process;
use gabion_testkit::{http, procfs};
use serde_json::Value;
use tonic::transport::{Channel, Endpoint};

use crate::LabError;
use crate::client::Client;
use crate::lab::{Programs, until, when};
use crate::limits::{CALL_TIMEOUT, NGINX_WORKERS, PATIENCE};
use crate::net::{address, namespace};
use crate::nginx::{self, HTTP_PORT};

const ENVOY_PORT: u16 = 8081;
const ADMIN_PORT: u16 = 9090;

/// Descriptors per batched call, which is the default of `storage.max_descriptor_count`.
const DESCRIPTORS_PER_CALL: usize = 64;

/// The domain of all rules.
pub const DOMAIN: &str = "lab";

/// The adapter that a member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Door {
    /// gabiond, called over gRPC.
    Gabiond,
    /// nginx with the module, called over HTTP.
    Nginx,
}

/// The settings of one member.
#[derive(Clone, Debug)]
pub struct MemberSpec {
    /// Its adapter.
    pub door: Door,
    /// The `limits:` section.
    pub limits: String,
    /// Its name, from which the node id follows.
    pub name: String,
    /// The size of its counter table, as written in a configuration.
    pub table_bytes: &'static str,
    /// The cluster it is in.
    pub cluster: String,
    /// How far its clock is ahead, seconds.
    pub clock_ahead_s: u64,
    /// The file of gossip keys; `None`: not authenticated.
    pub keys: Option<PathBuf>,
    /// Another build of `gabiond` than the one under test, such as that of a release before it.
    pub gabiond: Option<PathBuf>,
    /// Its Kubernetes environment; with `None`, it reads its peers from a file.
    pub pod: Option<Pod>,
}

/// The environment and discovery settings of a member that simulates a pod.
#[derive(Clone, Debug, Default)]
pub struct Pod {
    /// The `discovery:` section, as one line.
    pub discovery: String,
    /// The same as directives of nginx.
    pub directives: String,
    /// Its environment, beside that of this program.
    pub env: Vec<(String, String)>,
    /// A directory, and where to mount it for this member only.
    pub mount: Option<(PathBuf, PathBuf)>,
}

/// Whether an inherited variable could change the member's configuration.
fn affects_config(variable: &str) -> bool {
    let of_a_cluster = variable.starts_with("KUBE") || variable.starts_with("POD_");
    of_a_cluster || variable.starts_with("GABION_") || variable == "HOME"
}

/// A command prefix that enters the namespace of member `i`. The caller appends the program.
pub(crate) fn inside(i: usize, pod: Option<&Pod>) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &namespace(i)]);
    for (variable, _) in std::env::vars_os() {
        if affects_config(&variable.to_string_lossy()) {
            command.env_remove(variable);
        }
    }
    let Some(pod) = pod else { return command };
    for (name, value) in &pod.env {
        command.env(name, value);
    }
    if let Some((from, to)) = &pod.mount {
        // `ip netns exec` has made a mount namespace of its own
        let text = "mkdir -p \"$2\"; mount --bind \"$1\" \"$2\"; shift 2; exec \"$@\"";
        command.args(["sh", "-euc", text, "sh"]).arg(from).arg(to);
    }
    command
}

/// A member that runs, or that is down between two starts.
#[derive(Debug)]
pub struct Member {
    index: usize,
    /// What it is started with.
    pub spec: MemberSpec,
    process: Option<Process>,
    starts: usize,
    channel: Channel,
    /// Further lines of the `gossip:` section.
    gossip_options: String,
}

/// Where load on member `i` is sent, as the load generator writes it.
pub fn target(door: Door, i: usize) -> String {
    let port = match door {
        Door::Gabiond => ENVOY_PORT,
        Door::Nginx => HTTP_PORT,
    };
    format!("http://{}:{port}", address(i))
}

/// A request of some hits on one key of a rule; 0 hits only read.
pub(crate) fn request(rule: &str, key: &str, hits: u64) -> RateLimitRequest {
    let entry = Entry {
        key: rule.to_owned(),
        value: key.to_owned(),
    };
    let descriptor = Descriptor {
        entries: vec![entry],
        hits_addend: Some(UInt64Value { value: hits }),
    };
    RateLimitRequest {
        domain: DOMAIN.to_owned(),
        descriptors: vec![descriptor],
        hits_addend: 0,
    }
}

/// What the processes of a member use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Resident memory now, bytes; what processes share counts for each.
    pub resident_bytes: u64,
    /// Processor time since they started, in the kernel's ticks of 10 ms.
    pub ticks: u64,
}

/// A size in `/proc/PID/status`, in bytes. `VmHWM` is the peak resident size.
fn memory_bytes(pid: u32, name: &str) -> Option<u64> {
    Some(procfs::status(pid, name)? * 1_024)
}

impl Member {
    /// A member that has not been started.
    pub fn new(index: usize, spec: MemberSpec) -> Result<Member, LabError> {
        let endpoint = Endpoint::from_shared(target(spec.door, index)).map_err(LabError::odd)?;
        let endpoint = endpoint.timeout(CALL_TIMEOUT).connect_timeout(CALL_TIMEOUT);
        Ok(Member {
            index,
            spec,
            process: None,
            starts: 0,
            channel: endpoint.connect_lazy(),
            gossip_options: String::new(),
        })
    }

    /// Its address.
    pub fn address(&self) -> Ipv4Addr {
        address(self.index)
    }

    /// Its adapter.
    pub fn door(&self) -> Door {
        self.spec.door
    }

    /// The address of its status endpoint.
    pub fn admin(&self) -> SocketAddr {
        let port = match self.spec.door {
            Door::Gabiond => ADMIN_PORT,
            Door::Nginx => HTTP_PORT,
        };
        SocketAddr::from((self.address(), port))
    }

    pub(crate) fn client(&self) -> Client {
        Client {
            door: self.door(),
            admin: self.admin(),
            channel: self.channel.clone(),
        }
    }

    /// Sets a key of gabiond's `gossip:` section for the next start.
    pub(crate) fn set_gossip_option(&mut self, key: &str, value: &str) {
        let _ = writeln!(self.gossip_options, "  {key}: {value}");
    }

    fn config_text(&self, peers: &Path) -> String {
        let spec = &self.spec;
        let mut text = format!(
            "envoy_bind: 0.0.0.0:{ENVOY_PORT}\nadmin_bind: 0.0.0.0:{ADMIN_PORT}\n\
             response_headers: off\ndrain_timeout: 2s\nstorage: {{table_bytes: {}}}\n",
            spec.table_bytes,
        );
        let bind = nginx::bind(self.index, spec);
        let _ = writeln!(
            text,
            "gossip:\n  bind: {bind}\n  cluster_id: {}",
            spec.cluster
        );
        text.push_str(&self.gossip_options);
        if let Some(keys) = &spec.keys {
            let _ = writeln!(text, "  auth_key_file: {}", keys.display());
        }
        let discovery = match &spec.pod {
            None => format!("{{file: {}}}", peers.display()),
            Some(pod) => pod.discovery.clone(),
        };
        let _ = writeln!(text, "discovery: {discovery}");
        let _ = writeln!(
            text,
            "runtime:\n  worker_threads: 1\n  node_id_seed: {}",
            spec.name
        );
        // Its ordinal, which selects its share of strict rules.
        let _ = writeln!(text, "  member_place: {}", self.index);
        if spec.clock_ahead_s > 0 {
            let _ = writeln!(text, "  clock_ahead: {}s", spec.clock_ahead_s);
        }
        text.push_str(&spec.limits);
        text
    }

    /// Writes the file of peers, by rename, so that it is never read half.
    pub fn set_peers(&self, dir: &Path, peers: &[SocketAddr]) -> Result<(), LabError> {
        let lines: String = peers.iter().map(|peer| format!("{peer}\n")).collect();
        let part = dir.join(format!("peers-{}.part", self.index + 1));
        std::fs::write(&part, lines)?;
        std::fs::rename(part, self.peers_file(dir))?;
        Ok(())
    }

    /// Where it reads its peers, unless it is a pod.
    pub fn peers_file(&self, dir: &Path) -> PathBuf {
        dir.join(format!("peers-{}", self.index + 1))
    }

    /// Starts it in its namespace; it listens on return.
    pub async fn start(&mut self, programs: &Programs, dir: &Path) -> Result<(), LabError> {
        self.starts += 1;
        let name = self.start_name(self.starts);
        let (spec, prefix, peers) = (&self.spec, dir.join(&name), self.peers_file(dir));
        self.process = Some(match spec.door {
            Door::Gabiond => {
                let config = prefix.with_extension("yaml");
                std::fs::write(&config, self.config_text(&peers))?;
                let mut command = inside(self.index, spec.pod.as_ref());
                let program = spec.gabiond.as_ref().unwrap_or(&programs.gabiond);
                command.arg(program).arg(config);
                let ports = prefix.with_extension("ports.json");
                launch(&name, command, &ports).await?.0
            }
            Door::Nginx => {
                let command = nginx::prepare(self.index, spec, &programs.nginx, (&prefix, &peers))?;
                gabion_testkit::nginx::launch(command, &prefix, NGINX_WORKERS).await?
            }
        });
        Ok(())
    }

    fn start_name(&self, start: usize) -> String {
        format!("member-{}-start-{start}", self.index + 1)
    }

    /// All its processes.
    fn pids(&self) -> Vec<u32> {
        let master = self.process.as_ref().map(Process::id);
        let workers = master.map(procfs::children).unwrap_or_default();
        master.into_iter().chain(workers).collect()
    }

    /// A counter that increases with each reload; its initial value is arbitrary.
    async fn reloads(&self) -> Result<i64, LabError> {
        let pointer = match self.door() {
            Door::Gabiond => "/config/reloads/done",
            Door::Nginx => "/zones/0/session",
        };
        self.number(pointer).await
    }

    /// Reloads its configuration and waits for that to complete.
    pub async fn reload(&self) -> Result<(), LabError> {
        let before = self.reloads().await?;
        if let Some(process) = &self.process {
            process.hang_up();
        }
        until("the configuration is taken", PATIENCE, || async {
            let now = self.reloads().await?;
            Ok(when(now > before, (), format!("{now} reloads")))
        })
        .await
    }

    /// Reloads it with new limits for the same rules, and waits until only those apply.
    pub(crate) async fn change_limits(
        &mut self,
        dir: &Path,
        limits: String,
    ) -> Result<(), LabError> {
        self.spec.limits = limits;
        let name = self.start_name(self.starts);
        let (file, text) = match self.door() {
            Door::Gabiond => (
                format!("{name}.yaml"),
                self.config_text(&self.peers_file(dir)),
            ),
            Door::Nginx => (
                format!("{name}/limits.yaml"),
                nginx::rules_text(&self.spec.limits),
            ),
        };
        let old_workers: Vec<_> = self.pids().into_iter().skip(1).collect();
        std::fs::write(dir.join(file), text)?;
        self.reload().await?;
        until("the old workers exit", PATIENCE, || async {
            let running = self
                .pids()
                .into_iter()
                .find(|pid| old_workers.contains(pid));
            Ok(running.map_or(Ok(()), |pid| Err(format!("{pid} still runs"))))
        })
        .await
    }

    /// Kills it, to simulate a crash.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill();
        }
    }

    /// Stops it gracefully, as its packages do, and returns whether it exited with 0.
    pub async fn stop(&mut self) -> Result<bool, LabError> {
        let process = self.process.take();
        let mut process = process.ok_or_else(|| LabError::odd("a member that is down"))?;
        let ended = match self.spec.door {
            Door::Gabiond => process.stop(PATIENCE).await?,
            Door::Nginx => process.quit(PATIENCE).await?,
        };
        Ok(ended.success())
    }

    /// An error describing its exit, if it has exited unexpectedly.
    pub fn crash(&mut self) -> Option<LocalError> {
        let process = self.process.as_mut()?;
        process.check_running().err()
    }

    /// Whether it was started and not ended since.
    pub fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// The peak resident size of its largest process, in bytes.
    pub fn resident_most_bytes(&self) -> Option<u64> {
        let each = self.pids().into_iter();
        each.map(|pid| memory_bytes(pid, "VmHWM:")).max()?
    }

    /// What all its processes use.
    pub fn usage(&self) -> Usage {
        let mut all = Usage::default();
        for pid in self.pids() {
            all.resident_bytes += memory_bytes(pid, "VmRSS:").unwrap_or_default();
            all.ticks += procfs::cpu_ticks(pid).unwrap_or_default();
        }
        all
    }

    /// Everything it has logged, over all starts.
    pub fn log(&self, dir: &Path) -> String {
        let names = (1..=self.starts).map(|start| self.start_name(start));
        let files = names.flat_map(|name| {
            [
                dir.join(format!("{name}.log")),
                dir.join(&name).join("nginx.log"),
                dir.join(name).join("error.log"), // of nginx
            ]
        });
        files
            .map(|file| std::fs::read_to_string(file).unwrap_or_default())
            .collect()
    }

    /// Charges hits to a key and returns whether they were admitted.
    pub async fn ask(&self, rule: &str, key: &str, hits: u64) -> Result<bool, LabError> {
        if self.spec.door == Door::Nginx {
            let mut all = true;
            for _ in 0..hits {
                all &= nginx::ask(self.admin(), rule, key).await?;
            }
            return Ok(all);
        }
        let answer = rls::should_rate_limit(self.channel.clone(), request(rule, key, hits)).await?;
        Ok(answer.overall_code == rls::CODE_OK)
    }

    /// Charges one hit to each key, in batches. Fails if any is denied.
    pub async fn ask_each(&self, rule: &str, keys: &[String]) -> Result<(), LabError> {
        if self.spec.door == Door::Nginx {
            return Err(LabError::odd("many keys are asked of gabiond only"));
        }
        for some in keys.chunks(DESCRIPTORS_PER_CALL) {
            let mut whole = request(rule, "", 1);
            let descriptors = some
                .iter()
                .flat_map(|key| request(rule, key, 1).descriptors);
            whole.descriptors = descriptors.collect();
            let answer = rls::should_rate_limit(self.channel.clone(), whole).await?;
            if answer.overall_code != rls::CODE_OK {
                return Err(LabError::odd("a fresh key is denied"));
            }
        }
        Ok(())
    }

    /// What remains of a key's limit according to this member. Charges nothing.
    pub async fn left(&self, rule: &str, key: &str) -> Result<u64, LabError> {
        if self.spec.door == Door::Nginx {
            return nginx::left(self.admin(), rule, key).await;
        }
        let answer = rls::should_rate_limit(self.channel.clone(), request(rule, key, 0)).await?;
        let status = answer.statuses.first();
        let status = status.ok_or_else(|| LabError::odd("an answer without a status"))?;
        Ok(u64::from(status.limit_remaining))
    }

    /// Its `/snapshot`.
    pub async fn snapshot(&self) -> Result<Value, LabError> {
        Ok(http::get_json(self.admin(), "/snapshot").await?)
    }

    /// A number in its `/snapshot`, by JSON pointer.
    pub async fn number(&self, pointer: &str) -> Result<i64, LabError> {
        let snapshot = self.snapshot().await?;
        let number = snapshot.pointer(pointer).and_then(Value::as_i64);
        number.ok_or_else(|| LabError::Odd(format!("no number {pointer} in a snapshot")))
    }

    /// A counter of the protocol (`node_counters`).
    pub async fn counter(&self, name: &str) -> Result<u64, LabError> {
        let number = self
            .number(&format!("/gossip/node_counters/{name}"))
            .await?;
        u64::try_from(number).map_err(LabError::odd)
    }

    /// Peers with which frames pass both ways.
    pub async fn peers_up(&self) -> Result<usize, LabError> {
        Ok(peers_up(&self.snapshot().await?))
    }
}
