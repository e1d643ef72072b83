//! The section `flags` of a policy file.
//!
//! A rule that names an undeclared flag is an error, so that a typo cannot leave it permanently on.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::cursor::Cursor;
use super::values::{Entries, parsed};
use super::yaml::nearest;
use crate::control::{Flag, Share};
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

/// The mapping below a flag's name. A name without one is on by default.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct FlagConfig {
    default: Option<DefaultShare>,
    #[serde(skip_serializing_if = "Option::is_none")]
    by: Option<String>,
}

/// `on`, `off` or a percentage.
#[derive(Debug)]
struct DefaultShare(Share);

impl<'d> Deserialize<'d> for DefaultShare {
    fn deserialize<D: Deserializer<'d>>(from: D) -> Result<Self, D::Error> {
        let share = parsed(from, |text| match text {
            _ if is_on(text) => Ok(Share::ON),
            _ if is_off(text) => Ok(Share::OFF),
            _ => text.parse(),
        });
        share.map(DefaultShare)
    }
}

impl Serialize for DefaultShare {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&self.0)
    }
}

impl FlagConfig {
    pub(super) fn of(flag: &FlagSpec) -> FlagConfig {
        FlagConfig {
            default: Some(DefaultShare(flag.default)),
            by: flag.by.clone(),
        }
    }
}

/// Builds the flags that were read from `section`.
pub(super) fn build(
    configs: Entries<Option<FlagConfig>>,
    section: &Cursor<'_, '_>,
) -> Vec<FlagSpec> {
    let count = configs.0.len();
    if count > MAX_FLAGS {
        section.report(format!(
            "{count} flags, more than the maximum of {MAX_FLAGS}"
        ));
    }
    let name_lengths = 1..=MAX_NAME_BYTES;
    let mut flags = Vec::new();
    for ((name, config), (pos, at)) in configs.0.into_iter().zip(section.entries()).take(MAX_FLAGS)
    {
        if !name_lengths.contains(&name.len()) || name.chars().any(char::is_control) {
            let message = format!(
                "a flag name must have 1 to {MAX_NAME_BYTES} bytes and no control characters"
            );
            at.report_at(pos, message);
        }
        let FlagConfig { default, by } = config.unwrap_or_default();
        if by
            .as_ref()
            .is_some_and(|by| !name_lengths.contains(&by.len()))
        {
            let message = format!("an attribute name must have 1 to {MAX_NAME_BYTES} bytes");
            at.key("by").report(message);
        }
        flags.push(FlagSpec {
            name,
            default: default.map_or(Share::ON, |share| share.0),
            by,
            place: Some(at.problems.place(pos)),
        });
    }
    flags
}
