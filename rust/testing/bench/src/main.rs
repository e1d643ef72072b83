//! The `gabion-bench` binary; `tools/bench` builds what it needs and runs it.
#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use gabion_bench::core::{self, CoreOptions, keys};
use gabion_bench::gossip;
use gabion_bench::nginx::{self, NginxOptions};
use gabion_bench::policies::{self, Subject};
use gabion_bench::report::Report;
use gabion_bench::served::{self, ServedOptions, envoy, owners, ratio, versus};
use gabion_bench::{BenchError, cost, limits, replay};

/// Measures Gabion against its targets.
#[derive(Parser)]
#[command(name = "gabion-bench", version)]
struct Arguments {
    #[command(subcommand)]
    suite: Suite,
    /// Also write the figures to this file, as JSON.
    #[arg(long, global = true, value_name = "FILE")]
    json: Option<PathBuf>,
    /// The gabiond under test.
    #[arg(long, global = true, default_value = "target/release/gabiond")]
    gabiond: PathBuf,
}

#[derive(Subcommand)]
enum Suite {
    /// Frames, decisions, ten million keys, a mesh of ten members.
    Core {
        /// Only groups with this in their name: frames, garbage, decision, hash, rejection, keys,
        /// mesh, governor.
        #[arg(long, value_name = "GROUP")]
        only: Option<String>,
        /// Keys of the large table.
        #[arg(long, default_value_t = limits::MANY_KEYS)]
        keys: u64,
        /// The table's example `callgrind_decide`.
        #[arg(long, default_value = "target/release/examples/callgrind_decide")]
        decide_example: PathBuf,
        /// The program of `tools/runners/versus-governor`.
        #[arg(long, default_value = "target/release/versus-governor")]
        governor: PathBuf,
    },
    /// Running `gabiond` processes: exactness, CPU per decision, a cluster.
    Gabiond {
        /// Only groups with this in their name: exact, ratio, site, matched, rules, reload,
        /// cluster.
        #[arg(long, value_name = "GROUP")]
        only: Option<String>,
        /// Only compare it with this other build of gabiond; the targets assume release 0.1.0.
        #[arg(long, value_name = "PROGRAM", conflicts_with = "only")]
        baseline: Option<PathBuf>,
    },
    /// gabiond against Envoy's reference rate-limit service with Redis, same client, same run.
    Versus {
        /// The reference service, built from its Go module.
        #[arg(long, value_name = "PROGRAM")]
        reference: PathBuf,
        /// The Redis server.
        #[arg(long, value_name = "PROGRAM", default_value = "redis-server")]
        redis: PathBuf,
    },
    /// What each way of limiting adds to a request that Envoy proxies.
    Envoy {
        /// Only groups with this in their name: cpu, instructions, reloads, teams.
        #[arg(long, value_name = "GROUP")]
        only: Option<String>,
        /// Envoy's reference rate-limit service; Redis is taken from the path.
        #[arg(long, value_name = "PROGRAM")]
        reference: Option<PathBuf>,
    },
    /// The nginx module: its cost beside core `limit_req` and no limiter, exactness.
    Nginx(NginxArguments),
    /// What both modules add to a request, against the counts on record.
    Cost(NginxArguments),
    /// Drawn policies in every adapter, against the sum of their rules.
    Policies(PoliciesArguments),
    /// Replication: bursts, lag, loss, many keys, healing; scenarios as JSON.
    Gossip(GossipArguments),
    /// `gabiond replay` against GoAccess, and on a tenth of the log.
    Replay {
        /// The size of the generated log.
        #[arg(long, default_value_t = 1_000)]
        #[arg(value_parser = clap::value_parser!(u64).range(10..=100_000))]
        megabytes: u64,
    },
    /// The part of a measurement that runs in a process of its own.
    #[command(hide = true)]
    WorkKeys {
        /// How many keys.
        keys: u64,
    },
    #[command(hide = true)]
    WorkLoop {
        /// How many times.
        n: u64,
    },
    #[command(hide = true)]
    WorkHash {
        /// How many hashes.
        n: u64,
    },
    #[command(hide = true)]
    WorkGarbage {
        /// The kind of datagram.
        kind: String,
        /// How many datagrams.
        n: u64,
    },
}

