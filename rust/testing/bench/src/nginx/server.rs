//! One nginx of a measurement: its folder, its processes, and wrk against it.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use gabion_testkit::member::{free_udp_ports, peers_up};
use gabion_testkit::nginx::{TEMP_PATHS, launch};
use gabion_testkit::process::Process;
use gabion_testkit::wait::{PATIENCE, retry};
use gabion_testkit::{RunDir, http, port, procfs};

use super::NginxOptions;
use crate::limits::NGINX_CONNECTIONS;
use crate::{BenchError, system};

/// A running nginx. Its master and workers end with it.
pub(crate) struct Server {
    pub(crate) addr: SocketAddr,
    process: Process,
    pub(super) dir: RunDir,
}

/// How nginx is run.
#[derive(Clone, Copy)]
pub(crate) enum Launch<'a> {
    /// As a master with this many workers.
    Workers(usize),
    /// As one process, under a program with these arguments.
    Under(&'a [&'a str]),
}

impl Server {
    /// Starts one with these rules in `http` and these locations.
    pub(crate) async fn start(
        options: &NginxOptions,
        mode: Launch<'_>,
        rules: &str,
        locations: &str,
    ) -> Result<Server, BenchError> {
        let dir = RunDir::new("gabion-bench-nginx")?;
        let path = dir.path();
        let addr = port::reserve()?;
        let conf = conf(options, mode, path, addr)
            .replace("RULES", rules)
            .replace("LOCATIONS", locations);
        std::fs::write(path.join("nginx.conf"), conf)?;
        std::fs::write(path.join("x.txt"), "hello\n")?;
        let (command, workers) = match mode {
            Launch::Workers(count) => (Command::new(&options.nginx), count),
            Launch::Under(words) => {
                let (program, args) = words.split_first().ok_or_else(|| void("no program"))?;
                let mut command = Command::new(program);
                command.args(args).arg(&options.nginx);
                (command, 0)
            }
        };
        let process = launch(command, path, workers).await?;
        Ok(Server { addr, dir, process })
    }

    /// Starts `count` instances with one worker each, and waits until they gossip.
    pub(super) async fn cluster(
        options: &NginxOptions,
        count: usize,
        rules: &str,
        locations: &str,
    ) -> Result<Vec<Server>, BenchError> {
        let binds = Vec::from_iter(free_udp_ports(count)?.iter().map(ToString::to_string));
        let (peers, mut servers) = (binds.join(" "), Vec::new());
        for bind in binds {
            let http = format!("{rules} gabion_gossip_bind {bind}; gabion_peers {peers};");
            servers.push(Server::start(options, Launch::Workers(1), &http, locations).await?);
        }
        for server in &servers {
            let connected = |status: &_| peers_up(status) == count - 1;
            server.wait_for("all peers are up", connected).await?;
        }
        Ok(servers)
    }

    /// Process id of its master.
    pub(crate) fn master(&self) -> u32 {
        self.process.id()
    }

    /// Process ids of its workers.
    pub(super) fn workers(&self) -> Vec<u32> {
        procfs::children(self.process.id())
    }

    /// CPU time of its workers, including the gossip thread.
    pub(super) fn cpu_seconds(&self) -> Result<f64, BenchError> {
        system::cpu_seconds(&self.workers())
    }

    /// Waits until `gabion_status` meets a condition.
    pub(super) async fn wait_for(
        &self,
        what: &str,
        condition: impl Fn(&serde_json::Value) -> bool,
    ) -> Result<(), BenchError> {
        retry(|| async {
            let status = http::get_json(self.addr, "/state").await?;
            let late = || BenchError::Void(format!("timed out waiting until {what}: {status}"));
            condition(&status).then_some(()).ok_or_else(late)
        })
        .await
    }

    /// Runs wrk on `/a` for a second, in the server's directory.
    pub(super) fn wrk(&self, arguments: &[&str]) -> Result<Counted, BenchError> {
        let connections = format!("-c{}", NGINX_CONNECTIONS * self.workers().len());
        let mut wrk = Command::new("wrk");
        wrk.current_dir(self.dir.path()).args(arguments);
        wrk.args(["-t1", "-d1s", &connections]);
        let text = system::output(wrk.arg(format!("http://{}/a", self.addr)))?;
        match counted(&text) {
            Some(counted) if counted.requests > 0 && !text.contains("Socket errors") => Ok(counted),
            _ => Err(BenchError::Void(format!("wrk: {text}"))),
        }
    }

    /// Stops nginx, then reads `file`.
    ///
    /// # Errors
    /// It did not exit in time, or the file is missing.
    pub(super) async fn stop_and_read(mut self, file: &Path) -> Result<String, BenchError> {
        // Under valgrind a signal can arrive just before nginx waits for events, and then has no
        // effect until one occurs.
        let addr = self.addr;
        let events = tokio::spawn(async move {
            loop {
                let _ = tokio::net::TcpStream::connect(addr).await;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
        let ended = self.process.stop(PATIENCE).await;
        events.abort();
        ended?;
        Ok(std::fs::read_to_string(file)?)
    }
}

fn void(why: &str) -> BenchError {
    BenchError::Void(why.to_owned())
}

fn conf(options: &NginxOptions, mode: Launch<'_>, dir: &Path, addr: SocketAddr) -> String {
    let processes = match mode {
        Launch::Workers(count) => format!("worker_processes {count};"),
        Launch::Under(_) => "master_process off;".to_owned(),
    };
    let module = options.module.display();
    let dir = dir.display();
    format!(
        "load_module {module};\ndaemon off;\n{processes}\nuser root;\npid {dir}/nginx.pid;\n\
         error_log {dir}/error.log crit;\nevents {{ worker_connections 12288; }}\nhttp {{\n\
         {TEMP_PATHS}\n\
         access_log off;\n    keepalive_requests 1000000000;\n    limit_req_status 429;\n    \
         limit_req_log_level info;\n    gabion_log_level info;\nRULES\n    server {{\n        \
         listen {addr};\n        root {dir};\n        \
         location = /state {{ gabion off; gabion_status; }}\nLOCATIONS\n    }}\n}}\n"
    )
}

/// What wrk counted.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counted {
    /// Requests that were answered.
    pub(super) requests: u64,
    /// Those of them that were not answered with 2xx or 3xx.
    pub(super) denied: u64,
}

fn counted(text: &str) -> Option<Counted> {
    let number = |mark: &str| {
        let line = text.lines().find(|line| line.contains(mark))?;
        line.split_whitespace().find_map(|word| word.parse().ok())
    };
    Some(Counted {
        requests: number(" requests in ")?,
        denied: number("Non-2xx").unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrk_output_is_parsed() {
        let text = "Running 1s test @ http://x/\n  1 threads and 8 connections\n  Thread Stats\n  \
                    43029 requests in 1.10s, 10.01MB read\n  Non-2xx or 3xx responses: 17\n\
                    Requests/sec:  39117.01\n";
        let counted = counted(text).unwrap();
        assert_eq!((counted.requests, counted.denied), (43_029, 17));
        assert!(super::counted("nothing").is_none());
    }
}
