//! Overrides settings with environment variables named `GABION_<SECTION>_<KEY>`.
//!
//! Values are inserted into the parsed YAML tree, so they are validated like the file's own. An
//! unknown variable is an error if it looks like a misspelt setting, and a notice otherwise.

use std::path::Path;
use std::sync::Arc;

use gabion::config::overlay;
use gabion_driver::StateFile;
use gabion_rule::Place;
use gabion_rule::policy::PolicyError;
use gabion_rule::policy::yaml::{Node, Pos, Value, nearest};

use super::Purpose;
use super::schema::{LISTS, settings, variable};
use crate::declared::Declared;

/// gabiond's variables that do not correspond to a setting.
const OTHERS: [&str; 3] = ["GABION_LOG", "GABION_MEMBER", "GABION_TOKEN_FILE"];

/// The `GABION_*` variables of an environment, sorted by name.
#[derive(Clone, Debug, Default)]
pub struct Variables {
    all: Vec<(String, String)>,
    /// The resources from an xDS server, which take the place of `reference.directory`.
    pub(crate) xds: Option<crate::options::Files>,
    /// Where envoyproxy/ratelimit finds further files beside `reference.directory`.
    pub(crate) runtime_root: Option<super::RuntimeRoot>,
    /// The state file, unless the configuration names another.
    pub(crate) default_state_file: Option<StateFile>,
    /// The limits of applications, which join the configured rules.
    pub(crate) declared: Option<Arc<Declared>>,
    /// Why the configuration is read.
    pub(crate) purpose: Purpose,
}

impl Variables {
    /// Selects the `GABION_*` variables from an environment.
    pub fn new(environment: impl IntoIterator<Item = (String, String)>) -> Self {
        let mut all: Vec<(String, String)> = environment
            .into_iter()
            .filter(|(name, _)| name.starts_with("GABION_"))
            .collect();
        all.sort();
        Self {
            all,
            ..Self::default()
        }
    }

    /// Sets a variable, replacing any existing value.
    pub fn set(&mut self, name: &str, value: &str) {
        self.all.retain(|(known, _)| known != name);
        self.set_default(name, value);
    }

    /// Whether a variable is set.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.all.iter().any(|(known, _)| known == name)
    }

    /// Sets a variable, unless the environment has it already.
    pub(crate) fn set_default(&mut self, name: &str, value: &str) {
        if !self.has(name) {
            self.all.push((name.to_owned(), value.to_owned()));
            self.all.sort();
        }
    }

    /// The variables of this process. Invalid UTF-8 is converted lossily, and left to the setting's
    /// own validation.
    pub(crate) fn of_process() -> Self {
        Self::new(std::env::vars_os().map(|(name, value)| {
            (
                name.to_string_lossy().into_owned(),
                value.to_string_lossy().into_owned(),
            )
        }))
    }

    /// The paths of rules that variables give.
    fn rule_sources(&self) -> impl Iterator<Item = &Path> {
        let names = ["GABION_RULES_FILE", "GABION_REFERENCE_DIRECTORY"];
        let all = self.all.iter();
        all.filter(move |(name, _)| names.contains(&name.as_str()))
            .map(|(_, path)| Path::new(path))
    }

    /// Gives the member a state file by default. That is named after its configuration file, or
    /// after its rules if there is no such file.
    pub(crate) fn keep_state_by_default(&mut self, file: Option<&Path>) {
        let sources = match file {
            Some(file) => vec![file],
            None => self.rule_sources().collect(),
        };
        self.default_state_file = Some(gabion::config::default_state_file("gabiond", "", &sources));
    }

    /// Inserts the variables into the file's tree. Returns a notice for each ignored variable.
    ///
    /// A tree's nodes have only a line and a column, so each inserted node gets a placeholder
    /// position that identifies its variable. `name_origins` translates it in any later error.
    pub(super) fn lay_over(&self, root: &mut Node) -> Result<Vec<String>, Vec<PolicyError>> {
        let mut notices = Vec::new();
        let mut errors = Vec::new();
        // An empty file is reported as empty, unless a variable says where the rules are.
        let has_rules = self.rule_sources().next().is_some();
        let is_empty = root.value == Value::Null && !has_rules;
        for (index, (name, value)) in self.all.iter().enumerate() {
            match setting_of(name) {
                // Inserting a setting would hide that the file is empty.
                Some(_) if is_empty => {}
                Some((section, key)) => {
                    let value = value_of(section, key, value, origin(index));
                    overlay::put(root, section, key, value);
                }
                None if OTHERS.contains(&name.as_str()) || is_service_link(name, value) => {}
                None => match unknown(name) {
                    Ok(notice) => notices.push(notice),
                    Err(error) => errors.push(error),
                },
            }
        }
        if errors.is_empty() {
            Ok(notices)
        } else {
            Err(errors)
        }
    }

    /// Replaces the placeholder positions from [`Variables::lay_over`] with variable names.
    pub(super) fn name_origins(&self, mut errors: Vec<PolicyError>) -> Vec<PolicyError> {
        for error in errors.iter_mut().filter(|error| error.place.line == 0) {
            let index = usize::try_from(error.place.column).unwrap_or(usize::MAX);
            if let Some((name, _)) = index.checked_sub(1).and_then(|index| self.all.get(index)) {
                error.place = environment_place(name);
            }
        }
        errors
    }
}

