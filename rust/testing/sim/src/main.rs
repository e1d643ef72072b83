//! `gabion-sim`: runs, replays and shrinks simulations.
#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;

use clap::Parser;
use gabion_sim::config::{Plant, WorldConfig};
use gabion_sim::differential::Workload;
use gabion_sim::exact::{self, Bug, Tally};
use gabion_sim::run::{run_caught, run_oracle, run_seed, run_watched};
use gabion_sim::shrink::{TRIES, shrink};
use gabion_sim::year::{Week, Year};
use gabion_sim::{Report, Violation, in_flight, scenario, swarm};

/// Prints a line, without panicking on a closed pipe.
macro_rules! print_line {
    ($($part:tt)*) => {{
        use std::io::Write;
        let _ = writeln!(std::io::stdout(), $($part)*);
    }};
}

/// Simulates clusters by seed. A failing seed is printed with its replay command, shrunk, and saved
/// as a scenario.
#[derive(Parser)]
struct Args {
    /// How many seeds to run.
    #[arg(long, default_value_t = 300)]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Run one seed, or the scenario in a JSON file, twice, and print the details.
    #[arg(long, value_name = "SEED|FILE")]
    replay: Option<String>,
    /// Write the scenario of a seed into a JSON file, and run nothing.
    #[arg(long, num_args = 2, value_names = ["SEED", "FILE"])]
    export: Option<Vec<String>>,
    /// With --replay: follow the counter RULE,KEY (KEY = `a` of the key a violation names).
    #[arg(long)]
    watch: Option<String>,
    /// Inject a bug that a checker must find (`list` prints the names).
    #[arg(long)]
    plant: Option<String>,
    /// Run or replay only the comparison with a single limiter, without the fault scenarios.
    #[arg(long, conflicts_with_all = ["plant", "export", "watch"])]
    oracle: bool,
    /// Run or replay only the campaign for `pace: exact`. It has bugs of its own for --plant.
    #[arg(long, conflicts_with_all = ["oracle", "export", "watch", "year"])]
    exact: bool,
    /// Run or replay only the campaign for requests in flight.
    #[arg(long, conflicts_with_all = ["oracle", "exact", "plant", "export", "watch", "year"])]
    in_flight: bool,
    /// Run a year of deployments, or another size such as '{"members": 10, "weeks": 4}'.
    #[arg(long, value_name = "JSON", num_args = 0..=1, default_missing_value = "{}")]
    #[arg(value_parser = Year::parse)]
    #[arg(conflicts_with_all = ["seeds", "from", "replay", "export", "plant", "oracle"])]
    year: Option<Year>,
    /// Threads.
    #[arg(long, default_value_t = 2)]
    jobs: u64,
    /// Continue after a violation.
    #[arg(long)]
    keep_going: bool,
    /// The directory for shrunk scenarios.
    #[arg(long, value_name = "DIR", default_value = ".")]
    shrunk: PathBuf,
    /// Do not shrink failing scenarios.
    #[arg(long)]
    no_shrink: bool,
}

/// How many failing seeds are shrunk. Each takes a few hundred runs.
const SHRINK_MAX: usize = 3;

fn plant_named(name: Option<&str>) -> Result<Plant, String> {
    let Some(name) = name else {
        return Ok(Plant::None);
    };
    let found = Plant::ALL.iter().find(|(_, named, _)| *named == name);
    let names: Vec<&str> = Plant::ALL.iter().map(|(_, named, _)| *named).collect();
    found
        .map(|(plant, _, _)| *plant)
        .ok_or_else(|| format!("--plant: one of {}", names.join(", ")))
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let Some(year) = args.year {
        print_line!("{year:?}\n{}", Week::HEADING);
        let outcome = year.run(|week| print_line!("{week}"));
        print_line!("{}", outcome.to_string().trim_end());
        return ExitCode::from(u8::from(!outcome.faults().is_empty()));
    }
    if args.exact {
        return sweep_exact(args).unwrap_or_else(|message| {
            eprintln!("{message}");
            ExitCode::from(2)
        });
    }
    if args.in_flight {
        return replay_in_flight(args);
    }
    let plant = match plant_named(args.plant.as_deref()) {
        Ok(plant) => plant,
        Err(message) => {
            eprintln!("{message}");
            return ExitCode::from(2);
        }
    };
    let done = match (&args.export, &args.replay) {
        (Some(words), _) => export(words, plant),
        (None, Some(seed)) if args.oracle => replay_oracle(seed),
        (None, Some(what)) => replay(what, plant, &args),
        (None, None) => Ok(sweep(&args, plant)),
    };
    done.unwrap_or_else(|message| {
        eprintln!("{message}");
        ExitCode::from(2)
    })
}

