//! Reads the `reference` section and collects the files of an envoyproxy/ratelimit directory.
//!
//! Each file is read once, even if several links point to it, and skipped files get a notice.
//! `gabion_rule::reference` parses their contents.
//!
//! This lets gabiond serve the rules of that service unchanged. The directory is read again at each
//! reload. If an xDS server supplies the rules, its resources take the place of the files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use gabion_rule::Place;
use gabion_rule::policy::{Policy, PolicyError, Problems};
use gabion_rule::reference::{self, Options, SourceFile};
use gabion_support::watch;
use serde::Deserialize;

use super::files::read_config;
use super::{ConfigError, Variables};
use crate::limits::{REFERENCE_DEPTH, REFERENCE_FILES};

/// The suffixes of documentation, backups and temporary files.
const LEFTOVERS: &[&str] = &[
    "~",
    ".md",
    ".bak",
    ".old",
    ".orig",
    ".disabled",
    ".swp",
    ".tmp",
    ".part",
];

/// How a directory is read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reading {
    /// Whether names that start with a dot are skipped.
    pub ignore_dot_files: bool,
    /// How the files are interpreted.
    pub options: Options,
}

/// The parent of the directory of rules, and that directory's name.
///
/// envoyproxy/ratelimit reads each file below the parent whose path, with dots for slashes, starts
/// with the name and a dot. For the name `config`, those include `config/a.yaml`, `config.yaml`
/// and `config.d/a.yaml`.
#[derive(Clone, Debug)]
pub(crate) struct RuntimeRoot {
    parent: PathBuf,
    name: String,
}

impl RuntimeRoot {
    /// `None` for a name such as `.` or `a/b`, which can only mean one directory.
    pub(crate) fn new(parent: &Path, name: &str) -> Option<Self> {
        let is_plain = !name.contains('/') && !name.split('.').any(str::is_empty);
        is_plain.then(|| Self {
            parent: parent.to_owned(),
            name: name.to_owned(),
        })
    }
}

/// The contents of a directory.
#[derive(Debug)]
pub struct Directory {
    /// Its rules.
    pub policy: Policy,
    /// The files that were skipped, and why.
    pub notices: Vec<String>,
    /// The directory and its subdirectories, to watch for changes.
    pub watched: Vec<PathBuf>,
}

/// Reads a directory of envoyproxy/ratelimit configuration files.
///
/// # Errors
/// The errors of all files together.
pub fn read_directory(path: &Path, reading: Reading) -> Result<Directory, ConfigError> {
    read(path, None, reading).map_err(ConfigError::Faults)
}

fn read(
    path: &Path,
    root: Option<&RuntimeRoot>,
    reading: Reading,
) -> Result<Directory, Vec<PolicyError>> {
    let mut walk = Walk {
        reading,
        ..Walk::default()
    };
    if let Some(root) = root {
        walk.beside(&root.parent, &root.name, 0);
    }
    if path.exists() || (walk.files.is_empty() && walk.others.is_empty()) {
        walk.directory(path, 0);
    } else {
        // The directory may yet be created.
        walk.watched.push(path.to_owned());
    }
    // Files without a YAML suffix are judged last, since that depends on which YAML files exist.
    walk.other_files();
    if walk.files.is_empty() {
        let path = path.display();
        walk.notices.push(format!(
            "{path}: it has no configuration files, so nothing is limited"
        ));
    }
    match reference::read(&walk.files, reading.options) {
        Ok(policy) if walk.errors.is_empty() => Ok(Directory {
            policy,
            notices: walk.notices,
            watched: walk.watched,
        }),
        Ok(_) => Err(walk.errors),
        Err(errors) => {
            walk.errors.extend(errors);
            Err(walk.errors)
        }
    }
}

