//! Parses one envoyproxy/ratelimit configuration file into a tree of descriptors.
//!
//! Each key is used, rejected, or mentioned in a notice, except the top-level `name`, which is
//! accepted and ignored.

use std::collections::BTreeSet;

use super::metadata;
use super::tree::{Branch, BranchValue, Domain, Limit};
use crate::error::{Notice, NoticeKind, Place};
use crate::policy::error::PolicyError;
use crate::policy::reader::{MapReader, Problems};
use crate::policy::yaml::{self, Node, Pos, nearest};

/// A configuration file that the caller has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceFile {
    /// Its name, for messages.
    pub name: String,
    /// Its content.
    pub bytes: Vec<u8>,
}

/// The service's units and their native suffixes. In both, a month has 30 days and a year 365.
const UNITS: [(&str, &str); 7] = [
    ("second", "s"),
    ("minute", "m"),
    ("hour", "h"),
    ("day", "d"),
    ("week", "w"),
    ("month", "mo"),
    ("year", "y"),
];

/// The keys of the format by where they belong. The service ignores them elsewhere.
const AT_TOP: &[&str] = &["domain", "name", "descriptors"];
const BESIDE_KEY: &[&str] = &[
    "key",
    "value",
    "rate_limit",
    "descriptors",
    "metadata",
    "shadow_mode",
    "quota_mode",
    "detailed_metric",
    "value_to_metric",
    "share_threshold",
];
const IN_LIMIT: &[&str] = &["unit", "requests_per_unit", "unlimited", "name", "replaces"];

/// The state for reading one file.
struct FileReader<'p, 'n> {
    /// Collects the errors. Reading continues after one, so that all are reported together.
    problems: &'p Problems,
    /// The positions of quoted scalars, which stay strings in `metadata`.
    quoted: &'p BTreeSet<Pos>,
    notices: &'n mut Vec<Notice>,
}

/// Reads the domain that a file defines.
///
/// # Errors
/// Every error found in the file.
pub(super) fn domain(
    file: &SourceFile,
    notices: &mut Vec<Notice>,
) -> Result<Domain, Vec<PolicyError>> {
    let document = yaml::parse_first(&file.name, &file.bytes)?;
    let problems = Problems::new(&file.name);
    let mut reader = FileReader {
        problems: &problems,
        quoted: &document.quoted,
        notices,
    };
    let domain = reader.domain(&document.root);
    if let Some(domain) = &domain
        && let Some(pos) = document.next
    {
        let what = "only the first YAML document is read; move this one to its own file";
        reader.notice(&domain.name, pos, what);
    }
    match domain {
        Some(domain) if problems.is_empty() => Ok(domain),
        _ => Err(problems.into_errors()),
    }
}

impl FileReader<'_, '_> {
    fn domain(&mut self, root: &Node) -> Option<Domain> {
        let mut map = MapReader::new(root, "", self.problems)?;
        let name = required(&mut map, "domain").unwrap_or_default().to_owned();
        let place = self.place_of(root.get("domain").unwrap_or(root));
        let branches = self.branches(&mut map);
        // Reading the key keeps it from being reported as unknown.
        map.text("name");
        self.misplaced(&mut map, root, &name, AT_TOP);
        map.finish();
        Some(Domain {
            name,
            place,
            branches,
        })
    }

    fn branches(&mut self, map: &mut MapReader<'_, '_>) -> Vec<Branch> {
        let path = map.path_of("descriptors");
        let items = map.list("descriptors").unwrap_or_default();
        let mut branches = Vec::new();
        for (at, node) in items.iter().enumerate() {
            branches.extend(self.branch(node, format!("{path}[{at}]")));
        }
        branches
    }

    fn branch(&mut self, node: &Node, path: String) -> Option<Branch> {
        let mut map = MapReader::new(node, &path, self.problems)?;
        let key = required(&mut map, "key").unwrap_or_default().to_owned();
        let value = map.text("value").unwrap_or_default();
        let is_wildcard = key.contains('*') || value.contains('*');
        let value = match value.strip_suffix('*') {
            Some(prefix) => BranchValue::Wildcard(prefix.to_owned()),
            None if value.is_empty() => BranchValue::Absent,
            None => BranchValue::Exact(value.to_owned()),
        };
        let limit = self.limit(&mut map, &key);
        // With this flag all values that match a wildcard share one counter.
        let shared = flag(&mut map, "share_threshold");
        if shared && !is_wildcard {
            map.problem(
                "share_threshold",
                "it requires a wildcard; write a value that contains *, \
                 or remove this key",
            );
        }
        // A shadow limit never denies, and a quota denies only once all quotas of a request are
        // used. The other two flags choose the values that appear in metrics.
        let shadow = flag(&mut map, "shadow_mode");
        let quota = flag(&mut map, "quota_mode");
        let detailed = flag(&mut map, "detailed_metric");
        let measured = flag(&mut map, "value_to_metric");
        let branches = self.branches(&mut map);
        // `map.map` checks that it is a mapping. Its keys are free, so the node is converted whole.
        let metadata = map.map("metadata").and(node.get("metadata"));
        let metadata = metadata.map(|node| metadata::to_json(node, self.quoted));
        self.misplaced(&mut map, node, &key, BESIDE_KEY);
        map.finish();
        let counts = limit.as_ref().is_some_and(|limit| limit.rate.is_some());
        if (shadow || quota) && !counts {
            self.notice(
                &key,
                node.pos,
                "shadow_mode and quota_mode have no effect without a limit",
            );
        }
        let place = self.place_of(node);
        Some(Branch {
            key,
            value,
            shared,
            limit,
            shadow,
            quota,
            metadata,
            detailed,
            measured,
            branches,
            place,
            path,
        })
    }

