//! Starts and controls one nginx for a test.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub(crate) use gabion_testkit::AssertText;
use gabion_testkit::Scratch;
use gabion_testkit::nginx::{self, TEMP_PATHS};
use gabion_testkit::process::{Process, build_dir, signal};
pub(crate) use gabion_testkit::procfs::children;
pub(crate) use gabion_testkit::token;
pub(crate) use gabion_testkit::wait::{PATIENCE, wait_for};
use gabion_testkit::wait::{avoid_midnight, block_on, poll, until};

use crate::http::{Connection, Response, get_with};

/// The module under test: `GABION_MODULE`, or that of this test's own build.
pub(crate) fn module() -> PathBuf {
    let given = std::env::var_os("GABION_MODULE").map(PathBuf::from);
    existing(given.unwrap_or_else(|| build_dir().join("libgabion_nginx.so")))
}

/// Another program of this build: in the folder `GABION_PROGRAMS`, or beside the test.
pub(crate) fn program(name: &str) -> PathBuf {
    let given = std::env::var_os("GABION_PROGRAMS").map(PathBuf::from);
    existing(given.unwrap_or_else(build_dir).join(name))
}

fn existing(path: PathBuf) -> PathBuf {
    assert!(path.is_file(), "no {path:?}: run tools/nginx-module test");
    path
}

pub(crate) fn nginx_binary() -> PathBuf {
    let given = std::env::var_os("NGINX_BINARY").map(PathBuf::from);
    given.unwrap_or_else(|| PathBuf::from("/usr/sbin/nginx"))
}

/// A port that no other test gets.
pub(crate) fn tcp_port() -> u16 {
    gabion_testkit::port::reserve().expect("a port").port()
}
pub(crate) use tcp_port as udp_port;

/// Waits until hits from elsewhere leave exactly `remaining`, not counting the probes, and returns
/// what the probes left. Each probe costs a hit, so they back off and cannot use the limit up.
pub(crate) fn wait_for_remaining(remaining: u64, probe: impl Fn() -> u64) -> u64 {
    for probes in 1..=14 {
        std::thread::sleep(Duration::from_millis(3 << probes));
        let left = probe();
        if left + probes <= remaining {
            assert_eq!(left + probes, remaining);
            return left;
        }
    }
    panic!("the counter never fell to {remaining}");
}

/// A stop signal for load threads, which is also set if the test panics.
#[derive(Default)]
pub(crate) struct Load(AtomicBool);

impl Load {
    pub(crate) fn is_running(&self) -> bool {
        !self.0.load(Ordering::Relaxed)
    }

    /// The load continues until the result is dropped.
    pub(crate) fn until_dropped(&self) -> impl Drop + '_ {
        EndOfLoad(&self.0)
    }
}

struct EndOfLoad<'l>(&'l AtomicBool);

impl Drop for EndOfLoad<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// An nginx prefix directory with a file to serve.
pub(crate) struct Folder(pub(crate) PathBuf, Scratch);

impl Folder {
    pub(crate) fn new() -> Folder {
        let scratch = Scratch::new();
        scratch.file("html/x.txt", "x\n");
        scratch.file("logs/access.log", ""); // upstream nginx's default
        Folder(scratch.0.clone(), scratch)
    }

    pub(crate) fn write(&self, name: &str, text: &str) -> PathBuf {
        self.1.file(name, text)
    }
}

pub(crate) struct Nginx {
    process: Process,
    pub(crate) folder: Folder,
    pub(crate) port: u16,
    workers: &'static str,
    more: String,
    /// The pid of `process`, unless nginx runs as a daemon, which binary upgrades require.
    master: u32,
}

/// Settings outside the `http` block.
#[derive(Clone, Copy, Default)]
pub(crate) struct Environment<'a> {
    /// Lines above `events`.
    pub(crate) more: &'a str,
    /// The master's environment.
    pub(crate) env: &'a [(&'a str, PathBuf)],
}

