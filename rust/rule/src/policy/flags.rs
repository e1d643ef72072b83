//! Reads flag declarations, and the `if_flag` and `unless_flag` keys that refer to them.
//!
//! A *flag* is a named switch that an operator sets at run time, for the whole cluster. It turns
//! rules on or off without a reload, for all keys or for a percentage of them. An undeclared flag
//! is an error, so that a typo cannot leave a rule permanently on.

use super::reader::{MapReader, Problems};
use super::yaml::nearest;
use crate::control::{Flag, Share, Switch};
use crate::duration::shorten;
use crate::error::Place;
use crate::limits::{MAX_FLAGS, MAX_NAME_BYTES};
use crate::on_off::{is_off, is_on};

/// A declared flag: `flags: {NAME: {default: on|off|N%, by: ATTRIBUTE}}`, or in nginx `gabion_flag
/// NAME default=`.
///
/// The default applies while the flag is unset, or has been set back to its default. A rule may
/// name one flag in `if_flag` or `unless_flag`, and is skipped for the keys that fail that test. It
/// may name another in `charge`, to switch whether the charge waits for the response. Flags are in
/// the digest by which members compare a rule's settings, but not in the identity of its counters,
/// so adding a flag keeps the counts.
// defines: ord-7
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlagSpec {
    /// Its name.
    pub name: String,
    /// Its value until an operator sets it.
    pub default: Share,
    /// The attribute whose values a percentage selects. With `None`, it selects each rule's keys.
    pub by: Option<String>,
    /// Where it was declared.
    pub place: Option<Place>,
}

/// Finds a declared flag by name.
///
/// # Errors
/// The flag is not declared. Returns a message and the closest declared name, if any.
pub fn declared<'f>(flag: &str, flags: &'f [FlagSpec]) -> Result<Flag, (String, Option<&'f str>)> {
    if let Some(found) = flags.iter().find(|declared| declared.name == flag) {
        return Ok(Flag {
            name: found.name.clone(),
            default: found.default,
            by: found.by.as_ref().map(|by| by.clone().into_bytes()),
        });
    }
    let near = nearest(flag, flags.iter().map(|declared| declared.name.as_str()));
    let flag = shorten(flag);
    let message = format!("flag {flag} is not declared; declare it under flags");
    Err((message, near))
}

/// Reads `flags: {NAME: {default: on|off|N%, by: ATTRIBUTE}}`; `NAME:` alone is on by default.
pub(super) fn read_flags(map: &mut MapReader<'_, '_>, problems: &Problems) -> Vec<FlagSpec> {
    let path = map.path_of("flags");
    let Some(node) = map.node("flags") else {
        return Vec::new();
    };
    let Some(entries) = node.as_map() else {
        problems.expected(node, &path, "a mapping of flags");
        return Vec::new();
    };
    if entries.len() > MAX_FLAGS {
        let message = format!(
            "{} flags, more than the maximum of {MAX_FLAGS}",
            entries.len()
        );
        problems.at(node.pos, &path, message);
    }
    let mut flags = Vec::with_capacity(entries.len().min(MAX_FLAGS));
    for entry in entries.iter().take(MAX_FLAGS) {
        let path = format!("{path}.{}", shorten(&entry.key));
        let bad = entry.key.is_empty()
            || entry.key.len() > MAX_NAME_BYTES
            || entry.key.chars().any(char::is_control);
        if bad {
            let message = format!(
                "a flag name must have 1 to {MAX_NAME_BYTES} bytes and no control characters"
            );
            problems.at(entry.pos, &path, message);
        }
        let mut default = Share::ON;
        let mut by = None;
        if !entry.value.is_null() {
            let Some(mut inner) = MapReader::new(&entry.value, &path, problems) else {
                continue;
            };
            match inner.text("default") {
                None => {}
                Some(text) if is_on(text) => default = Share::ON,
                Some(text) if is_off(text) => default = Share::OFF,
                Some(text) => match text.parse() {
                    Ok(share) => default = share,
                    Err(error) => inner.problem("default", format!("{error}")),
                },
            }
            by = inner.text("by").map(str::to_owned);
            if by
                .as_ref()
                .is_some_and(|by| by.is_empty() || by.len() > MAX_NAME_BYTES)
            {
                let message = format!("an attribute name must have 1 to {MAX_NAME_BYTES} bytes");
                inner.problem("by", message);
            }
            inner.finish();
        }
        flags.push(FlagSpec {
            name: entry.key.clone(),
            default,
            by,
            place: Some(problems.place(entry.pos)),
        });
    }
    flags
}

/// Reads `if_flag` or `unless_flag`. Reports an undeclared flag, or the use of both keys.
pub(super) fn read_switch(
    map: &mut MapReader<'_, '_>,
    flags: &[FlagSpec],
    problems: &Problems,
) -> Option<Switch> {
    map.renamed(
        "flag",
        "write if_flag, which applies the rule while the flag is on, or unless_flag",
    );
    let (word, on) = match map.present(&["if_flag", "unless_flag"])[..] {
        [] => return None,
        [word] => (word, word == "if_flag"),
        _ => {
            map.problem(
                "unless_flag",
                "if_flag and unless_flag cannot be combined; keep one of the two",
            );
            // Carry on with one of the two, so that an undeclared flag is reported too.
            ("if_flag", true)
        }
    };
    let name = map.text(word)?;
    let pos = map.node(word)?.pos;
    match declared(name, flags) {
        Ok(flag) => Some(Switch { flag, on }),
        Err((message, near)) => {
            problems.at_near(pos, &map.path_of(word), message, near);
            None
        }
    }
}