    /// Reads the `rate_limit` of the descriptor with this `key`. An unlimited one has no rate.
    fn limit(&mut self, map: &mut MapReader<'_, '_>, key: &str) -> Option<Limit> {
        let node = map.node("rate_limit")?;
        let mut map = map.map("rate_limit")?;
        let unlimited = flag(&mut map, "unlimited");
        let unit = map.text("unit");
        let requests = map.u64_in("requests_per_unit", 0..=u64::from(u32::MAX));
        let name = map.text("name").filter(|name| !name.is_empty());
        let replaces = replaces(&mut map, self.problems, name);
        self.misplaced(&mut map, node, key, IN_LIMIT);
        let rate = if unlimited {
            // Only a valid unit is a conflict. Any other text is ignored here.
            if unit.is_some_and(|unit| {
                UNITS
                    .iter()
                    .any(|(word, _)| word.eq_ignore_ascii_case(unit))
            }) {
                map.problem(
                    "unit",
                    "unit and unlimited cannot be combined; remove one of the two",
                );
            }
            if requests.is_some_and(|requests| requests > 0) {
                self.notice(
                    key,
                    node.pos,
                    "requests_per_unit has no effect with unlimited: true",
                );
            }
            None
        } else {
            let unit = unit_of(&mut map, self.problems, unit);
            if map.node("requests_per_unit").is_none() {
                self.notice(
                    key,
                    node.pos,
                    "requests_per_unit is missing, so it is 0: every request is denied",
                );
            }
            // Invalid values were reported above, so these defaults are never used for them.
            let requests = requests.and_then(|n| u32::try_from(n).ok()).unwrap_or(0);
            Some((requests, unit.unwrap_or("s")))
        };
        map.finish();
        Some(Limit {
            rate,
            name: name.map(str::to_owned),
            replaces,
        })
    }

    /// Adds a notice for each key of `node` that is valid only at another level of the file.
    fn misplaced(&mut self, map: &mut MapReader<'_, '_>, node: &Node, name: &str, valid: &[&str]) {
        let entries = node.as_map().unwrap_or_default().iter();
        for entry in entries.filter(|entry| !valid.contains(&&*entry.key)) {
            let homes = [
                (IN_LIMIT, "in rate_limit"),
                (BESIDE_KEY, "next to key"),
                (AT_TOP, "at the top level"),
            ];
            let found = homes.into_iter().find_map(|(keys, home)| {
                Some((*keys.iter().find(|key| **key == entry.key)?, home))
            });
            let Some((key, home)) = found else {
                continue;
            };
            // Asking for the key also keeps it from being reported as unknown.
            if map.has(key) {
                self.notice(
                    name,
                    entry.pos,
                    &format!("{key} has no effect here; it belongs {home}"),
                );
            }
        }
    }

    fn notice(&mut self, key: &str, pos: Pos, what: &str) {
        self.notices.push(Notice {
            rule: key.to_owned(),
            place: Some(self.problems.place(pos)),
            kind: NoticeKind::Reference {
                what: what.to_owned(),
            },
        });
    }

    fn place_of(&self, node: &Node) -> Place {
        self.problems.place(node.pos)
    }
}

/// Reads a required, non-empty string.
fn required<'d>(map: &mut MapReader<'d, '_>, key: &'static str) -> Option<&'d str> {
    let text = map.required_text(key);
    if text == Some("") {
        map.problem(key, "it is empty; write a name");
    }
    text
}

/// Reads a YAML 1.1 boolean, which defaults to false.
fn flag(map: &mut MapReader<'_, '_>, key: &'static str) -> bool {
    let Some(text) = map.text(key) else {
        return false;
    };
    let value = metadata::boolean(text);
    if value.is_none() {
        map.problem(key, "it is neither true nor false");
    }
    value.unwrap_or(false)
}

/// The native suffix of the unit `text`. Reports a unit that is missing or unknown.
fn unit_of(
    map: &mut MapReader<'_, '_>,
    problems: &Problems,
    text: Option<&str>,
) -> Option<&'static str> {
    let Some(text) = text else {
        // A `unit` that is present but not text has been reported already.
        if map.node("unit").is_none() {
            map.problem("unit", "this key is required, such as unit: second");
        }
        return None;
    };
    let plain = text.to_ascii_lowercase();
    let found = UNITS.iter().find(|(word, _)| *word == plain);
    if found.is_none() {
        let words = UNITS.map(|(word, _)| word);
        let message = format!("{text} is not one of: {}", words.join(", "));
        let pos = map.node("unit").map_or_else(|| map.pos(), |node| node.pos);
        problems.at_near(pos, &map.path_of("unit"), message, nearest(&plain, words));
    }
    found.map(|(_, letters)| *letters)
}

/// Reads the names of the limits that are skipped for a request that this limit matches.
fn replaces(
    map: &mut MapReader<'_, '_>,
    problems: &Problems,
    limit_name: Option<&str>,
) -> Vec<String> {
    let path = map.path_of("replaces");
    let mut names = Vec::new();
    let items = map.list("replaces").unwrap_or_default();
    for (at, item) in items.iter().enumerate() {
        let Some(mut map) = MapReader::new(item, &format!("{path}[{at}]"), problems) else {
            continue;
        };
        let name = required(&mut map, "name");
        if name.is_some() && name == limit_name {
            map.problem("name", "a limit cannot replace itself; name another one");
        }
        map.finish();
        names.extend(name.map(str::to_owned));
    }
    names
}
