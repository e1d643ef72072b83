//! `gabiond app`, which runs one gabiond for the workers of an application.

use std::fs::{self, File};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use gabion_testkit::process::{Process, signal};

use super::limits::{cart, declaration};
use super::*;

/// A machine, with its state directory and its temporary directory.
struct Host {
    scratch: Scratch,
    state: PathBuf,
    variables: Vec<(&'static str, String)>,
}

/// An application's private socket.
#[derive(Debug, PartialEq)]
struct Socket(PathBuf);

impl Host {
    fn new() -> Host {
        let scratch = Scratch::new();
        Host {
            state: scratch.0.join("state"),
            scratch,
            variables: Vec::new(),
        }
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = gabiond();
        command.args(words).envs(self.variables.clone());
        command.env("STATE_DIRECTORY", &self.state);
        command.env("TMPDIR", &self.scratch.0);
        command
    }

    /// Stands for a worker. gabiond stops by itself once a failed test has dropped all of them.
    fn worker(&self) -> Process {
        let mut command = Command::new("sleep");
        command.arg("600");
        Process::start("worker", command, &self.scratch.0, "install coreutils").unwrap()
    }

    #[track_caller]
    fn app(&self, verb: &str, name: &str, worker: &Process, options: &[&str]) -> String {
        let mut command = self.command(&["app", verb, name, &worker.id().to_string()]);
        // gabiond inherits the standard error, and would hold a pipe open.
        let mut log = File::options();
        let log = log
            .create(true)
            .append(true)
            .open(self.scratch.0.join("log"));
        let output = command.args(options).stderr(log.unwrap()).output().unwrap();
        assert!(output.status.success(), "{}", self.scratch.read("log"));
        String::from_utf8(output.stdout).unwrap()
    }

    #[track_caller]
    fn join(&self, name: &str, worker: &Process, options: &[&str]) -> Socket {
        Socket(self.app("join", name, worker, options).trim_end().into())
    }

    fn leave(&self, name: &str, worker: &Process) {
        self.app("leave", name, worker, &[]);
    }
}

impl Socket {
    fn ports(&self) -> Value {
        serde_json::from_slice(&fs::read(self.0.with_file_name("ports")).unwrap()).unwrap()
    }

    fn pid(&self) -> u32 {
        self.ports()["pid"].as_u64().unwrap().try_into().unwrap()
    }

    fn is_running(&self) -> bool {
        let lock = File::open(self.0.with_file_name("running")).unwrap();
        lock.try_lock_shared().is_err()
    }

