//! Compares the names of a table's columns, and of a JSON object's members.

/// A name in lower case, with only its letters and digits.
fn normalized(name: &[u8]) -> String {
    let name = String::from_utf8_lossy(name).to_lowercase();
    name.chars().filter(|c| c.is_alphanumeric()).collect()
}

/// The column with a name, such as `Customer ID` for `customer_id`. A name that differs only in
/// case is preferred to a name that also differs in punctuation.
pub(super) fn position<'n>(
    mut names: impl Iterator<Item = &'n [u8]> + Clone,
    name: &str,
) -> Option<usize> {
    let exact = names
        .clone()
        .position(|column| column.eq_ignore_ascii_case(name.as_bytes()));
    exact.or_else(|| {
        let name = normalized(name.as_bytes());
        names.position(|column| !name.is_empty() && normalized(column) == name)
    })
}

/// Whether a name is one of these words, in any case.
pub(super) fn is_any(name: &[u8], words: &[&str]) -> bool {
    words
        .iter()
        .any(|word| name.eq_ignore_ascii_case(word.as_bytes()))
}