/// The whole configuration. `PORT` and `DIR` are replaced by the port and the folder.
fn full_config(folder: &Folder, port: u16, main_context: &str, http: &str) -> String {
    let dir = folder.0.display().to_string();
    // Unless it runs as root, nginx warns about the `user` directive.
    let is_root = fs::metadata(&dir).is_ok_and(|own| own.uid() == 0);
    let user = if is_root { "user root;" } else { "" };
    let text = format!(
        "load_module {};\n{user}\npid DIR/nginx.pid;\n{main_context}\n\
         error_log DIR/error.log info;\nevents {{ worker_connections 256; }}\nhttp {{\n\
         {TEMP_PATHS}\nlog_format told '$status $gabion_status $gabion_rule';\n\
         access_log DIR/access.log told;\n{http}\n}}\n",
        module().display()
    );
    text.replace("PORT", &port.to_string()).replace("DIR", &dir)
}

/// The content of `http` for one zone and one server, which also has `/state` and `/metrics`.
pub(crate) fn site(http: &str, server: &str) -> String {
    format!(
        "gabion_limit_zone zone=z:1m; {http}
        server {{ listen 127.0.0.1:PORT; root DIR/html;
          location = /state {{ gabion off; gabion_status; }}
          location = /metrics {{ gabion off; gabion_status prometheus; }} {server} }}"
    )
}

/// A [`site`] whose every path is limited by the rules with these names.
pub(crate) fn limited(http: &str, names: &str) -> String {
    let location = format!("location / {{ gabion_limit {names}; try_files /x.txt =404; }}");
    site(http, &location)
}

impl Nginx {
    /// Starts nginx with this content of `http`.
    pub(crate) fn start(workers: &'static str, http: &str) -> Nginx {
        Nginx::start_in(Folder::new(), workers, http)
    }

    pub(crate) fn start_in(folder: Folder, workers: &'static str, http: &str) -> Nginx {
        Nginx::start_with(folder, workers, &Environment::default(), http)
    }

    pub(crate) fn start_with(
        folder: Folder,
        workers: &'static str,
        environment: &Environment<'_>,
        http: &str,
    ) -> Nginx {
        avoid_midnight(120);
        let port = tcp_port();
        let more = environment.more.to_owned();
        let config = full_config(&folder, port, &main_context(workers, &more), http);
        folder.write("nginx.conf", &config);
        let mut command = Command::new(nginx_binary());
        command.env_remove("KUBERNETES_SERVICE_HOST");
        command.envs(environment.env.iter().cloned());
        let process = if workers == "daemon" {
            // nginx ignores USR2 until the process that forked the daemon has exited.
            let mut first = nginx::spawn(command, &folder.0).expect("nginx runs");
            assert!(first.wait().success());
            first
        } else {
            let started = block_on(nginx::launch(command, &folder.0, count(workers)));
            started.unwrap_or_else(|error| panic!("{error}{}", folder.1.read("error.log")))
        };
        let master = until("the workers", || nginx::master(&folder.0, count(workers)));
        Nginx {
            process,
            folder,
            port,
            workers,
            more,
            master,
        }
    }

    pub(crate) fn get(&self, path: &str) -> Response {
        get_with(self.port, path, "")
    }

    pub(crate) fn get_with(&self, path: &str, extra: &str) -> Response {
        get_with(self.port, path, extra)
    }

    /// A page of the admin API, for a reader with the token.
    pub(crate) fn admin(&self, path: &str) -> Response {
        get_with(self.port, path, &token::header_line())
    }

    /// Checks a response against `STATUS | Name: value | ...`. A missing header is `-`.
    #[track_caller]
    pub(crate) fn expect(&self, path: &str, extra: &str, expected: &str) -> Response {
        let response = self.get_with(path, extra);
        let mut parts = expected.split(" | ");
        assert_eq!(parts.next(), Some(&*response.status.to_string()), "{path}");
        for (name, value) in parts.map(|part| part.split_once(": ").expect(part)) {
            assert_eq!(response.header(name).unwrap_or("-"), value, "{path} {name}");
        }
        response
    }

    /// Charges a hit and returns what remains.
    pub(crate) fn left(&self, path: &str) -> u64 {
        self.get(path).number("X-RateLimit-Remaining")
    }