    /// Declares a limit of five, and makes one check.
    #[track_caller]
    fn remaining(&self) -> Value {
        self.ok("/limits", &declaration("5r/h"));
        self.ok("/check", &cart("a"))["remaining"].take()
    }
}

impl Requests for Socket {
    fn exchange(&self, request: &str) -> (u16, Value) {
        let stream = UnixStream::connect(&self.0).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut connection = Connection::over(stream);
        connection.send_raw(request).unwrap();
        reply_on(&mut connection)
    }
}

#[test]
fn workers_share_one_gabiond_whose_counts_outlast_the_last() {
    let host = Host::new();
    let workers = [(); 4].map(|()| host.worker());
    let joined = std::thread::scope(|scope| {
        let joins = workers.each_ref().map(|worker| {
            scope.spawn(|| {
                let socket = host.join("shop", worker, &[]);
                (socket.pid(), socket)
            })
        });
        joins.map(|join| join.join().unwrap())
    });
    assert!(joined.iter().all(|one| *one == joined[0]), "{joined:?}");
    let (_, socket) = &joined[0];
    for (worker, remaining) in workers.iter().zip([4, 3, 2, 1]) {
        assert_eq!(socket.remaining(), remaining);
        host.leave("shop", worker);
    }
    assert!(!socket.is_running());
    assert_eq!(host.join("shop", &workers[0], &[]).remaining(), 0);

    let key = json!({"domain": "code:shop", "rule": "app.cart:2", "attributes": {"key": "a"}});
    assert_eq!(
        socket.ok("/reset", &key)["found"],
        true,
        "it needs no token"
    );
    host.leave("shop", &workers[0]);
    assert_eq!(
        host.scratch.read("log"),
        "",
        "the application's log stays its own"
    );
}

#[test]
fn a_join_restarts_a_crashed_gabiond_which_stops_after_a_killed_worker() {
    let host = Host::new();
    let mut worker = host.worker();
    let socket = host.join("shop", &worker, &[]);
    let crashed = socket.pid();
    assert!(signal(crashed, "KILL"));
    wait_for("the crash", || !socket.is_running());
    assert_eq!(host.join("shop", &worker, &[]), socket);
    assert_ne!(socket.pid(), crashed);
    assert_eq!(socket.remaining(), 4);
    worker.kill();
    wait_for("the stop", || !socket.is_running());
    let next = host.worker();
    assert_eq!(host.join("shop", &next, &[]).remaining(), 3);
    host.leave("shop", &next);
}

#[test]
fn a_deploy_s_policy_applies_once_its_first_worker_has_joined() {
    let host = Host::new();
    let [old, new] = [(); 2].map(|()| host.worker());
    let policy = |rate| format!("limits: [{{name: user, by: user, rate: {rate}}}]");
    let [first, second] = ["5r/h", "9r/h"].map(|rate| directory(&[("p.yaml", &policy(rate))]));
    let path = |folder: &Scratch| text(&folder.0.join("p.yaml")).to_owned();
    let check = json!({"attributes": ann()});
    let socket = host.join("shop", &old, &["--policy", &path(&first)]);
    assert_eq!(socket.verdict(&check), "user 4");
    let pid = socket.pid();
    host.join("shop", &new, &["--policy", &path(&second)]);
    assert_eq!(socket.verdict(&check), "user 7");
    host.leave("shop", &old);
    drop(first);
    assert_eq!(socket.remaining(), 4);
    assert_eq!(
        (socket.verdict(&check), socket.pid()),
        ("user 6".to_owned(), pid)
    );
    host.leave("shop", &new);
}

#[test]
fn check_explains_a_wrong_name_policy_or_variable() {
    let host = Host::new();
    let policy = host
        .scratch
        .file("p.yaml", "limits: [{name: user, by: user, rate: often}]");
    let check = |words: &[&str]| host.command(&[&["app", "check"], words].concat());
    ended_with(&check(&["shop"]).output().unwrap(), 0);
    let mut misspelt = check(&["shop"]);
    misspelt.env("GABION_GOSIP_BIND", "127.0.0.1:0");
    for (mut command, why) in [
        (check(&["../shop"]), "no name of an application"),
        (check(&["shop", "--policy", text(&policy)]), "p.yaml:1"),
        (misspelt, "GABION_GOSSIP_BIND"),
    ] {
        ended_with(&command.output().unwrap(), 1).assert_contains(why);
    }
}

#[test]
fn two_applications_stay_apart_and_commands_find_each_by_name() {
    let host = Host::new();
    let worker = host.worker();
    let [shop, blog] = ["shop", "blog"].map(|name| host.join(name, &worker, &[]));
    assert_eq!([&shop, &shop, &blog].map(Socket::remaining), [4, 3, 4]);
    let reset = |member| {
        let mut command = host.command(&["reset", "--member", member, "app.cart:2", "a"]);
        command.output().unwrap()
    };
    ended_with(&reset("app:blog"), 0);
    assert_eq!([&shop, &blog].map(Socket::remaining), [2, 4]);
    host.leave("blog", &worker);
    ended_with(&reset("app:blog"), 2).assert_contains("no gabiond runs for the application blog");
    assert_eq!(shop.remaining(), 1);
    host.leave("shop", &worker);
}

#[test]
fn an_unusable_state_directory_moves_the_socket() {
    let long = "a".repeat(120);
    // Not even root can create a directory below a file.
    for (state, after_restart) in [(Path::new(&long), 3), (Path::new("file/state"), 4)] {
        let mut host = Host::new();
        host.scratch.file("file", "");
        host.state = host.scratch.0.join(state);
        let worker = host.worker();
        for remaining in [4, after_restart] {
            let socket = host.join("shop", &worker, &[]);
            assert!(!socket.0.starts_with(&host.state), "{socket:?}");
            assert_eq!(socket.remaining(), remaining, "{state:?}");
            host.leave("shop", &worker);
        }
    }
}

#[test]
fn variables_join_the_hosts_into_a_cluster() {
    let addresses = gabion_testkit::member::free_udp_ports(2).unwrap();
    let peers = format!("{},{}", addresses[0], addresses[1]);
    let hosts = [0, 1].map(|number| Host {
        variables: vec![
            ("GABION_GOSSIP_BIND", addresses[number].to_string()),
            ("GABION_DISCOVERY_STATIC", peers.clone()),
            ("GABION_EXACT_TIMEOUT_MIN", "2m".to_owned()),
        ],
        ..Host::new()
    });
    let worker = hosts[0].worker();
    let sockets = hosts.each_ref().map(|host| host.join("shop", &worker, &[]));
    assert_eq!(
        [0, 1, 0].map(|number| sockets[number].remaining()),
        [4, 3, 2]
    );
    hosts[0].leave("shop", &worker);
    assert_eq!(sockets[1].remaining(), 1);
    hosts[1].leave("shop", &worker);
}
