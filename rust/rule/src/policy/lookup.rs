//! Reads and prints a `lookup`: its values, or the file or URL that has them. spec: attr-10, lkp-1

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use super::attributes::report;
use super::print::scalar;
use super::reader::{MapReader, Problems};
use super::yaml::{Entry, Node};
use crate::attributes::list::{Builder, List, Location, Remote, Source};
use crate::attributes::{Derivation, LookupTable};
use crate::duration::{shorten, DurationText};

const SECOND_NS: u64 = 1_000_000_000;
const EVERY_NS: u64 = 60 * SECOND_NS;
const TIMEOUT_NS: u64 = 60 * SECOND_NS;
const MAX_BYTES: u64 = 1 << 30;
const KINDS: [&str; 3] = ["values", "file", "url"];
const OF_URLS: [&str; 4] = ["every", "timeout", "token_file", "ca_file"];
const OF_SOURCES: [&str; 4] = ["column", "min_keys", "max_size", "copy_dir"];

pub(super) fn read(mut map: MapReader<'_, '_>, problems: &Problems) -> Option<Derivation> {
    let from = map.required_text("from");
    let has_networks = map.bool("networks").unwrap_or(false);
    let given = Vec::from_iter(KINDS.into_iter().filter(|key| map.node(key).is_some()));
    let mut refuse = |keys: [&'static str; 4], is_allowed: bool, needed: &str| {
        for key in keys {
            if map.has(key) && !is_allowed {
                map.problem(key, format!("it requires {needed}; leave it out"));
            }
        }
    };
    refuse(OF_URLS, given.contains(&"url"), "url");
    refuse(OF_SOURCES, given != ["values"], "file or url");
    let values = match given[..] {
        ["values"] => read_values(&mut map, has_networks, problems),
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

/// A relative path starts at the directory of the policy's file.
fn read_source(map: &mut MapReader<'_, '_>, problems: &Problems) -> Option<Source> {
    let policy = problems.place(map.pos()).file;
    let base = Path::new(&*policy).parent().unwrap_or(Path::new(""));
    let path = |map: &mut MapReader<'_, '_>, key| map.text(key).map(|text| base.join(text));
    let location = match path(map, "file") {
        Some(file) => Location::File(file),
        None => Location::Url(Remote {
            every_ns: (map.duration_ns("every", SECOND_NS / 2..=7 * 86_400 * SECOND_NS))
                .unwrap_or(EVERY_NS),
            timeout_ns: (map.duration_ns("timeout", SECOND_NS / 10..=3_600 * SECOND_NS))
                .unwrap_or(TIMEOUT_NS),
            token_file: path(map, "token_file"),
            ca_file: path(map, "ca_file"),
            url: read_url(map)?,
        }),
    };
    Some(Source {
        location,
        column: map.text("column").map(str::to_owned),
        min_keys: map.u64_in("min_keys", 0..=u32::MAX.into()).unwrap_or(1),
        max_bytes: map.size_bytes("max_size", 1..=4 << 30).unwrap_or(MAX_BYTES),
        copy_dir: path(map, "copy_dir"),
    })
}

fn read_url(map: &mut MapReader<'_, '_>) -> Option<String> {
    let url = map.text("url")?.trim();
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let authority = &rest[..rest.find(['/', '?', '#']).unwrap_or(rest.len())];
    let is_http = ["http", "https"].contains(&&*scheme.to_ascii_lowercase());
    let problem = if !is_http || authority.is_empty() {
        "it must start with http:// or https:// and a host; name a local file with file"
    } else if authority.contains('@') {
        "it has a user name or a password; put a bearer token in token_file"
    } else if !url.bytes().all(|byte| byte.is_ascii_graphic()) {
        "it has a space or a character that is not ASCII; percent-encode it"
    } else {
        return Some(url.to_owned());
    };
    map.problem("url", problem);
    None
}

fn read_values(
    map: &mut MapReader<'_, '_>,
    has_networks: bool,
    problems: &Problems,
) -> Option<LookupTable> {
    let path = map.path_of("values");
    let node = map.node("values")?;
    let Some(entries) = node.as_map() else {
        let message = format!("expected a mapping of values, found {}", node.kind());
        problems.at(node.pos, &path, message);
        return None;
    };
    let pairs = Vec::from_iter(entries.iter().map(|entry| pair(entry, &path, problems)));
    let pairs = pairs.into_iter().collect::<Option<Vec<_>>>()?;
    let table = LookupTable::new(pairs.iter().copied());
    let table = (table.inspect_err(|error| report(problems, node.pos, &path, error))).ok()?;
    match has_networks {
        true => Some(table.with_list(networks_of(&pairs, node, &path, problems)?)),
        false => Some(table),
    }
}

/// The list of a mapping `node` whose keys are networks.
fn networks_of(
    pairs: &[(&str, &str)],
    node: &Node,
    path: &str,
    problems: &Problems,
) -> Option<List> {
    let mut builder = Builder::new(true, [0; 16]);
    let added = (pairs.iter().zip(1..)).try_for_each(|((key, value), number)| {
        builder.add(number, key.as_bytes(), value.as_bytes(), &|_| Ok(()))
    });
    match added.and_then(|()| builder.finish()) {
        Ok(snapshot) => {
            let list = List::new(None, true);
            list.replace(snapshot.into());
            Some(list)
        }
        Err(bad) => {
            let entry = node.as_map()?.get(bad.line as usize - 1)?;
            let path = format!("{path}.{}", shorten(&entry.key));
            problems.at(entry.pos, &path, bad.why.replacen("line", "entry", 1));
            None
        }
    }
}

fn pair<'e>(entry: &'e Entry, path: &str, problems: &Problems) -> Option<(&'e str, &'e str)> {
    let path = || format!("{path}.{}", shorten(&entry.key));
    let Some(value) = entry.value.as_text() else {
        let message = format!("expected a single value, found {}", entry.value.kind());
        problems.at(entry.value.pos, &path(), message);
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
    let path = |path: &PathBuf| path.display().to_string();
    let duration = |ns, default| (ns != default).then(|| DurationText(ns).to_string());
    let mut all = match &source.location {
        Location::File(file) => vec![("file", Some(path(file)))],
        Location::Url(remote) => vec![
            ("url", Some(remote.url.clone())),
            ("every", duration(remote.every_ns, EVERY_NS)),
            ("timeout", duration(remote.timeout_ns, TIMEOUT_NS)),
            ("token_file", remote.token_file.as_ref().map(path)),
            ("ca_file", remote.ca_file.as_ref().map(path)),
        ],
    };
    let number = |number: u64, default| (number != default).then(|| number.to_string());
    all.extend([
        ("column", source.column.clone()),
        ("min_keys", number(source.min_keys, 1)),
        ("max_size", number(source.max_bytes, MAX_BYTES)),
        ("copy_dir", source.copy_dir.as_ref().map(path)),
    ]);
    let given = |(key, value): (_, Option<_>)| Some((key, value?));
    all.into_iter().filter_map(given).collect()
}
