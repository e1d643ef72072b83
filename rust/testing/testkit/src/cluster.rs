//! Launches a local cluster of gabiond and nginx members, with Envoy and an upstream.
//!
//! The demo, the examples and the end-to-end tests all use this. Add the members, with generated or
//! custom configuration, then start Envoy, which first waits for the members to connect.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use crate::envoy::{self, Envoy, Timeouts};
use crate::member::{Member, config_text, free_udp_ports};
use crate::nginx::{self, Nginx};
use crate::process::without_settings;
use crate::upstream::Upstream;
use crate::{LocalError, port};

/// The members of a cluster and its upstream. Dropping them stops them.
#[derive(Debug)]
pub struct Launcher<'a> {
    /// A reserved gossip address for each member.
    pub gossip: Vec<SocketAddr>,
    /// The gabiond members started so far.
    pub members: Vec<Member>,
    /// The service behind Envoy.
    pub upstream: Upstream,
    dir: &'a Path,
    peers: usize,
}

impl<'a> Launcher<'a> {
    /// Prepares a cluster of `size` members whose configuration and logs go into `dir`.
    pub async fn new(dir: &'a Path, size: usize) -> Result<Self, LocalError> {
        let upstream = Upstream::start().await;
        Ok(Launcher {
            gossip: free_udp_ports(size)?,
            members: Vec::new(),
            upstream: upstream.map_err(|error| LocalError::answer("the upstream", error))?,
            dir,
            peers: size.saturating_sub(1),
        })
    }

    /// Skips the wait for peers, for members that are configured not to reach each other.
    pub fn isolate(&mut self) {
        self.peers = 0;
    }

    /// Starts a gabiond on `config`, which is saved as `NAME.yaml`.
    pub async fn gabiond(
        &mut self,
        program: &Path,
        name: &str,
        config: &str,
        arguments: &str,
    ) -> Result<(), LocalError> {
        let file = format!("{name}.yaml");
        self.write(&file, config)?;
        // A relative path would not survive the change of directory.
        let mut command = without_settings(program.canonicalize().as_deref().unwrap_or(program));
        command.current_dir(self.dir).arg(file);
        command.args(arguments.split_whitespace());
        self.members
            .push(Member::launch(name, command, self.dir).await?);
        Ok(())
    }

    /// Starts the two gabiond that `envoy/envoy.yaml` expects, on the first two gossip addresses.
    pub async fn gabiond_pair(&mut self, program: &Path, limits: &str) -> Result<(), LocalError> {
        for (i, name) in ["member-1", "member-2"].into_iter().enumerate() {
            let config = config_text(limits, name, i, &self.gossip);
            self.gabiond(program, name, &config, "").await?;
        }
        Ok(())
    }

    /// Starts nginx on `config`, filling in `ports` and the marks `nginx` and `upstream`.
    pub async fn nginx(
        &self,
        program: &Path,
        config: &str,
        ports: &[(&str, u16)],
    ) -> Result<Nginx, LocalError> {
        let (listener, upstream) = (port::reserve()?, self.upstream.address());
        let own = [("nginx", listener.port()), ("upstream", upstream.port())];
        self.write(
            "nginx.conf",
            &envoy::render(config, &[&own, ports].concat())?,
        )?;
        let process = nginx::launch(Command::new(program), self.dir, 2).await?;
        Ok(Nginx { process, listener })
    }

    /// Starts Envoy on `envoy/envoy.yaml`, in front of a [`Launcher::gabiond_pair`].
    pub async fn shipped_envoy(&self, timeouts: Timeouts) -> Result<Envoy, LocalError> {
        self.wait_connected().await?;
        let (pair, upstream) = (
            [0, 1].map(|i| self.members[i].envoy),
            self.upstream.address(),
        );
        envoy::start(&envoy::find()?, self.dir, upstream, pair, timeouts).await
    }

    /// Starts Envoy on `config`, filling in the marks `envoy`, `envoy-admin`, `upstream` and
    /// `gabiond`, which is the first member.
    pub async fn envoy(&self, program: &Path, config: &str) -> Result<Envoy, LocalError> {
        self.wait_connected().await?;
        let ports = [
            ("envoy", 0),
            ("envoy-admin", 0),
            ("upstream", self.upstream.address().port()),
            ("gabiond", self.members[0].envoy.port()),
        ];
        envoy::start_text(program, self.dir, config, &ports).await
    }

    /// Writes a file into the cluster's directory.
    pub fn write(&self, name: &str, content: &str) -> Result<(), LocalError> {
        let path = self.dir.join(name);
        std::fs::write(&path, content).map_err(LocalError::file(&path))
    }

    async fn wait_connected(&self) -> Result<(), LocalError> {
        for member in self.members.iter().filter(|_| self.peers > 0) {
            member.wait_ready().await?;
            member.wait_connected(self.peers).await?;
        }
        Ok(())
    }
}
