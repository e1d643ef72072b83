//! The demo's cluster: nginx, an Envoy with the module, another that calls two gabiond, and an
//! upstream behind each proxy.

use std::net::SocketAddr;
use std::path::PathBuf;

use gabion_testkit::RunDir;
use gabion_testkit::cluster::Launcher;
use gabion_testkit::envoy::{Envoy, Timeouts};
use gabion_testkit::member::Member;
use gabion_testkit::nginx::{Nginx, NginxSpec};
use gabion_testkit::upstream::Upstream;

use crate::module::Module;
use crate::{AnyError, Programs};

/// Members of the demo: two gabiond, nginx, and the Envoy with the module.
pub(crate) const MEMBERS: usize = 4;
/// The limit, per minute of UTC, over all members.
pub(crate) const LIMIT: u64 = 600;
/// `probe` measures replication lag. Its limit is so low that every hit is replicated at once.
/// The last three rules are for the traffic of `--keep`.
const LIMITS: &str = "
flags: {search_trial: {default: on}}
limits:
  - {name: api, domain: edge, descriptors: [{key: route, value: api}], rate: 600r/m}
  - {name: probe, domain: edge, descriptors: [{key: probe}], rate: 60r/h, pace: fast}
  - {name: login_fast, domain: edge, descriptors: [{key: login_fast}], rate: 5r/h, burst: 5,
     pace: fast}
  - {name: login_exact, domain: edge, descriptors: [{key: login_exact}], rate: 5r/h, burst: 5,
     pace: exact}
  - {name: shop, domain: edge, descriptors: [{key: client}], rate: 1000r/m}
  - {name: search, domain: edge, descriptors: [{key: searcher}], rate: 30r/m, mode: dry_run,
     if_flag: search_trial}
  - {name: sign_in, domain: edge, descriptors: [{key: account}], rate: 5r/m, ban: 10m}
";
/// Binds the rules' descriptor keys to nginx variables.
const BINDINGS: &str = "gabion_limit_rule api route:\"api\";
    gabion_limit_rule probe probe:$arg_value;
    gabion_limit_rule login_fast login_fast:$arg_user;
    gabion_limit_rule login_exact login_exact:$arg_user;
    gabion_limit_rule shop client:$http_x_client;
    gabion_limit_rule search searcher:$http_x_client;
    gabion_limit_rule sign_in account:$http_x_client;
    gabion_exact_timeout min=500ms;";

pub(crate) struct Cluster {
    pub(crate) members: Vec<Member>,
    pub(crate) nginx: Nginx,
    pub(crate) envoy: Envoy,
    pub(crate) module: Module,
    behind_envoy: Upstream,
    behind_nginx: Upstream,
    dir: RunDir,
}

/// Requests that reached the upstream behind each proxy.
#[derive(Clone, Copy)]
pub(crate) struct Served {
    pub(crate) envoy: u64,
    pub(crate) nginx: u64,
    pub(crate) module: u64,
}

impl Cluster {
    pub(crate) async fn start(programs: &Programs) -> Result<Cluster, AnyError> {
        let mut dir = RunDir::new("gabion-demo")?;
        println!("Starting {MEMBERS} members that share one limit of {LIMIT} requests a minute:");
        let behind_nginx = Upstream::start().await?;
        let mut launcher = Launcher::new(dir.path(), MEMBERS).await?;
        let spec = nginx_spec(programs, &launcher.gossip, behind_nginx.address());
        let started = async {
            // The logins bypass Envoy, and so need not fit into its timeout.
            let config = format!("exact_timeout_min: 500ms{LIMITS}");
            launcher.gabiond_pair(&programs.gabiond, &config).await?;
            let nginx = Nginx::start(&spec, dir.path()).await?;
            let module = Module::start(dir.path(), &launcher.gossip, &config).await?;
            let envoy = launcher.shipped_envoy(Timeouts::AsShipped).await?;
            Ok::<_, AnyError>((nginx, envoy, module))
        };
        let started = started.await;
        let (members, behind_envoy) = (launcher.members, launcher.upstream);
        let (nginx, envoy, module) = started.map_err(|error| {
            dir.keep();
            let files = dir.path().display();
            format!("{error}\n(configuration and logs: {files})")
        })?;
        let cluster = Cluster {
            members,
            nginx,
            envoy,
            module,
            behind_envoy,
            behind_nginx,
            dir,
        };
        print!("{}", cluster.processes());
        Ok(cluster)
    }

