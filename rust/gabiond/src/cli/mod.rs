//! The arguments and subcommands of the `gabiond` binary.
//!
//! Results go to standard output and errors to standard error. The exit code is 0 on success, 1 for
//! an error in a file or from a member, 2 for a usage error, and 3 for an incomplete export of
//! `gabiond usage`. `--help`, the man page, shell completions and `docs/reference/cli.md` are all
//! generated from [`Arguments`], with the examples of `examples`.

use std::ffi::OsString;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::config::{Config, LogFormat, Purpose, Variables, WARNING};

mod adjust;
mod application;
pub mod check;
pub mod client;
mod columns;
mod confirm;
mod demo;
mod denied;
mod examples;
pub mod explain;
mod init;
mod keygen;
mod manual;
mod mistakes;
mod reference;
mod reset;
mod rule_list;
mod swap;
mod tls;
pub mod top;
mod usage;

use crate::reference::{Alias, Process};
use crate::reload::Origin;
pub use client::Member;

/// The version, with the build's commit, target and profile.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("GABION_BUILD"), ")");

/// A rate-limit service whose members share their counts, for your services and proxies.
///
/// Without a command, gabiond serves a configuration as one member of a cluster. gabiond exits if a
/// TCP port is in use, but keeps retrying a busy gossip port.
///
/// On SIGTERM or SIGINT, gabiond fails its health checks, finishes open calls, hands its last
/// counts to its peers, and exits within `drain_timeout`, plus the time to save a state file.
#[derive(Debug, Parser)]
#[command(name = "gabiond", version = VERSION, args_conflicts_with_subcommands = true)]
#[command(
    after_help = "Settings may also come from environment variables, such as GABION_ENVOY_BIND for \
    envoy_bind or GABION_GOSSIP_BIND for gossip.bind. Separate the items of a list by commas."
)]
pub struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    serve: Serve,
}

