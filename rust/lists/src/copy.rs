//! A lookup's entries on disk, and the record of its last reading beside them. spec: lkp-2, lkp-8
//!
//! The files are named `NAME-READING-CHECK`, by three hashes. Processes share them only if all
//! three agree, so one policy's verdict on a list never binds another.

use std::cmp::Reverse;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;
use std::time::Duration;

use gabion_rule::attributes::Attribute;
use gabion_rule::lists::{Followed, Location, Snapshot, list_of};
use gabion_table::internal::map_file;
use serde::{Deserialize, Serialize};

use super::directory::{Directory, Lock, Watched, absolute, hash};

/// How long the files of a lookup's earlier settings are kept, for workers that still have those.
const SUPERSEDED_AGE: Duration = Duration::from_secs(3_600);
/// The `f_type` of NFS, CIFS, SMB2, FUSE, Ceph and 9P. There, another host's rename can take a
/// mapped file away.
const REMOTE_FILE_SYSTEMS: [u32; 6] = [
    0x6969,
    0xff53_4d42,
    0xfe53_4d42,
    0x6573_5546,
    0x00c3_6400,
    0x0102_1997,
];

/// How reading a source has gone, for all processes that read it alike.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// The digest of the entries.
    pub(super) digest: u64,
    /// The version of the source that was last read.
    pub(super) version: String,
    /// When the entries were last found current, in milliseconds since 1970; 0 for never.
    pub(super) confirmed_ms: u64,
    pub(super) attempted_ms: u64,
    /// Why that version is not used.
    pub(super) error: Option<String>,
    /// Whether that is for want of its bytes, so that another attempt may succeed.
    pub(super) is_unread: bool,
    /// The doubts about the entries.
    pub(super) warnings: Vec<String>,
    /// The other columns of their table, if that of the keys is named like `from`.
    pub(super) other_columns: Vec<String>,
    /// A warning about their last change, and its time.
    pub(super) change: Option<(String, u64)>,
    /// The digests of earlier entries, oldest first.
    pub(super) earlier: Vec<u64>,
}

/// Entries that were found on disk.
pub(super) struct Found {
    pub(super) entries: Snapshot,
    pub(super) record: Record,
    pub(super) is_own: bool,
}

/// The name of a lookup's files in release 0.3.
fn legacy_name(Followed { list, source, .. }: Followed<'_>) -> u64 {
    let (url, path) = match &source.location {
        Location::File(path) => ("", Some(&**path)),
        Location::Url(remote) => (&*remote.url, remote.token_file.as_deref()),
    };
    hash([
        url.as_bytes(),
        &absolute(path),
        source.column.as_deref().unwrap_or_default().as_bytes(),
        &[list.has_networks.into()],
    ])
}

/// The same for lookups that get the same entries. Their names can select columns.
pub(super) fn reading_of(lookup: Followed<'_>) -> u64 {
    let source = lookup.source;
    hash([
        &legacy_name(lookup).to_le_bytes()[..],
        source.column.as_deref().unwrap_or(lookup.name).as_bytes(),
        source
            .key_column
            .as_deref()
            .unwrap_or(lookup.from())
            .as_bytes(),
        source.entries.as_deref().unwrap_or_default().as_bytes(),
    ])
}

/// The same for a lookup of one policy file, whatever its source. A policy that is no file could
/// be anybody's, so only its source identifies it.
pub(super) fn name_of(lookup: Followed<'_>) -> u64 {
    name_in_policy(lookup.attribute).unwrap_or_else(|| reading_of(lookup))
}

pub(super) fn name_in_policy(attribute: &Attribute) -> Option<u64> {
    let place = attribute.place.as_ref();
    let policy = place.map(|place| Path::new(&*place.file));
    if !policy.is_some_and(Path::is_file) {
        return None;
    }
    let has_networks = list_of(attribute).is_some_and(|list| list.has_networks);
    Some(hash([
        &absolute(policy),
        attribute.name.as_bytes(),
        &[has_networks.into()],
    ]))
}

