//! Runs an example on both adapters ("doors" in this API): nginx with the module, and Envoy with
//! gabiond.
//!
//! The files of `examples/NAME` are copied to a temporary directory, with free ports on the marked
//! lines and any changes that a test makes.

pub mod compare;
pub mod wire;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use gabion_testkit::cluster::Launcher;
use gabion_testkit::envoy::{self, Envoy, render};
use gabion_testkit::member::Member;
use gabion_testkit::process::{Process, without_settings};
use gabion_testkit::procfs::children;
use gabion_testkit::upstream::Upstream;
use gabion_testkit::wait::poll;
use gabion_testkit::{RunDir, port, source_root};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::{AnyError, PATIENCE};
pub use wire::Answer;

/// An arbitrary gossip signing key.
const KEYS: &str = "1:00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff\n";

/// The programs that run an example.
#[derive(Clone, Debug)]
pub struct Programs {
    /// Path of `gabiond`.
    pub gabiond: PathBuf,
    /// Path of `nginx`.
    pub nginx: PathBuf,
    /// Path of the module for that nginx.
    pub module: PathBuf,
    /// Path of Envoy.
    pub envoy: PathBuf,
}

impl Programs {
    /// Those that the environment names: `NGINX_MODULE`, `NGINX_BINARY`, `GABIOND`, `ENVOY_BINARY`.
    pub fn find() -> Result<Programs, AnyError> {
        let module = std::env::var_os("NGINX_MODULE");
        let module = module.ok_or("NGINX_MODULE is not set: run ./tools/examples")?;
        let nginx = std::env::var_os("NGINX_BINARY").unwrap_or_else(|| "/usr/sbin/nginx".into());
        Ok(Programs {
            gabiond: crate::gabiond()?,
            nginx: nginx.into(),
            module: module.into(),
            envoy: envoy::find()?,
        })
    }
}

/// Whether the two adapters form one cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cluster {
    /// As shipped: one count for both.
    Joined,
    /// Each counts alone, so that both must give the same answers to the same requests.
    Apart,
}

/// An example running on nginx and on Envoy with gabiond. The processes stop on drop.
#[derive(Debug)]
pub struct Doors {
    /// nginx's listener.
    pub nginx: SocketAddr,
    /// Envoy's listener.
    pub envoy: SocketAddr,
    /// gabiond's admin address.
    pub admin: SocketAddr,
    /// What both protect.
    pub upstream: Upstream,
    master: Process,
    /// The gabiond that Envoy calls.
    pub member: Member,
    proxy: Envoy,
    programs: Programs,
    policy: &'static str,
    turn: AtomicUsize,
    /// The longest that a pair of compared requests has taken, in seconds.
    slowest_pair_s: AtomicU64,
    dir: RunDir,
    _runtime: Runtime,
}

/// Rewrites a file of an example, given its name and content. For the name `gabiond.arguments`, it
/// returns extra command-line arguments.
pub type Change<'c> = &'c dyn Fn(&str, String) -> String;

impl Doors {
    /// Starts `examples/NAME`, with each file rewritten by `change`, and waits until both adapters
    /// serve and, if joined, are connected.
    pub fn start(
        programs: Programs,
        example: &'static str,
        cluster: Cluster,
        change: Change<'_>,
    ) -> Result<Doors, AnyError> {
        crate::avoid_midnight();
        let runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = { runtime }.worker_threads(2).enable_all().build()?;
        let dir = RunDir::new("gabion-example")?;
        let folder = source_root().join("examples").join(example);
        let read = |name: &str| -> Result<String, AnyError> {
            let path = folder.join(name);
            let text = std::fs::read_to_string(&path);
            let text = text.map_err(|error| format!("{}: {error}", path.display()))?;
            Ok(change(name, text))
        };
        let policy = ["rate-limit.toml", "policy.yaml"]
            .into_iter()
            .find(|name| folder.join(name).is_file())
            .ok_or("the example has no policy")?;
        let mut launcher = runtime.block_on(Launcher::new(dir.path(), 2))?;
        launcher.write(policy, &read(policy)?)?;
        for list in ["groups.txt"].iter().filter(|n| folder.join(n).is_file()) {
            launcher.write(list, &read(list)?)?;
        }
        launcher.write("gossip.keys", KEYS)?;
        let modules = dir.path().join("modules");
        std::fs::create_dir(&modules)?;
        std::fs::copy(&programs.module, modules.join("ngx_http_gabion_module.so"))?;
        let own = [0, 1].map(|i| launcher.gossip[i].port());
        let mut peer = own;
        if cluster == Cluster::Apart {
            // Each member's only peer is a reserved port on which nothing listens.
            peer = [port::reserve()?.port(); 2];
            launcher.isolate();
        }
        let (nginx, proxy) = runtime.block_on(async {
            let gossip = [("gossip-gabiond", own[0]), ("gossip-nginx", peer[1])];
            let ports = [gossip, [("gabiond", 0), ("admin", 0)]].concat();
            let config = render(&read("gabiond.yaml")?, &ports)?;
            let arguments = change("gabiond.arguments", String::new());
            launcher
                .gabiond(&programs.gabiond, "gabiond", &config, &arguments)
                .await?;
            let gossip = [("gossip-gabiond", peer[0]), ("gossip-nginx", own[1])];
            let config = read("nginx.conf")?;
            let nginx = launcher.nginx(&programs.nginx, &config, &gossip).await?;
            let config = envoy::patient(&read("envoy.yaml")?);
            Ok::<_, AnyError>((nginx, launcher.envoy(&programs.envoy, &config).await?))
        })?;
        let member = launcher.members.remove(0);
        Ok(Doors {
            nginx: nginx.listener,
            envoy: proxy.listener,
            admin: member.admin,
            upstream: launcher.upstream,
            master: nginx.process,
            member,
            proxy,
            programs,
            policy,
            turn: AtomicUsize::new(0),
            slowest_pair_s: AtomicU64::new(0),
            dir,
            _runtime: runtime,
        })
    }