/// The section `reference`.
#[derive(Deserialize)]
pub(super) struct ReferenceConfig {
    directory: PathBuf,
    #[serde(default)]
    ignore_dot_files: bool,
    #[serde(default)]
    merge_domains: bool,
    #[serde(default)]
    shadow_mode: bool,
    #[serde(default)]
    quota_mode: bool,
    /// With this, a month is a calendar month instead of 30 days.
    #[serde(default)]
    calendar_months: bool,
    #[serde(default)]
    pace: ReferencePace,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ReferencePace {
    #[default]
    Fast,
    Exact,
}

/// Reads the rules that the section names, or those from xDS; `None` if errors were reported.
pub(super) fn load(
    section: &ReferenceConfig,
    variables: &Variables,
    problems: &Problems,
) -> Option<Directory> {
    let reading = Reading {
        ignore_dot_files: section.ignore_dot_files,
        options: Options {
            merge_domains: section.merge_domains,
            shadow_mode: section.shadow_mode,
            quota_mode: section.quota_mode,
        },
    };
    let found = match &variables.xds {
        Some(files) => reference::read(files, reading.options).map(|policy| Directory {
            policy,
            notices: Vec::new(),
            watched: Vec::new(),
        }),
        None => read(&section.directory, variables.runtime_root.as_ref(), reading),
    };
    match found {
        Ok(mut directory) => {
            if section.calendar_months {
                reference::use_calendar_months(&mut directory.policy);
            }
            if section.pace == ReferencePace::Exact {
                make_exact(&mut directory.policy);
            }
            Some(directory)
        }
        Err(errors) => {
            for error in errors {
                problems.add(error);
            }
            None
        }
    }
}

/// Gives every rule `pace: exact`, under which a request asks the one member that owns its key.
/// Rules that are not enforced still decide locally.
fn make_exact(policy: &mut Policy) {
    for rule in &mut policy.rules {
        rule.pace = gabion_rule::Pace::Exact;
        rule.is_pace_implied = false;
    }
}

fn is_yaml(path: &Path) -> bool {
    path.extension()
        .is_some_and(|end| end == "yaml" || end == "yml")
}

/// Whether a file's name is that of a note, a backup, or a copy of one of the `yaml` files.
fn is_leftover(path: &Path, yaml: &BTreeSet<String>) -> bool {
    let path = path.to_string_lossy();
    // A copy's name starts with the original's, as in `rules.yaml.1`.
    let is_copy = path
        .char_indices()
        .any(|(end, _)| yaml.contains(&path[..end]));
    is_copy || LEFTOVERS.iter().any(|end| path.ends_with(end))
}

/// Whether a file's content looks like envoyproxy/ratelimit's configuration. A top-level `limits:`
/// marks gabiond's own format, which has the same two keys.
fn is_configuration(path: &Path) -> bool {
    let bytes = read_config(path).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes).replace(['"', '\'', ' '], "");
    let is_native = text.lines().any(|line| line.starts_with("limits:"));
    !is_native && (text.contains("domain:") || text.contains("descriptors:"))
}

fn error_at(path: &Path, message: String) -> PolicyError {
    PolicyError {
        place: Place::new(path.display().to_string(), 0, 0),
        key: String::new(),
        message,
        suggestion: None,
    }
}

/// The state of a directory traversal.
#[derive(Default)]
struct Walk {
    reading: Reading,
    files: Vec<SourceFile>,
    /// Files whose names do not end in `.yaml` or `.yml`.
    others: Vec<PathBuf>,
    /// The canonical paths of the files read so far.
    seen: BTreeSet<PathBuf>,
    notices: Vec<String>,
    watched: Vec<PathBuf>,
    errors: Vec<PolicyError>,
}

impl Walk {
    fn directory(&mut self, path: &Path, depth: usize) {
        if depth > REFERENCE_DEPTH {
            let why = format!("directories are nested deeper than {REFERENCE_DEPTH}");
            self.errors.push(error_at(path, why));
            return;
        }
        self.watched.push(path.to_owned());
        let names = std::fs::read_dir(path).and_then(|entries| {
            let names = entries.map(|entry| Ok(entry?.file_name()));
            names.collect::<std::io::Result<BTreeSet<_>>>()
        });
        match names {
            Ok(names) => {
                for name in names {
                    self.entry(path.join(&name), &name.to_string_lossy(), depth);
                }
            }
            Err(error) => {
                let why = format!(
                    "the directory cannot be read: {error}. Name the directory that holds the \
                     files, and check its permissions"
                );
                self.errors.push(error_at(path, why));
            }
        }
    }

