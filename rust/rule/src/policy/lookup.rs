//! The settings of a `lookup`, which maps a request's value to another, such as an API key to a
//! plan.
//!
//! A lookup has its pairs in `values`, or follows a `file` or a `url`. Only the settings are read
//! here, and `gabion-lists` loads the entries of a file or a URL later.
// spec: attr-10, lkp-1

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::cursor::Cursor;
use super::values::{Entries, Nanos, Number, Size};
use crate::attributes::list::{BadLine, Builder, List, Location, Remote, Snapshot, Source};
use crate::attributes::{Derivation, LookupTable};

const SECOND_NS: u64 = 1_000_000_000;
const EVERY_DEFAULT_NS: u64 = 60 * SECOND_NS;
const TIMEOUT_DEFAULT_NS: u64 = 60 * SECOND_NS;
const MIN_KEYS_DEFAULT: u64 = 1;
const MAX_SIZE_DEFAULT: u64 = 1 << 30;

/// The mapping under `lookup`. [`Source`] and [`Remote`] describe the keys from `file` on.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct LookupConfig {
    /// The attribute whose value is looked up.
    from: String,
    /// Whether the keys are IP networks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    networks: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    values: Option<Entries<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    every: Option<Nanos<{ SECOND_NS / 2 }, { 7 * 86_400 * SECOND_NS }>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    timeout: Option<Nanos<{ SECOND_NS / 10 }, { 3_600 * SECOND_NS }>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    token_file: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ca_file: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    column: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_column: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    entries: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    min_keys: Option<Number<0, { u32::MAX as u64 }>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_size: Option<Size<1, { 4 << 30 }>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    copy_dir: Option<String>,
}

impl LookupConfig {
    /// Builds the lookup that was read from `at`. Returns `None` after reporting an error.
    pub(super) fn build(&self, at: &Cursor<'_, '_>) -> Option<Derivation> {
        self.report_unused_keys(at);
        let values = match (&self.values, &self.file, &self.url) {
            (Some(pairs), None, None) => table_of(&pairs.0, self.networks, &at.key("values"))?,
            (None, Some(file), None) => {
                self.table_following(Location::File(at.beside_file(file)), at)
            }
            (None, None, Some(url)) => {
                self.table_following(Location::Url(self.remote(url, at)?), at)
            }
            (None, None, None) => {
                at.key("values")
                    .report("this key is required, unless there is a file or a url");
                return None;
            }
            (.., url) => {
                let second = if url.is_some() { "url" } else { "file" };
                at.key(second)
                    .report("a lookup may have only one of values, file and url");
                return None;
            }
        };
        Some(Derivation::Lookup {
            from: self.from.clone(),
            values,
        })
    }

    /// Reports the keys that belong to another kind of lookup.
    fn report_unused_keys(&self, at: &Cursor<'_, '_>) {
        let of_urls = [
            ("every", self.every.is_some()),
            ("timeout", self.timeout.is_some()),
            ("token_file", self.token_file.is_some()),
            ("ca_file", self.ca_file.is_some()),
        ];
        for (key, is_given) in of_urls {
            if is_given && self.url.is_none() {
                at.key(key).report("it requires url; leave it out");
            }
        }
        let of_sources = [
            ("column", self.column.is_some()),
            ("key_column", self.key_column.is_some()),
            ("entries", self.entries.is_some()),
            ("min_keys", self.min_keys.is_some()),
            ("max_size", self.max_size.is_some()),
            ("copy_dir", self.copy_dir.is_some()),
        ];
        let has_only_values = self.values.is_some() && self.file.is_none() && self.url.is_none();
        for (key, is_given) in of_sources {
            if is_given && has_only_values {
                at.key(key).report("it requires file or url; leave it out");
            }
        }
    }

    fn remote(&self, url: &str, at: &Cursor<'_, '_>) -> Option<Remote> {
        let url = url.trim();
        let not_http =
            "it must start with http:// or https:// and a host; name a local file with file";
        if let Some(problem) = url_problem(url, not_http) {
            at.key("url").report(problem);
            return None;
        }
        Some(Remote {
            url: url.to_owned(),
            every_ns: self.every.map_or(EVERY_DEFAULT_NS, |every| every.0),
            timeout_ns: self.timeout.map_or(TIMEOUT_DEFAULT_NS, |timeout| timeout.0),
            token_file: self.token_file.as_ref().map(|path| at.beside_file(path)),
            ca_file: self.ca_file.as_ref().map(|path| at.beside_file(path)),
        })
    }

