//! Formats a list of names for a message to an operator.

/// The most names in one sentence. A cluster can have thousands of peers or rules.
pub const NAMES_SHOWN: usize = 3;

/// Sorts the names, drops duplicates and joins them, as in `a, b, c and 4 more`. `None` for no
/// names.
pub fn listed(names: impl IntoIterator<Item = impl ToString>) -> Option<String> {
    let mut all = Vec::from_iter(names.into_iter().map(|name| name.to_string()));
    all.sort();
    all.dedup();
    let shown = all[..all.len().min(NAMES_SHOWN)].join(", ");
    match all.len() {
        0 => None,
        1..=NAMES_SHOWN => Some(shown),
        count => Some(format!("{shown} and {} more", count - NAMES_SHOWN)),
    }
}
