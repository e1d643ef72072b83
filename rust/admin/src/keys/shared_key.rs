//! Names a counter that many values share by their pattern.
//!
//! The text that is stored for a `shared` counter comes from a single request, such as `user=p-17`.
//! Showing that text would blame one client for the hits of all, so lists and the answers to
//! commands show `user=p-*` instead.

use gabion_rule::{DescriptorPattern, Rule, ValuePattern};

/// Whether several values of this part of a key use one counter.
pub(crate) fn is_shared(part: &DescriptorPattern) -> bool {
    part.shared && !matches!(part.value, ValuePattern::Exact(_))
}

/// The part's name and pattern, such as `user=p-*`.
pub(crate) fn pattern_of(part: &DescriptorPattern) -> String {
    let entry = [part.key.clone(), part.value.text()].join(&b'=');
    String::from_utf8_lossy(&entry).into_owned()
}

/// A key's text, with the pattern for each value that shares its counter.
pub(crate) fn generalised(rule: Option<&Rule>, text: String) -> String {
    let Some(rule) = rule.filter(|rule| rule.descriptors.iter().any(is_shared)) else {
        return text;
    };
    let mut shown = Vec::new();
    // A value can hold commas, so an entry lasts until the name of the next.
    let mut is_in_shared = false;
    for piece in text.split(',') {
        let name = piece.split_once('=').map(|(name, _)| name.as_bytes());
        match rule
            .descriptors
            .iter()
            .find(|part| Some(&*part.key) == name)
        {
            Some(part) if is_shared(part) => {
                is_in_shared = true;
                shown.push(pattern_of(part));
            }
            None if is_in_shared => {}
            _ => {
                is_in_shared = false;
                shown.push(piece.to_owned());
            }
        }
    }
    shown.join(",")
}
