//! Loads lookups once, for a command that ends, such as a check of the configuration.
//!
//! Each list is read as a running member would read it, but no thread is started and no copy is
//! saved. The result describes how each list was read, so that an operator can spot a wrong column.

use gabion_observe::masking::masked_message;
use gabion_rule::RuleTable;
use gabion_rule::lists::{Followed, Status, followed};

use super::feed;
use super::reader::{Reader, Reading};

/// Which sources [`load_once`] reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Sources {
    /// Files, and the bodies of URLs that running members of this user have saved. Nothing is
    /// downloaded.
    Files,
    /// Files and URLs.
    All,
}

/// How a lookup was read. Each line starts with the lookup's name.
#[derive(Debug, Default)]
pub struct Loaded {
    /// Its number of keys, its format and its first rows.
    pub notes: Vec<String>,
    /// What may have been misread.
    pub warnings: Vec<String>,
}

/// Loads each lookup that follows a source, and describes the result.
pub fn load_once(rules: &RuleTable, sources: Sources) -> Vec<Result<Loaded, String>> {
    let mut results = Vec::new();
    for lookup in followed(rules.attributes().attributes()) {
        let result = load(&Reader::new(rules, lookup), lookup, sources);
        results.push(result.map_err(|why| format!("lookup {}: {why}", lookup.name)));
    }
    results
}

/// The warnings and errors of [`load_once`], for a check that downloads nothing.
pub fn problems(rules: &RuleTable) -> Vec<String> {
    let mut problems = Vec::new();
    for result in load_once(rules, Sources::Files) {
        match result {
            Ok(loaded) => problems.extend(loaded.warnings),
            Err(why) => problems.push(why),
        }
    }
    problems
}

/// Loads one lookup, and marks its entries as final, so that no follower is started for it.
fn load(reader: &Reader, lookup: Followed<'_>, sources: Sources) -> Result<Loaded, String> {
    let name = lookup.name;
    let source = masked_message(&lookup.source.shown());
    let text = feed::read_once(lookup.source, sources == Sources::All);
    let Some(text) = text.map_err(|why| reader.about_source(&why))? else {
        return Ok(Loaded {
            notes: vec![format!(
                "lookup {name}: {source} has not been downloaded, so it is not checked"
            )],
            warnings: Vec::new(),
        });
    };
    let Reading { entries, account } = reader.read(&text).map_err(|refusal| refusal.why)?;
    let mut loaded = Loaded::default();
    loaded.notes.push(format!(
        "lookup {name}: {source} has {} keys",
        entries.count()
    ));
    for note in [&account.layout]
        .into_iter()
        .chain(&account.first_rows)
        .chain(&account.notes)
    {
        loaded.notes.push(format!("lookup {name}: {note}"));
    }
    for warning in &account.warnings {
        loaded
            .warnings
            .push(format!("lookup {name}: {source}: {warning}"));
    }
    lookup.list.replace(entries.into());
    lookup.list.set_status(Status {
        is_final: true,
        ..Status::default()
    });
    Ok(loaded)
}
