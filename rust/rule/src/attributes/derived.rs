//! Declarations of derived attributes, and the checks on their names, sizes and cycles.
//!
//! This module only holds and validates the declarations. `bound` resolves their names, and
//! `resolve` computes their values for a request.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::glob::Glob;
use super::list::List;
use super::networks::Networks;
use super::notation::Subject;
use super::scope::Hidden;
use crate::duration::shorten;
use crate::error::{Place, RuleError};
use crate::limits::{MAX_DERIVED_ATTRIBUTES, MAX_LOOKUP_VALUES, MAX_NAME_BYTES, MAX_VALUE_BYTES};

/// How an attribute is derived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Derivation {
    /// The client's address, taken from a forwarded header if the peer is a trusted proxy.
    ClientAddress {
        /// Attribute with the address of the connection.
        peer: String,
        /// Attribute with the forwarded header.
        forwarded: String,
        /// The proxies whose forwarded headers are trusted.
        trusted_proxies: Networks,
        /// The prefix length that identifies one IPv4 client, 1 to 32.
        ipv4_prefix: u8,
        /// The prefix length that identifies one IPv6 client, 1 to 128. With `None`, the value is
        /// the whole address, which a key cuts as [`crate::address_keys`] says.
        ipv6_prefix: Option<u8>,
    },
    /// The part of a value that `{}` matches.
    Capture {
        /// Attribute with the value.
        from: String,
        /// The pattern, with one `{}`.
        pattern: Glob,
    },
    /// A value in lower case, without white space at its ends.
    Normalize {
        /// Attribute with the value.
        from: String,
    },
    /// A value mapped through a table.
    Lookup {
        /// Attribute with the value that is looked up.
        from: String,
        /// The table.
        values: LookupTable,
    },
}

impl Derivation {
    /// Creates a [`Derivation::Capture`].
    ///
    /// # Errors
    /// The pattern is too long, or does not contain exactly one `{}`.
    ///
    /// The name `from` decides how the pattern is read: for a path, `{name}` is a wildcard too.
    pub fn capture(from: &str, pattern: &str) -> Result<Derivation, RuleError> {
        Ok(Derivation::Capture {
            from: from.to_owned(),
            pattern: Glob::parse_capture(Subject::of(from.as_bytes()), pattern.as_bytes())?,
        })
    }

    /// The names of the attributes that it reads.
    pub fn inputs(&self) -> impl Iterator<Item = &str> {
        let (first, second) = match self {
            Derivation::ClientAddress {
                peer, forwarded, ..
            } => (peer, Some(forwarded.as_str())),
            Derivation::Capture { from, .. }
            | Derivation::Normalize { from }
            | Derivation::Lookup { from, .. } => (from, None),
        };
        std::iter::once(first.as_str()).chain(second)
    }

    /// The names of the lookups whose networks are trusted proxies.
    pub(crate) fn trusted_lookups(&self) -> impl Iterator<Item = &str> {
        let trusted = match self {
            Derivation::ClientAddress {
                trusted_proxies, ..
            } => Some(trusted_proxies),
            _ => None,
        };
        trusted.into_iter().flat_map(Networks::lookups)
    }
}

/// The table of a `lookup`, which maps a value to another by exact match. For a value that is not
/// listed, the derived attribute is absent.
///
/// `values` has 1 to 100,000 pairs of strings, each of 1 to 65,536 bytes. They are sorted for
/// binary search, and cheap to clone. A lookup that follows a `file` or a `url` has no pairs.
// defines: attr-10
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LookupTable {
    pairs: Arc<[(Box<str>, Box<str>)]>,
    /// Set if the lookup loads from a file or a URL, or if its keys are networks. Requests then
    /// read this list instead of `pairs`.
    list: Option<Arc<List>>,
}

