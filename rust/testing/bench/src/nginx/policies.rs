//! What whole policies add to a request: an ordinary site's, beside the same limits in nginx's own
//! directives, and those of the two registry examples.

use gabion_testkit::{Scratch, port};

use super::NginxOptions;
use super::server::{Launch, Server};
use crate::callgrind::{self, Work};
use crate::report::{Bar, Figure, median};
use crate::{BenchError, site};

const COUNTED_REQUESTS: u64 = 4_000;
const CONNECTIONS: usize = 8;
/// A difference of times is noisier than their ratio, so it takes this many times the turns.
const TURNS_FACTOR: usize = 2;
const PACKAGE: &str = "/api/v4/virtual_registries/packages/maven/42/com/example/a.pom";

struct Variant {
    name: &'static str,
    http: String,
    path: &'static str,
    /// For its added CPU time, as a multiple of what nginx's own directives add.
    target: Option<Bar>,
    /// The rows that the scrub frees, and whose keys return, before instructions are counted.
    returning: u64,
}

impl Variant {
    fn new(name: &'static str, http: String) -> Variant {
        Variant {
            name,
            http,
            path: site::PATH,
            target: None,
            returning: 0,
        }
    }

    /// Starts nginx, and sends a request of each user.
    async fn start(&self, options: &NginxOptions, mode: Launch<'_>) -> Result<Server, BenchError> {
        let server = Server::start(options, mode, &self.http, "location / { empty_gif; }").await?;
        let script = server.dir.path().join("site.lua");
        std::fs::write(script, site::wrk_script(self.path))?;
        self.send(&server, 0..site::USERS)?;
        Ok(server)
    }

    fn send(&self, server: &Server, requests: std::ops::Range<u64>) -> Result<(), BenchError> {
        site::send_in_lockstep((server.addr, self.path), requests, CONNECTIONS)
    }

    async fn work(&self, options: &NginxOptions) -> Result<Work, BenchError> {
        let files = Scratch::new();
        let profile = files.file("profile", "");
        let arguments = callgrind::arguments(&profile);
        let mut command = vec!["valgrind"];
        command.extend(arguments.iter().map(String::as_str));
        let server = self.start(options, Launch::Under(&command)).await?;
        if self.returning > 0 {
            site::wait_until_freed((server.addr, "/state"), self.returning).await?;
            self.send(&server, 0..site::USERS)?;
        }
        callgrind::instrument(server.master(), "on")?;
        self.send(&server, site::USERS..site::USERS + COUNTED_REQUESTS)?;
        callgrind::instrument(server.master(), "off")?;
        server.stop_and_read(&profile).await?;
        Work::of_main(&profile, COUNTED_REQUESTS)
    }
}

/// The site's limits with `limit_req`, `map` and realip.
fn stock() -> String {
    let paying = String::from_iter(site::paying_users().map(|user| format!("{user} {user};\n")));
    let zones = ["address", "pro", "free", "login"];
    let limits = zones.map(|zone| format!("limit_req zone={zone} burst=100000 nodelay;"));
    format!(
        "set_real_ip_from 127.0.0.1; real_ip_header X-Forwarded-For; map_hash_max_size 65536;
        map $http_x_user $pro {{ default ''; {paying} }}
        map $pro $free {{ '' $http_x_user; default ''; }}
        map $uri $login {{ default ''; ~^/login $binary_remote_addr; }}
        limit_req_zone $binary_remote_addr zone=address:10m rate=100000r/s;
        limit_req_zone $pro zone=pro:10m rate=10000r/s;
        limit_req_zone $free zone=free:10m rate=1000r/s;
        limit_req_zone $login zone=login:10m rate=10r/m; {}",
        limits.concat()
    )
}

fn with_policy(files: &Scratch, name: &str, policy: &str, more: &str) -> String {
    let file = files.file(name, policy);
    let file = file.display();
    format!("gabion_limit_zone zone=z:32m; gabion_rules_file {file}; {more}")
}

/// The examples' own files, with the limits raised that the load would reach.
fn examples(files: &Scratch) -> Result<[Variant; 2], BenchError> {
    let registry = std::fs::read_to_string("examples/registry/rate-limit.toml")?
        .replace("_rps = ", "_rps = 1000")
        .replace("burst = ", "burst = 1000");
    let registry = with_policy(files, "registry.toml", &registry, "gabion_domain registry;");
    let groups = std::fs::read_to_string("examples/virtual-registries/groups.txt")?;
    files.file("groups.txt", &groups);
    let packages = std::fs::read_to_string("examples/virtual-registries/policy.yaml")?;
    let binds = "gabion_bind user $http_x_user; gabion_bind plan $http_x_plan; gabion_domain edge;";
    let packages = with_policy(files, "packages.yaml", &packages, binds);
    Ok([
        Variant {
            path: "/v2/app/manifests/latest",
            ..Variant::new("the registry example", registry)
        },
        Variant {
            path: PACKAGE,
            ..Variant::new("the package-registry example", packages)
        },
    ])
}

