//! The configuration: one YAML file, overridden by `GABION_*` environment variables.
//!
//! The file is parsed into a YAML tree, `env` inserts the variables into that tree, the structs of
//! `settings` are deserialized from it, and `read` checks them against each other and the rules.
//! The start, `gabiond check` and every reload all do this, and accept or reject the whole.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use gabion_admit::exact::Timeout;
use gabion_driver::StateFile;
use gabion_rule::attributes::Attributes;
use gabion_rule::policy::{FlagSpec, MapReader, Problems, yaml};
use gabion_rule::{Rule, RuleTable};

use crate::declared::Declared;

mod answers;
mod binds;
mod env;
mod error;
mod files;
mod forward_auth;
mod listen;
mod observe;
mod read;
mod reference;
mod schema;
mod settings;
mod shortfalls;
mod startup;

pub use crate::storage::Storage;
pub use crate::tls::Tls;
pub use answers::Answers;
pub(crate) use binds::{ADMIN_BIND, Purpose};
pub use env::Variables;
pub use error::ConfigError;
pub(crate) use error::lines;
pub(crate) use files::read_bounded;
pub(crate) use forward_auth::ForwardAuth;
pub use gabion::config::{Discovery, Gossip, When};
pub use gabion_support::files::AdminToken;
pub use listen::{Bind, Server};
pub use observe::{Log, LogFormat, Observe, Traces};
pub(crate) use reference::RuntimeRoot;
pub use reference::{Directory, Reading, read_directory};
pub use settings::Runtime;
pub(crate) use startup::startup_settings;

/// The prefix of those [`Config::notices`] that mean that a limit may not be enforced.
pub(crate) const WARNING: &str = "warning: ";

/// Starts the warning about a configuration that limits nothing.
pub(crate) const NO_RULES: &str = "there are no rules";

/// A rule's name for a notice, after its file and line if those are known.
pub(crate) fn located_name(rule: &Rule) -> String {
    match &rule.place {
        Some(place) => format!("{place}: {}", rule.name),
        None => rule.name.clone(),
    }
}

/// gabiond's validated configuration.
#[derive(Debug)]
pub struct Config {
    /// Where the gRPC service listens, if enabled.
    pub envoy_bind: Option<Bind>,
    /// Where the admin server listens, if enabled.
    pub admin_bind: Option<Bind>,
    /// Where `POST /check` and `POST /json` are served, if enabled.
    pub json_bind: Option<Bind>,
    /// Limits and timeouts of the gRPC port.
    pub server: Server,
    /// TLS for the gRPC port, if enabled.
    pub tls: Option<Tls>,
    /// TLS for the admin port, if enabled.
    pub admin_tls: Option<Tls>,
    /// TLS for the JSON port, if enabled.
    pub json_tls: Option<Tls>,
    /// The forward-auth port, if enabled.
    pub(crate) forward_auth: Option<Arc<ForwardAuth>>,
    /// The rules.
    pub rules: RuleTable,
    /// The attributes that are derived from a request before rules are matched.
    pub attributes: Attributes,
    /// The flags that rules may name, which operators can switch at run time.
    pub flags: Vec<FlagSpec>,
    /// The headers and metadata that responses carry.
    pub answers: Answers,
    /// How long open calls may take to finish at shutdown.
    pub drain_timeout: Duration,
    /// Gossip settings; `None` for a standalone member.
    pub gossip: Option<Gossip>,
    /// The table's size and the request size limits.
    pub storage: Storage,
    /// The most counts that gossip tracks; by default it follows from the table's size.
    pub max_cells: Option<u32>,
    /// The file in which counters survive a restart.
    pub state_file: Option<StateFile>,
    /// The range of the wait for a key's owner, under a rule with `pace: exact`.
    pub exact_timeout: Timeout,
    /// Threads and seeds.
    pub runtime: Runtime,
    /// Log settings.
    pub log: Log,
    /// Sampling, denial logging and metric cardinality.
    pub observe: Observe,
    /// Trace export, if enabled.
    pub traces: Option<Traces>,
    /// No traces are sent, even if an `OTEL_*` variable names a collector.
    pub(crate) never_traces: bool,
    /// Takes the limits of applications; `None` if the member accepts none.
    pub(crate) declared: Option<Arc<Declared>>,
    /// Whether only the member's own user can reach the JSON port, which then needs no token.
    pub(crate) has_private_socket: bool,
    /// The token that admin writes must present, if any.
    pub admin_token: Option<AdminToken>,
    /// The files and directories whose changes trigger a reload.
    pub watched: Vec<PathBuf>,
    /// Warnings and notes for the operator.
    pub notices: Vec<String>,
}

impl Config {
    /// Reads a configuration file and applies the environment's overrides.
    ///
    /// A `.toml` file holds only rules, in the format for container registries that
    /// `examples/registry` shows. It is treated as a configuration that has only that file's rules.
    ///
    /// # Errors
    /// [`ConfigError`], with as many errors as one pass can find.
    pub fn load(path: &Path, variables: &Variables) -> Result<Self, ConfigError> {
        let bytes = files::read_config(path)?;
        let name = path.display().to_string();
        // For a TOML file, `named` is the one line `rules_file: 'NAME.toml'`. The conversion then
        // reads the file again, as it does any file of rules.
        let named = files::toml_as_yaml(path);
        let root = match &named {
            Some(named) => yaml::parse(&name, named),
            None => yaml::parse_bytes(&name, &bytes),
        };
        let root = root.map_err(ConfigError::Faults)?;
        let base = path.parent().unwrap_or(Path::new(""));
        let is_policy = named.is_some() || binds::is_policy(&root);
        let purpose = match variables.purpose {
            Purpose::Check if !is_policy => Purpose::Serve,
            purpose => purpose,
        };
        let mut config = Self::from_tree(&name, base, root, variables, purpose)?;
        config.watched.push(path.to_owned());
        Ok(config)
    }

    /// Builds a configuration from environment variables alone, which must say where the rules are.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub(crate) fn without_file(variables: &Variables) -> Result<Self, ConfigError> {
        Self::parse("no configuration file", "", variables)
    }

    /// Reads a configuration from text, as [`Config::load`] does from a file.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub fn parse(name: &str, text: &str, variables: &Variables) -> Result<Self, ConfigError> {
        let root = yaml::parse(name, text).map_err(ConfigError::Faults)?;
        Self::from_tree(name, Path::new(""), root, variables, variables.purpose)
    }

    /// Checks that a member would not start the quotas in its state file again.
    pub(crate) fn check_counter_secret(&self) -> Result<(), String> {
        gabion::config::check_counter_secret(self.gossip.as_ref(), self.state_file.as_ref())
    }

    /// `name` stands for the file in errors, and relative paths start at `base`.
    fn from_tree(
        name: &str,
        base: &Path,
        mut root: yaml::Node,
        variables: &Variables,
        purpose: Purpose,
    ) -> Result<Self, ConfigError> {
        let notices = variables.lay_over(&mut root).map_err(ConfigError::Faults)?;
        let problems = Problems::new(name);
        let read = MapReader::new(&root, "", &problems).and_then(|mut map| {
            let config = read::config(&mut map, base, &problems, notices, variables, purpose);
            map.finish();
            config
        });
        match read {
            Some(config) if problems.is_empty() => Ok(config),
            _ => Err(ConfigError::Faults(
                // An error in a value from the environment names its variable rather than a line.
                variables.name_origins(problems.into_errors()),
            )),
        }
    }
}