impl LookupTable {
    /// Builds a table from key-value pairs.
    ///
    /// # Errors
    /// There are no pairs or more than [`MAX_LOOKUP_VALUES`], a string is empty or longer than
    /// 65,536 bytes, or a key is repeated.
    pub fn new<'t>(
        pairs: impl IntoIterator<Item = (&'t str, &'t str)>,
    ) -> Result<LookupTable, RuleError> {
        let setting = "values";
        let mut all: Vec<(Box<str>, Box<str>)> = Vec::new();
        for (key, value) in pairs {
            Self::check_pair(key, value)?;
            all.push((key.into(), value.into()));
        }
        if all.is_empty() || all.len() > MAX_LOOKUP_VALUES {
            return Err(RuleError::OutOfRange {
                setting,
                text: format!("{} values", all.len()),
                why: format!("a lookup must have 1 to {MAX_LOOKUP_VALUES}"),
            });
        }
        all.sort_unstable();
        for ((key, _), (next, _)) in all.iter().zip(&all[1..]) {
            if key == next {
                return Err(RuleError::Malformed {
                    setting,
                    text: shorten(key),
                    why: "it is listed twice".to_owned(),
                    hint: "each value once",
                });
            }
        }
        Ok(LookupTable {
            pairs: all.into(),
            list: None,
        })
    }

    /// A lookup without pairs, whose entries come from a file or a URL.
    pub(crate) fn of_list(list: List) -> LookupTable {
        LookupTable {
            pairs: Arc::default(),
            list: Some(Arc::new(list)),
        }
    }

    /// Keeps the pairs as they were written, but makes requests read `list`.
    pub(crate) fn with_list(self, list: List) -> LookupTable {
        let list = Some(Arc::new(list));
        LookupTable { list, ..self }
    }

    pub(crate) fn list(&self) -> Option<&Arc<List>> {
        self.list.as_ref()
    }

    /// Checks the lengths of a key and its value.
    pub(crate) fn check_pair(key: &str, value: &str) -> Result<(), RuleError> {
        let lengths = 1..=MAX_VALUE_BYTES;
        if lengths.contains(&key.len()) && lengths.contains(&value.len()) {
            return Ok(());
        }
        Err(RuleError::OutOfRange {
            setting: "values",
            text: shorten(&format!("{key}: {value}")),
            why: format!("a key and its value must each have 1 to {MAX_VALUE_BYTES} bytes"),
        })
    }

    /// Looks up a key.
    pub fn get(&self, value: &[u8]) -> Option<&str> {
        let at = self
            .pairs
            .binary_search_by(|(key, _)| key.as_bytes().cmp(value))
            .ok()?;
        let (_, found) = &self.pairs[at];
        Some(found)
    }

    /// The pairs in the order of their keys.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.pairs.iter().map(|(key, value)| (&**key, &**value))
    }
}

/// One derived attribute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attribute {
    /// Its name, which shadows a raw attribute of the same name.
    pub name: String,
    /// How it is derived.
    pub derivation: Derivation,
    /// Where it was written, for messages.
    pub place: Option<Place>,
}

impl Attribute {
    /// A copy of the declaration, without what a running policy has recorded in its lookup.
    pub(super) fn with_new_state(&self) -> Attribute {
        let mut copy = self.clone();
        if let Derivation::Lookup { values, .. } = &mut copy.derivation {
            values.list = values.list().map(|list| Arc::new(list.as_declared()));
        }
        copy
    }
}

/// The derived attributes of a configuration, in its order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes {
    pub(super) derived: Arc<Vec<Attribute>>,
    /// If the attributes of several policies were joined, those that each domain (a namespace of
    /// rules) must not see. It is empty for a single policy.
    pub(super) hidden: Arc<Hidden>,
}

impl Attributes {
    /// Validates a list of derived attributes.
    ///
    /// # Errors
    /// Every error, with the index of its attribute: an invalid or duplicate name, a cycle, or more
    /// than [`MAX_DERIVED_ATTRIBUTES`] attributes.
    // spec: attr-1
    pub fn new(list: Vec<Attribute>) -> Result<Attributes, Vec<(usize, RuleError)>> {
        let mut errors = Vec::new();
        let mut names: BTreeMap<&str, usize> = BTreeMap::new();
        for (index, attribute) in list.iter().enumerate() {
            let inputs = attribute.derivation.inputs();
            for name in std::iter::once(attribute.name.as_str()).chain(inputs) {
                if let Err(error) = check_name(name) {
                    errors.push((index, error));
                }
            }
            if names.insert(&attribute.name, index).is_some() {
                let why = "another derived attribute has this name".to_owned();
                errors.push((index, malformed(&attribute.name, why, "another name")));
            }
        }
        for (index, attribute) in list.iter().enumerate() {
            for name in attribute.derivation.trusted_lookups() {
                if networks_named(&list, name).is_none() {
                    let why =
                        "trusted_proxies names it, but this file has no such lookup".to_owned();
                    let hint = "the name of a lookup with networks: true";
                    errors.push((index, malformed(name, why, hint)));
                }
            }
        }
        // The search for a cycle is quadratic, so it runs only on a list of a valid size.
        if list.len() > MAX_DERIVED_ATTRIBUTES {
            errors.push((MAX_DERIVED_ATTRIBUTES, too_many(list.len())));
        } else {
            errors.extend(find_cycle(&list, &names));
        }
        if errors.is_empty() {
            Ok(Attributes {
                derived: Arc::new(list),
                hidden: Arc::default(),
            })
        } else {
            Err(errors)
        }
    }

