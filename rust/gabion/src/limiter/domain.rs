//! The attributes and the compiled rules of one domain of a proxy.
//!
//! Names are resolved to indices when the policy loads, so that a request looks up no name. The
//! rule table numbers the raw attributes of all domains. Each domain has a shorter list, with only
//! the attributes that its rules read.

use std::sync::Arc;

use gabion_rule::RuleTable;
use gabion_rule::program::Program;

use crate::http_request::{Field, Needs};

#[cfg_attr(not(feature = "exact"), allow(dead_code))]
pub(super) struct Domain {
    pub(super) name: Box<str>,
    /// The domain's rules, compiled for matching. `None` if all of them are disabled.
    pub(super) program: Option<Arc<Program>>,
    pub(super) attributes: Box<[Attribute]>,
    /// For each of the table's sources: the index of its attribute, if the domain has it.
    pub(super) by_source: Box<[Option<u16>]>,
    /// The lists of keys that the rules without `match: request` match, as indices of `attributes`.
    pub(super) descriptors: Vec<Vec<usize>>,
    /// Whether any rule has `match: request`, and so picks single attributes.
    pub(super) has_request_rules: bool,
}

#[cfg_attr(not(feature = "exact"), allow(dead_code))]
pub(super) struct Attribute {
    pub(super) name: Box<str>,
    /// Set if it is a standard attribute, which every request has.
    pub(super) field: Option<Field>,
}

impl Domain {
    pub(super) fn new(name: &str, needs: &Needs, table: &RuleTable) -> Domain {
        let attribute = |name: &String| Attribute {
            name: name.as_str().into(),
            field: Field::named(name),
        };
        let index_of = |source: &[u8]| {
            let mut names = needs.attributes.iter();
            let index = names.position(|name| name.as_bytes() == source)?;
            u16::try_from(index).ok()
        };
        Domain {
            name: name.into(),
            program: table.program(name.as_bytes()).cloned(),
            attributes: needs.attributes.iter().map(attribute).collect(),
            by_source: table.sources().iter().map(index_of).collect(),
            descriptors: needs.descriptors.clone(),
            has_request_rules: needs.has_request_rules,
        }
    }
}
