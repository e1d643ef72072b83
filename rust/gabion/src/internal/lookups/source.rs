//! Reads one version of a lookup from its file or its URL. spec: lkp-3

use std::hash::Hasher as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use gabion_rule::attributes::Derivation;
use gabion_rule::internal::lists::{Followed, Location, Snapshot, Source};
use gabion_rule::internal::own_limits::Checker;
use gabion_rule::RuleTable;
use siphasher::sip::SipHasher13;

use super::text::{self, Format};
use crate::files::{self, FileError};
use crate::internal::masking::masked_message;
use crate::internal::watch::fingerprint;

pub(super) const NO_CLIENT: &str = "a url needs the crate's feature lookup-url";

/// A source, with what its lines must satisfy.
pub(super) struct Reader {
    pub(super) name: String,
    pub(super) source: Source,
    /// See [`identity`].
    pub(super) identity: u64,
    from: String,
    has_networks: bool,
    checker: Checker,
}

fn hash<'p>(parts: impl IntoIterator<Item = &'p [u8]>) -> u64 {
    let mut hasher = SipHasher13::new();
    for part in parts {
        hasher.write(&(part.len() as u64).to_le_bytes());
        hasher.write(part);
    }
    hasher.finish()
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// The same for lookups that get the same entries, in every release.
pub(super) fn identity(Followed { list, source, .. }: &Followed<'_>) -> u64 {
    let (url, path) = match &source.location {
        Location::File(path) => ("", Some(absolute(path))),
        Location::Url(remote) => (&*remote.url, remote.token_file.as_deref().map(absolute)),
    };
    hash([
        url.as_bytes(),
        path.unwrap_or_default().as_os_str().as_bytes(),
        source.column.as_deref().unwrap_or_default().as_bytes(),
        &[list.has_networks.into()],
    ])
}

impl Reader {
    pub(super) fn new(rules: &RuleTable, lookup: Followed<'_>) -> Reader {
        let mut all = rules.attributes().attributes().iter();
        let own = all.find(|attribute| attribute.name == lookup.name);
        let from = own.and_then(|own| Derivation::inputs(&own.derivation).next());
        Reader {
            name: lookup.name.to_owned(),
            source: lookup.source.clone(),
            identity: identity(&lookup),
            from: from.unwrap_or_default().to_owned(),
            has_networks: lookup.list.has_networks,
            checker: Checker::new(rules.rules(), lookup.name),
        }
    }

    /// Changes when a file does. It is `None` for a URL.
    pub(super) fn file_version(&self) -> Option<String> {
        let Location::File(path) = &self.source.location else {
            return None;
        };
        let found = std::fs::metadata(path).map(|metadata| fingerprint(&metadata));
        Some(format!("{:x?}", found.map_err(|error| error.kind())))
    }

    /// The entries with their version; `None` if a URL still has the version `known`.
    ///
    /// # Errors
    /// Why the source is not used, after its name.
    pub(super) fn load(&self, known: Option<&str>) -> Result<Option<(Snapshot, String)>, String> {
        // A URL or a faulty line can hold a credential.
        self.parse(known).map_err(|why| masked_message(&why))
    }

    fn parse(&self, known: Option<&str>) -> Result<Option<(Snapshot, String)>, String> {
        let shown = self.source.shown();
        let read = self.read(known).map_err(|why| format!("{shown}: {why}"))?;
        let Some((bytes, version)) = read else {
            return Ok(None);
        };
        let format = Format {
            name: &self.name,
            from: &self.from,
            column: self.source.column.as_deref(),
            has_networks: self.has_networks,
            checker: &self.checker,
        };
        let mut secret = [0; 16];
        getrandom::fill(&mut secret).map_err(|why| format!("no source of randomness: {why}"))?;
        let parsed = text::parse(bytes, &format, secret);
        let snapshot = parsed.map_err(|bad| format!("{shown}:{}: {}", bad.line, bad.why))?;
        match (snapshot.count(), self.source.min_keys) {
            (count, least) if count >= least => Ok(Some((snapshot, version))),
            (0, _) => Err(format!(
                "{shown}: it has no keys; set min_keys: 0 if it may be empty"
            )),
            (count, least) => Err(format!(
                "{shown}: it has {count} keys, and min_keys is {least}"
            )),
        }
    }

    fn read(&self, known: Option<&str>) -> Result<Option<(Vec<u8>, String)>, String> {
        let max_bytes = self.source.max_bytes;
        match &self.source.location {
            Location::File(path) => {
                let version = self.file_version();
                let bytes = files::read(path, max_bytes).map_err(|error| match error {
                    FileError::TooLarge(..) => too_large(max_bytes),
                    other => other.to_string(),
                })?;
                if self.file_version() != version {
                    return Err("it changed while it was read; replace it by a rename".into());
                }
                Ok(Some((bytes, version.unwrap_or_default())))
            }
            #[cfg(feature = "lookup-url")]
            Location::Url(remote) => super::download::get(remote, known, max_bytes),
            #[cfg(not(feature = "lookup-url"))]
            Location::Url(_) => known.map_or(Err(NO_CLIENT.to_owned()), |_| Ok(None)),
        }
    }
}

pub(super) fn too_large(max_bytes: u64) -> String {
    format!("it has more than {max_bytes} bytes; raise max_size if that is right")
}
