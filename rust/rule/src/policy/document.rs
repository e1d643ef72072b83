//! A loaded policy.

use super::flags::FlagSpec;
use crate::attributes::Attributes;
use crate::error::Notice;
use crate::rule::Rule;

/// The contents of a policy file, in the order written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// The derived attributes, and the rules' [`crate::Extensions`].
    pub attributes: Attributes,
    /// The rules.
    pub rules: Vec<Rule>,
    /// The declared flags.
    pub flags: Vec<FlagSpec>,
    /// Warnings and notes for the operator.
    pub notices: Vec<Notice>,
}
