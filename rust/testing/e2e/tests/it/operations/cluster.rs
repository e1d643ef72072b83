//! The processes: two gabiond behind Envoy and two nginx, in one cluster.

use std::fs::Permissions;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use gabion_envoy_e2e::doors::Programs;
use gabion_envoy_e2e::{AnyError, PATIENCE};
use gabion_testkit::envoy::{self, Envoy};
use gabion_testkit::process::{Process, without_settings};
use gabion_testkit::upstream::Upstream;
use gabion_testkit::wait::poll;
use gabion_testkit::{RunDir, ShiftedClock, member, nginx, port, procfs};
use tokio::runtime::Runtime;

use crate::operations::client::{Client, call};
use crate::operations::config::{self, ADMIN_TOKEN, Shared};
use crate::operations::control_plane::ControlPlane;
use crate::operations::plan::Route;
use crate::operations::policy::{Rule, Source};

pub(crate) const MEMBERS: [&str; 4] = ["gabiond-1", "gabiond-2", "nginx-1", "nginx-2"];
pub(crate) const GABIONDS: [usize; 2] = [0, 1];
pub(crate) const NGINXES: [usize; 2] = [2, 3];
const KEYS: &str = "1:00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff\n";
const ADMIN_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const LOG_LINES_SHOWN: usize = 30;

pub(crate) fn is_nginx(member: usize) -> bool {
    NGINXES.contains(&member)
}

/// Whether a member is configured with a rule while that is present.
pub(crate) fn serves(member: usize, rule: &Rule) -> bool {
    match rule.source {
        Source::Files | Source::OwnZone => true,
        Source::LimitReq => is_nginx(member),
        Source::Xds | Source::Tenant => !is_nginx(member),
    }
}

#[derive(Clone)]
pub(crate) struct Build {
    gabiond: PathBuf,
    pub(crate) module: PathBuf,
}

impl Build {
    pub(crate) fn current(programs: &Programs) -> Self {
        Self {
            gabiond: programs.gabiond.clone(),
            module: programs.module.clone(),
        }
    }

    pub(crate) fn last_release() -> Self {
        let directory = gabion_testkit::last_release();
        Self {
            gabiond: directory.join("gabiond"),
            module: directory.join("libgabion_nginx.so"),
        }
    }
}

/// A member's addresses, which it keeps across restarts.
#[derive(Clone, Copy)]
pub(crate) struct Addresses {
    pub(crate) service: SocketAddr,
    pub(crate) admin: SocketAddr,
    pub(crate) gossip: SocketAddr,
}

pub(crate) struct Cluster {
    processes: [Option<Process>; 4],
    builds: [Build; 4],
    /// The build that every member started with.
    original: Build,
    addresses: [Addresses; 4],
    /// The logs of processes that have ended.
    earlier_logs: [String; 4],
    /// The version of gabiond's file.
    version: u32,
    envoy: Envoy,
    _upstream: Upstream,
    pub(crate) control_plane: ControlPlane,
    programs: Programs,
    clock: ShiftedClock,
    dir: RunDir,
    runtime: Runtime,
}

impl Cluster {
    /// Starts everything but the members, whose clock shows `start_s` now.
    pub(crate) fn new(
        programs: Programs,
        build: &Build,
        rules: &[Rule],
        start_s: u64,
    ) -> Result<Self, AnyError> {
        let (runtime, dir) = (Runtime::new()?, RunDir::new("gabion-operations")?);
        for (name, secret) in [("keys", KEYS), ("token", ADMIN_TOKEN)] {
            std::fs::write(dir.path().join(name), secret)?;
            std::fs::set_permissions(dir.path().join(name), Permissions::from_mode(0o600))?;
        }
        let reserve = || port::reserve().unwrap();
        let addresses = std::array::from_fn(|member| {
            let (service, gossip) = (reserve(), reserve());
            let admin = if is_nginx(member) { service } else { reserve() };
            Addresses {
                service,
                admin,
                gossip,
            }
        });
        let mut control_plane = runtime.block_on(ControlPlane::start())?;
        control_plane.publish(rules);
        let upstream = runtime.block_on(Upstream::start())?;
        let asked = GABIONDS.map(|member| (MEMBERS[member], addresses[member].service));
        let text = config::envoy(rules, &asked, upstream.address(), control_plane.address);
        let envoy = runtime.block_on(envoy::start_text(&programs.envoy, dir.path(), &text, &[]))?;
        Ok(Self {
            processes: Default::default(),
            builds: std::array::from_fn(|_| build.clone()),
            original: build.clone(),
            addresses,
            earlier_logs: Default::default(),
            version: 1,
            envoy,
            _upstream: upstream,
            control_plane,
            programs,
            clock: ShiftedClock::starting_at(start_s, dir.path())?,
            dir,
            runtime,
        })
    }