#[derive(Args)]
struct NginxArguments {
    /// Only groups with this in their name: site, instructions, rates, hot, keys, fleet,
    /// fleet-recurring, fleet-receiver, connections, pacing, memory, idle-zones, exact.
    #[arg(long, value_name = "GROUP")]
    only: Option<String>,
    /// nginx's binary.
    #[arg(long, default_value = "/usr/sbin/nginx")]
    nginx: PathBuf,
    /// The module, built for it.
    #[arg(long, default_value = "target/nginx/ngx_http_gabion_module.so")]
    module: PathBuf,
    /// The last release's module, to compare a receiver's CPU with.
    #[arg(long, value_name = "MODULE")]
    baseline: Option<PathBuf>,
    /// Turns of each location, one second each.
    #[arg(long, default_value_t = limits::NGINX_TURNS)]
    turns: usize,
}

#[derive(Args)]
struct PoliciesArguments {
    /// `--only` names one of nginx, envoy, gabiond and library.
    #[command(flatten)]
    nginx: NginxArguments,
    /// Each draws one policy.
    #[arg(long, value_delimiter = ',', default_value = "1,2,3")]
    seeds: Vec<u64>,
    /// Keep callgrind's profiles in this folder.
    #[arg(long, value_name = "FOLDER")]
    profiles: Option<PathBuf>,
    /// The program that times the library.
    #[arg(long, default_value = "target/release/versus-governor")]
    governor: PathBuf,
}

impl PoliciesArguments {
    async fn run(&self, gabiond: &Path, report: &mut Report) -> Result<(), BenchError> {
        let options = self.nginx.options()?;
        let is_chosen = |name| self.nginx.only.as_deref().is_none_or(|only| only == name);
        for (name, subject) in [
            ("nginx", Subject::Nginx(&options)),
            ("envoy", Subject::Envoy),
            ("gabiond", Subject::Gabiond(gabiond)),
        ] {
            if is_chosen(name) {
                let figures = policies::drawn(subject, &self.seeds, self.profiles.as_deref());
                report.take(name, figures.await);
            }
        }
        if is_chosen("library") {
            let figures = policies::drawn_in_library(&self.governor, &self.seeds);
            report.take("library", figures);
        }
        Ok(())
    }
}

impl NginxArguments {
    fn options(&self) -> Result<NginxOptions, BenchError> {
        Ok(NginxOptions {
            nginx: self.nginx.clone(),
            // nginx looks for relative paths in its own folder.
            module: std::path::absolute(&self.module)?,
            only: self.only.clone(),
            turns: self.turns,
        })
    }
}

#[derive(Args)]
struct GossipArguments {
    /// A file of scenarios, as JSON; without it, those of the targets.
    #[arg(long, value_name = "FILE")]
    scenarios: Option<PathBuf>,
    /// Only scenarios with this in their kind: burst, hot_row, loss, new_keys, heal, mesh, cluster,
    /// fanout, skew, full_mesh, scale, state_file, oracle, catch_up, replacements, cost, exact.
    /// On processes with exact rules: owner_limit, owner_versus.
    #[arg(long, value_name = "KIND")]
    only: Option<String>,
    /// Envoy's reference rate-limit service, for owner_versus.
    #[arg(long, value_name = "PROGRAM")]
    reference: Option<PathBuf>,
    /// The Redis server, for owner_versus.
    #[arg(long, value_name = "PROGRAM", default_value = "redis-server")]
    redis: PathBuf,
}

fn main() -> ExitCode {
    match run(Arguments::parse()) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(2)
        }
    }
}