    /// Statuses of `count` requests, each on a connection of its own.
    pub(crate) fn statuses(&self, path: &str, count: usize) -> Vec<u16> {
        (0..count).map(|_| self.get(path).status).collect()
    }

    /// [`wait_for_remaining`] on the counter of `path`.
    pub(crate) fn wait_for_remaining(&self, path: &str, remaining: u64) -> u64 {
        wait_for_remaining(remaining, || self.get(path).number("X-RateLimit-Remaining"))
    }

    /// Opens a connection whose unfinished request a worker has begun to read.
    pub(crate) fn slow_client(&self, path: &str) -> Connection {
        let mut slow = Connection::open(self.port).expect("nginx listens");
        let requests =
            format!("GET /state HTTP/1.1\r\nHost: x\r\n\r\nGET {path} HTTP/1.1\r\nHost: x\r\n");
        slow.send_raw(&requests).expect("sent");
        slow.receive().expect("the first response");
        slow
    }

    pub(crate) fn log(&self) -> String {
        self.folder.1.read("error.log")
    }

    /// The lines that nginx logs at its default level.
    pub(crate) fn errors(&self) -> String {
        let levels = ["[error]", "[crit]", "[alert]", "[emerg]"];
        let is_shown = |line: &&str| levels.iter().any(|level| line.contains(level));
        self.log().split_inclusive('\n').filter(is_shown).collect()
    }

    /// Asserts that each of the module's log lines has one event name, and returns the names.
    #[track_caller]
    pub(crate) fn events(&self) -> Vec<String> {
        let log = self.log();
        let name = |line: &str| {
            let [_, rest] = Vec::from_iter(line.split(" event="))[..] else {
                panic!("not exactly one event: {line}");
            };
            let name = rest.split(',').next().unwrap_or_default();
            let is_plain = name.bytes().all(|b| b.is_ascii_lowercase() || b == b'_');
            assert!(is_plain && !name.is_empty(), "{line}");
            name.to_owned()
        };
        let ours = log.lines().filter(|line| line.contains(" gabion: "));
        ours.map(name).collect()
    }

    /// Waits until the error log contains `part`.
    #[track_caller]
    pub(crate) fn log_line(&self, part: &str) {
        wait_for(part, || self.log().contains(part));
    }

    pub(crate) fn access_log(&self) -> String {
        self.folder.1.read("access.log")
    }

    /// The response of `location = /state { gabion_status; }`.
    pub(crate) fn state(&self) -> serde_json::Value {
        serde_json::from_str(&self.get("/state").body).expect("JSON")
    }

    pub(crate) fn count(&self, rule: &str, what: &str) -> u64 {
        self.counts(rule)[what].as_u64().expect("a count")
    }

    /// A rule's counts in the status.
    pub(crate) fn counts(&self, rule: &str) -> serde_json::Value {
        self.rule(rule)["counts"].take()
    }

    pub(crate) fn rule(&self, rule: &str) -> serde_json::Value {
        let state = self.state();
        let zones = state["zones"].as_array().expect("zones").iter();
        let mut rules = zones.flat_map(|zone| zone["rules"].as_array().expect("rules"));
        let rule = rules.find(|r| r["name"] == rule).expect("the rule");
        rule.clone()
    }

    pub(crate) fn master_pid(&self) -> u32 {
        self.master
    }

    pub(crate) fn workers(&self) -> Vec<u32> {
        children(self.master)
    }

    pub(crate) fn signal(&self, pid: u32, signal: &str) {
        signal_to(pid, signal);
    }

    /// Reloads with this content of `http`, and waits until only new workers are left.
    pub(crate) fn reload(&self, http: &str) {
        let old = self.workers();
        self.change(http);
        self.signal(self.master_pid(), "HUP");
        wait_for("the old workers' end", || {
            let now = self.workers();
            !now.is_empty() && now.iter().all(|pid| !old.contains(pid))
        });
    }