    /// Bytes that the members, nginx among them, have sent to each other so far.
    pub(crate) async fn gossip_bytes(&self) -> Result<u64, AnyError> {
        let mut total = self.nginx.gossip_bytes().await? + self.module.gossip_bytes().await?;
        for member in &self.members {
            total += member.gossip_bytes().await?;
        }
        Ok(total)
    }

    /// Requests that reached the upstreams so far.
    pub(crate) fn served(&self) -> Served {
        Served {
            envoy: self.behind_envoy.served(),
            nginx: self.behind_nginx.served(),
            module: self.module.upstream.served(),
        }
    }

    /// One line for each process, with its addresses.
    fn processes(&self) -> String {
        let mut text = String::new();
        for (n, member) in (1..).zip(&self.members) {
            let (grpc, admin, gossip) = (member.envoy, member.admin, member.gossip);
            text += &format!(
                "  gabiond {n}  rate-limit calls {grpc}  admin {admin}  gossip {gossip}  \
                 (pid {})\n",
                member.process.id()
            );
        }
        let (nginx, pid) = (self.nginx.listener, self.nginx.process.id());
        let Envoy {
            listener, admin, ..
        } = self.envoy;
        format!(
            "{text}  nginx      {nginx}  2 workers, deciding locally  (pid {pid})\n  \
             Envoy      {listener}  admin {admin}  (calls both gabiond)\n  \
             module     {}  admin {}  (another Envoy, deciding locally)\n",
            self.module.envoy.listener, self.module.admin
        )
    }

    /// The running processes, and commands to try.
    pub(crate) fn describe(&self) -> String {
        let (nginx, envoy) = (self.nginx.listener, self.envoy.listener);
        let admin = self.members[0].admin;
        format!(
            "Still running:\n{}Try:\n  curl -i http://{nginx}/api/\n  \
             curl -i http://{envoy}/api/\n  curl http://{nginx}/gabion\n  \
             curl http://{admin}/snapshot\n\n\
             Console: http://{admin}/ui/#token={}\n  \
             Simulated clients are shopping. Find the scraper under \"Who?\", and ban it.\n",
            self.processes(),
            gabion_testkit::token::secret(),
        )
    }

    /// Keeps the logs and configuration, and returns their directory.
    pub(crate) fn keep_files(&mut self) -> PathBuf {
        self.dir.keep();
        self.dir.path().to_owned()
    }
}

fn nginx_spec(programs: &Programs, gossip: &[SocketAddr], upstream: SocketAddr) -> NginxSpec {
    let locations = format!(
        "location /api/ {{ gabion_limit api; proxy_pass http://{upstream}; }}
        location = /probe {{ gabion_limit probe; proxy_pass http://{upstream}; }}
        location = /login_fast {{ gabion_limit login_fast; empty_gif; }}
        location = /login_exact {{ gabion_limit login_exact; empty_gif; }}
        location = /shop {{ gabion_limit shop; empty_gif; }}
        location = /search {{ gabion_limit search; empty_gif; }}
        location /admin/ {{ gabion_admin; }}"
    );
    NginxSpec {
        program: programs.nginx.clone(),
        module: programs.nginx_module.clone(),
        limits: LIMITS.to_owned(),
        bindings: BINDINGS.to_owned(),
        locations,
        gossip: gossip[2],
        peers: gossip.to_owned(),
    }
}