/// The arguments for running the server.
#[derive(Debug, clap::Args)]
struct Serve {
    /// The YAML configuration to serve.
    #[arg(required_unless_present_any = ["config_option", "reference", "reference_env"])]
    config: Option<PathBuf>,
    /// The YAML configuration, given as an option.
    #[arg(long = "config", value_name = "FILE", conflicts_with = "config")]
    config_option: Option<PathBuf>,
    /// Serve a directory of envoyproxy/ratelimit configuration files. Without a YAML configuration
    /// or GABION_ENVOY_BIND, the gRPC port is 127.0.0.1:8081.
    #[arg(long, value_name = "DIR")]
    reference: Option<PathBuf>,
    /// Read envoyproxy/ratelimit's environment variables, such as RUNTIME_ROOT. This is implied if
    /// the program is named `ratelimit`.
    #[arg(long, conflicts_with = "reference")]
    reference_env: bool,
    /// Write the process id and the bound addresses to this file, as JSON, once all ports are
    /// bound.
    #[arg(long, value_name = "FILE")]
    ports_file: Option<PathBuf>,
    /// The log level: error, warn, info (the default), debug, trace, or a filter such as
    /// `info,gabion_driver=debug`.
    #[arg(long, value_name = "LEVEL", env = "GABION_LOG")]
    log: Option<String>,
    /// The log format, which overrides the setting `log.format`.
    #[arg(long, value_name = "FORM")]
    log_format: Option<LogFormat>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run three members with simulated traffic, to see a shared limit and the console.
    ///
    /// The members allow each user 100 requests a minute. The demo prints what each member admitted
    /// and the console's URL, and runs until Ctrl-C. It uses free ports of 127.0.0.1, and writes no
    /// file but your admin token.
    Demo,
    /// Write a first configuration; an existing file is never overwritten.
    ///
    /// The configuration serves `/check` on 127.0.0.1:8080, and the console on 127.0.0.1:9090. Its
    /// domain `api` allows 100 requests a minute for each `user`, and 600 for each `address`.
    Init(init::Init),
    /// Validate a configuration without serving it.
    ///
    /// The command prints the rules and the most memory that they can need. If the configuration is
    /// invalid, the command prints each error with its file and line, and exits with 1.
    Check(check::Check),
    /// Show what each rule would do with a request, without counting the request.
    ///
    /// If no rule applies, the request would be admitted, so the command exits with 0, but warns
    /// that the domain or an attribute may be misspelt.
    Explain(explain::Explain),
    /// Run access logs through a policy or one rule, and report whom it would have denied.
    ///
    /// The command needs no running member. Give --config, --rate or --suggest.
    Replay(crate::replay::Replay),
    /// Print envoyproxy/ratelimit configuration files as Gabion's YAML.
    Import(reference::Import),
    /// Print a link that opens a member's console with the admin token.
    ///
    /// Anyone who has the link and reaches the member can change its limits, so do not share it.
    Console(Member),
    /// Show a member's rules and peers, and the cluster's busiest and denied keys, live.
    Top(top::Top),
    /// List the keys that any member of the cluster has recently denied or banned.
    Denied(denied::Denied),
    /// Clear the count and ban of one key, or of all keys of a rule, on every member.
    ///
    /// The command exits with 1 if the member does not know the key.
    Reset(reset::Reset),
    /// Deny an address, a network or a rule's key for some time, on every member.
    ///
    /// The ban of an address or a network holds under every rule. The ban of a key holds under the
    /// rule that you name.
    Ban(manual::Manual),
    /// Stop denying an address, a network or a rule's key for some time, on every member.
    ///
    /// The exemption of an address or a network holds under every rule. The exemption of a key
    /// holds under the rule that you name.
    Exempt(manual::Manual),
    /// Raise one key's limit until its period ends, on every member.
    Grant(adjust::Adjust),
    /// Correct one key's usage in the running or the previous period, on every member.
    ///
    /// Negative hits, such as -20, lower the usage.
    Correct(adjust::Correct),
    /// Show how much of its limit one key, or every key of a lookup, has used.
    ///
    /// With --lookup or --previous, the command waits up to 10 seconds for counts from peers. If
    /// counts may still be missing, the command prints what it has, gives the reason on standard
    /// error, and exits with 3.
    Usage(usage::Usage),
    /// Create the gossip key and the counter secret; existing files are kept.
    ///
    /// The gossip key signs the messages between members, and the counter secret hashes the keys
    /// that rules count by. Give every member the same two files.
    Keygen(keygen::Keygen),
    /// Run a gabiond for the workers of one application, as the Python and Node packages do.
    #[command(hide = true, subcommand)]
    App(application::Command),
    /// Print the licence notices of gabiond and its dependencies.
    #[command(alias = "licences")]
    Licenses,
    /// Print a shell completion script.
    Completions {
        /// The shell to generate completions for.
        shell: clap_complete::Shell,
    },
    /// Print the man page, or write a page for each command into a folder.
    Man {
        /// An existing directory for the pages.
        folder: Option<PathBuf>,
    },
}

/// Options for reading a directory of envoyproxy/ratelimit files.
#[derive(Clone, Debug, Default, clap::Args)]
struct ReferenceArgs {
    /// Allow a domain to span several files.
    #[arg(long)]
    merge_domains: bool,
    /// Skip files and directories whose names start with a dot.
    #[arg(long)]
    ignore_dot_files: bool,
}

/// envoyproxy/ratelimit's settings from the environment, if they are `wanted`.
fn reference_process(wanted: bool, alias: &Alias) -> Result<Option<&'static Process>, String> {
    if !wanted {
        return Ok(None);
    }
    Process::from_env(alias).map(Some)
}

/// Where `--reference` serves gRPC unless it is told otherwise.
const REFERENCE_BIND: &str = "127.0.0.1:8081";

/// Loads a configuration from a native file, an envoyproxy/ratelimit directory, or both.
fn load(
    file: Option<&Path>,
    directory: Option<&Path>,
    process: Option<&Process>,
    how: &ReferenceArgs,
    purpose: Purpose,
) -> Result<Config, String> {
    load_with(
        Variables::of_process(),
        file,
        directory,
        process,
        how,
        purpose,
    )
}

