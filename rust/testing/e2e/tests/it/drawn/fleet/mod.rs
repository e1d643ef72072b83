//! The real members of a scenario, each a process with a folder and ports of its own.

mod envoy;
pub(super) mod files;
pub(super) mod layer;
mod nginx;
mod relay;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use gabion_envoy_e2e::doors::{Answer, Programs, wire};
use gabion_testkit::process::{Process, without_settings};
use gabion_testkit::procfs::children;
use gabion_testkit::wait::{PATIENCE, block_on, poll};
use gabion_testkit::{Scratch, ShiftedClock, Webhook, port};
use serde_json::{Value, json};

use super::billing::books;
use super::ideal::Ideal;
use super::scenario::{Member, Port, Request, Scenario, Step, word};
use crate::whole::backend::Backend;
use crate::whole::nginx::is_draining;
use files::ListServer;
use relay::Relay;

const KEYS: &str = "1:00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff\n";
const TOKEN: &str = "0123456789abcdef0123456789abcdef";
/// Members wait for their peers however busy the machine is.
const EXACT_TIMEOUTS_MS: [u64; 2] = [300, 20_000];

pub(super) struct Node {
    member: Member,
    programs: Programs,
    /// Where clients connect. For a gabiond, that is the Envoy in front of it.
    web: SocketAddr,
    admin: SocketAddr,
    grpc: SocketAddr,
    pub(super) json: SocketAddr,
    forward_auth: SocketAddr,
    /// nginx's server for the requests that keep it busy during a reload.
    pub(super) load: SocketAddr,
    gossip: SocketAddr,
    peers: Vec<SocketAddr>,
    process: Option<Process>,
    /// The logs of its earlier processes.
    log: String,
    dir: Scratch,
}

pub(super) struct Fleet {
    pub(super) nodes: BTreeMap<Member, Node>,
    pub(super) backend: Backend,
    pub(super) relay: Relay,
    pub(super) clock: ShiftedClock,
    front: Option<Process>,
    list_server: ListServer,
    pub(super) webhook: Webhook,
    dir: Scratch,
}

impl Node {
    fn new(member: Member) -> Self {
        let [web, admin, grpc, json, forward_auth, load, gossip] =
            [(); 7].map(|()| port::reserve().unwrap());
        let dir = Scratch::new();
        dir.file("gossip.keys", KEYS);
        dir.file("token", TOKEN);
        Node {
            member,
            programs: Programs::find().unwrap(),
            web,
            admin,
            grpc,
            json,
            forward_auth,
            load,
            gossip,
            peers: Vec::new(),
            process: None,
            log: String::new(),
            dir,
        }
    }

    /// The settings that gabiond and the Envoy module have in common.
    fn settings(&self) -> Value {
        let dir = &self.dir.0;
        let mut settings = json!({
            "admin_bind": self.admin,
            "admin_token_file": dir.join("token"),
            "rules_file": dir.join("policy.yaml"),
            "exact_timeout_min": format!("{}ms", EXACT_TIMEOUTS_MS[0]),
            "exact_timeout_max": format!("{}ms", EXACT_TIMEOUTS_MS[1]),
            "storage": {"table_bytes": "4m", "state_file": dir.join("kept/state")},
            "gossip": {"bind": self.gossip, "auth_key_file": dir.join("gossip.keys")},
        });
        if !self.peers.is_empty() {
            settings["discovery"] = json!({"static": self.peers});
        }
        settings
    }

    fn gabiond(&self, ideal: &Ideal) -> Command {
        let mut settings = self.settings();
        settings["envoy_bind"] = json!(self.grpc);
        settings["json_bind"] = json!(self.json);
        settings["forward_auth_bind"] = json!(self.forward_auth);
        settings["forward_auth"] = json!({
            "trusted_proxies": ["127.0.0.1"], "domain": "edge", "headers": {"user": "x-user"},
        });
        settings["runtime"] = json!({"worker_threads": 1});
        settings["drain_timeout"] = "1m".into();
        let mut command = match ideal.rolled_back.contains(&self.member) {
            true => without_settings(gabion_testkit::last_release().join("gabiond")),
            false => without_settings(&self.programs.gabiond),
        };
        command.arg(self.dir.file("gabiond.yaml", &settings.to_string()));
        command
    }

