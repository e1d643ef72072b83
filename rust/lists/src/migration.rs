//! Finds the files that earlier releases have stored under other names.

use std::sync::Arc;

use gabion_observe::billing::{Names, Tracked};
use gabion_rule::RuleTable;
use gabion_rule::lists::{Followed, list_of};

use super::copy::{name_in_policy, source_hash};
use super::directory::Directory;
use super::former::FormerFile;

/// The name that release 0.3 gave a lookup's copy and its record, without their extensions.
pub(super) fn stem_of_0_3(lookup: Followed<'_>) -> String {
    format!("{:016x}", source_hash(lookup))
}

/// Loads the customers who have left the lookups whose `values` are written in the policy. Only
/// nginx of release 0.4 kept a file for such a lookup, so the file is read and never written.
pub(super) fn import_former_entries(rules: &RuleTable, names: &Arc<Names>) {
    for lookup in rules.attributes().attributes().iter() {
        if list_of(lookup).is_none()
            && let Some(name) = name_in_policy(lookup)
            && let Some(tracked) = Tracked::of(rules, lookup)
        {
            FormerFile::loaded(tracked, names, Directory::new(None), name);
        }
    }
}
