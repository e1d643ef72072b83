//! The file beside a lookup's entries that has the named keys which have left it. spec: use-12
//!
//! Release 0.4 reads it after a rollback. It also keeps the keys that peers must not learn across
//! the restart of a member without a state file.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use gabion_observe::billing::{Departure, Entry, Names, Tracked};
use gabion_rule::RuleTable;
use gabion_rule::attributes::Attribute;
use gabion_rule::lists::{Followed, Snapshot, list_of};
use serde::{Deserialize, Serialize};

use super::copy::{name_in_policy, name_of};
use super::directory::{Directory, Lock};

/// A key in Base64, its value likewise, when it left, and the tag of its [`Departure`].
#[derive(Deserialize, Serialize)]
struct Line(String, String, u64, #[serde(default)] Option<u8>);

fn decode(Line(key, value, left_s, tag): Line) -> Option<Departure> {
    let [key, value] = [key, value].map(|text| BASE64_STANDARD.decode(text).ok());
    let entry = Entry::new(&key?, &value?);
    Some(Departure { entry, left_s, tag })
}

pub(super) struct FormerFile {
    tracked: Tracked,
    names: Arc<Names>,
    directory: Directory,
    stem: String,
}

impl FormerFile {
    /// Loads that of a lookup with a source, if the lookup is billed.
    pub(super) fn open(
        rules: &RuleTable,
        lookup: Followed<'_>,
        names: &Arc<Names>,
    ) -> Option<Self> {
        let directory = Directory::new(lookup.source.copy_dir.as_deref());
        let tracked = Tracked::of(rules, lookup.attribute)?;
        Some(Self::loaded(tracked, names, directory, name_of(lookup)))
    }

    /// Loads the file that nginx of release 0.4 has kept for the `values` of a policy.
    pub(super) fn import(rules: &RuleTable, lookup: &Attribute, names: &Arc<Names>) -> Option<()> {
        let name = name_in_policy(lookup).filter(|_| list_of(lookup).is_none())?;
        Self::loaded(
            Tracked::of(rules, lookup)?,
            names,
            Directory::new(None),
            name,
        );
        Some(())
    }

    fn loaded(tracked: Tracked, names: &Arc<Names>, directory: Directory, name: u64) -> Self {
        let file = FormerFile {
            tracked,
            names: Arc::clone(names),
            directory,
            stem: format!("{name:016x}"),
        };
        file.load();
        file
    }

    fn load(&self) -> Option<()> {
        self.directory.check_owner().ok()?;
        let lines: Vec<Line> = self.directory.file(&self.stem, "former").record_if_new()?;
        for departure in lines.into_iter().filter_map(decode) {
            self.names.import(&self.tracked, &departure);
        }
        Some(())
    }

    /// Call it before the entries change.
    pub(super) fn note_change(&self, old: &Snapshot, new: &Snapshot) {
        if !self.names.note_change(&self.tracked, old, new) {
            return;
        }
        // Whoever has the lock is saving the same change. A directory that cannot be written is
        // reported when the entries are saved.
        let Lock::Acquired(_held) = self.directory.lock(&self.stem) else {
            return;
        };
        // Another member may share the directory.
        self.load();
        let former = self.names.former_entries(&self.tracked, new).all;
        let lines = Vec::from_iter(former.iter().map(|(entry, former)| {
            let [key, value] = [&entry.key, &entry.value].map(|text| BASE64_STANDARD.encode(text));
            Line(key, value, former.time_s, None)
        }));
        let file = self.directory.file(&self.stem, "former");
        let text = serde_json::to_vec(&lines).map_err(std::io::Error::from);
        if let Err(error) = text.and_then(|text| file.save(&text)) {
            let (name, path) = (&self.tracked.name, file.path().display());
            tracing::error!(
                event = "lookup_not_saved",
                "lookup {name}: {path}: {error}; after a restart, an export may lack the keys that \
                 have left it"
            );
        }
    }
}
