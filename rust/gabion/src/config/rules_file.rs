//! Reads the policy of gabiond or the Envoy module: the rules in the configuration itself, and the
//! rules in the files that `rules_file` lists.
//!
//! The files have the format of nginx's `gabion_rules_file`, and are merged into one policy.
//! Besides rules, a file can declare *flags* (switches that an operator sets at run time) and
//! *attributes* (values derived from a request). If several files declare the same flag or
//! attribute, the declarations must be equal.
//!
//! Every listed path is returned for watching, even if it is unreadable now, so that repairing the
//! file causes a reload.

use std::path::{Path, PathBuf};

use gabion_lists::check_paths;
use gabion_rule::Place;
use gabion_rule::limits::MAX_DOCUMENT_BYTES;
use gabion_rule::policy::values::OneOrMany;
use gabion_rule::policy::{
    FlagSpec, MapReader, Policy, PolicyError, Problems, parse_file, read_limits,
};
use gabion_support::files::{self, FileError};

use crate::config::RuleFiles;

/// Reads the inline rules and `rules_file`, which is one path or a list. Relative paths start at
/// `base`. Also returns every listed file, whether readable or not.
pub fn policy(
    map: &mut MapReader<'_, '_>,
    base: &Path,
    problems: &Problems,
) -> (Policy, Vec<PathBuf>) {
    policy_with(map, base, problems, &mut RuleFiles::new())
}

/// As [`policy`], but reads only the files that `texts` lacks, and adds them to it.
pub(crate) fn policy_with(
    map: &mut MapReader<'_, '_>,
    base: &Path,
    problems: &Problems,
    texts: &mut RuleFiles,
) -> (Policy, Vec<PathBuf>) {
    let mut all = read_limits(map, problems);
    let mut from_files = Policy::default();
    let OneOrMany::<String>(paths) = map.value("rules_file").unwrap_or_default();
    let paths = Vec::from_iter(paths.into_iter().map(|text| base.join(text)));
    for path in &paths {
        match read(path, texts) {
            Ok(policy) => {
                check_receivers(map, &from_files, &policy);
                for message in join(&mut from_files, policy) {
                    map.problem("rules_file", format!("{}: {message}", path.display()));
                }
            }
            Err(ReadError::Unreadable(why)) => {
                map.problem("rules_file", format!("{}: {why}", path.display()));
            }
            Err(ReadError::Invalid(errors)) => {
                for error in errors {
                    problems.add(error);
                }
            }
        }
    }
    check_receivers(map, &all, &from_files);
    for error in join(&mut all, from_files) {
        map.problem("rules_file", error);
    }
    // An attribute that is looked up in a JSON list may select its entries with a JSONPath. The
    // policy's parser cannot check that syntax, so it is checked here.
    for error in check_paths(&all.attributes) {
        problems.add(error);
    }
    (all, paths)
}

/// Reports two policies that name different receivers. A *receiver* is the webhook to which events
/// are posted, and a member has only one.
fn check_receivers(map: &MapReader<'_, '_>, one: &Policy, other: &Policy) {
    let receivers = [one, other].map(|policy| policy.receiver.as_ref());
    if matches!(receivers, [Some(one), Some(other)] if one != other) {
        let message = "two files have different sections events; keep one of the two";
        map.problem("rules_file", message);
    }
}

enum ReadError {
    Unreadable(FileError),
    Invalid(Vec<PolicyError>),
}

/// Parses one rule file. Its text is taken from `texts`, or else read and added to `texts`.
fn read(path: &Path, texts: &mut RuleFiles) -> Result<Policy, ReadError> {
    if !texts.contains_key(path) {
        let bytes = files::read(path, MAX_DOCUMENT_BYTES as u64).map_err(ReadError::Unreadable)?;
        texts.insert(path.to_owned(), bytes);
    }
    let name = path.display().to_string();
    let text = std::str::from_utf8(&texts[path]).map_err(|error| {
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
fn join(all: &mut Policy, more: Policy) -> Vec<String> {
    let mut conflicts = Vec::new();
    match all.attributes.merge(&more.attributes) {
        Ok(attributes) => all.attributes = attributes,
        Err(errors) => conflicts.extend(errors.into_iter().map(|(_, error)| error.to_string())),
    }
    for flag in more.flags {
        match all.flags.iter().find(|known| known.name == flag.name) {
            None => all.flags.push(flag),
            Some(known) if is_same_flag(known, &flag) => {}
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
    all.receiver = all.receiver.take().or(more.receiver);
    all.rules.extend(more.rules);
    all.notices.extend(more.notices);
    conflicts
}

/// Whether two declarations are equal apart from their location.
pub(crate) fn is_same_flag(one: &FlagSpec, other: &FlagSpec) -> bool {
    without_location(one) == without_location(other)
}

fn without_location(flag: &FlagSpec) -> FlagSpec {
    FlagSpec {
        place: None,
        ..flag.clone()
    }
}
