//! Real gabiond processes on loopback, with ports from the kernel.
#![allow(missing_docs, unreachable_pub, clippy::unwrap_used)]

mod calls;
pub mod prometheus;

use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;
use std::time::UNIX_EPOCH;

pub use calls::*;
pub use gabion_server::protocol::{
    Code, RateLimitRequest, RateLimitResponse, RateLimitServiceClient, Unit, descriptor, request,
};
use gabion_testkit::member::{Ports, launch, peers_up};
use gabion_testkit::process::{Process, without_settings};
use gabion_testkit::raw::Connection;
pub use gabion_testkit::wait::{PATIENCE, block_on, until, wait_for};
pub use gabion_testkit::{AssertText, Scratch, token};
pub use serde_json::{Value, json};
use tonic::transport::Channel;

/// Creates a directory with the layout of a mounted Kubernetes ConfigMap.
pub fn mounted(files: &[(&str, &str)], version: &str) -> Scratch {
    let scratch = Scratch::new();
    remount(&scratch, files, version);
    for (name, _) in files {
        symlink(Path::new("..data").join(name), scratch.0.join(name)).unwrap();
    }
    scratch
}

/// Swaps the files of a mounted ConfigMap, all at once.
pub fn remount(scratch: &Scratch, files: &[(&str, &str)], version: &str) {
    let name = format!("..2026_{version}");
    let hidden = scratch.0.join(&name);
    std::fs::create_dir_all(&hidden).unwrap();
    for (name, text) in files {
        std::fs::write(hidden.join(name), text).unwrap();
    }
    let link = scratch.0.join("..data_tmp");
    symlink(&name, &link).unwrap();
    std::fs::rename(link, scratch.0.join("..data")).unwrap();
}

/// A command for the binary that inherits no settings from the environment.
pub fn gabiond() -> Command {
    let binary = std::env::var_os("GABIOND").unwrap_or(env!("CARGO_BIN_EXE_gabiond").into());
    // Bazel's path is relative, and some tests change the directory.
    let binary = std::path::absolute(binary).unwrap();
    let mut command = without_settings(binary);
    command.envs([clock_shift()]);
    command
}

/// The variable that moves a member's clock to the start of the next hour, so that no window of an
/// hour or longer ends during a test. All members of one test process get the same shift.
pub fn clock_shift() -> (String, String) {
    static SECONDS: OnceLock<u64> = OnceLock::new();
    let seconds = SECONDS.get_or_init(|| 3_600 - UNIX_EPOCH.elapsed().unwrap().as_secs() % 3_600);
    ("GABION_RUNTIME_CLOCK_AHEAD".into(), format!("{seconds}s"))
}

/// Runs the binary to completion.
pub fn run(arguments: &[&str]) -> Output {
    output_of(gabiond().args(arguments))
}

/// Runs a command to completion, as the user who has started the members.
pub fn output_of(command: &mut Command) -> Output {
    let state = Scratch::new();
    token::plant(&state.0).unwrap();
    command.env("STATE_DIRECTORY", &state.0);
    command.stdin(Stdio::null()).output().unwrap()
}

/// The output of a command that must succeed.
#[track_caller]
pub fn stdout(arguments: &[&str]) -> String {
    let output = run(arguments);
    ended_with(&output, 0);
    String::from_utf8(output.stdout).unwrap()
}

/// The error of a command that must exit with 1.
#[track_caller]
pub fn failure(arguments: &[&str]) -> String {
    ended_with(&run(arguments), 1)
}

/// What `check` prints for a configuration in `g.yaml`: its output, or its errors. A variable
/// states `envoy_bind` if the configuration does not, which keeps the numbers of its lines.
pub fn check(config: &str) -> Result<String, String> {
    let scratch = Scratch::new();
    let mut command = gabiond();
    command.arg("check").arg(scratch.file("g.yaml", config));
    if !config.contains("envoy_bind") {
        command.env("GABION_ENVOY_BIND", "127.0.0.1:0");
    }
    let output = command.output().unwrap();
    match output.status.success() {
        true => Ok(String::from_utf8(output.stdout).unwrap()),
        false => Err(ended_with(&output, 1)),
    }
}

pub fn directory(files: &[(&str, &str)]) -> Scratch {
    let scratch = Scratch::new();
    for (name, text) in files {
        scratch.file(name, text);
    }
    scratch
}