fn export(words: &[String], plant: Plant) -> Result<ExitCode, String> {
    let [seed, file] = words else {
        return Err("--export: a seed and a file".to_owned());
    };
    let seed = seed
        .parse()
        .map_err(|_| format!("--export: {seed} is not a seed"))?;
    let config = swarm::world(seed, plant);
    scenario::write(Path::new(file), &config).map_err(|error| error.to_string())?;
    print_line!("wrote seed {seed} to {file}");
    Ok(ExitCode::SUCCESS)
}

fn replay(what: &str, plant: Plant, args: &Args) -> Result<ExitCode, String> {
    let seed = what.parse::<u64>().ok();
    let config = match seed {
        Some(seed) => swarm::world(seed, plant),
        None => scenario::read(Path::new(what)).map_err(|error| error.to_string())?,
    };
    print_line!("{}", scenario::text(&config).trim_end());
    let watch = args.watch.as_deref().and_then(|text| {
        let (rule, key) = text.split_once(',')?;
        Some((rule.trim().parse().ok()?, key.trim().parse().ok()?))
    });
    let first = match watch {
        Some(watch) => run_watched(config.clone(), Some(watch)),
        None => run_caught(config.clone()),
    };
    let again = run_caught(config.clone());
    Ok(match (first, again) {
        (Ok(report), Ok(again)) if report == again => {
            print_line!("{what}: passed twice with the same result\n{report:#?}");
            ExitCode::SUCCESS
        }
        (Err(violation), Err(again)) if violation == again => {
            print_line!("{what}: {violation}");
            if let Some(seed) = seed {
                shrink_and_save(seed, config, violation, args);
            }
            ExitCode::FAILURE
        }
        (first, again) => {
            print_line!("{what}: two runs differ:\n{first:?}\n{again:?}");
            ExitCode::FAILURE
        }
    })
}

/// Shrinks a failing scenario and saves it.
fn shrink_and_save(seed: u64, config: WorldConfig, violation: Violation, args: &Args) {
    if args.no_shrink {
        return;
    }
    let small = shrink(config, violation, TRIES);
    let file = args.shrunk.join(format!("sim-seed-{seed}.json"));
    let made = std::fs::create_dir_all(&args.shrunk);
    if let Err(error) = made {
        print_line!("  {}: {error}", args.shrunk.display());
        return;
    }
    if let Err(error) = scenario::write(&file, &small.config) {
        print_line!("  {error}");
        return;
    }
    print_line!(
        "  smaller, after {} runs: {} members, {} rules, {} streams, {} faults: {}",
        small.tries,
        small.config.members,
        small.config.rules.len(),
        small.config.loads.len(),
        small.config.faults.len(),
        small.violation
    );
    print_line!("  replay: ./tools/sim --replay {}", file.display());
}

fn replay_oracle(seed: &str) -> Result<ExitCode, String> {
    let seed = seed
        .parse()
        .map_err(|_| format!("--oracle --replay: {seed} is not a seed"))?;
    print_line!("{:?}", Workload::new(seed));
    let result = run_oracle(seed);
    match &result {
        Ok(summary) => print_line!("{seed}: {summary}"),
        Err(violation) => print_line!("{seed}: {violation}"),
    }
    Ok(ExitCode::from(u8::from(result.is_err())))
}

fn sweep(args: &Args, plant: Plant) -> ExitCode {
    let faults_pass = args.oracle || sweep_faults(args, plant);
    let oracle_passes = plant != Plant::None || sweep_oracle(args);
    let costs_arrive = args.oracle || plant != Plant::None || sweep_in_flight(args);
    ExitCode::from(u8::from(!(faults_pass && oracle_passes && costs_arrive)))
}

fn replay_in_flight(mut args: Args) -> ExitCode {
    if let Some(seed) = &args.replay {
        let Ok(seed) = seed.parse() else {
            eprintln!("--in-flight --replay: {seed} is not a seed");
            return ExitCode::from(2);
        };
        (args.from, args.seeds) = (seed, 1);
        print_line!("{}", in_flight::describe(seed));
    }
    ExitCode::from(u8::from(!sweep_in_flight(&args)))
}

fn sweep_in_flight(args: &Args) -> bool {
    let mut passed = 0;
    let mut sum = in_flight::Tally::default();
    let failed = each_seed(args, " --in-flight", in_flight::run, |tally| {
        passed += 1;
        sum.add(tally);
    });
    print_line!(
        "in flight: {passed} seeds passed, {} failed; {sum}",
        failed.len()
    );
    failed.is_empty()
}

