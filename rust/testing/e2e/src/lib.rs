//! Fixtures for end-to-end tests with real Envoy, gabiond and nginx.
//!
//! Unless `GABIOND` is set, gabiond is built from the current sources. Processes stop when their
//! fixture is dropped. If Envoy is missing, a test fails with installation advice instead of
//! skipping.
#![forbid(unsafe_code)]

pub mod doors;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gabion_loader::rls::{DescriptorStatus, charge};
use gabion_testkit::RunDir;
use gabion_testkit::cluster::Launcher;
use gabion_testkit::envoy::{Envoy, Timeouts};
use gabion_testkit::http::{self, Reply};
use gabion_testkit::member::{Member, launch};
use gabion_testkit::process::{Process, without_settings};
use gabion_testkit::upstream::Upstream;
pub use gabion_testkit::wait::PATIENCE;
use gabion_testkit::wait::retry;
use tonic::transport::Endpoint;

/// What a test fails with.
pub type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// Sleeps past midnight UTC if it is near, so that no daily window ends during a test.
fn avoid_midnight() {
    gabion_testkit::wait::avoid_midnight(300);
}

/// Envoy, two members and an upstream. Everything ends when this is dropped.
#[derive(Debug)]
pub struct Edge {
    /// The members, in the order of Envoy's configuration.
    pub members: Vec<Member>,
    /// Envoy.
    pub envoy: Envoy,
    /// What Envoy protects.
    pub upstream: Upstream,
    dir: RunDir,
}

impl Edge {
    /// Starts an edge whose members have these `limits` (YAML, domain `edge`). Envoy's timeouts are
    /// long, so statuses reflect the members' verdicts even on a busy machine.
    pub async fn start(limits: &str) -> Result<Edge, AnyError> {
        Edge::start_with(limits, Timeouts::Patient).await
    }

    /// Like [`Edge::start`], with the example configuration's timeouts, for testing unresponsive
    /// members. On a busy machine, any request may then fail open.
    pub async fn start_as_shipped(limits: &str) -> Result<Edge, AnyError> {
        Edge::start_with(limits, Timeouts::AsShipped).await
    }

    async fn start_with(limits: &str, timeouts: Timeouts) -> Result<Edge, AnyError> {
        let program = gabiond()?;
        avoid_midnight();
        let dir = RunDir::new("gabion-envoy-e2e")?;
        let mut launcher = Launcher::new(dir.path(), 2).await?;
        launcher.gabiond_pair(&program, limits).await?;
        let envoy = launcher.shipped_envoy(timeouts).await?;
        println!("files of this edge: {}", dir.path().display());
        Ok(Edge {
            members: launcher.members,
            envoy,
            upstream: launcher.upstream,
            dir,
        })
    }

    /// Leaves logs and configuration behind.
    pub fn keep_files(&mut self) {
        self.dir.keep();
    }

    /// One request through Envoy.
    pub async fn get(&self, path: &str, headers: &[(&str, &str)]) -> Result<Reply, AnyError> {
        Ok(http::get(self.envoy.listener, path, headers).await?)
    }

    /// Waits until Envoy has logged `lines` lines of its access log; returns them.
    pub async fn access_log(&self, lines: usize) -> Result<Vec<serde_json::Value>, AnyError> {
        retry(|| async {
            let log = self.envoy.process.log();
            let found: Vec<&str> = log.lines().filter(|line| line.starts_with('{')).collect();
            if found.len() < lines {
                return Err(format!("{} lines of {lines}: {log}", found.len()).into());
            }
            found.iter().map(|l| Ok(serde_json::from_str(l)?)).collect()
        })
        .await
    }

    /// The value of one of Envoy's counters.
    pub async fn envoy_counter(&self, name: &str) -> Result<u64, AnyError> {
        let reply = http::get(self.envoy.admin, "/stats", &[]).await?;
        let line = reply.body.lines().find_map(|line| line.strip_prefix(name));
        let value = line.and_then(|rest| rest.strip_prefix(": "));
        let value = value.ok_or_else(|| format!("Envoy has no counter {name}"))?;
        Ok(value.trim().parse()?)
    }

    /// Charges one hit to the descriptor `entries` at each member. Each then has a row for it and
    /// shows every remote hit; without a row, remote counts appear only above limit / 2n.
    pub async fn prime(&self, entries: &[(&str, &str)]) -> Result<(), AnyError> {
        for member in &self.members {
            ask(member, entries, 1).await?;
        }
        Ok(())
    }

    /// Waits until every member reads `remaining` for the descriptor `entries`; charges nothing.
    pub async fn agree(&self, entries: &[(&str, &str)], remaining: u32) -> Result<(), AnyError> {
        for member in &self.members {
            retry(|| async {
                match ask(member, entries, 0).await?.limit_remaining {
                    got if got == remaining => Ok::<_, AnyError>(()),
                    got => Err(format!("{}: {got} left, not {remaining}", member.envoy).into()),
                }
            })
            .await?;
        }
        Ok(())
    }
}

/// Charges `hits` to one descriptor at `member`; 0 only reads.
pub async fn ask(
    member: &Member,
    entries: &[(&str, &str)],
    hits: u64,
) -> Result<DescriptorStatus, AnyError> {
    let endpoint = Endpoint::from_shared(format!("http://{}", member.envoy))?;
    Ok(charge(endpoint.connect().await?, "edge", entries, hits).await?)
}

/// Starts one member with a configuration of its own; it listens on return.
pub async fn start_alone(dir: &Path, config: &str) -> Result<Process, AnyError> {
    avoid_midnight();
    let (file, ports) = (dir.join("gabiond.yaml"), dir.join("ports.json"));
    std::fs::write(&file, config)?;
    let mut command = without_settings(gabiond()?);
    command.arg(&file);
    Ok(launch("gabiond", command, &ports).await?.0)
}

/// Whether `gabiond check` accepts a file of the source tree, and its output.
pub fn check_config(path: &str) -> Result<(bool, String), AnyError> {
    let root = gabion_testkit::source_root();
    let run = without_settings(gabiond()?)
        .arg("check")
        .arg(root.join(path))
        .output()?;
    let output = [run.stdout, run.stderr].concat();
    Ok((
        run.status.success(),
        String::from_utf8_lossy(&output).into_owned(),
    ))
}

/// `gabiond`: `GABIOND`, or the one built from the present sources beside this test.
pub fn gabiond() -> Result<PathBuf, AnyError> {
    if let Some(path) = std::env::var_os("GABIOND") {
        return Ok(PathBuf::from(path));
    }
    let profile_dir = gabion_testkit::process::build_dir();
    build(&profile_dir)?;
    Ok(profile_dir.join("gabiond"))
}

/// Builds gabiond, which is quick if nothing has changed.
fn build(profile_dir: &Path) -> Result<(), AnyError> {
    let profile = match profile_dir.file_name().and_then(|name| name.to_str()) {
        Some("debug") => "dev",
        Some(name) => name,
        None => return Err("the test is not in Cargo's target directory; set GABIOND".into()),
    };
    let target_dir = profile_dir
        .parent()
        .ok_or("the test is not in Cargo's target directory; set GABIOND")?;
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let status = Command::new(cargo)
        .args([
            "build",
            "--quiet",
            "-p",
            "gabion-server",
            "--bin",
            "gabiond",
        ])
        .args(["--profile", profile, "--target-dir"])
        .arg(target_dir)
        .current_dir(gabion_testkit::source_root())
        .stdin(Stdio::null())
        .status()?;
    if status.success() {
        Ok(())
    } else {
        Err("gabiond does not build: cargo build -p gabion-server".into())
    }
}