/// A placeholder position: line 0, with the variable's index plus one as the column.
fn origin(index: usize) -> Pos {
    Pos {
        line: 0,
        column: u32::try_from(index.saturating_add(1)).unwrap_or(u32::MAX),
    }
}

fn environment_place(name: &str) -> Place {
    Place::new(format!("environment variable {name}"), 0, 0)
}

fn setting_of(name: &str) -> Option<(&'static str, &'static str)> {
    settings().find(|(section, key)| variable(section, key) == name)
}

/// A variable's text as the value of its setting.
fn value_of(section: &str, key: &str, text: &str, pos: Pos) -> Node {
    if !LISTS.contains(&(section, key)) {
        return overlay::text(text, pos);
    }
    let items = text.split(',').map(str::trim);
    overlay::list(items.filter(|item| !item.is_empty()), pos)
}

/// Whether Kubernetes or Docker set the variable to describe a service named "gabion", as with
/// `GABION_PORT_8081_TCP_ADDR`.
fn is_service_link(name: &str, value: &str) -> bool {
    let words: Vec<&str> = name.split('_').skip(1).collect();
    let is_service =
        words.contains(&"SERVICE") && (words.contains(&"HOST") || words.contains(&"PORT"));
    let has_port_number = words.windows(2).any(|pair| {
        pair[0] == "PORT" && !pair[1].is_empty() && pair[1].bytes().all(|b| b.is_ascii_digit())
    });
    let is_url = value.starts_with("tcp://") || value.starts_with("udp://");
    is_service || has_port_number || (words.last() == Some(&"PORT") && is_url)
}

/// An error for an unknown variable that resembles a setting, or a notice for any other.
fn unknown(name: &str) -> Result<String, PolicyError> {
    let known = Vec::from_iter(settings().map(|(section, key)| variable(section, key)));
    if name == "GABION_LIMITS" {
        return Err(PolicyError {
            place: environment_place(name),
            key: String::new(),
            message: "limits cannot be set in a variable; write them in the file".to_owned(),
            suggestion: None,
        });
    }
    match nearest(name, known.iter().map(String::as_str)) {
        Some(near) => Err(PolicyError {
            place: environment_place(name),
            key: String::new(),
            message: "no setting has this name".to_owned(),
            suggestion: Some(near.to_owned()),
        }),
        None => Ok(format!(
            "environment variable {name}: no setting has this name; it is ignored"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_settings_share_a_variable() {
        let mut all = Vec::from_iter(settings().map(|(section, key)| variable(section, key)));
        let count = all.len();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), count);
    }

    #[test]
    fn kubernetes_service_links_are_recognised() {
        for name in [
            "GABION_SERVICE_HOST",
            "GABION_SERVICE_PORT",
            "GABION_SERVICE_PORT_GRPC",
            "GABION_PORT",
            "GABION_PORT_8081_TCP",
            "GABION_PORT_8081_TCP_ADDR",
            "GABION_GOSSIP_SERVICE_HOST",
        ] {
            assert!(is_service_link(name, "tcp://10.0.0.1:8081"), "{name}");
        }
        assert!(!is_service_link("GABION_ENVOY_BINDD", "127.0.0.1:1"));
        assert!(!is_service_link("GABION_ADMIN_PORT", "9090"));
    }
}