    /// Combines the attributes of two files. Identical declarations are merged, and two different
    /// ones of the same name are an error.
    ///
    /// # Errors
    /// As for [`Attributes::new`], with indexes into the combined list.
    pub fn merge(&self, other: &Attributes) -> Result<Attributes, Vec<(usize, RuleError)>> {
        let mut list = self.derived.to_vec();
        for attribute in other.iter() {
            let declared = self.iter().find(|known| known.name == attribute.name);
            if declared.is_none_or(|known| known.derivation != attribute.derivation) {
                list.push(attribute.clone());
            }
        }
        Attributes::new(list)
    }

    /// The attributes in the order of the configuration.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Attribute> {
        self.derived.iter()
    }

    /// Whether there are no derived attributes.
    pub fn is_empty(&self) -> bool {
        self.derived.is_empty()
    }

    /// Whether a name is that of a derived attribute.
    pub fn is_derived(&self, name: &str) -> bool {
        self.unscoped().named(name).is_some()
    }

    /// The distinct raw attributes that `name` depends on, in no particular order. A raw attribute
    /// depends on itself.
    pub fn sources_of(&self, name: &str) -> Vec<String> {
        self.unscoped().sources_of(name)
    }
}

/// The list of the lookup called `name`, if its keys are networks.
pub(super) fn networks_named<'a>(
    all: impl IntoIterator<Item = &'a Attribute>,
    name: &str,
) -> Option<&'a Arc<List>> {
    let named = all.into_iter().find(|attribute| attribute.name == name)?;
    crate::lists::list_of(named).filter(|list| list.has_networks)
}

fn malformed(name: &str, why: String, hint: &'static str) -> RuleError {
    RuleError::Malformed {
        setting: "attributes",
        text: shorten(name),
        why,
        hint,
    }
}

fn check_name(name: &str) -> Result<(), RuleError> {
    if (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.chars().any(char::is_control) {
        return Ok(());
    }
    let why = format!("a name must have 1 to {MAX_NAME_BYTES} bytes and no control characters");
    Err(malformed(name, why, "a name of letters, digits, - and _"))
}

/// Reports the first attribute that derives from itself, directly or indirectly.
fn find_cycle(list: &[Attribute], names: &BTreeMap<&str, usize>) -> Option<(usize, RuleError)> {
    // An attribute is settled once all its inputs are. Any other is in a cycle or depends on one.
    let mut settled = vec![false; list.len()];
    let inputs: Vec<Vec<usize>> = list
        .iter()
        .map(|attribute| {
            attribute
                .derivation
                .inputs()
                .filter_map(|name| names.get(name).copied())
                .collect()
        })
        .collect();
    // Each pass settles at least one attribute for as long as any can be settled.
    for _ in 0..list.len() {
        for at in 0..list.len() {
            if inputs[at].iter().all(|&input| settled[input]) {
                settled[at] = true;
            }
        }
    }
    let open = settled.iter().position(|settled| !settled)?;
    // Following unsettled inputs must eventually reach a cycle.
    let mut trail = vec![open];
    let first = loop {
        let last = *trail.last()?;
        let next = *inputs[last].iter().find(|&&input| !settled[input])?;
        if let Some(first) = trail.iter().position(|at| *at == next) {
            trail.push(next);
            break first;
        }
        trail.push(next);
    };
    let path: Vec<&str> = trail[first..].iter().map(|at| &*list[*at].name).collect();
    Some((trail[first], derives_from_itself(&path)))
}

/// `cycle` starts and ends with the same name.
pub(super) fn derives_from_itself(cycle: &[&str]) -> RuleError {
    let why = format!("it derives from itself: {}", cycle.join(" from "));
    let hint = "a different name for it, or derive it from a raw attribute";
    malformed(cycle[0], why, hint)
}

pub(super) fn too_many(count: usize) -> RuleError {
    RuleError::OutOfRange {
        setting: "attributes",
        text: format!("{count} attributes"),
        why: format!("a configuration has at most {MAX_DERIVED_ATTRIBUTES}"),
    }
}
