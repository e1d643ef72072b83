//! Stores a lookup's entries on disk, so that a restart does not need the source. spec: lkp-2

use std::cmp::Reverse;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;
use std::time::Duration;

use gabion_rule::attributes::Attribute;
use gabion_rule::lists::{Followed, Location, Snapshot, list_of};
use gabion_table::map_file;
use serde::{Deserialize, Serialize};

use super::directory::{Directory, Lock, SharedFile, absolute, hash};
use super::migration;

/// How long the files of a lookup's earlier settings are kept, for workers that still have those.
const SUPERSEDED_AGE: Duration = Duration::from_secs(3_600);
/// The `f_type` of NFS, CIFS, SMB2, FUSE, Ceph and 9P. There, another host's rename can take a
/// mapped file away, so a copy is read into memory instead.
const REMOTE_FILE_SYSTEMS: [u32; 6] = [
    0x6969,
    0xff53_4d42,
    0xfe53_4d42,
    0x6573_5546,
    0x00c3_6400,
    0x0102_1997,
];

/// The outcome of the last reading of a source, shared by the processes that use the same files.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// The digest (a hash) of the last good entries.
    pub(super) digest: u64,
    /// The version of the source that was last read.
    pub(super) version: String,
    /// When the entries were last found current, in milliseconds since 1970; 0 for never.
    pub(super) confirmed_ms: u64,
    /// When that version was read, in milliseconds since 1970.
    pub(super) attempted_ms: u64,
    /// Why that version is not used.
    pub(super) error: Option<String>,
    /// Whether the error is that its bytes could not be read, so that another attempt may succeed.
    pub(super) is_unread: bool,
    /// The parser's warnings about rows that may have been misread.
    pub(super) warnings: Vec<String>,
    /// The other columns of the table, if the column of the keys is named like `from`. They
    /// show whether a later version has lost that column.
    pub(super) other_columns: Vec<String>,
    /// A warning about the last change of the entries, and its time in milliseconds since 1970. It
    /// is a tuple because the stored record has it as an array.
    pub(super) change: Option<(String, u64)>,
    /// The digests of earlier entries, oldest first, to notice a list that reverts to one of them.
    pub(super) earlier: Vec<u64>,
}

/// Entries that were found on disk.
pub(super) struct Found {
    pub(super) entries: Snapshot,
    pub(super) record: Record,
    /// Whether they are from the store's own files, rather than from those of other settings.
    pub(super) is_own: bool,
}