    /// Visits what a [`RuntimeRoot`] selects in `parent`, apart from the directory `name` itself.
    fn beside(&mut self, parent: &Path, name: &str, depth: usize) {
        let prefix = format!("{name}.");
        // The parent can hold unrelated files, such as logs, whose changes must cause no reload.
        self.watched.push(watch::starting_with(parent, &prefix));
        let entries = std::fs::read_dir(parent).into_iter().flatten().flatten();
        for entry in BTreeSet::from_iter(entries.map(|entry| entry.file_name())) {
            let text = entry.to_string_lossy();
            if text.starts_with(&prefix) {
                self.entry(parent.join(&entry), &text, depth);
            }
        }
        // Each dot in the name also matches a slash.
        for (at, _) in name.match_indices('.') {
            let inner = parent.join(&name[..at]);
            let rest = &name[at + 1..];
            if inner.join(rest).is_dir() {
                self.directory(&inner.join(rest), depth + 2);
            }
            if inner.is_dir() {
                self.beside(&inner, rest, depth + 1);
            }
        }
    }

    fn entry(&mut self, path: PathBuf, name: &str, depth: usize) {
        // Kubernetes swaps a mounted ConfigMap through `..data` and similar entries. The links next
        // to them lead to the same files.
        if name.starts_with("..") || (self.reading.ignore_dot_files && name.starts_with('.')) {
            return;
        }
        let metadata = match std::fs::metadata(&path) {
            Ok(metadata) => metadata,
            Err(error) => {
                let why = format!("it cannot be read: {error}. Check the file and its permissions");
                self.errors.push(error_at(&path, why));
                return;
            }
        };
        if metadata.is_dir() && path.is_symlink() {
            self.skip(&path, "a link to a directory is not followed");
        } else if metadata.is_dir() {
            self.directory(&path, depth + 1);
        } else if is_yaml(&path) {
            self.file(&path);
        } else if metadata.is_file() {
            self.others.push(path);
        } else {
            self.skip(&path, "it is not a regular file");
        }
    }

    fn skip(&mut self, path: &Path, why: &str) {
        self.notices
            .push(format!("{}: not read: {why}", path.display()));
    }

    /// Reads files of any name, except for notes and editors' leftovers.
    fn other_files(&mut self) {
        let yaml: BTreeSet<String> = self.files.iter().map(|file| file.name.clone()).collect();
        for path in std::mem::take(&mut self.others) {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            // Where no file is named as YAML, all ordinary names are taken for configuration.
            // Otherwise a file must also look like configuration.
            let is_doubtful =
                !yaml.is_empty() || name.starts_with('.') || name.starts_with("README");
            if is_doubtful && (is_leftover(&path, &yaml) || !is_configuration(&path)) {
                let why = "it looks like a note or a backup; end its name in .yaml to use it";
                self.skip(&path, why);
            } else {
                self.file(&path);
            }
        }
    }

    fn file(&mut self, path: &Path) {
        let real = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        if !self.seen.insert(real) {
            return;
        }
        if self.files.len() >= REFERENCE_FILES {
            let why = format!("more than {REFERENCE_FILES} files; merge some of them");
            self.errors.push(error_at(path, why));
            return;
        }
        match read_config(path) {
            Ok(bytes) => self.files.push(SourceFile {
                name: path.display().to_string(),
                bytes,
            }),
            Err(error) => {
                // The error's place will name the file, so the path is removed from the message.
                let message = error.to_string();
                let prefix = format!("{}: ", path.display());
                let why = message.strip_prefix(&prefix).unwrap_or(&message).to_owned();
                self.errors.push(error_at(path, why));
            }
        }
    }
}