/// Runs the seeds in parallel and returns the failures, each printed with the `flags` to replay it.
fn each_seed<T: Send>(
    args: &Args,
    flags: &str,
    run: impl Fn(u64) -> Result<T, Violation> + Sync,
    mut passed: impl FnMut(T),
) -> Vec<(u64, Violation)> {
    let next = AtomicU64::new(args.from);
    let end = args.from.saturating_add(args.seeds);
    let (sender, results) = mpsc::channel();
    let mut failed = Vec::new();
    std::thread::scope(|scope| {
        for _ in 0..args.jobs.max(1) {
            let (sender, next, run) = (sender.clone(), &next, &run);
            scope.spawn(move || {
                loop {
                    // Relaxed: the counter hands out numbers; results travel through the channel.
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= end || sender.send((seed, run(seed))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        for (seed, result) in results {
            match result {
                Ok(report) => passed(report),
                Err(violation) => {
                    print_line!("seed {seed} FAILS: {violation}");
                    print_line!("  replay: ./tools/sim --replay {seed}{flags}");
                    if !args.keep_going {
                        next.store(end, Ordering::Relaxed);
                    }
                    failed.push((seed, violation));
                }
            }
        }
    });
    failed
}

fn sweep_oracle(args: &Args) -> bool {
    let (mut passed, mut requests, mut admitted, mut ideal) = (0, 0, 0, 0);
    let failed = each_seed(args, " --oracle", run_oracle, |summary| {
        passed += 1;
        requests += summary.requests;
        admitted += summary.admitted;
        ideal += summary.ideal;
    });
    print_line!(
        "oracle: {passed} seeds passed, {} failed; {requests} requests, {admitted} admitted, \
         {ideal} by one limiter",
        failed.len()
    );
    failed.is_empty()
}

fn sweep_exact(mut args: Args) -> Result<ExitCode, String> {
    let named = |name: &str| {
        let found = Bug::ALL.iter().find(|(_, named, _)| *named == name);
        let names = Vec::from_iter(Bug::ALL.iter().map(|(_, named, _)| *named)).join(", ");
        found
            .map(|bug| bug.0)
            .ok_or(format!("--exact --plant: one of {names}"))
    };
    let bug = args.plant.as_deref().map(named).transpose()?;
    if let Some(seed) = &args.replay {
        let error = |_| format!("--exact --replay: {seed} is not a seed");
        (args.from, args.seeds) = (seed.parse().map_err(error)?, 1);
        print_line!("{}", exact::describe(args.from));
    }
    let plant = args.plant.as_ref().map(|name| format!(" --plant {name}"));
    let flags = format!(" --exact{}", plant.unwrap_or_default());
    let (mut passed, mut sum) = (0, Tally::default());
    let run = |seed| exact::run(seed, bug);
    let failed = each_seed(&args, &flags, run, |tally| {
        passed += 1;
        sum.add(&tally);
    });
    print_line!(
        "exact: {passed} seeds passed, {} failed; {sum}",
        failed.len()
    );
    Ok(ExitCode::from(u8::from(!failed.is_empty())))
}

fn sweep_faults(args: &Args, plant: Plant) -> bool {
    let end = args.from.saturating_add(args.seeds);
    let flags = args.plant.as_ref().map(|name| format!(" --plant {name}"));
    let mut sum = Report::default();
    let run = |seed| run_seed(seed, plant);
    let failed = each_seed(args, &flags.unwrap_or_default(), run, |report| {
        add(&mut sum, &report)
    });
    let failures = failed.len();
    for (seed, violation) in failed.into_iter().take(SHRINK_MAX) {
        print_line!("shrinking seed {seed}");
        shrink_and_save(seed, swarm::world(seed, plant), violation, args);
    }
    let Report {
        requests,
        admitted,
        denied,
        failed_open,
        datagrams,
        checks,
        ..
    } = sum;
    print_line!(
        "seeds {}..{end}: {failures} failed; {requests} requests ({admitted} admitted, {denied} \
         denied, {failed_open} failed open), {datagrams} datagrams, longest {} bytes, {checks} \
         checks, {} views compared, {} deliveries checked; budgets used at most: frames {} %, \
         bytes {} %, memory {} %",
        args.from,
        sum.longest_bytes,
        sum.views_compared,
        sum.news_followed,
        sum.budget_permille[0] / 10,
        sum.budget_permille[1] / 10,
        sum.budget_permille[2] / 10,
    );
    failures == 0
}

fn add(sum: &mut Report, report: &Report) {
    sum.requests += report.requests;
    sum.admitted += report.admitted;
    sum.denied += report.denied;
    sum.failed_open += report.failed_open;
    sum.datagrams += report.datagrams;
    sum.bytes += report.bytes;
    sum.longest_bytes = sum.longest_bytes.max(report.longest_bytes);
    sum.checks += report.checks;
    sum.views_compared += report.views_compared;
    sum.news_followed += report.news_followed;
    for (most, used) in sum.budget_permille.iter_mut().zip(report.budget_permille) {
        *most = (*most).max(used);
    }
}
