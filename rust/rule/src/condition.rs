//! Evaluates the `only_if` and `except_if` conditions on a request's attributes.
//!
//! A list holds if any of its alternatives does, and an alternative holds if all of its clauses do.
//! An absent attribute matches only `""`, and is in no network.
//!
//! An attribute can also be unreadable, such as an nginx variable that fails. The logic is
//! therefore three-valued: the result is unknown only if it depends on such an attribute. The
//! failure is ignored if another alternative holds, or if another clause of the same alternative
//! fails, so the order of evaluation does not matter. A rule with an unknown result fails open: it
//! is skipped, and counted as `predicate_failed`.
// defines: pol-7, pol-9

use std::fmt;
use std::hint::cold_path;

use smallvec::SmallVec;

use crate::attributes::glob::Glob;
use crate::attributes::networks::Networks;
use crate::attributes::value::{AttributeRef, Found, Values};
use crate::bindings::Operand;
use crate::error::RuleError;
use crate::normal_form::Kind;

/// A set of clauses that must all hold.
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
    #[inline(never)]
    pub(crate) fn passes(&self, value: &[u8]) -> bool {
        match self {
            Test::Like(patterns) => patterns.iter().any(|pattern| pattern.matches(value)),
            Test::Within(networks) => networks.contains_text(value),
        }
    }
}

/// The result of a condition; `None` if it depends on an attribute that could not be read.
type Answer = Option<bool>;

/// Which spellings of a path or host a clause tests.
///
/// `only_if` uses `Any`, so that a client cannot evade a rule by respelling a path. `except_if`
/// uses `Given`, so that a respelling cannot gain an exception.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Forms {
    /// The attribute's value.
    Given,
    /// The attribute's value, and also its normal form, such as a path with its escapes decoded.
    /// spec: pol-23
    Any,
}

/// A list of alternatives, compiled into one array of their clauses.
#[derive(Debug, Default)]
pub(crate) struct Condition(Box<[BoundClause]>);

/// A clause whose attribute is resolved.
#[derive(Debug)]
pub(crate) struct BoundClause {
    pub(crate) operand: Operand,
    matcher: Matcher,
    /// Whether the attribute is `path` or `host`, the only two that have a normal form.
    has_normal_form: bool,
    /// Whether it is the last clause of its alternative.
    is_last: bool,
}

/// A [`Test`]. Most tests are one short text, which is stored inline to save a cache miss.
#[derive(Debug)]
enum Matcher {
    /// One pattern without a wildcard.
    Exact(SmallVec<[u8; 16]>),
    /// One pattern whose only wildcard is a final `*`. This is the text before it.
    Prefix(SmallVec<[u8; 16]>),
    /// Any other test.
    Other(Box<Test>),
}

impl Matcher {
    fn of(test: &Test) -> Matcher {
        if let Test::Like(patterns) = test
            && let [pattern] = &**patterns
        {
            match pattern.leading_text() {
                Some(text) if pattern.is_literal() => return Matcher::Exact(text.into()),
                Some(text) if pattern.is_prefix() => return Matcher::Prefix(text.into()),
                _ => {}
            }
        }
        Matcher::Other(Box::new(test.clone()))
    }

    #[inline(always)]
    fn passes(&self, value: &[u8]) -> bool {
        match self {
            Matcher::Exact(text) => *value == **text,
            Matcher::Prefix(text) => value.starts_with(text),
            Matcher::Other(test) => test.passes(value),
        }
    }
}

impl Condition {
    /// Compiles a list. `bind` resolves the name of an attribute.
    pub(crate) fn new(
        alternatives: &[Alternative],
        mut bind: impl FnMut(&[u8]) -> Result<AttributeRef, RuleError>,
    ) -> Result<Condition, RuleError> {
        let mut all = Vec::new();
        for Alternative { clauses } in alternatives {
            for (position, clause) in clauses.iter().enumerate() {
                all.push(BoundClause {
                    operand: Operand::new(&clause.key, bind(&clause.key)?),
                    matcher: Matcher::of(&clause.test),
                    has_normal_form: Kind::of(&clause.key).is_some(),
                    is_last: position + 1 == clauses.len(),
                });
            }
        }
        Ok(Condition(all.into()))
    }

    #[inline(always)]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The clauses of each alternative, in the order in which they were written.
    pub(crate) fn alternatives(&self) -> impl Iterator<Item = &[BoundClause]> {
        self.0.split_inclusive(|clause| clause.is_last)
    }

    /// Whether any alternative holds; false for an empty list.
    #[inline(never)]
    pub(crate) fn holds(&self, values: &(impl Values + ?Sized), forms: Forms) -> Answer {
        // `any` is the result of the finished alternatives, and `all` that of the current one.
        let mut any = Some(false);
        let mut all = Some(true);
        for clause in &self.0 {
            // Once an alternative has failed, its other attributes stay unread.
            if all != Some(false) {
                match clause.holds(values, forms) {
                    Some(true) => {}
                    other => all = other,
                }
            }
            if clause.is_last {
                match all {
                    Some(true) => return Some(true),
                    Some(false) => {}
                    None => any = None,
                }
                all = Some(true);
            }
        }
        any
    }
}

impl BoundClause {
    #[inline(always)]
    pub(crate) fn holds(&self, values: &(impl Values + ?Sized), forms: Forms) -> Answer {
        let Operand { at, name } = &self.operand;
        let value = match values.value(name, *at) {
            Found::Value(value) => value,
            Found::Absent => b"",
            Found::Failed => {
                cold_path();
                return None;
            }
        };
        if self.matcher.passes(value) {
            return Some(true);
        }
        // The value as given has failed. Only a path or a host gets a second try.
        if forms == Forms::Given || !self.has_normal_form {
            return Some(false);
        }
        let normal = values.normal_form(name, *at);
        Some(normal.is_some_and(|normal| self.matcher.passes(normal)))
    }
}

/// Formats alternatives on one line, like `path=/a and method=GET or path=/b`.
pub(crate) struct Shown<'a>(pub(crate) &'a [Alternative]);

impl fmt::Display for Shown<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let texts = Vec::from_iter(self.0.iter().map(Alternative::to_string));
        f.write_str(&texts.join(" or "))
    }
}

impl fmt::Display for Alternative {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let texts = Vec::from_iter(self.clauses.iter().map(Clause::to_string));
        f.write_str(&texts.join(" and "))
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