fn open_entries(mut file: File) -> Option<Snapshot> {
    let kind = rustix::fs::fstatfs(&file).ok()?.f_type;
    // Its width and sign depend on the architecture.
    let kind = u32::try_from(i128::from(kind) & i128::from(u32::MAX)).ok()?;
    if !REMOTE_FILE_SYSTEMS.contains(&kind) {
        return Snapshot::open(Box::new(map_file(&file).ok()?));
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).ok()?;
    Snapshot::open(Box::new(bytes))
}

/// The files of one lookup under one policy.
pub(super) struct Store {
    directory: Directory,
    name: String,
    reading: String,
    legacy: String,
    stem: String,
    copy: Watched,
    record: Watched,
}

impl Store {
    /// `check` stands for what the policy demands of the entries.
    pub(super) fn new(lookup: Followed<'_>, check: u64) -> Store {
        let directory = Directory::new(lookup.source.copy_dir.as_deref());
        let name = format!("{:016x}-", name_of(lookup));
        let reading = format!("-{:016x}-", reading_of(lookup));
        let stem = format!("{name}{}{check:016x}", &reading[1..]);
        Store {
            copy: directory.file(&stem, "list"),
            record: directory.file(&stem, "json"),
            legacy: format!("{:016x}", legacy_name(lookup)),
            directory,
            name,
            reading,
            stem,
        }
    }

    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub(super) fn lock(&self) -> Lock {
        self.directory.lock(&self.stem)
    }

    /// The record and the copy, each if it has changed since the last call and is whole.
    pub(super) fn updates(&mut self) -> (Option<Record>, Option<Snapshot>) {
        let has_changed = self.record.has_changed() || self.copy.has_changed();
        if !has_changed || self.directory.check_owner().is_err() {
            return (None, None);
        }
        // The copy is replaced first, so in this order it is never older than the record.
        let record = self.record.record_if_new();
        (record, self.copy.open_if_new().and_then(open_entries))
    }

    /// The best entries to start with: `own`, or those that this lookup had under other settings,
    /// or those of another lookup that reads the same, if they `pass` the policy's check. Whole
    /// ones are best, and then the latest.
    pub(super) fn best(
        &self,
        own: Option<Found>,
        pass: impl Fn(&Snapshot) -> bool,
    ) -> Option<Found> {
        self.directory.check_owner().ok()?;
        let mut all = Vec::from_iter(own.map(|own| (own, true)));
        for stem in self.directory.stems() {
            let is_ours = stem.starts_with(&self.name) || stem == self.legacy;
            if stem != self.stem && (is_ours || stem.contains(&self.reading)) {
                all.extend(self.open_other(&stem).map(|found| (found, is_ours)));
            }
        }
        all.sort_by_key(|(found, _)| {
            (
                found.entries.is_partial(),
                Reverse(found.record.confirmed_ms),
            )
        });
        let mut all = all.into_iter();
        let (found, _) = all.find(|(found, is_ours)| *is_ours || pass(&found.entries))?;
        Some(found)
    }

    fn open_other(&self, stem: &str) -> Option<Found> {
        let record = self.directory.file(stem, "json").record_if_new()?;
        let entries = open_entries(self.directory.file(stem, "list").open_if_new()?)?;
        Some(Found {
            entries,
            record,
            is_own: false,
        })
    }

    pub(super) fn has_copy(&self) -> bool {
        self.copy.path().exists()
    }

    pub(super) fn save_copy(&self, snapshot: &Snapshot) -> io::Result<()> {
        self.copy.save(snapshot.bytes())
    }

    pub(super) fn save_record(&self, record: &Record) -> io::Result<()> {
        self.record.save_record(record)
    }

    /// Removes the entries that this lookup had under other settings.
    pub(super) fn sweep(&self) {
        let is_superseded = |stem: &str| stem.starts_with(&self.name) && stem != self.stem;
        self.directory.sweep(SUPERSEDED_AGE, is_superseded);
    }
}
