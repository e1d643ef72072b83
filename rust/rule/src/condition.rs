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

use crate::attributes::address::AddressText;
use crate::attributes::glob::{Glob, lacks_final_slash, starts_in_any_case};
use crate::attributes::networks::Networks;
use crate::attributes::scope::Scope;
use crate::attributes::value::{AttributeRef, Found, PATH, SentPath, Values};
use crate::bindings::{Operand, UNBOUND};
use crate::error::RuleError;
use crate::network::Prefixes;
use crate::normal_form::{self, Examined, Readings};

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

/// Which spellings of a path or host satisfy a clause. spec: pol-23
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Forms {
    /// Any that some server could take for a match. It is for a test that limits a request.
    Any,
    /// Only a spelling that every server takes for a match. It is for a test that spares a request.
    Every,
}

/// What else a clause tests, besides its attribute's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Plain,
    /// The other readings of the path.
    Path,
    /// The normal form of the host.
    Host,
    /// The whole address of a `client_address` whose value is cut to a prefix.
    Network,
}

impl Kind {
    fn of(name: &[u8], scope: Scope<'_>) -> Kind {
        match scope.named(name) {
            Some(derived) => match Prefixes::of(&derived.derivation) {
                Some(prefixes) if prefixes != Prefixes::WHOLE => Kind::Network,
                _ => Kind::Plain,
            },
            None if name == PATH => Kind::Path,
            None if name == b"host" => Kind::Host,
            None => Kind::Plain,
        }
    }
}

/// A list of alternatives, compiled into one array of their clauses.
#[derive(Debug, Default)]
pub(crate) struct Condition(Box<[BoundClause]>);

/// A clause whose attribute is resolved.
#[derive(Debug)]
pub(crate) struct BoundClause {
    pub(crate) operand: Operand,
    matcher: Matcher,
    pub(crate) kind: Kind,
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
    fn of(test: &Test, kind: Kind) -> Matcher {
        let test = &match (test, kind) {
            (Test::Like(patterns), Kind::Path) => {
                Test::Like(patterns.iter().map(Glob::readable).collect())
            }
            _ => test.clone(),
        };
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

    /// As `passes` for a path, in any letter case, and with or without a final slash.
    #[inline(never)]
    fn passes_loosely(&self, path: &[u8]) -> bool {
        match self {
            Matcher::Exact(text) => {
                path.eq_ignore_ascii_case(text)
                    || lacks_final_slash(path, text)
                    || lacks_final_slash(text, path)
            }
            Matcher::Prefix(text) => {
                starts_in_any_case(path, text) || lacks_final_slash(path, text)
            }
            Matcher::Other(test) => match &**test {
                Test::Like(patterns) => patterns.iter().any(|one| one.matches_loosely(path)),
                Test::Within(_) => test.passes(path),
            },
        }
    }

    /// Tests a path that has several readings.
    #[cold]
    fn passes_readings(&self, readings: &Readings, forms: Forms) -> bool {
        let mut all = readings.all().into_iter();
        match forms {
            Forms::Any => all.any(|path| self.passes_loosely(path)),
            Forms::Every => all.all(|path| self.passes(path)),
        }
    }

    /// Tests a path that has not been normalized.
    #[inline(never)]
    fn passes_target(&self, target: &[u8], forms: Forms) -> bool {
        match (Readings::examine(target), forms) {
            (Examined::Usual(path), Forms::Any) => self.passes_loosely(path),
            (Examined::Usual(path), Forms::Every) => self.passes(path),
            (Examined::Unusual(readings), _) => self.passes_readings(&readings, forms),
        }
    }

    /// This is out of line, because the normal form takes a kilobyte of the frame.
    #[inline(never)]
    fn passes_normal_host(&self, authority: &[u8]) -> bool {
        self.passes(&normal_form::host(authority))
    }
}

impl Condition {
    /// Compiles a list. `bind` resolves the name of an attribute.
    pub(crate) fn new(
        alternatives: &[Alternative],
        scope: Scope<'_>,
        mut bind: impl FnMut(&[u8]) -> Result<AttributeRef, RuleError>,
    ) -> Result<Condition, RuleError> {
        let mut all = Vec::new();
        for Alternative { clauses } in alternatives {
            for (position, clause) in clauses.iter().enumerate() {
                let kind = Kind::of(&clause.key, scope);
                all.push(BoundClause {
                    operand: Operand::new(&clause.key, bind(&clause.key)?),
                    matcher: Matcher::of(&clause.test, kind),
                    kind,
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
    /// For each pattern, the text with which a matching value starts, and whether that is the whole
    /// value. `None` for a network, or if a pattern starts with a wildcard.
    pub(crate) fn leading_texts(&self) -> Option<Vec<(&[u8], bool)>> {
        match &self.matcher {
            _ if self.kind == Kind::Network => None,
            Matcher::Exact(text) => Some(vec![(text, true)]),
            Matcher::Prefix(text) => Some(vec![(text, false)]),
            Matcher::Other(test) => match &**test {
                Test::Like(patterns) => {
                    let all = patterns.iter();
                    all.map(|pattern| Some((pattern.leading_text()?, pattern.is_literal())))
                        .collect()
                }
                Test::Within(_) => None,
            },
        }
    }

    #[inline(always)]
    pub(crate) fn holds(&self, values: &(impl Values + ?Sized), forms: Forms) -> Answer {
        let Operand { at, name } = &self.operand;
        let value = match values.value(name, *at) {
            Found::Value(value) => value,
            Found::Absent => return Some(self.matcher.passes(b"")),
            Found::Failed => {
                cold_path();
                return None;
            }
        };
        let passes = self.matcher.passes(value);
        // The value alone settles most clauses.
        if self.kind == Kind::Plain || (passes && forms == Forms::Any) {
            return Some(passes);
        }
        Some(match self.kind {
            Kind::Path => self.path_holds(value, passes, values, forms),
            Kind::Host if forms == Forms::Any => self.matcher.passes_normal_host(value),
            Kind::Network => passes || self.whole_address_holds(values),
            Kind::Plain | Kind::Host => passes,
        })
    }

    /// Tests a path, of which `passes` says whether its value matches exactly.
    #[inline(always)]
    fn path_holds(
        &self,
        value: &[u8],
        passes: bool,
        values: &(impl Values + ?Sized),
        forms: Forms,
    ) -> bool {
        let matcher = &self.matcher;
        // Only a value that has not been normalized can fail although all its readings pass.
        if forms == Forms::Every && !passes && self.operand.at != UNBOUND {
            return false;
        }
        match (values.sent_path(self.operand.at), forms) {
            (SentPath::Unexamined, _) => matcher.passes_target(value, forms),
            (SentPath::AsValue, Forms::Any) => matcher.passes_loosely(value),
            (SentPath::Rewritten(sent), Forms::Any) => {
                matcher.passes_loosely(value) || matcher.passes_loosely(sent)
            }
            (SentPath::Unusual(readings), Forms::Any) => {
                matcher.passes_loosely(value) || matcher.passes_readings(readings, forms)
            }
            (SentPath::AsValue | SentPath::Rewritten(_), Forms::Every) => passes,
            // If the normal form fails, nginx has rewritten the path, and passes only that on.
            (SentPath::Unusual(readings), Forms::Every) => {
                !matcher.passes(readings.normal()) || matcher.passes_readings(readings, forms)
            }
        }
    }

    #[inline(never)]
    fn whole_address_holds(&self, values: &(impl Values + ?Sized)) -> bool {
        let address = values.whole_address(self.operand.at);
        address.is_some_and(|address| self.matcher.passes(AddressText::of(address).bytes()))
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