fn the_site(files: &Scratch) -> String {
    let binds = "gabion_bind key $http_x_user; gabion_domain bench;";
    with_policy(files, "site.yaml", &site::policy(files), binds)
}

/// One bucket per user, with nginx's own directives or with the `gabion_` prefix.
fn one_bucket(prefix: &str, (rate, burst): (&str, u32)) -> String {
    format!(
        "{prefix}limit_req_zone $http_x_user zone=users:10m rate={rate};
        {prefix}limit_req zone=users burst={burst} nodelay;"
    )
}

/// The variants whose time is not measured here.
fn counted_variants(files: &Scratch) -> Result<[Variant; 4], BenchError> {
    // The gossip thread runs the scrub, even without peers.
    let bind = port::reserve()?;
    let gossip = format!("gabion_gossip_bind {bind}; gabion_peers {bind};");
    let site = format!("{} gabion_headers off; {gossip}", the_site(files));
    // A row lasts as long as its bucket takes to fill. These outlast the count, but not the wait.
    let brief = one_bucket("gabion_", ("1r/s", 20)) + &gossip;
    let lasting = ("100r/m", 100_000);
    Ok([
        Variant {
            returning: site::ADDRESSES,
            ..Variant::new("the site, no headers, keys returned", site)
        },
        Variant::new("limit_req", one_bucket("", lasting)),
        Variant::new("gabion_limit_req", one_bucket("gabion_", lasting)),
        Variant {
            returning: site::USERS,
            ..Variant::new("gabion_limit_req, keys returned", brief)
        },
    ])
}

/// nginx alone, then with its own directives, and then with the module.
fn variants(files: &Scratch) -> Result<Vec<Variant>, BenchError> {
    let site = the_site(files);
    let mut all = vec![
        Variant::new("nginx alone", String::new()),
        Variant::new("limit_req, map and realip", stock()),
        Variant {
            target: Some(Bar::AtMost(1.2)),
            ..Variant::new(
                "the site, no headers",
                format!("{site} gabion_headers off;"),
            )
        },
        Variant {
            target: Some(Bar::AtMost(2.0)),
            ..Variant::new("the site", site)
        },
    ];
    all.extend(examples(files)?);
    Ok(all)
}

/// Microseconds of CPU per request, during a second of load.
fn turn(server: &Server) -> Result<f64, BenchError> {
    let before = server.cpu_seconds()?;
    let counted = server.wrk(&["--script=site.lua"])?;
    if counted.denied > 0 {
        return Err(BenchError::Void(format!("{counted:?}")));
    }
    Ok((server.cpu_seconds()? - before) * 1e6 / counted.requests as f64)
}

/// The median of each variant's differences from nginx alone in the same round.
pub(super) async fn cpu(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    let files = Scratch::new();
    let variants = variants(&files)?;
    let mut servers = Vec::new();
    for variant in &variants {
        servers.push(variant.start(options, Launch::Workers(1)).await?);
    }
    let mut rounds: Vec<Vec<f64>> = Vec::new();
    for _ in 0..TURNS_FACTOR * options.turns {
        rounds.push(servers.iter().map(turn).collect::<Result<_, _>>()?);
    }
    let alone_us = median(rounds.iter().map(|round| round[0]));
    let mut figures = vec![Figure::stated("nginx alone: CPU", alone_us, "us")];
    let mut stock_us = None;
    for (at, variant) in variants.iter().enumerate().skip(1) {
        let added_us = median(rounds.iter().map(|round| round[at] - round[0]));
        let ratio = added_us / *stock_us.get_or_insert(added_us);
        let name = format!("CPU added by {}", variant.name);
        figures.push(Figure::stated(&name, added_us, "us"));
        if let Some(target) = variant.target {
            figures.push(Figure::barred(
                name + ", against nginx's own",
                ratio,
                "x",
                target,
            ));
        }
    }
    Ok(figures)
}

/// The same in instructions and cache misses.
pub(crate) async fn instructions(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    let files = Scratch::new();
    let mut figures = Vec::new();
    let mut alone = None;
    let variants = variants(&files)?.into_iter();
    for variant in variants.chain(counted_variants(&files)?) {
        let work = variant.work(options).await?;
        figures.extend(match alone {
            None => work.beyond(Work::default(), variant.name, None),
            Some(alone) => work.beyond(alone, &format!("added by {}", variant.name), None),
        });
        alone.get_or_insert(work);
    }
    Ok(figures)
}