    /// A table without entries, which follows a file or a URL.
    fn table_following(&self, location: Location, at: &Cursor<'_, '_>) -> LookupTable {
        let source = Source {
            location,
            column: self.column.clone(),
            key_column: self.key_column.clone(),
            entries: self.entries.as_ref().map(|path| path.trim().to_owned()),
            min_keys: self.min_keys.map_or(MIN_KEYS_DEFAULT, |keys| keys.0),
            max_bytes: self.max_size.map_or(MAX_SIZE_DEFAULT, |size| size.0),
            copy_dir: self.copy_dir.as_ref().map(|path| at.beside_file(path)),
        };
        LookupTable::of_list(List::new(Some(source), self.networks))
    }

    /// The settings of a lookup, without those that have their default.
    pub(crate) fn of(from: &str, table: &LookupTable) -> LookupConfig {
        let list = table.list();
        let mut config = match list.and_then(|list| list.source.as_ref()) {
            Some(source) => LookupConfig::of_source(source),
            None => {
                let pairs = table.pairs().map(|(key, value)| (key.into(), value.into()));
                LookupConfig {
                    values: Some(Entries(pairs.collect())),
                    ..LookupConfig::default()
                }
            }
        };
        config.from = from.to_owned();
        config.networks = list.is_some_and(|list| list.has_networks);
        config
    }

    /// Only the settings of a file or a URL.
    pub(crate) fn of_source(source: &Source) -> LookupConfig {
        let mut config = LookupConfig {
            column: source.column.clone(),
            key_column: source.key_column.clone(),
            entries: source.entries.clone(),
            min_keys: unless_default(source.min_keys, MIN_KEYS_DEFAULT).map(Number),
            max_size: unless_default(source.max_bytes, MAX_SIZE_DEFAULT).map(Size),
            copy_dir: source.copy_dir.as_deref().map(path_text),
            ..LookupConfig::default()
        };
        match &source.location {
            Location::File(file) => config.file = Some(path_text(file)),
            Location::Url(remote) => {
                config.url = Some(remote.url.clone());
                config.every = unless_default(remote.every_ns, EVERY_DEFAULT_NS).map(Nanos);
                config.timeout = unless_default(remote.timeout_ns, TIMEOUT_DEFAULT_NS).map(Nanos);
                config.token_file = remote.token_file.as_deref().map(path_text);
                config.ca_file = remote.ca_file.as_deref().map(path_text);
            }
        }
        config
    }
}

fn unless_default(value: u64, default: u64) -> Option<u64> {
    (value != default).then_some(value)
}

pub(crate) fn path_text(path: &Path) -> String {
    path.display().to_string()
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

/// The table of the pairs that were read from `at`.
fn table_of(
    pairs: &[(String, String)],
    has_networks: bool,
    at: &Cursor<'_, '_>,
) -> Option<LookupTable> {
    for ((key, value), (pos, entry)) in pairs.iter().zip(at.entries()) {
        if let Err(error) = LookupTable::check_pair(key, value) {
            entry.report_at(pos, error.to_string());
            return None;
        }
    }
    let table = at.keep(LookupTable::new(
        pairs.iter().map(|(key, value)| (&**key, &**value)),
    ))?;
    if !has_networks {
        return Some(table);
    }
    // The table finds only equal keys, so networks also need a list, which is searched by address.
    match snapshot_of_networks(pairs) {
        Ok(snapshot) => {
            let list = List::new(None, true);
            list.replace(snapshot.into());
            Some(table.with_list(list))
        }
        Err(bad) => {
            // The builder is made for files, so it reports the entry's number as a line, from 1.
            let (pos, entry) = at.entries().nth(bad.line as usize - 1)?;
            entry.report_at(pos, bad.why.replacen("line", "entry", 1));
            None
        }
    }
}

fn snapshot_of_networks(pairs: &[(String, String)]) -> Result<Snapshot, BadLine> {
    // Networks are not hashed, so the secret does not matter, and any value is accepted.
    let mut builder = Builder::new(true, [0; 16]);
    for ((key, value), number) in pairs.iter().zip(1..) {
        builder.add(number, key.as_bytes(), value.as_bytes(), &|_| Ok(()))?;
    }
    builder.finish()
}
