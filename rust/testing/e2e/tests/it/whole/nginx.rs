//! An nginx instance that reloads, stops and upgrades while its workers still have requests.

use std::net::SocketAddr;
use std::process::Command;

use gabion_envoy_e2e::doors::Programs;
use gabion_testkit::nginx::{TEMP_PATHS, master, spawn};
use gabion_testkit::process::signal;
use gabion_testkit::procfs::children;
use gabion_testkit::wait::{until, wait_for};
use gabion_testkit::{Scratch, port};

use super::config::limits;
use super::ideal::{ESTIMATE, SESSION};

const WORKERS: usize = 2;

pub(super) struct Nginx {
    pub(super) http: SocketAddr,
    pub(super) stream: SocketAddr,
    text: String,
    /// One for each start. Earlier masters may still be draining.
    folders: Vec<Scratch>,
    masters: Vec<u32>,
    version: usize,
}

/// Whether a process has been told to finish its requests, or has ended.
pub(crate) fn is_draining(pid: u32) -> bool {
    let title = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    title.is_empty() || title.contains("shutting down")
}

fn load_stream(programs: &Programs) -> String {
    let version = Command::new(&programs.nginx).arg("-V").output().unwrap();
    let is_dynamic = String::from_utf8_lossy(&version.stderr).contains("--with-stream=dynamic");
    let module = programs
        .nginx
        .with_file_name("../lib/nginx/modules/ngx_stream_module.so");
    String::from_iter(is_dynamic.then(|| format!("load_module {};", module.display())))
}

impl Nginx {
    /// `gossip` starts with its own address.
    pub(super) fn start(gossip: &[SocketAddr], [upstream, down]: [SocketAddr; 2]) -> Self {
        let programs = Programs::find().unwrap();
        let [http, stream] = [(); 2].map(|()| port::reserve().unwrap());
        let peers = Vec::from_iter(gossip[1..].iter().map(ToString::to_string)).join(" ");
        let (estimate, cost) = SESSION;
        let text = format!(
            "load_module {module}; {load_stream} worker_processes {WORKERS}; pid nginx.pid;
            error_log error.log notice; events {{}}
            http {{
                access_log off; {TEMP_PATHS} proxy_buffering off; proxy_read_timeout 1h;
                gabion_limit_zone zone=counters:4m; gabion_rules_file limits.yaml;
                gabion_bind user $http_x_user; gabion_exact_timeout min=50ms max=60s;
                gabion_limit_rule tokens reserve={ESTIMATE} cost=$upstream_http_x_tokens;
                gabion_limit_rule billed reserve={ESTIMATE} cost=$upstream_http_x_tokens;
                gabion_gossip_bind {own}; gabion_peers {peers};
                server {{
                    listen {http}; gabion_domain edge;
                    location /admin/ {{ gabion off; gabion_admin; }}
                    location /task/down {{ proxy_pass http://{down}; }}
                    location /task/beacon {{
                        proxy_ignore_client_abort on; proxy_pass http://{upstream};
                    }}
                    location / {{ proxy_pass http://{upstream}; }}
                }}
            }}
            stream {{
                gabion_limit_rule sessions user:$remote_addr domain=tcp concurrency=1000;
                gabion_limit_rule traffic user:$remote_addr domain=tcp rate=1000000r/y
                    reserve={estimate} cost={cost};
                server {{ listen {stream}; gabion_limit sessions traffic; proxy_pass {upstream}; }}
            }}",
            module = programs.module.display(),
            load_stream = load_stream(&programs),
            own = gossip[0],
        );
        let mut nginx = Nginx {
            http,
            stream,
            text,
            folders: Vec::new(),
            masters: Vec::new(),
            version: 0,
        };
        nginx.launch();
        nginx
    }

    fn folder(&self) -> &Scratch {
        self.folders.last().unwrap()
    }

    /// As a daemon, since nginx ignores USR2 while its parent runs.
    fn launch(&mut self) {
        self.folders.push(Scratch::new());
        self.folder().file("nginx.conf", &self.text);
        self.folder().file("limits.yaml", &limits(self.version));
        let command = Command::new(Programs::find().unwrap().nginx);
        let status = spawn(command, &self.folder().0).unwrap().wait();
        assert!(status.success(), "{}", self.folder().read("nginx.log"));
        self.await_master();
    }

    fn await_master(&mut self) {
        let new = || master(&self.folder().0, WORKERS).filter(|pid| !self.masters.contains(pid));
        let pid = until("a new master", new);
        self.masters.push(pid);
    }

    /// Sends the master a signal, and waits until its workers take no new requests.
    fn drain(master: u32, name: &str, workers: &[u32]) {
        signal(master, name);
        wait_for("the workers to drain", || {
            workers.iter().all(|pid| is_draining(*pid))
        });
    }

    fn current(&self) -> (u32, Vec<u32>) {
        let pid = *self.masters.last().unwrap();
        (pid, children(pid))
    }

    /// With `changes_rules` the counters move to a new zone.
    pub(super) fn reload(&mut self, changes_rules: bool) {
        self.version += usize::from(changes_rules);
        self.folder().file("limits.yaml", &limits(self.version));
        let (pid, workers) = self.current();
        Self::drain(pid, "HUP", &workers);
    }

    /// Reloads with a timeout so short that a silent owner causes lapses, or with the long one.
    pub(super) fn set_hasty(&mut self, is_hasty: bool) {
        let max = if is_hasty { "max=100ms" } else { "max=60s" };
        self.folder()
            .file("nginx.conf", &self.text.replace("max=60s", max));
        self.reload(false);
    }

    pub(super) fn stop_and_start(&mut self) {
        let (pid, workers) = self.current();
        Self::drain(pid, "QUIT", &workers);
        wait_for("the ports", || {
            [self.http, self.stream]
                .iter()
                .all(|at| std::net::TcpListener::bind(at).is_ok())
        });
        self.launch();
    }

    pub(super) fn upgrade(&mut self) {
        let (pid, workers) = self.current();
        signal(pid, "USR2");
        self.await_master();
        Self::drain(pid, "QUIT", &workers);
    }

    pub(super) fn logs(&self) -> String {
        String::from_iter(self.folders.iter().map(|folder| folder.read("error.log")))
    }

    /// Waits until every earlier master and worker has exited.
    pub(super) fn await_drained(&self) {
        let earlier = &self.masters[..self.masters.len() - 1];
        wait_for("the earlier masters' end", || {
            earlier.iter().all(|pid| is_draining(*pid))
        });
        wait_for("the earlier workers' end", || {
            self.current().1.len() == WORKERS
        });
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        for pid in self.masters.iter().filter(|pid| !is_draining(**pid)) {
            signal(*pid, "TERM");
        }
    }
}
