//! Finds the key that a masked text stands for. Its id is that of one rule's counter, so a command
//! about another rule needs the whole text. spec: ban-15

use gabion_observe::masking::MASK;
use gabion_rule::Key;

use super::Admin;
use super::known::{Known, Listed, id_in};
use super::target::reference;
use crate::instance::Limit;
use crate::reader::Reader;

pub(super) fn is_masked(text: &[u8]) -> bool {
    text.windows(MASK.len()).any(|part| part == MASK.as_bytes())
}

/// What a member knows of the id that ends a text.
pub(super) struct Identified {
    pub(super) key: Key,
    /// The indices of the rules that list it.
    pub(super) rules: Vec<usize>,
    /// The key as it is stored, if the text is masked and the stored one is not cut short.
    pub(super) whole: Option<Vec<u8>>,
}

/// `None` if the text has no id, or no rule lists it.
pub(super) fn identify(admin: &impl Admin, listed: &Listed, text: &[u8]) -> Option<Identified> {
    let (_, key) = id_in(text)?;
    let mut rules = Vec::new();
    let mut whole = None;
    for limit in Limit::all(admin) {
        let all = listed.keys(admin, &limit);
        let Some(known) = all.iter().find(|known| known.key == key) else {
            continue;
        };
        rules.push(limit.index);
        if is_masked(text) {
            let stored = Known::new(key, known.stored_text().to_owned(), 0);
            let stored = reference(admin, &limit, &stored).into_bytes();
            if id_in(&stored).is_none() {
                whole = Some(stored);
            }
        }
    }
    if rules.is_empty() {
        return None;
    }
    Some(Identified { key, rules, whole })
}

/// The text by which to look a key up in every rule. The answer must be masked for the reader.
pub(super) fn sought(admin: &impl Admin, listed: &Listed, reader: Reader, text: &[u8]) -> Vec<u8> {
    if reader == Reader::Foreign || !is_masked(text) {
        return text.to_vec();
    }
    let Some(found) = identify(admin, listed, text) else {
        return text.to_vec();
    };
    // Only its own rule knows to mask such a key.
    let is_secret = found.rules.iter().any(|rule| admin.has_secret_key(*rule));
    match found.whole {
        Some(whole) if reader == Reader::Trusted || !is_secret => whole,
        _ => text.to_vec(),
    }
}