/// A file of the repository.
pub fn source(path: &str) -> String {
    std::fs::read_to_string(format!("{}/../../{path}", env!("CARGO_MANIFEST_DIR"))).expect(path)
}

/// Starts `N` members and waits until they are connected.
pub fn cluster<const N: usize>(config: &str) -> [Member; N] {
    let members = [config; N].map(Member::start_gossiping);
    introduce(&members.each_ref());
    members
}

/// A running member; killed when dropped.
pub struct Member {
    process: Process,
    pub ports: Ports,
    pub envoy: SocketAddr,
    pub admin: SocketAddr,
    pub gossip: Option<SocketAddr>,
    pub scratch: Scratch,
}

/// Configuration lines that let the kernel choose the ports.
pub const PORTS: &str = "envoy_bind: 127.0.0.1:0\nadmin_bind: 127.0.0.1:0\n";
/// The header line that keeps [`http`] from sending the admin token.
pub const NO_TOKEN: &str = "Authorization: none\r\n";
/// Enables gossip on a port that the kernel chooses.
pub const GOSSIP: &str = "gossip: {bind: '127.0.0.1:0', cluster_id: test}\n";

impl Member {
    /// Starts one with `config` and no gossip.
    pub fn start(config: &str) -> Self {
        Self::start_with(&format!("{PORTS}{config}"), &[])
    }

    /// Starts one that reads its peers from a file which [`introduce`] fills.
    pub fn start_gossiping(config: &str) -> Self {
        Self::start_gossiping_in("test", config)
    }

    /// As [`Member::start_gossiping`], in the named cluster.
    pub fn start_gossiping_in(cluster: &str, config: &str) -> Self {
        let scratch = Scratch::new();
        let peers = scratch.file("peers", "");
        let discovery = format!("discovery: {{file: '{}'}}\n", peers.display());
        let gossip = GOSSIP.replace("test", cluster);
        Self::launch(scratch, &format!("{PORTS}{gossip}{discovery}{config}"), &[])
    }

    pub fn start_with(config: &str, environment: &[(&str, &str)]) -> Self {
        Self::launch(Scratch::new(), config, environment)
    }

    fn launch(scratch: Scratch, config: &str, environment: &[(&str, &str)]) -> Self {
        let mut command = gabiond();
        command.arg(scratch.file("gabiond.yaml", config));
        command.envs(environment.iter().copied());
        Self::spawn(command, scratch)
    }

    /// Runs any command line that serves, with its log and `ports.json` in `scratch`.
    pub fn spawn(command: Command, scratch: Scratch) -> Self {
        let started = block_on(launch("gabiond", command, &scratch.0.join("ports.json")));
        let (process, ports) = started.unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(ports.0["pid"], process.id());
        let unbound = SocketAddr::from(([0; 4], 0));
        Member {
            process,
            envoy: ports.get("envoy").unwrap_or(unbound),
            admin: ports.get("admin").unwrap_or(unbound),
            gossip: ports.get("gossip"),
            ports,
            scratch,
        }
    }

    pub async fn channel(&self) -> Channel {
        let endpoint = tonic::transport::Endpoint::new(format!("http://{}", self.envoy)).unwrap();
        endpoint.connect().await.unwrap()
    }

    pub async fn client(&self) -> RateLimitServiceClient<Channel> {
        client_of(self.channel().await)
    }

    pub async fn evaluate(&self, request: RateLimitRequest) -> RateLimitResponse {
        self.client()
            .await
            .should_rate_limit(request)
            .await
            .unwrap()
            .into_inner()
    }

    /// `GET path` on the admin port: status and body.
    pub fn get(&self, path: &str) -> (u16, String) {
        http_get(self.admin, path)
    }

    /// The body of a page that must be open to a reader without the token.
    #[track_caller]
    pub fn without_token(&self, path: &str) -> String {
        let (status, _, body) = self.send("GET", path, NO_TOKEN);
        assert_eq!(status, 200, "{path}: {body}");
        body
    }

    /// A request with header lines on the admin port: status, head and body.
    pub fn send(&self, method: &str, path: &str, headers: &str) -> (u16, String, String) {
        http(self.admin, method, path, headers)
    }

    /// The JSON response to a request such as `GET /rules`, which must have this status.
    #[track_caller]
    pub fn json(&self, line: &str, status: u16) -> Value {
        let (method, path) = line.split_once(' ').unwrap();
        let (found, _, body) = self.send(method, path, "");
        assert_eq!(found, status, "{line}: {body}");
        serde_json::from_str(&body).expect(&body)
    }