    fn command(&self, ideal: &Ideal, backend: SocketAddr) -> Command {
        match self.member {
            Member::Nginx => {
                let mut command = Command::new(&self.programs.nginx);
                command.args(["-e", "stderr", "-p"]).arg(&self.dir.0);
                command.arg("-c").arg(self.dir.0.join("nginx.conf"));
                command
            }
            Member::Module => envoy_command(&self.dir, &envoy::with_module(self, backend)),
            Member::Layer => layer::command(self, backend),
            _ => self.gabiond(ideal),
        }
    }

    /// nginx's workers that take requests.
    pub(super) fn workers(&self) -> Vec<u32> {
        let all = self.process.iter().flat_map(|own| children(own.id()));
        all.filter(|pid| !is_draining(*pid)).collect()
    }

    fn ask(&self, method: &str, target: &str, headers: &[(&str, &str)]) -> Result<Answer, String> {
        let (address, prefix) = match self.member {
            Member::Nginx | Member::Layer => (self.web, "/admin"),
            _ => (self.admin, ""),
        };
        let answer = wire::ask(address, &format!("{method} {prefix}{target}"), headers);
        answer.map_err(|error| error.to_string())
    }

    /// A call of its admin API that must succeed.
    pub(super) fn admin(&self, method: &str, target: &str) -> Result<Value, String> {
        let token = format!("Bearer {TOKEN}");
        let Answer { status, body, .. } = self.ask(method, target, &[("authorization", &token)])?;
        match status {
            200 => Ok(serde_json::from_str(&body).unwrap_or(body.into())),
            _ => Err(format!("{method} {target} gets {status}: {body}")),
        }
    }

    pub(super) fn read_without_token(&self, target: &str) -> Result<String, String> {
        Ok(self.ask("GET", target, &[])?.body)
    }

    pub(super) fn log(&self) -> String {
        let current = self.process.as_ref().map(Process::log);
        format!("{}{}", self.log, current.unwrap_or_default())
    }

    /// Returns an error if its process has ended by itself.
    pub(super) fn check_running(&mut self) -> Result<(), String> {
        let process = self.process.as_mut().unwrap();
        process.check_running().map_err(|error| error.to_string())
    }

    pub(super) fn kill(&mut self) {
        self.process.as_mut().unwrap().kill();
        self.log = self.log();
        self.process = None;
    }

    pub(super) fn stop(&mut self) -> Result<(), String> {
        let process = self.process.as_mut().unwrap();
        let stopped = match self.member {
            Member::Nginx => block_on(process.quit(PATIENCE)),
            _ => block_on(process.stop(PATIENCE)),
        };
        self.kill();
        stopped.map(drop).map_err(|error| error.to_string())
    }

    /// Deletes its state file and its copies of lookups.
    pub(super) fn wipe(&self) {
        std::fs::remove_dir_all(self.dir.0.join("kept")).unwrap();
    }

    fn reload(&self) -> Result<(), String> {
        if self.member != Member::Nginx {
            return self.admin("POST", "/reload").map(drop);
        }
        let old = self.workers();
        self.process.as_ref().unwrap().hang_up();
        let replaced = poll(PATIENCE, || {
            let now = self.workers();
            let is_done = now.len() == nginx::WORKERS && !now.iter().any(|pid| old.contains(pid));
            (is_done || self.log().contains("[emerg]")).then_some(is_done)
        });
        match replaced {
            Some(true) => Ok(()),
            _ => Err("nginx has not replaced its workers".into()),
        }
    }
}

fn envoy_command(dir: &Scratch, config: &Value) -> Command {
    let program = gabion_testkit::envoy::find().unwrap();
    let config = dir.file("envoy.json", &config.to_string());
    let mut command = gabion_testkit::envoy::command(&program, &config);
    command.args(["--concurrency", "2", "--disable-hot-restart", "-l", "error"]);
    command.args(["--component-log-level", "dynamic_modules:info"]);
    command
}

