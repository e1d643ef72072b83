//! Notations that a condition's pattern, or a charge's `status`, may use besides `*`.
//!
//! | Attribute | Notation | Matches |
//! |---|---|---|
//! | `method`, `verb` | A known method that is not in capitals | That method in any case |
//! | `status`, `code`, `status_code` | `4xx`, `40x`, `400-499` | Three-digit values in the range |
//! | `path`, `uri` | `{name}`, also in a capture | One or more characters except `/` |
//! | Any but a method or status | A network, like `10.0.0.0/8` | Addresses and networks inside it |
//!
//! After a backslash, braces are text. Each notation still matches its own text, and is printed as
//! written. It is also hashed as written into the rule's digest, by which members compare their
//! rules.
//!
//! An attribute's kind is guessed from the words of its name, ignoring case and filler words such
//! as `x`, `http` and `request`. So `:path` and `request_uri` are both paths.
// defines: attr-13

use std::net::IpAddr;
use std::ops::RangeInclusive;

use super::networks::Networks;

/// The methods of HTTP and WebDAV, and those of common caches.
pub(crate) const METHODS: [&str; 21] = [
    "GET",
    "HEAD",
    "POST",
    "PUT",
    "DELETE",
    "PATCH",
    "OPTIONS",
    "CONNECT",
    "TRACE",
    "QUERY",
    "PROPFIND",
    "PROPPATCH",
    "MKCOL",
    "COPY",
    "MOVE",
    "LOCK",
    "UNLOCK",
    "REPORT",
    "SEARCH",
    "PURGE",
    "BAN",
];

/// What an attribute holds, judging by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    Method,
    Status,
    Path,
    /// An IP address. Its patterns are read like those of `Other`, but get more warnings about
    /// likely mistakes.
    Address,
    /// A route's template, in which braces are ordinary text.
    Route,
    Other,
}

impl Subject {
    pub(crate) fn of(key: &[u8]) -> Self {
        let key = String::from_utf8_lossy(key).to_ascii_lowercase();
        let filler = [
            "", "x", "http", "req", "request", "response", "upstream", "url", "original",
        ];
        let words = key.split(|c: char| !c.is_ascii_alphanumeric());
        let words: Vec<&str> = words.filter(|word| !filler.contains(word)).collect();
        match words[..] {
            ["method" | "verb"] => Self::Method,
            ["status" | "code"] | ["status", "code"] => Self::Status,
            ["path" | "uri"] => Self::Path,
            // A masked address is itself written as a network, such as `10.1.0.0/16`. It is not
            // taken for an `Address`, so that the warnings about addresses leave such a text alone.
            ["masked", ..] => Self::Other,
            [.., "peer" | "ip" | "addr" | "address"] => Self::Address,
            [.., "route" | "template" | "pattern"] => Self::Route,
            _ => Self::Other,
        }
    }
}

/// A pattern such as `4xx` that matches a set of whole values, as well as its own text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Notation {
    pub(super) text: Box<[u8]>,
    meaning: Meaning,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Meaning {
    /// The text in any mix of upper and lower case.
    AnyCase,
    /// Any three-digit status in the range.
    Statuses(RangeInclusive<u16>),
    /// Any address or network that lies inside these networks.
    Within(Networks),
}

impl Notation {
    /// `None` if the text is an ordinary pattern for this subject.
    pub(crate) fn parse(subject: Subject, text: &str) -> Option<Self> {
        let meaning = match subject {
            Subject::Method if is_method_in_other_case(text) => Meaning::AnyCase,
            Subject::Method => return None,
            Subject::Status => Meaning::Statuses(statuses(text)?),
            // A single address in its canonical form stays a literal text, which the index of rules
            // can look up directly.
            _ if text.parse().is_ok_and(|ip: IpAddr| ip.to_string() == text) => return None,
            _ => Meaning::Within(Networks::parse("", &[text]).ok()?),
        };
        let text = text.as_bytes().into();
        Some(Self { text, meaning })
    }

    #[inline(never)]
    pub(super) fn matches(&self, value: &[u8]) -> bool {
        if *self.text == *value {
            return true;
        }
        match &self.meaning {
            Meaning::AnyCase => self.text.eq_ignore_ascii_case(value),
            Meaning::Statuses(range) => status(value).is_some_and(|s| range.contains(&s)),
            Meaning::Within(networks) => networks.contains_text(value),
        }
    }
}

fn is_method_in_other_case(text: &str) -> bool {
    METHODS
        .iter()
        .any(|method| *method != text && method.eq_ignore_ascii_case(text))
}

/// Parses a three-digit status code.
pub(crate) fn status(text: &[u8]) -> Option<u16> {
    if text.len() != 3 || !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    Some(text.iter().fold(0, |n, b| n * 10 + u16::from(b - b'0')))
}

/// A class such as `4xx` or `40x`, or a range such as `400-499`.
fn statuses(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = fill_status(first, "0")?..=fill_status(last, "9")?;
    // A plain status such as `404` is an ordinary pattern.
    let is_notation = text.contains(['-', 'x', 'X']);
    (is_notation && !range.is_empty()).then_some(range)
}

/// Parses a status with `digit` in place of each trailing `x`.
fn fill_status(text: &str, digit: &str) -> Option<u16> {
    let text = text.trim();
    let digits = text.trim_end_matches(['x', 'X']);
    let filled = digits.to_owned() + &digit.repeat(text.len() - digits.len());
    status(filled.as_bytes())
}

/// The length of the `{name}` that `text` starts with, including the braces. The name may be empty.
pub(crate) fn placeholder(text: &[u8]) -> Option<usize> {
    let inner = text.strip_prefix(b"{")?;
    let name = inner
        .iter()
        .take_while(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(byte))
        .count();
    // `{3}` is a regular expression's repetition.
    let is_named = !inner[..name].first().is_some_and(u8::is_ascii_digit);
    (is_named && inner.get(name) == Some(&b'}')).then_some(name + 2)
}