/// As [`load`], with these variables.
fn load_with(
    mut variables: Variables,
    file: Option<&Path>,
    directory: Option<&Path>,
    process: Option<&Process>,
    how: &ReferenceArgs,
    purpose: Purpose,
) -> Result<Config, String> {
    // Options become `GABION_*` variables, so they override the file and are validated like it.
    variables.purpose = purpose;
    if let Some(directory) = directory {
        variables.set("GABION_REFERENCE_DIRECTORY", &directory.to_string_lossy());
        for (name, wanted) in [
            ("GABION_REFERENCE_MERGE_DOMAINS", how.merge_domains),
            ("GABION_REFERENCE_IGNORE_DOT_FILES", how.ignore_dot_files),
        ] {
            if wanted {
                variables.set(name, "true");
            }
        }
    }
    // The default `Process` changes nothing. A real one adds the `GABION_*` variables that follow
    // from its own, and `name_sources` makes errors name the variable that the operator set.
    let none = Process::default();
    let process = process.unwrap_or(&none);
    process.apply(&mut variables);
    variables.keep_state_by_default(file);
    // `--reference` alone has no file that could state the port.
    let is_unstated = file.is_none() && !variables.has("GABION_ENVOY_BIND");
    let has_default_port = is_unstated && purpose != Purpose::Inspect;
    if has_default_port {
        variables.set("GABION_ENVOY_BIND", REFERENCE_BIND);
    }
    let loaded = match file {
        Some(path) => Config::load(path, &variables),
        None => Config::without_file(&variables),
    };
    let mut config = loaded.map_err(|error| process.name_sources(error.to_string()))?;
    config.notices.extend_from_slice(&process.notes);
    if has_default_port {
        config.notices.push(format!(
            "{WARNING}--reference listens on {REFERENCE_BIND}, which only this host reaches. For \
             an Envoy on another host or in another container, set GABION_ENVOY_BIND=0.0.0.0:8081"
        ));
    }
    Ok(config)
}

/// The exit status of an export that may lack something.
const INCOMPLETE: u8 = 3;

/// The whole command line interface.
fn command() -> clap::Command {
    examples::add_to(Arguments::command())
}

/// Parses the arguments. It exits after printing the help or the version.
fn parse(words: &[OsString]) -> Result<Arguments, String> {
    let matches = command().try_get_matches_from(words);
    match matches.and_then(|matches| Arguments::from_arg_matches(&matches)) {
        Ok(arguments) => Ok(arguments),
        Err(error) if error.use_stderr() => Err(mistakes::usage_error(error, words)),
        Err(help) => help.exit(),
    }
}

/// Parses the process's arguments and runs the command.
pub fn main() -> ExitCode {
    // A command line that was written for envoyproxy/ratelimit is rewritten first.
    let (words, alias) = swap::arguments(std::env::args_os().collect());
    let arguments = match parse(&words) {
        Ok(arguments) => arguments,
        Err(error) => {
            print_error(&error);
            return ExitCode::from(2);
        }
    };
    let done = match arguments.command {
        None => return serve(arguments.serve, &alias),
        Some(Command::Demo) => demo::run(),
        Some(Command::Init(init)) => init.run(),
        Some(Command::Check(check)) => check.run_as(&alias),
        Some(Command::Explain(explain)) => explain.run(),
        Some(Command::Replay(replay)) => replay.run(),
        Some(Command::Import(import)) => import.run(),
        Some(Command::Console(member)) => member.console(),
        Some(Command::Top(top)) => top.run(),
        Some(Command::Denied(denied)) => denied.run(),
        Some(Command::Reset(reset)) => reset.run(),
        Some(Command::Ban(ban)) => ban.run(&manual::BAN),
        Some(Command::Exempt(exempt)) => exempt.run(&manual::EXEMPT),
        Some(Command::Grant(grant)) => grant.grant(),
        Some(Command::Correct(correct)) => correct.run(),
        Some(Command::Usage(usage)) => match usage.run() {
            Ok(report) => return print_usage(&report),
            Err(error) => Err(error),
        },
        Some(Command::Keygen(keygen)) => keygen.run(),
        Some(Command::App(command)) => command.run(),
        Some(Command::Licenses) => Ok([
            include_str!("../../../../LICENSE"),
            include_str!("../../../../THIRD-PARTY-NOTICES"),
        ]
        .join("\n")),
        Some(Command::Completions { shell }) => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command(), "gabiond", &mut script);
            Ok(String::from_utf8_lossy(&script).into_owned())
        }
        Some(Command::Man { folder }) => man(folder),
    };
    match done {
        Ok(text) => {
            // A closed pipe is not an error.
            let _ = std::io::stdout().write_all(text.as_bytes());
            ExitCode::SUCCESS
        }
        Err(text) => {
            print_error(&text);
            ExitCode::FAILURE
        }
    }
}

