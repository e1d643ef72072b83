//! Evaluates the `only_if` and `except_if` conditions on a request's attributes.
//!
//! A list holds if any alternative does, and an alternative holds if all its clauses do. The logic
//! is three-valued: the result is unknown only if it depends on an attribute that could not be
//! read, so the order of evaluation does not matter.

use std::fmt;

use crate::attributes::glob::Glob;
use crate::attributes::networks::Networks;
use crate::attributes::value::{AttributeRef, Found, Values};

/// A set of clauses that must all hold.
// spec: pol-7
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alternative {
    /// The clauses; never empty.
    pub clauses: Vec<Clause>,
}

/// A test on one attribute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Clause {
    /// Name of the attribute.
    pub key: Vec<u8>,
    /// The test that its value must pass.
    pub test: Test,
}

/// A test on an attribute's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Test {
    /// Any of these patterns matches. An absent attribute is treated as an empty value.
    Like(Vec<Glob>),
    /// The value is an address or CIDR block inside these networks.
    Within(Networks),
}

impl Test {
    #[inline]
    fn passes(&self, value: &[u8]) -> bool {
        match self {
            Test::Like(patterns) => patterns.iter().any(|pattern| pattern.matches(value)),
            Test::Within(networks) => networks.contains_text(value),
        }
    }
}

/// One reference per clause, grouped by alternative.
pub(crate) type ClauseRefs = Box<[Box<[AttributeRef]>]>;

/// The result of a condition; `None` if it depends on an attribute that could not be read.
type Answer = Option<bool>;

/// Which spellings of a path or host a clause tests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Forms {
    /// The attribute's value.
    Given,
    /// That, and its normal form. spec: pol-23
    Any,
}

/// Whether any alternative holds; false for an empty list. `refs` has each clause's attribute.
// spec: pol-7, pol-9
pub(crate) fn any_holds(
    alternatives: &[Alternative],
    refs: &ClauseRefs,
    values: &impl Values,
    forms: Forms,
) -> Answer {
    let mut answer = Some(false);
    for (alternative, refs) in alternatives.iter().zip(refs) {
        match alternative.holds(refs, values, forms) {
            Some(true) => return Some(true),
            Some(false) => {}
            None => answer = None,
        }
    }
    answer
}

impl Alternative {
    fn holds(&self, refs: &[AttributeRef], values: &impl Values, forms: Forms) -> Answer {
        let mut answer = Some(true);
        for (clause, at) in self.clauses.iter().zip(refs) {
            match clause.holds(*at, values, forms) {
                Some(false) => return Some(false),
                Some(true) => {}
                None => answer = None,
            }
        }
        answer
    }
}

impl Clause {
    pub(crate) fn holds(&self, at: AttributeRef, values: &impl Values, forms: Forms) -> Answer {
        let value = match values.value(&self.key, at) {
            Found::Value(value) => value,
            Found::Absent => b"",
            Found::Failed => return None,
        };
        if self.test.passes(value) {
            return Some(true);
        }
        let normal = match forms {
            Forms::Given => None,
            Forms::Any => values.normal_form(&self.key, at),
        };
        Some(normal.is_some_and(|normal| self.test.passes(normal)))
    }
}

/// Formats alternatives on one line, like `path=/a and method=GET or path=/b`.
pub(crate) struct Shown<'a>(pub(crate) &'a [Alternative]);

impl fmt::Display for Shown<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, alternative) in self.0.iter().enumerate() {
            if at > 0 {
                f.write_str(" or ")?;
            }
            write!(f, "{alternative}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Alternative {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, clause) in self.clauses.iter().enumerate() {
            if at > 0 {
                f.write_str(" and ")?;
            }
            write!(f, "{clause}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Clause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let texts: Vec<String> = match &self.test {
            Test::Like(patterns) => patterns.iter().map(shown).collect(),
            Test::Within(networks) => networks.entries().iter().map(ToString::to_string).collect(),
        };
        let key = String::from_utf8_lossy(&self.key);
        let sign = match &self.test {
            Test::Like(_) => "=",
            Test::Within(_) => " in ",
        };
        match texts.as_slice() {
            [] => write!(f, "{key}{sign}\"\""),
            [only] if only.is_empty() => write!(f, "{key}{sign}\"\""),
            texts => write!(f, "{key}{sign}{}", texts.join("|")),
        }
    }
}

fn shown(pattern: &Glob) -> String {
    String::from_utf8_lossy(&pattern.text()).into_owned()
}
