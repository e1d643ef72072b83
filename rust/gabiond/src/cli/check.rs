//! `gabiond check`: validates a configuration without serving it, and prints its notes and rules.
//!
//! It loads and lays out the configuration as a start would, so it accepts the same files, and
//! also a policy, which names no port. With `--diff` it prints what a reload would change instead,
//! and with `--expand` the rules as a native policy.

use std::path::{Path, PathBuf};

use gabion_lists::{Loaded, Sources, check_usable, load_once};
use gabion_observe::events::receiver_problem;
use gabion_observe::masking::{Disclosure, masked_rule, masked_value};
use gabion_rule::policy::{Policy, policy_to_yaml};
use gabion_rule::{Mode, RuleTable};

use super::mistakes::with_file_advice;
use super::{ReferenceArgs, load, reference_process};
use crate::config::{Bind, Config, Purpose, WARNING, located_name, startup_settings};
use crate::reference::Alias;
use crate::specs::Prepared;
use gabion::runtime::changes;

/// Check a configuration.
#[derive(Debug, clap::Args)]
pub struct Check {
    /// A YAML configuration or policy, or a package registry's TOML file.
    #[arg(required_unless_present_any = ["reference", "reference_env"])]
    config: Option<PathBuf>,
    /// Check a directory of envoyproxy/ratelimit configuration files.
    #[arg(long, value_name = "DIR")]
    reference: Option<PathBuf>,
    /// Check envoyproxy/ratelimit's environment and its files, as `gabiond --reference-env`
    /// would load them.
    #[arg(long, conflicts_with = "reference")]
    reference_env: bool,
    #[command(flatten)]
    how: ReferenceArgs,
    /// Show what would change in a reload from OLD, which is a file or an envoyproxy/ratelimit
    /// directory.
    #[arg(long, value_name = "OLD")]
    diff: Option<PathBuf>,
    /// Print the resulting rules as a YAML policy.
    #[arg(long, conflicts_with = "diff")]
    expand: bool,
}

impl Check {
    /// Loads the configuration and returns the report to print.
    ///
    /// # Errors
    /// Every configuration error, each with its location.
    pub fn run(self) -> Result<String, String> {
        self.run_as(&None)
    }

    /// As [`Check::run`]. `alias` is set if the program was called as `ratelimit`.
    pub(super) fn run_as(self, alias: &Alias) -> Result<String, String> {
        let file = self.config.as_deref();
        let directory = self.reference.as_deref();
        // `process` has envoyproxy/ratelimit's environment variables, if those are in use.
        let process = reference_process(self.reference_env, alias)?;
        // The default port of `--reference` is no difference from a policy, which names no port.
        let purpose = if self.diff.is_some() && file.is_none() {
            Purpose::Inspect
        } else {
            Purpose::Check
        };
        let loaded = load(file, directory, process, &self.how, purpose);
        let config = loaded.map_err(|error| with_file_advice(file, error))?;
        if !self.expand {
            config.check_counter_secret()?;
        }
        // This only validates the xDS variables, and opens no connection.
        crate::xds::Subscription::from_env(process)?;
        let checked = file.or(directory).unwrap_or(Path::new("environment"));
        // Expanded rules are shown as written, without this member's defaults.
        let expanded = self.expand.then(|| expand(&config)).transpose()?;
        let Prepared { config, memory, .. } = prepare(config, checked)?;
        if let Some(old) = self.diff.as_deref() {
            let before = if old.is_dir() {
                load(None, Some(old), None, &self.how, Purpose::Inspect)?
            } else {
                load(Some(old), None, None, &self.how, Purpose::Inspect)?
            };
            let old = prepare(before, old)?.config;
            // The changed settings that a reload cannot apply.
            let restart = startup_settings(&old).differences(&startup_settings(&config));
            return Ok(difference(&old, &config, &restart));
        }
        if let Some(expanded) = expanded {
            return Ok(expanded);
        }
        check_usable(&config.rules, None, None)?;
        let mut lines = notes(&config);
        lines.extend(masked_labels(&config.rules, config.observe.values));
        lines.extend(lookups(&config));
        // The receiver is the webhook to which events are sent.
        lines.extend(receiver_problem(&config.rules).map(|why| format!("warning: {why}")));
        lines.extend(missing_directories(&config));
        lines.extend(descriptions(&config.rules, config.observe.values));
        if let Some(file) = &config.state_file {
            lines.push(format!("state file: {}", file.path.display()));
        }
        lines.push(memory.to_string());
        let count = config.rules.rules().len();
        let noun = if count == 1 { "rule" } else { "rules" };
        lines.push(format!("{}: ok, {count} {noun}", checked.display()));
        Ok(lines.join("\n") + "\n")
    }
}