    pub(crate) fn client(&self) -> Result<Client, AnyError> {
        Client::new(self.addresses, self.envoy.listener, self.clock.clone())
    }

    fn home(&self, member: usize) -> PathBuf {
        self.dir.path().join(MEMBERS[member])
    }

    fn process(&mut self, member: usize) -> &mut Process {
        self.processes[member].as_mut().unwrap()
    }

    fn write_config(&self, member: usize, rules: &[Rule]) -> Result<(), AnyError> {
        let shared = Shared {
            rules,
            version: self.version,
            peers: self.addresses.map(|at| at.gossip.to_string()).into(),
            collector: self.control_plane.address,
        };
        let (build, at, home) = (
            &self.builds[member],
            &self.addresses[member],
            self.home(member),
        );
        let (name, text) = match is_nginx(member) {
            true => ("nginx.conf", shared.nginx(build, at)),
            false => ("gabiond.yaml", shared.gabiond(at)),
        };
        std::fs::create_dir_all(home.join("state"))?;
        std::fs::write(home.join("new"), text)?;
        Ok(std::fs::rename(home.join("new"), home.join(name))?)
    }

    /// Starts a member; it listens on return.
    pub(crate) fn start(&mut self, member: usize, rules: &[Rule]) -> Result<(), AnyError> {
        self.write_config(member, rules)?;
        let home = self.home(member);
        let process = if is_nginx(member) {
            let mut command = Command::new(&self.programs.nginx);
            self.clock.apply(&mut command);
            self.runtime.block_on(nginx::launch(command, &home, 2))?
        } else {
            let mut command = without_settings(&self.builds[member].gabiond);
            self.clock.apply(&mut command);
            command.current_dir(&home).arg("gabiond.yaml");
            command.arg("--reference-env").envs([
                ("CONFIG_TYPE", "GRPC_XDS_SOTW"),
                (
                    "CONFIG_GRPC_XDS_SERVER_URL",
                    &self.control_plane.address.to_string(),
                ),
                ("CONFIG_GRPC_XDS_NODE_ID", MEMBERS[member]),
                (
                    "GABION_ENVOY_BIND",
                    &self.addresses[member].service.to_string(),
                ),
                ("GABION_JSON_BIND", "127.0.0.1:0"),
                ("USE_STATSD", "false"),
            ]);
            let ports = home.join("ports.json");
            self.runtime
                .block_on(member::launch("gabiond", command, &ports))?
                .0
        };
        self.processes[member] = Some(process);
        Ok(())
    }

    pub(crate) fn wait_ready(&mut self, member: usize) -> Result<(), AnyError> {
        let admin = self.addresses[member].admin;
        let is_ready = || call(admin, "GET /readyz").is_ok_and(|reply| reply.status == 200);
        self.wait(member, "become ready", |_| Ok(is_ready()))
    }

    /// Stops a member gracefully.
    pub(crate) fn stop(&mut self, member: usize) -> Result<(), AnyError> {
        let mut process = self.processes[member].take().unwrap();
        let status = match is_nginx(member) {
            true => self.runtime.block_on(process.quit(PATIENCE)),
            false => self.runtime.block_on(process.stop(PATIENCE)),
        };
        self.earlier_logs[member] += &process.log();
        match status? {
            status if status.success() => Ok(()),
            status => Err(format!("{} stopped with {status}", MEMBERS[member]).into()),
        }
    }

