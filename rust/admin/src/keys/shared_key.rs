//! Shows the counter that many values share by their pattern, and not by the first that came.

use gabion_rule::{DescriptorPattern, Rule, ValuePattern};

pub(crate) fn is_shared(part: &DescriptorPattern) -> bool {
    part.shared && !matches!(part.value, ValuePattern::Exact(_))
}

/// `user=p-*`.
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