/// Prints the result of `gabiond usage`, whose exit status says whether an export is complete.
fn print_usage(report: &usage::Report) -> ExitCode {
    let mut output = std::io::stdout();
    let written = output.write_all(report.text.as_bytes());
    match written.and_then(|()| output.flush()) {
        // A full disk would otherwise leave a short export, and the status 0.
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            print_error(&format!("the usage could not be written: {error}"));
            return ExitCode::FAILURE;
        }
        _ => {}
    }
    for warning in &report.warnings {
        print_error(warning);
    }
    if report.is_incomplete {
        ExitCode::from(INCOMPLETE)
    } else {
        ExitCode::SUCCESS
    }
}

impl Serve {
    /// Loads the configuration that the arguments, the file and the environment give. The `Origin`
    /// keeps the files to watch, and repeats the load at each reload.
    fn origin(&self, alias: &Alias) -> Result<(Origin, Config), String> {
        let process = reference_process(self.reference_env, alias)?;
        let file = self.config.clone().or(self.config_option.clone());
        let watched = Vec::from_iter(file.clone());
        let directory = self.reference.clone();
        let how = ReferenceArgs::default();
        let mut variables = Variables::of_process();
        // envoyproxy/ratelimit's JSON port is open to every host, and lets no caller add a rule.
        if process.is_none() {
            variables.declared = Some(std::sync::Arc::default());
        }
        let load = move || {
            load_with(
                variables.clone(),
                file.as_deref(),
                directory.as_deref(),
                process,
                &how,
                Purpose::Serve,
            )
        };
        let mut origin = Origin::new(watched, Box::new(load));
        origin.process = process;
        origin.load().map(|config| (origin, config))
    }
}

/// Runs the server until it is told to stop.
fn serve(arguments: Serve, alias: &Alias) -> ExitCode {
    let (origin, config) = match arguments.origin(alias) {
        Ok(loaded) => loaded,
        Err(error) => {
            print_error(&match &arguments.config {
                Some(path) => mistakes::unloaded(path, error),
                None => mistakes::with_file_advice(arguments.config_option.as_deref(), error),
            });
            return ExitCode::FAILURE;
        }
    };
    let form = arguments.log_format.unwrap_or(config.log.format);
    let filter = arguments
        .log
        .as_deref()
        .or_else(|| origin.process?.log_filter.as_deref());
    if let Some(warning) = filter.and_then(mistakes::not_a_level) {
        print_error(&warning);
    }
    // JSON logs can use envoyproxy/ratelimit's field names.
    let reference_names = origin.process.is_some_and(|process| process.json_log);
    if let Err(error) = crate::logging::start(filter.unwrap_or("info"), form, reference_names) {
        print_error(&error);
        return ExitCode::from(2);
    }
    match crate::server::run(config, origin, arguments.ports_file.as_deref()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&error);
            ExitCode::FAILURE
        }
    }
}

fn man(folder: Option<PathBuf>) -> Result<String, String> {
    if let Some(folder) = folder {
        let written = clap_mangen::generate_to(command(), &folder);
        return written
            .map(|()| String::new())
            .map_err(|error| mistakes::not_a_man_folder(&folder, &error));
    }
    let mut page = Vec::new();
    clap_mangen::Man::new(command())
        .render(&mut page)
        .map_err(|error| error.to_string())?;
    Ok(String::from_utf8_lossy(&page).into_owned())
}

/// Prints to standard error. Unlike `eprintln!`, it does not panic on a closed pipe.
fn print_error(error: &dyn std::fmt::Display) {
    let _ = writeln!(std::io::stderr(), "{error}");
}