    /// Reloads, and waits until the old workers accept no more. They may still have requests.
    pub(crate) fn reload_while_busy(&self, http: &str) {
        let stopping = || self.log().matches("gracefully shutting down").count();
        let expected = stopping() + count(self.workers);
        self.change(http);
        self.signal(self.master_pid(), "HUP");
        wait_for("the old workers", || stopping() >= expected);
    }

    /// Rewrites the configuration without reloading.
    pub(crate) fn change(&self, http: &str) {
        let text = full_config(
            &self.folder,
            self.port,
            &main_context(self.workers, &self.more),
            http,
        );
        self.folder.write("nginx.conf", &text);
    }
}

fn main_context(workers: &str, more: &str) -> String {
    let processes = match workers {
        "single" => "daemon off; master_process off;".to_owned(),
        "daemon" => "worker_processes 1;".to_owned(),
        _ => format!("daemon off; worker_processes {workers};"),
    };
    format!("{processes} {more}")
}

/// The minimum number of workers.
fn count(workers: &str) -> usize {
    match workers {
        "single" => 0,
        "auto" | "daemon" => 1,
        number => number.parse().expect("a number of workers"),
    }
}

/// Compiles C source into a shared library in `folder`. `NGINX_CC` names a cross-compiler.
pub(crate) fn library(folder: &Folder, name: &str, source: &str) -> PathBuf {
    let source = folder.write(&format!("{name}.c"), source);
    let library = folder.0.join(format!("{name}.so"));
    let mut cc = Command::new(std::env::var_os("NGINX_CC").unwrap_or("cc".into()));
    cc.args(["-O2", "-shared", "-fPIC", "-o"])
        .arg(&library)
        .arg(&source);
    assert!(cc.status().expect("cc runs").success());
    library
}

pub(crate) fn signal_to(pid: u32, name: &str) {
    assert!(signal(pid, name), "kill -{name} {pid}");
}

impl Drop for Nginx {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("error log of nginx:\n{}", self.log());
        }
        if self.master != self.process.id() {
            for pid in [vec![self.master], self.workers()].concat() {
                signal(pid, "TERM");
            }
            poll(PATIENCE, || self.workers().is_empty().then_some(()));
        }
    }
}

/// Runs `nginx -t` on this content of `http`. Returns whether it passed, and its output.
pub(crate) fn check_with(binary: &Path, http: &str) -> (bool, String) {
    check_preloading(binary, Path::new(""), http)
}

/// As [`check_with`], with a library loaded before all others.
pub(crate) fn check_preloading(binary: &Path, library: &Path, http: &str) -> (bool, String) {
    let mut command = Command::new(binary);
    command.env("LD_PRELOAD", library);
    test_http(command, &Folder::new(), http)
}

/// As [`check`], in a folder with additional files.
pub(crate) fn check_in(folder: &Folder, http: &str) -> (bool, String) {
    test_http(Command::new(nginx_binary()), folder, http)
}

/// As [`check_in`], for a complete configuration file.
pub(crate) fn whole_file_check(folder: &Folder, file: &str) -> (bool, String) {
    let own = format!("http {{ {TEMP_PATHS} access_log access.log;");
    let file = format!("pid nginx.pid;\n{}", file.replacen("http {", &own, 1));
    test_file(Command::new(nginx_binary()), folder, &file)
}

fn test_http(command: Command, folder: &Folder, http: &str) -> (bool, String) {
    test_file(command, folder, &full_config(folder, tcp_port(), "", http))
}

fn test_file(mut command: Command, folder: &Folder, file: &str) -> (bool, String) {
    folder.write("nginx.conf", file);
    let _ = fs::remove_file(folder.0.join("error.log")); // of an earlier test
    command.arg("-t");
    let mut process = nginx::spawn(command, &folder.0).expect("nginx runs");
    let accepted = process.wait().success();
    (accepted, process.log() + &folder.1.read("error.log"))
}

pub(crate) fn check(http: &str) -> (bool, String) {
    check_with(&nginx_binary(), http)
}

/// Asserts that `nginx -t` fails with a message that contains `part`.
#[track_caller]
pub(crate) fn refused(http: &str, part: &str) {
    let (accepted, printed) = check(http);
    assert!(!accepted && printed.contains(part), "{http}: {printed}");
}
