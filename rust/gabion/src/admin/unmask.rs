//! Finds the key that a masked text stands for. Its id is that of one rule's counter, so a command
//! about another rule needs the whole text. spec: ban-15

use super::known::{id_in, Listed};
use super::reader::Reader;
use super::target::reference;
use super::Admin;
use crate::instance::Limit;
use crate::internal::masking::MASK;

/// What a member knows of a masked text.
pub(super) enum Unmasked {
    /// The key as it is stored.
    Whole(Vec<u8>),
    /// Only the index of the rule that lists it, since its text is cut short or missing.
    OfRule(usize),
    /// It is no masked key, or no rule lists it.
    Unknown,
}

pub(super) fn is_masked(text: &[u8]) -> bool {
    text.windows(MASK.len()).any(|part| part == MASK.as_bytes())
}

pub(super) fn unmask(admin: &impl Admin, text: &[u8]) -> Unmasked {
    let (true, Some((_, key))) = (is_masked(text), id_in(text)) else {
        return Unmasked::Unknown;
    };
    let listed = Listed::of(admin);
    for limit in Limit::all(admin) {
        let all = listed.keys(admin, &limit);
        if let Some(known) = all.iter().find(|known| known.key == key) {
            let whole = reference(admin, &limit, known).into_bytes();
            return match id_in(&whole) {
                Some(_) => Unmasked::OfRule(limit.index),
                None => Unmasked::Whole(whole),
            };
        }
    }
    Unmasked::Unknown
}

/// The text by which to look a key up in every rule. The answer must be masked for the reader.
pub(super) fn sought(admin: &impl Admin, reader: Reader, text: &[u8]) -> Vec<u8> {
    match (reader, unmask(admin, text)) {
        (Reader::Trusted | Reader::Anonymous, Unmasked::Whole(whole)) => whole,
        _ => text.to_vec(),
    }
}