/// The configuration's notices, and a warning for each rule that can never apply.
fn notes(config: &Config) -> Vec<String> {
    let mut lines = Vec::new();
    for notice in &config.notices {
        let prefix = if notice.starts_with(WARNING) {
            ""
        } else {
            "note: "
        };
        lines.push(format!("{prefix}{notice}"));
    }
    for (index, why) in config.rules.never_apply() {
        let Some(rule) = config.rules.rule(index) else {
            continue;
        };
        let name = located_name(rule);
        lines.push(format!("warning: {name}: never applies: {why}"));
    }
    lines
}

/// One line for each key of `metric_values`, whose values become metric labels, if credentials are
/// masked.
///
/// A key that is named like a credential has all its values masked, and gets a warning. Any other
/// key gets a note, since only a request shows whether its value looks like a credential.
fn masked_labels(rules: &RuleTable, disclosure: Disclosure) -> Vec<String> {
    const REMEDY: &str =
        "if they are no secrets, set observe.values (GABION_OBSERVE_VALUES) to shown";
    let mut lines = Vec::new();
    if disclosure != Disclosure::Masked {
        return lines;
    }
    let formatter = disclosure.formatter();
    for rule in rules.rules() {
        if rule.mode == Mode::Disabled {
            continue;
        }
        let subject = format!("{}: metric_values", located_name(rule));
        for key in &rule.metric_values {
            // The value `a` looks like no credential, so only the key's name can mask it.
            lines.push(match masked_value(&formatter, (key.as_bytes(), b"a")) {
                Some(_) => format!(
                    "{WARNING}{subject}: {key} is named like a credential, so its values are \
                     masked, and short ones are merged into one series; {REMEDY}"
                ),
                None => format!(
                    "note: {subject}: values of {key} that look like credentials, such as UUIDs, \
                     are masked, and can be merged into one series; {REMEDY}"
                ),
            });
        }
    }
    lines
}

/// One line for each rule. Credentials in it are masked unless `observe.values` is `shown`.
pub(super) fn descriptions(
    rules: &RuleTable,
    disclosure: Disclosure,
) -> impl Iterator<Item = String> + '_ {
    rules.rules().iter().map(move |rule| match disclosure {
        Disclosure::Shown => rule.describe(),
        Disclosure::Masked | Disclosure::Hashed => masked_rule(rule),
    })
}

/// Loads the lookups (lists of keys that rules consult) that are in files. A failure that
/// `check_usable` has let pass is only a warning, since a member starts on a copy or the good rows.
fn lookups(config: &Config) -> Vec<String> {
    let mut lines = Vec::new();
    for result in load_once(&config.rules, Sources::Files) {
        match result {
            Ok(Loaded { notes, warnings }) => {
                lines.extend(notes.iter().map(|note| format!("note: {note}")));
                lines.extend(warnings.iter().map(|warning| format!("warning: {warning}")));
            }
            Err(why) => lines.push(format!("warning: {why}")),
        }
    }
    lines
}

/// Names the missing directories of Unix sockets. These are only warnings, since a service manager
/// may create a directory when it starts gabiond.
fn missing_directories(config: &Config) -> impl Iterator<Item = String> + '_ {
    let auth = config.forward_auth.as_ref();
    let binds = [
        ("envoy_bind", config.envoy_bind.as_ref()),
        ("admin_bind", config.admin_bind.as_ref()),
        ("json_bind", config.json_bind.as_ref()),
        ("forward_auth_bind", auth.map(|auth| &auth.bind)),
    ];
    binds.into_iter().filter_map(|(key, bind)| {
        let Bind::Unix(path) = bind? else { return None };
        let missing = path.parent().filter(|parent| !parent.is_dir())?.display();
        Some(format!(
            "warning: {key}: gabiond will not start until the directory {missing} exists"
        ))
    })
}

/// Lays out the counter table without allocating it, which fails if the rules do not fit.
fn prepare(config: Config, path: &Path) -> Result<Prepared, String> {
    Prepared::new(config, None)
        .map_err(|error| format!("{}: storage.table_bytes: {error}", path.display()))
}

fn expand(config: &Config) -> Result<String, String> {
    policy_to_yaml(&Policy {
        receiver: config.rules.receiver().cloned(),
        attributes: config.attributes.clone(),
        flags: config.flags.clone(),
        rules: config.rules.rules().to_vec(),
        notices: Vec::new(),
    })
}

/// Describes what a reload would change, in the same words as the reload's log lines.
fn difference(old: &Config, new: &Config, restart: &[&str]) -> String {
    let mut lines: Vec<String> = changes(&old.rules, &new.rules)
        .iter()
        .map(ToString::to_string)
        .collect();
    if !restart.is_empty() {
        let restart = restart.join(", ");
        lines.push(format!("takes effect at the next start only: {restart}"));
    }
    if lines.is_empty() {
        lines.push("no rule changes".to_owned());
    }
    lines.join("\n") + "\n"
}