/// A hash of a lookup's source, its setting `column`, and the kind of its keys.
pub(super) fn source_hash(Followed { list, source, .. }: Followed<'_>) -> u64 {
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

/// A hash that is the same for lookups that get the same entries from their source.
///
/// It includes the lookup's name and `from`, since they select the columns unless a setting does.
pub(super) fn reading_of(lookup: Followed<'_>) -> u64 {
    let source = lookup.source;
    hash([
        &source_hash(lookup).to_le_bytes()[..],
        source.column.as_deref().unwrap_or(lookup.name).as_bytes(),
        source
            .key_column
            .as_deref()
            .unwrap_or(lookup.from())
            .as_bytes(),
        source.entries.as_deref().unwrap_or_default().as_bytes(),
    ])
}

/// A hash that identifies a lookup by its policy file and its name, whatever its source. A policy
/// that is not in a file has no path to tell it from others, so its lookups are identified by their
/// sources.
pub(super) fn name_of(lookup: Followed<'_>) -> u64 {
    name_in_policy(lookup.attribute).unwrap_or_else(|| reading_of(lookup))
}

/// The hash of the policy's path and the attribute's name. `None` if the policy is not a file.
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

/// Maps a copy, or reads it on a network file system. `None` if it is damaged or has another
/// version of the format.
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
///
/// The copy (`.list`) has the bytes of the [`Snapshot`] as they are in memory, so processes map it
/// and share one set of pages. The [`Record`] (`.json`) says which version of the source was last
/// read and how that went, so that only one process has to parse it.
///
/// Both files are named `NAME-READING-CHECK`, by three hashes: [`name_of`], [`reading_of`], and a
/// hash of what the policy demands of the entries. Processes share the files only if all three
/// agree, so one policy's verdict on a list never binds another. A match of `NAME` or `READING`
/// alone still gives entries to start with: see [`Store::best`]. spec: lkp-8
pub(super) struct Store {
    directory: Directory,
    /// `NAME-`, the prefix of this lookup's files under any settings.
    name: String,
    /// `-READING-`, which is in the names of all files with the same entries.
    reading: String,
    stem_of_0_3: String,
    /// The name of this store's files, without their extension.
    stem: String,
    copy: SharedFile,
    record: SharedFile,
}

impl Store {
    /// `check` stands for what the policy demands of the entries.
    pub(super) fn new(lookup: Followed<'_>, check: u64) -> Store {
        let directory = Directory::new(lookup.source.copy_dir.as_deref());
        let name = format!("{:016x}-", name_of(lookup));
        let reading = format!("-{:016x}-", reading_of(lookup));
        // `name` ends in the hyphen with which `reading` starts.
        let stem = format!("{name}{}{check:016x}", &reading[1..]);
        Store {
            copy: directory.file(&stem, "list"),
            record: directory.file(&stem, "json"),
            stem_of_0_3: migration::stem_of_0_3(lookup),
            directory,
            name,
            reading,
            stem,
        }
    }

    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Tries to take the lock under which one process at a time parses the source and saves it.
    pub(super) fn lock(&self) -> Lock {
        self.directory.lock(&self.stem)
    }

    /// The record and the copy, each if it has changed since the last call and is valid.
    ///
    /// Here and in `best`, nothing is read from a directory in which another user could plant a
    /// list.
    pub(super) fn updates(&mut self) -> (Option<Record>, Option<Snapshot>) {
        let has_changed = self.record.has_changed() || self.copy.has_changed();
        if !has_changed || self.directory.check_owner().is_err() {
            return (None, None);
        }
        // A writer replaces the copy before the record. Reading in the opposite order never gives a
        // copy that is older than the record.
        let record = self.record.record_if_new();
        (record, self.copy.open_if_new().and_then(open_entries))
    }

    /// Chooses the entries to start with, before the source has been read. There are three kinds of
    /// candidate:
    ///
    /// - `own`, from this store's files;
    /// - the entries that this lookup had under other settings, or in release 0.3;
    /// - the entries of another lookup that reads the same source in the same way, if `pass` finds
    ///   that this policy can use them.
    ///
    /// A complete list is preferred to the good rows of a faulty one, and then the most recently
    /// confirmed wins.
    pub(super) fn best(
        &self,
        own: Option<Found>,
        pass: impl Fn(&Snapshot) -> bool,
    ) -> Option<Found> {
        self.directory.check_owner().ok()?;
        // Each candidate comes with whether it is this lookup's, and so needs no check.
        let mut all = Vec::from_iter(own.map(|found| (found, true)));
        for stem in self.directory.stems() {
            let is_ours = self.is_ours(&stem);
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

    /// Whether the files with this stem are this lookup's, under any settings.
    fn is_ours(&self, stem: &str) -> bool {
        stem.starts_with(&self.name) || stem == self.stem_of_0_3
    }

    /// Whether a directory has a copy that [`Store::best`] would consider. No file is opened, since
    /// a master that runs as root must not map what its workers can write.
    pub(super) fn has_candidate_in(&self, directory: &Directory) -> bool {
        directory.stems().iter().any(|stem| {
            let is_candidate = self.is_ours(stem) || stem.contains(&self.reading);
            is_candidate && directory.file(stem, "list").path().is_file()
        })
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

    /// Removes the entries that this lookup had under other settings, an hour after their last use.
    pub(super) fn sweep(&self) {
        let is_superseded = |stem: &str| stem.starts_with(&self.name) && stem != self.stem;
        self.directory.sweep(SUPERSEDED_AGE, is_superseded);
    }
}