impl Fleet {
    pub(super) fn start(scenario: &Scenario, ideal: &Ideal) -> Self {
        let members = scenario.setup.members.iter();
        let mut nodes = BTreeMap::from_iter(members.map(|own| (*own, Node::new(*own))));
        let gossip = Vec::from_iter(nodes.values().map(|node| (node.member, node.gossip)));
        let relay = Relay::start(&gossip);
        for node in nodes.values_mut() {
            let peers = relay.peers_of(node.member).into_iter();
            node.peers = peers.map(|(_, address)| address).collect();
        }
        let dir = Scratch::new();
        let mut fleet = Fleet {
            nodes,
            backend: Backend::start(),
            relay,
            clock: ShiftedClock::starting_at(scenario.setup.start, &dir.0).unwrap(),
            front: None,
            list_server: ListServer::start(),
            webhook: Webhook::start(),
            dir,
        };
        fleet.write_list(ideal);
        for member in &scenario.setup.members {
            fleet.launch(*member, ideal);
        }
        let has_grpc = scenario.steps.iter().any(
            |step| matches!(step, Step::Send { request, .. } if request.port == Some(Port::Grpc)),
        );
        if has_grpc {
            fleet.launch_front();
        }
        fleet
    }

    fn launch_front(&mut self) {
        let gabionds = Vec::from_iter(self.nodes.values().filter(|own| own.member.is_gabiond()));
        let config = envoy::with_service(&gabionds, self.backend.address);
        let command = envoy_command(&self.dir, &config);
        let envoy = block_on(gabion_testkit::envoy::launch(command, &self.dir.0));
        self.front = Some(envoy.unwrap().process);
    }

    fn write_policy(&self, node: &Node, ideal: &Ideal) {
        let policy = files::policy(ideal, node.member, &node.dir.0, self.list_server.address);
        let mut policy: Value = policy.parse().unwrap();
        policy["events"] = json!({"url": self.webhook.url()});
        node.dir.replace("policy.yaml", &policy.to_string());
        if node.member == Member::Nginx {
            let config = nginx::config(node, ideal, self.backend.address);
            node.dir.replace("nginx.conf", &config);
        }
    }

    pub(super) fn write_list(&self, ideal: &Ideal) {
        let list = files::list(ideal);
        for node in self.nodes.values() {
            node.dir.replace(files::LIST, &list);
            if let Some(books) = &ideal.books {
                node.dir.replace(books::LIST, &books.list());
            }
        }
        *self.list_server.text.lock().unwrap() = list;
    }

    /// Starts a member, and does not wait for it.
    pub(super) fn launch(&mut self, member: Member, ideal: &Ideal) {
        let node = &self.nodes[&member];
        std::fs::create_dir_all(node.dir.0.join("kept")).unwrap();
        self.write_policy(node, ideal);
        let mut command = node.command(ideal, self.backend.address);
        self.clock.apply(&mut command);
        let fix = "run ./tools/test --install";
        let process = Process::start(&word(&member), command, &node.dir.0, fix).unwrap();
        self.node(member).process = Some(process);
    }

    pub(super) fn reload(&self, member: Member, ideal: &Ideal) -> Result<(), String> {
        let node = &self.nodes[&member];
        self.write_policy(node, ideal);
        node.reload()
    }

    pub(super) fn node(&mut self, member: Member) -> &mut Node {
        self.nodes.get_mut(&member).unwrap()
    }

    /// Applies to the members that start from now on.
    pub(super) fn set_clock(&mut self, unix_s: u64) {
        self.clock = ShiftedClock::starting_at(unix_s, &self.dir.0).unwrap();
    }

    pub(super) fn sleep_until(&self, unix_s: u64) {
        let left_ns = (unix_s * 1_000_000_000).saturating_sub(self.clock.now_ns());
        std::thread::sleep(Duration::from_nanos(left_ns));
    }

    pub(super) fn address(&self, request: &Request) -> SocketAddr {
        let node = &self.nodes[&request.at];
        match request.port {
            Some(Port::Json) => node.json,
            Some(Port::ForwardAuth) => node.forward_auth,
            Some(Port::Grpc) | None => node.web,
        }
    }
}
