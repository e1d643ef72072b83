//! Saves the customers who have made requests and then left a lookup. spec: use-12
//!
//! Counters have only hashes of their keys, so a usage export finds its customers by hashing the
//! list's entries. An export must still include a customer who has left. [`Names`] remembers such
//! customers, and this file keeps them across the restart of a member without a state file. That
//! includes the keys that peers must not learn, and so cannot send back.
//!
//! The file is a JSON array of [`Line`]s.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use gabion_observe::billing::{Departure, Entry, Names, Tracked};
use gabion_rule::RuleTable;
use gabion_rule::lists::{Followed, Snapshot};
use serde::{Deserialize, Serialize};

use super::copy::name_of;
use super::directory::{Directory, Lock};

/// One former entry: its key and its value in Base64, the time in seconds at which it left, and the
/// tag of its [`Departure`]. It is a tuple because the file has it as an array.
///
/// Release 0.4 uses tags to mark a return to the list, or a departure that it only assumed. This
/// release writes none, which means a departure that was seen.
#[derive(Deserialize, Serialize)]
struct Line(String, String, u64, #[serde(default)] Option<u8>);

fn decode(Line(key, value, left_s, tag): Line) -> Option<Departure> {
    let [key, value] = [key, value].map(|text| BASE64_STANDARD.decode(text).ok());
    let entry = Entry::new(&key?, &value?);
    Some(Departure { entry, left_s, tag })
}

/// The file of one lookup by whose keys usage is billed. It is in the directory that has the
/// lookup's saved entries.
pub(super) struct FormerFile {
    /// The lookup, as usage exports identify it.
    tracked: Tracked,
    /// The member's record of its billed customers, which the file saves and restores.
    names: Arc<Names>,
    directory: Directory,
    /// The file's name without its extension.
    stem: String,
}

impl FormerFile {
    /// Loads the file of a lookup with a source into `names`. Returns `None` if no rule is billed
    /// by the lookup.
    pub(super) fn open(
        rules: &RuleTable,
        lookup: Followed<'_>,
        names: &Arc<Names>,
    ) -> Option<Self> {
        let directory = Directory::new(lookup.source.copy_dir.as_deref());
        let tracked = Tracked::of(rules, lookup.attribute)?;
        Some(Self::loaded(tracked, names, directory, name_of(lookup)))
    }

    /// Loads the file with this name into `names`.
    pub(super) fn loaded(
        tracked: Tracked,
        names: &Arc<Names>,
        directory: Directory,
        name: u64,
    ) -> Self {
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

    /// Records the entries that leave with this change, and rewrites the file if there are any.
    /// Call it before the entries change, or an export could find a key neither in the list nor
    /// among the former entries.
    pub(super) fn note_change(&self, old: &Snapshot, new: &Snapshot) {
        if !self.names.note_change(&self.tracked, old, new) {
            return;
        }
        // Whoever has the lock is saving the same change. A directory that cannot be written is
        // reported when the entries are saved.
        let Lock::Acquired(_held) = self.directory.lock(&self.stem) else {
            return;
        };
        // Another member may share the directory, so its entries are merged before the file is
        // replaced.
        self.load();
        let former = self.names.former_entries(&self.tracked, new).all;
        let lines = Vec::from_iter(former.iter().map(|(entry, former)| {
            let [key, value] = [&entry.key, &entry.value].map(|text| BASE64_STANDARD.encode(text));
            Line(key, value, former.time_s, None)
        }));
        let file = self.directory.file(&self.stem, "former");
        let text = serde_json::to_vec(&lines).map_err(std::io::Error::from);
        if let Err(error) = text.and_then(|text| file.save(&text)) {
            let name = &self.tracked.name;
            let path = file.path().display();
            tracing::error!(
                event = "lookup_not_saved",
                "lookup {name}: {path}: {error}; after a restart, an export may lack the keys that \
                 have left it"
            );
        }
    }
}