    #[track_caller]
    pub fn post(&self, path: &str) -> Value {
        self.json(&format!("POST {path}"), 200)
    }

    pub fn snapshot(&self) -> Value {
        self.json("GET /snapshot", 200)
    }

    /// Waits for a value at a JSON pointer into the snapshot.
    #[track_caller]
    pub fn wait_state(&self, pointer: &str, value: impl Into<Value>) {
        let value = value.into();
        wait_for(pointer, || self.snapshot().pointer(pointer) == Some(&value));
    }

    /// A rule's statistics.
    pub fn counts(&self, rule: &str) -> Value {
        let snapshot = self.snapshot();
        let mut rules = snapshot["rules"].as_array().unwrap().iter();
        rules.find(|found| found["name"] == rule).unwrap()["counts"].clone()
    }

    /// How many reloads were `done` or `refused`.
    pub fn reloads(&self, result: &str) -> u64 {
        let reloads = &self.snapshot()["config"]["reloads"];
        reloads[result].as_u64().unwrap()
    }

    pub fn config(&self) -> String {
        self.scratch.read("gabiond.yaml")
    }

    /// Replaces the configuration file and leaves it to the watcher.
    pub fn put(&self, config: &str) {
        self.scratch.replace("gabiond.yaml", config);
    }

    /// Reloads with `config`, after [`PORTS`] unless it states its own.
    #[track_caller]
    pub fn reload(&self, config: &str) {
        let ports = if config.contains("envoy_bind") {
            ""
        } else {
            PORTS
        };
        self.put(&format!("{ports}{config}"));
        self.post("/reload");
    }

    /// Sends SIGTERM and expects a clean exit.
    #[track_caller]
    pub fn shut_down(&mut self) {
        self.terminate();
        assert!(self.wait().success());
    }
}

impl std::ops::Deref for Member {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl std::ops::DerefMut for Member {
    fn deref_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}

/// A client over a connection.
pub fn client_of(channel: Channel) -> RateLimitServiceClient<Channel> {
    RateLimitServiceClient::new(channel)
}

/// Gives each member all gossip addresses, and waits until they are connected.
pub fn introduce(members: &[&Member]) {
    let line = |member: &&Member| format!("{}\n", member.gossip.unwrap());
    let all: String = members.iter().map(line).collect();
    for member in members {
        member.scratch.replace("peers", &all);
    }
    for member in members {
        wait_for("all peers are up", || {
            peers_up(&member.snapshot()) == members.len() - 1
        });
    }
}

pub fn http_get(addr: SocketAddr, path: &str) -> (u16, String) {
    let (status, _, body) = http(addr, "GET", path, "");
    (status, body)
}

/// One request, with header lines that end in CR LF: status, head and body. It has the generated
/// admin token, unless those lines have another authorization.
pub fn http(addr: SocketAddr, method: &str, path: &str, headers: &str) -> (u16, String, String) {
    let line = format!("{method} {path}");
    let host = if headers.contains("Host:") {
        String::new()
    } else {
        format!("Host: {addr}\r\n")
    };
    let token = if headers.contains("Authorization:") {
        String::new()
    } else {
        token::header_line()
    };
    let headers = format!("{host}{token}{headers}Connection: close\r\n");
    let mut connection = Connection::to(addr).unwrap();
    let response = connection.request(&line, &headers).expect(&line);
    let head = response
        .headers
        .iter()
        .map(|(k, v)| format!("{k}: {v}\r\n"));
    (response.status, head.collect(), response.body)
}

/// `POST path` with a body: status and body.
pub fn http_post(addr: SocketAddr, path: &str, body: &str) -> (u16, String) {
    let reply = block_on(gabion_testkit::http::post(addr, path, body)).unwrap();
    (reply.status, reply.body)
}

pub fn codes(response: &RateLimitResponse) -> Vec<Code> {
    response
        .statuses
        .iter()
        .map(|status| status.code())
        .collect()
}

pub fn ended_with(output: &Output, code: i32) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    stderr
}

pub fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// A member inside the test's process, for tests that need many decisions and no transport.
pub fn in_process(config: &str) -> gabion_server::member::Member {
    use gabion_server::config::{Config, Variables};
    let config = Config::parse("test", config, &Variables::new([clock_shift()]));
    gabion_server::member::Member::start(config.unwrap()).unwrap()
}