/// The parts that run in a process of their own.
fn work(suite: Suite) -> Result<ExitCode, BenchError> {
    match suite {
        Suite::WorkKeys { keys } => {
            let text = serde_json::to_string(&keys::work(keys)?);
            println!("{}", text.map_err(std::io::Error::other)?);
        }
        Suite::WorkLoop { n } => println!("{}", core::decision::loop_work(n)),
        Suite::WorkHash { n } => println!("{}", core::decision::hash_work(n)),
        Suite::WorkGarbage { kind, n } => println!("{}", core::garbage::work(&kind, n)?),
        Suite::Core { .. } | Suite::Gabiond { .. } | Suite::Versus { .. } | Suite::Cost(_) => {}
        Suite::Policies(_)
        | Suite::Envoy { .. }
        | Suite::Nginx(_)
        | Suite::Gossip(_)
        | Suite::Replay { .. } => {}
    }
    Ok(ExitCode::SUCCESS)
}

async fn run_gossip(
    arguments: GossipArguments,
    gabiond: PathBuf,
    json: Option<&Path>,
    report: &mut Report,
) -> Result<(), BenchError> {
    let (only, redis) = (arguments.only.as_deref(), arguments.redis);
    if let Some(file) = &arguments.scenarios {
        return gossip::run(gossip::scenarios(Some(file))?, only, gabiond, json, report).await;
    }
    gossip::run_targets(only, gabiond.clone(), json, report).await?;
    let programs = (arguments.reference).map(|reference| versus::Programs { reference, redis });
    let only = arguments.only;
    owners::run(
        &ServedOptions { gabiond, only },
        programs.as_ref(),
        json,
        report,
    )
    .await
}

fn run(arguments: Arguments) -> Result<ExitCode, BenchError> {
    let (mut json, gabiond) = (arguments.json.as_deref(), arguments.gabiond);
    let (runtime, report) = (tokio::runtime::Runtime::new, &mut Report::default());
    match arguments.suite {
        Suite::Core {
            only,
            keys,
            decide_example,
            governor,
        } => {
            if "governor".contains(only.as_deref().unwrap_or_default()) {
                report.take("governor", core::governor::measure(&governor));
            }
            let options = CoreOptions {
                decide_example,
                many_keys: keys,
                only,
            };
            core::run(&options, report);
        }
        Suite::Gabiond { only, baseline } => {
            let (runtime, options) = (runtime()?, ServedOptions { gabiond, only });
            match baseline {
                Some(old) => report.take("ratio", runtime.block_on(ratio::builds(&options, &old))),
                None => runtime.block_on(served::run(&options, report)),
            }
        }
        Suite::Nginx(arguments) => {
            let options = arguments.options()?;
            let baseline = arguments.baseline.map(std::path::absolute).transpose()?;
            runtime()?.block_on(nginx::run_against(&options, baseline.as_deref(), report));
        }
        Suite::Cost(arguments) => runtime()?.block_on(cost::run(&arguments.options()?, report)),
        Suite::Policies(arguments) => runtime()?.block_on(arguments.run(&gabiond, report))?,
        Suite::Gossip(arguments) => {
            let json = json.take(); // it has its own JSON format
            runtime()?.block_on(run_gossip(arguments, gabiond, json, report))?;
        }
        Suite::Versus { reference, redis } => {
            let only = None;
            let options = ServedOptions { gabiond, only };
            let programs = versus::Programs { reference, redis };
            let figures = runtime()?.block_on(versus::measure(&options, &programs));
            report.take("versus", figures);
        }
        Suite::Envoy { only, reference } => {
            let options = ServedOptions { gabiond, only };
            runtime()?.block_on(envoy::run(options, reference, report));
        }
        Suite::Replay { megabytes } => replay::run(&gabiond, megabytes, report),
        suite => return work(suite),
    }
    if let Some(path) = json {
        report.write_json(path)?;
    }
    report.check_complete()?;
    match report.failures() {
        0 => Ok(ExitCode::SUCCESS),
        n => {
            println!("targets missed: {n}");
            Ok(ExitCode::FAILURE)
        }
    }
}