    pub(crate) fn delete_state(&self, member: usize) -> Result<(), AnyError> {
        Ok(std::fs::remove_dir_all(self.home(member).join("state"))?)
    }

    /// Makes a member's next start use the build under test.
    pub(crate) fn upgrade(&mut self, member: usize) {
        self.builds[member] = Build::current(&self.programs);
    }

    /// Makes a member's next start use the original build.
    pub(crate) fn roll_back(&mut self, member: usize) {
        self.builds[member] = self.original.clone();
    }

    /// Runs `nginx -s reload` and waits until only new workers are left.
    pub(crate) fn reload_nginx(&mut self, member: usize, rules: &[Rule]) -> Result<(), AnyError> {
        self.write_config(member, rules)?;
        let master = self.process(member).id();
        let old = procfs::children(master);
        let mut command = Command::new(&self.programs.nginx);
        command.args(["-s", "reload", "-e", "stderr", "-c", "nginx.conf", "-p"]);
        let output = command.arg(self.home(member)).output()?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into());
        }
        self.wait(member, "reload", |_| {
            Ok(procfs::children(master)
                .iter()
                .all(|pid| !old.contains(pid)))
        })
    }

    /// Changes the files of both gabiond, which then reload at the same time.
    pub(crate) fn begin_reload(&mut self, route: Route, rules: &[Rule]) -> Result<(), AnyError> {
        self.version += 1;
        for member in GABIONDS {
            self.write_config(member, rules)?;
        }
        match route {
            Route::File => {}
            Route::Sighup => GABIONDS.into_iter().for_each(|m| self.process(m).hang_up()),
            Route::Post => {
                let (client, start) = (&self.client()?, Instant::now());
                let result = std::thread::scope(|scope| {
                    let post =
                        |member| scope.spawn(move || client.admin(member, "POST", "/reload"));
                    let mut calls = GABIONDS.map(post).into_iter();
                    calls.try_for_each(|call| call.join().unwrap().map(drop))
                });
                // A slower reload loses its connection but goes on, as `wait_reloaded` checks.
                if start.elapsed() < ADMIN_IDLE_TIMEOUT {
                    result?;
                }
            }
        }
        Ok(())
    }

    /// Waits until a gabiond has applied its file and the latest xDS snapshot.
    pub(crate) fn wait_reloaded(&mut self, member: usize) -> Result<(), AnyError> {
        let (client, rule) = (self.client()?, Rule::yearly("version", Source::Files, 1));
        self.wait(member, "reload", |cluster| {
            Ok(cluster.control_plane.is_acknowledged_by(MEMBERS[member])?
                && client.read(member, &[(&rule, "any")])? == [i64::from(cluster.version)])
        })
    }

    fn wait(
        &mut self,
        member: usize,
        what: &str,
        is_done: impl Fn(&Self) -> Result<bool, AnyError>,
    ) -> Result<(), AnyError> {
        let result = poll(PATIENCE, || match self.process(member).check_running() {
            Ok(()) => is_done(self).map(|done| done.then_some(())).transpose(),
            Err(error) => Some(Err(error.into())),
        });
        result.unwrap_or_else(|| Err(format!("{} did not {what}", MEMBERS[member]).into()))
    }

    /// Ends the members and returns the end of every log. The files stay on disk.
    pub(crate) fn abandon(&mut self) -> String {
        self.dir.keep();
        let tail = |name: &str, log: &str| {
            let is_tenant = |line: &str| line.contains("reload: rule tenant_");
            let lines: Vec<_> = log.lines().filter(|line| !is_tenant(line)).collect();
            let shown = lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n");
            format!("--- {name}\n{shown}\n")
        };
        let mut text = tail("Envoy", &self.envoy.process.log());
        for (member, name) in MEMBERS.iter().enumerate() {
            let mut log = std::mem::take(&mut self.earlier_logs[member]);
            if let Some(mut process) = self.processes[member].take() {
                log += &process.log();
                process.kill();
            }
            text += &tail(name, &log);
            let _ = std::fs::write(self.dir.path().join(format!("{name}.log")), log);
        }
        text + &format!(
            "whole logs and configurations: {}\n",
            self.dir.path().display()
        )
    }
}
