//! Both front doors of an example, side by side: nginx with the module, and Envoy with gabiond.
//!
//! Owns: their processes and a folder with the example's files. Promises: they run what is in
//! `examples/NAME`, with other ports on the marked lines, and what a test changes in the policy;
//! everything ends with the value. Never: uses a port of its own choice.

pub mod compare;
pub mod wire;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use gabion_testkit::cluster::Launcher;
use gabion_testkit::envoy::{self, render, Envoy};
use gabion_testkit::member::Member;
use gabion_testkit::process::{without_settings, Process};
use gabion_testkit::procfs::children;
use gabion_testkit::upstream::Upstream;
use gabion_testkit::wait::poll;
use gabion_testkit::{port, source_root, RunDir};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::{AnyError, PATIENCE};
pub use wire::Answer;

/// A key that signs gossip; a fresh one for each start would do as well.
const KEYS: &str = "1:00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff\n";

/// The programs that the doors are made of.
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
    ///
    /// # Errors
    /// One is not there.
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

/// Whether the doors are members of one cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cluster {
    /// As shipped: one count for both.
    Joined,
    /// Each counts alone, so that both must give the same answers to the same requests.
    Apart,
}

/// The two doors of an example. Everything ends when this is dropped.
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
    /// The gabiond that Envoy asks.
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

/// What a test changes in a file of an example: its name and content. Under `gabiond.arguments` it
/// is asked for further words for gabiond.
pub type Change<'c> = &'c dyn Fn(&str, String) -> String;

impl Doors {
    /// Starts the doors of `examples/NAME`, each file of it as `change` makes it, and waits until
    /// both serve (and, when joined, hear each other).
    ///
    /// # Errors
    /// A part is missing or does not start; the error says what to do.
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

    /// The same request to nginx and then to Envoy, whose answers must be the same; returns them.
    ///
    /// # Panics
    /// No answer, or the doors differ.
    pub fn both(&self, line: &str, headers: &[(&str, &str)]) -> Answer {
        self.both_from(Ipv4Addr::LOCALHOST, line, headers)
    }

    /// The same from another address of loopback.
    ///
    /// # Panics
    /// No answer, or the doors differ.
    pub fn both_from(&self, from: Ipv4Addr, line: &str, headers: &[(&str, &str)]) -> Answer {
        let ask = |door| wire::ask_from(from, door, line, headers);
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

    /// The request to one door after the other, in turn from call to call.
    ///
    /// # Panics
    /// No answer.
    pub fn either(&self, line: &str, headers: &[(&str, &str)]) -> Answer {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let door = [self.nginx, self.envoy][turn % 2];
        wire::ask(door, line, headers).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Envoy's admin address.
    pub fn envoy_admin(&self) -> SocketAddr {
        self.proxy.admin
    }

    /// One request to gabiond's admin address.
    ///
    /// # Errors
    /// No answer.
    pub fn admin(&self, line: &str) -> Result<Answer, AnyError> {
        wire::ask(self.admin, line, &[])
    }

    /// JSON of gabiond's admin address.
    ///
    /// # Errors
    /// No answer, or no JSON.
    pub fn json(&self, path: &str) -> Result<Value, AnyError> {
        Ok(serde_json::from_str(
            &self.admin(&format!("GET {path}"))?.body,
        )?)
    }

    /// What nginx says of itself.
    ///
    /// # Errors
    /// No answer, or no JSON.
    pub fn nginx_status(&self) -> Result<Value, AnyError> {
        let answer = wire::ask(self.nginx, "GET /gabion", &[])?;
        Ok(serde_json::from_str(&answer.body)?)
    }

    /// Runs `gabiond` with these words, in the folder of the doors.
    ///
    /// # Errors
    /// It cannot be run.
    pub fn gabiond(&self, words: &[&str]) -> Result<Output, AnyError> {
        let mut command = without_settings(&self.programs.gabiond);
        command.args(words).current_dir(self.dir.path());
        command.env("GABION_MEMBER", self.admin.to_string());
        Ok(command.stdin(Stdio::null()).output()?)
    }

    /// Puts another policy in force at both doors, by a reload of each, and waits until it is.
    ///
    /// # Errors
    /// It is refused, or not in force in time.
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

    /// The folder that all files of the doors are in.
    pub fn folder(&self) -> &Path {
        self.dir.path()
    }

    /// Leaves it there.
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

/// Looks until there is an answer.
///
/// # Errors
/// A look fails, or there is none in time.
pub fn until<T>(
    what: &str,
    mut look: impl FnMut() -> Result<Option<T>, AnyError>,
) -> Result<T, AnyError> {
    let found = poll(PATIENCE, || look().transpose());
    found.ok_or_else(|| format!("not within {PATIENCE:?}: {what}"))?
}
