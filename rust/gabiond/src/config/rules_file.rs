//! The setting `rules_file`: policy files, in the format of nginx's `gabion_rules_file`.
//!
//! The files are merged, and a flag or attribute that several declare must be the same in each.
//! Every file is watched for changes, even one that is currently unreadable.

use std::path::{Path, PathBuf};

use gabion::rule::policy::{parse_file, FlagSpec, MapReader, Policy, PolicyError, Problems};
use gabion::rule::Place;

use super::files::read_config;

/// The merged content of the policy files that could be read.
pub(super) struct Files {
    pub(super) policy: Policy,
    /// Every listed file, whether readable or not.
    pub(super) watched: Vec<PathBuf>,
}

/// Reads `rules_file`, which is one path or a list. Relative paths start at `base`.
pub(super) fn section(map: &mut MapReader<'_, '_>, base: &Path, problems: &Problems) -> Files {
    let mut files = Files {
        policy: Policy::default(),
        watched: Vec::new(),
    };
    for text in map.texts("rules_file").unwrap_or_default() {
        let path = base.join(text);
        match read(&path) {
            Ok(policy) => {
                for message in join(&mut files.policy, policy) {
                    map.problem("rules_file", format!("{}: {message}", path.display()));
                }
            }
            Err(ReadError::Unreadable(message)) => map.problem("rules_file", message),
            Err(ReadError::Invalid(errors)) => {
                errors.into_iter().for_each(|error| problems.add(error))
            }
        }
        files.watched.push(path);
    }
    files
}

/// For a registry's TOML file, the YAML of a configuration that only names it in `rules_file`.
pub(super) fn toml_as_yaml(path: &Path) -> Option<String> {
    let is_toml = path.extension()?.eq_ignore_ascii_case("toml");
    let name = path.file_name()?.to_str()?;
    is_toml.then(|| format!("rules_file: '{}'\n", name.replace('\'', "''")))
}

enum ReadError {
    Unreadable(String),
    Invalid(Vec<PolicyError>),
}

fn read(path: &Path) -> Result<Policy, ReadError> {
    let bytes = read_config(path).map_err(|error| ReadError::Unreadable(error.to_string()))?;
    let name = path.display().to_string();
    let text = std::str::from_utf8(&bytes).map_err(|error| {
        ReadError::Invalid(vec![PolicyError {
            place: Place::new(name.clone(), 0, 0),
            key: String::new(),
            message: format!(
                "byte {} is not UTF-8; save it as UTF-8",
                error.valid_up_to()
            ),
            suggestion: None,
        }])
    })?;
    parse_file(&name, text).map_err(ReadError::Invalid)
}

/// Merges `more` into `all` and returns any conflicts between flags or attributes. Conflicts
/// between rules are found later, when the rule table is built.
pub(super) fn join(all: &mut Policy, more: Policy) -> Vec<String> {
    let mut conflicts = Vec::new();
    match all.attributes.merge(&more.attributes) {
        Ok(attributes) => all.attributes = attributes,
        Err(errors) => conflicts.extend(errors.into_iter().map(|(_, error)| error.to_string())),
    }
    for flag in more.flags {
        match all.flags.iter().find(|known| known.name == flag.name) {
            None => all.flags.push(flag),
            Some(known) if is_same(known, &flag) => {}
            Some(known) => {
                let place = known.place.as_ref().map(|place| format!(" at {place}"));
                conflicts.push(format!(
                    "flag {} is declared differently{}; make the declarations match",
                    flag.name,
                    place.unwrap_or_default()
                ));
            }
        }
    }
    all.rules.extend(more.rules);
    all.notices.extend(more.notices);
    conflicts
}

/// Whether two declarations are equal apart from their location.
fn is_same(one: &FlagSpec, other: &FlagSpec) -> bool {
    let without_location = |flag: &FlagSpec| FlagSpec {
        place: None,
        ..flag.clone()
    };
    without_location(one) == without_location(other)
}
