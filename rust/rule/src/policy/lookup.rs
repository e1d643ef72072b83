//! Reads and prints a `lookup` attribute in a policy file.
//!
//! A lookup maps a request's value to another, such as an API key to a plan. It has its pairs in
//! `values`, or *follows* a `file` or a `url`, which is its *source* and is loaded again when it
//! changes. Only the settings are read here, and not the source. A setting that belongs to another
//! of these three kinds is reported as an error. With `networks: true`, the keys are IP networks.
// spec: attr-10, lkp-1

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use super::attributes::report;
use super::print::scalar;
use super::reader::{MapReader, Problems};
use super::yaml::{Entry, Node};
use crate::attributes::list::{BadLine, Builder, List, Location, Remote, Snapshot, Source};
use crate::attributes::{Derivation, LookupTable};
use crate::duration::{DurationText, shorten};

const SECOND_NS: u64 = 1_000_000_000;
/// The defaults of `every` (the time between two polls of a URL), `timeout` (of a download) and
/// `max_size`.
const EVERY_NS: u64 = 60 * SECOND_NS;
const TIMEOUT_NS: u64 = 60 * SECOND_NS;
const MAX_BYTES: u64 = 1 << 30;
const KINDS: [&str; 3] = ["values", "file", "url"];
/// The settings that need `url`.
const OF_URLS: [&str; 4] = ["every", "timeout", "token_file", "ca_file"];
/// The settings that need `file` or `url`.
///
/// `column` and `key_column` name the columns with the values and the keys, and `entries` is the
/// JSONPath of the entries. A copy of the source is refused if it has fewer keys than `min_keys`,
/// or more bytes than `max_size`. The last good copy is kept in `copy_dir`.
const OF_SOURCES: [&str; 6] = [
    "column",
    "key_column",
    "entries",
    "min_keys",
    "max_size",
    "copy_dir",
];

/// Reads the mapping under `lookup`. `from` names the attribute whose value is looked up.
pub(super) fn read(mut map: MapReader<'_, '_>, problems: &Problems) -> Option<Derivation> {
    let from = map.required_text("from");
    let has_networks = map.bool("networks").unwrap_or(false);
    let mut given = Vec::new();
    for key in KINDS {
        if map.node(key).is_some() {
            given.push(key);
        }
    }
    for key in map.present(&OF_URLS) {
        if !given.contains(&"url") {
            map.problem(key, "it requires url; leave it out");
        }
    }
    for key in map.present(&OF_SOURCES) {
        if given == ["values"] {
            map.problem(key, "it requires file or url; leave it out");
        }
    }
    let values = match given[..] {
        ["values"] => read_values(&mut map, has_networks, problems),
        // A file or a URL. The list starts empty, and `gabion-lists` loads its entries later.
        [_] => read_source(&mut map, problems)
            .map(|source| LookupTable::of_list(List::new(Some(source), has_networks))),
        [] => {
            map.problem(
                "values",
                "this key is required, unless there is a file or a url",
            );
            None
        }
        [_, second, ..] => {
            map.problem(second, "a lookup may have only one of values, file and url");
            None
        }
    };
    map.finish();
    Some(Derivation::Lookup {
        from: from?.to_owned(),
        values: values?,
    })
}

/// Reads the settings of a file or a URL. A relative path starts at the directory of the policy's
/// file.
fn read_source(map: &mut MapReader<'_, '_>, problems: &Problems) -> Option<Source> {
    let policy = problems.place(map.pos()).file;
    let base = Path::new(&*policy).parent().unwrap_or(Path::new(""));
    let location = match read_path(map, "file", base) {
        Some(file) => Location::File(file),
        None => Location::Url(Remote {
            every_ns: map
                .duration_ns("every", SECOND_NS / 2..=7 * 86_400 * SECOND_NS)
                .unwrap_or(EVERY_NS),
            timeout_ns: map
                .duration_ns("timeout", SECOND_NS / 10..=3_600 * SECOND_NS)
                .unwrap_or(TIMEOUT_NS),
            token_file: read_path(map, "token_file", base),
            ca_file: read_path(map, "ca_file", base),
            url: read_url(map)?,
        }),
    };
    Some(Source {
        location,
        column: map.text("column").map(str::to_owned),
        key_column: map.text("key_column").map(str::to_owned),
        entries: map.text("entries").map(|path| path.trim().to_owned()),
        min_keys: map.u64_in("min_keys", 0..=u32::MAX.into()).unwrap_or(1),
        max_bytes: map.size_bytes("max_size", 1..=4 << 30).unwrap_or(MAX_BYTES),
        copy_dir: read_path(map, "copy_dir", base),
    })
}

pub(crate) fn read_path(
    map: &mut MapReader<'_, '_>,
    key: &'static str,
    base: &Path,
) -> Option<PathBuf> {
    Some(base.join(map.text(key)?))
}

fn read_url(map: &mut MapReader<'_, '_>) -> Option<String> {
    let url = map.text("url")?.trim();
    let not_http = "it must start with http:// or https:// and a host; name a local file with file";
    let Some(problem) = url_problem(url, not_http) else {
        return Some(url.to_owned());
    };
    map.problem("url", problem);
    None
}