    /// Sends a request to nginx and then to Envoy, and returns nginx's response.
    ///
    /// # Panics
    /// A request fails, or the responses differ.
    pub fn both(&self, line: &str, headers: &[(&str, &str)]) -> Answer {
        self.both_from(Ipv4Addr::LOCALHOST, line, headers)
    }

    /// Like [`Doors::both`], from another loopback address.
    pub fn both_from(&self, from: Ipv4Addr, line: &str, headers: &[(&str, &str)]) -> Answer {
        let ask = |proxy| wire::ask_from(from, proxy, line, headers);
        let start = Instant::now();
        let (nginx, envoy) = (ask(self.nginx), ask(self.envoy));
        let took_s = start.elapsed().as_secs();
        let delay_s = took_s + self.slowest_pair_s.fetch_max(took_s, Ordering::Relaxed);
        let (nginx, envoy) = match (nginx, envoy) {
            (Ok(nginx), Ok(envoy)) => (nginx, envoy),
            (nginx, envoy) => panic!("nginx: {nginx:?}\nEnvoy: {envoy:?}"),
        };
        if let Err(difference) = compare::same_within(&nginx, &envoy, delay_s) {
            panic!("{line} {headers:?}: {difference}\nnginx: {nginx:?}\nEnvoy: {envoy:?}");
        }
        nginx
    }

    /// Sends a request to nginx or Envoy, alternating between calls.
    ///
    /// # Panics
    /// The request fails.
    pub fn either(&self, line: &str, headers: &[(&str, &str)]) -> Answer {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let proxy = [self.nginx, self.envoy][turn % 2];
        wire::ask(proxy, line, headers).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Envoy's admin address.
    pub fn envoy_admin(&self) -> SocketAddr {
        self.proxy.admin
    }

    /// One request to gabiond's admin address, with the token.
    pub fn admin(&self, line: &str) -> Result<Answer, AnyError> {
        wire::ask(
            self.admin,
            line,
            &[("authorization", gabion_testkit::token::bearer())],
        )
    }

    /// JSON of gabiond's admin address.
    pub fn json(&self, path: &str) -> Result<Value, AnyError> {
        Ok(serde_json::from_str(
            &self.admin(&format!("GET {path}"))?.body,
        )?)
    }

    /// The JSON of nginx's status page.
    pub fn nginx_status(&self) -> Result<Value, AnyError> {
        let answer = wire::ask(self.nginx, "GET /gabion", &[])?;
        Ok(serde_json::from_str(&answer.body)?)
    }

    /// Runs `gabiond` with these arguments in the example's directory.
    pub fn gabiond(&self, arguments: &[&str]) -> Result<Output, AnyError> {
        let mut command = without_settings(&self.programs.gabiond);
        command.args(arguments).current_dir(self.dir.path());
        command.env("GABION_MEMBER", self.admin.to_string());
        gabion_testkit::token::plant(self.dir.path())?;
        command.env("STATE_DIRECTORY", self.dir.path());
        Ok(command.stdin(Stdio::null()).output()?)
    }

    /// Rewrites the policy, reloads both adapters, and waits until both use it.
    pub fn reload(&mut self, change: &dyn Fn(String) -> String) -> Result<(), AnyError> {
        let path = self.dir.path().join(self.policy);
        let text = change(std::fs::read_to_string(&path)?);
        let part = path.with_extension("part");
        std::fs::write(&part, text)?;
        std::fs::rename(&part, &path)?;
        let answer = self.admin("POST /reload")?;
        if answer.status != 200 {
            return Err(format!("gabiond: {}", answer.body).into());
        }
        let old = children(self.master.id());
        self.master.hang_up();
        until("nginx's new workers", || {
            let now = children(self.master.id());
            let new = !now.is_empty() && now.iter().all(|pid| !old.contains(pid));
            Ok(new.then_some(()))
        })
    }

    /// The log of a program: `gabiond`, `nginx` or `envoy`.
    pub fn log(&self, program: &str) -> String {
        let name = match program {
            "nginx" => "error.log".to_owned(),
            other => format!("{other}.log"),
        };
        std::fs::read_to_string(self.dir.path().join(name)).unwrap_or_default()
    }

    /// The directory with the configuration and logs.
    pub fn folder(&self) -> &Path {
        self.dir.path()
    }

    /// Keeps the directory on drop.
    pub fn keep_files(&mut self) {
        self.dir.keep();
    }
}

impl Drop for Doors {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("error log of nginx:\n{}", self.log("nginx"));
        }
    }
}

/// Polls until `probe` returns a value, fails or times out.
pub fn until<T>(
    what: &str,
    mut probe: impl FnMut() -> Result<Option<T>, AnyError>,
) -> Result<T, AnyError> {
    let found = poll(PATIENCE, || probe().transpose());
    found.ok_or_else(|| format!("not within {PATIENCE:?}: {what}"))?
}