/// Why a URL cannot be requested, or `None` if it can. The caller supplies `not_http`, the message
/// for another scheme or no host.
pub(crate) fn url_problem(url: &str, not_http: &'static str) -> Option<&'static str> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let authority = &rest[..rest.find(['/', '?', '#']).unwrap_or(rest.len())];
    let is_http = ["http", "https"].contains(&&*scheme.to_ascii_lowercase());
    if !is_http || authority.is_empty() {
        Some(not_http)
    } else if authority.contains('@') {
        Some("it has a user name or a password; put a bearer token in token_file")
    } else if !url.bytes().all(|byte| byte.is_ascii_graphic()) {
        Some("it has a space or a character that is not ASCII; percent-encode it")
    } else {
        None
    }
}

/// Reads the pairs under `values`.
fn read_values(
    map: &mut MapReader<'_, '_>,
    has_networks: bool,
    problems: &Problems,
) -> Option<LookupTable> {
    let path = map.path_of("values");
    let node = map.node("values")?;
    let Some(entries) = node.as_map() else {
        problems.expected(node, &path, "a mapping of values");
        return None;
    };
    let mut pairs = Vec::with_capacity(entries.len());
    for entry in entries {
        pairs.extend(read_pair(entry, &path, problems));
    }
    if pairs.len() < entries.len() {
        return None; // The invalid entries were already reported.
    }
    let table = match LookupTable::new(pairs.iter().copied()) {
        Ok(table) => table,
        Err(error) => {
            report(problems, node.pos, &path, &error);
            return None;
        }
    };
    if !has_networks {
        return Some(table);
    }
    // The table finds only equal keys, so networks also need a list, which is searched by address.
    Some(table.with_list(networks_of(&pairs, node, &path, problems)?))
}

/// The list of a mapping `node` whose keys are networks.
fn networks_of(
    pairs: &[(&str, &str)],
    node: &Node,
    path: &str,
    problems: &Problems,
) -> Option<List> {
    match snapshot_of(pairs) {
        Ok(snapshot) => {
            let list = List::new(None, true);
            list.replace(snapshot.into());
            Some(list)
        }
        Err(bad) => {
            // The builder is made for files, so it reports the entry's number as a line, from 1.
            let entry = node.as_map()?.get(bad.line as usize - 1)?;
            let path = format!("{path}.{}", shorten(&entry.key));
            problems.at(entry.pos, &path, bad.why.replacen("line", "entry", 1));
            None
        }
    }
}

/// Builds a *snapshot*, which is the searchable form of a list's entries, from networks. An error
/// counts entries as lines.
fn snapshot_of(pairs: &[(&str, &str)]) -> Result<Snapshot, BadLine> {
    // Networks are not hashed, so the secret does not matter, and any value is accepted.
    let mut builder = Builder::new(true, [0; 16]);
    for ((key, value), number) in pairs.iter().zip(1..) {
        builder.add(number, key.as_bytes(), value.as_bytes(), &|_| Ok(()))?;
    }
    builder.finish()
}

fn read_pair<'e>(entry: &'e Entry, path: &str, problems: &Problems) -> Option<(&'e str, &'e str)> {
    let path = || format!("{path}.{}", shorten(&entry.key));
    let Some(value) = entry.value.as_text() else {
        problems.expected(&entry.value, &path(), "a single value");
        return None;
    };
    match LookupTable::check_pair(&entry.key, value) {
        Ok(()) => Some((&entry.key, value)),
        Err(error) => {
            report(problems, entry.pos, &path(), &error);
            None
        }
    }
}

/// Prints the keys of a lookup, indented below its name.
pub(super) fn print(out: &mut String, from: &str, values: &LookupTable) {
    // Writing to a string cannot fail.
    let _ = writeln!(out, "    lookup:\n      from: {}", scalar(from));
    let list = values.list();
    if list.is_some_and(|list| list.has_networks) {
        let _ = writeln!(out, "      networks: true");
    }
    let Some(source) = list.and_then(|list| list.source.as_ref()) else {
        let _ = writeln!(out, "      values:");
        for (key, value) in values.pairs() {
            let _ = writeln!(out, "        {}: {}", scalar(key), scalar(value));
        }
        return;
    };
    for (key, value) in settings(source) {
        let _ = writeln!(out, "      {key}: {}", scalar(&value));
    }
}

/// The settings of a source that are not their defaults.
pub(crate) fn settings(source: &Source) -> Vec<(&'static str, String)> {
    let mut all = Vec::new();
    match &source.location {
        Location::File(file) => all.push(("file", file.display().to_string())),
        Location::Url(remote) => {
            all.push(("url", remote.url.clone()));
            if remote.every_ns != EVERY_NS {
                all.push(("every", DurationText(remote.every_ns).to_string()));
            }
            if remote.timeout_ns != TIMEOUT_NS {
                all.push(("timeout", DurationText(remote.timeout_ns).to_string()));
            }
            if let Some(file) = &remote.token_file {
                all.push(("token_file", file.display().to_string()));
            }
            if let Some(file) = &remote.ca_file {
                all.push(("ca_file", file.display().to_string()));
            }
        }
    }
    let names = [
        ("column", &source.column),
        ("key_column", &source.key_column),
        ("entries", &source.entries),
    ];
    for (key, value) in names {
        all.extend(value.clone().map(|value| (key, value)));
    }
    if source.min_keys != 1 {
        all.push(("min_keys", source.min_keys.to_string()));
    }
    if source.max_bytes != MAX_BYTES {
        all.push(("max_size", source.max_bytes.to_string()));
    }
    if let Some(directory) = &source.copy_dir {
        all.push(("copy_dir", directory.display().to_string()));
    }
    all
}
