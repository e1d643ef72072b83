//! Warns about values that look like patterns but are compared as plain text, and suggests a fix.
//!
//! Such a value, like a regular expression or `4xx` in a descriptor, would silently never match.
//! The checks are heuristics, so the rule is still accepted as written. They also find a `match:
//! request` rule that requires `status`, which can never deny, and a limit that reads a misspelling
//! of a lookup's name.
// defines: attr-14

use std::net::IpAddr;

use crate::attributes::notation::{METHODS, Notation, Subject, placeholder, status};
use crate::attributes::{Attributes, Derivation};
use crate::bindings::STATUS;
use crate::condition::Test;
use crate::dependencies::derived;
use crate::error::{Notice, NoticeKind};
use crate::rule::{Matching, Rule, ValuePattern};
use crate::scalar::nearest;

const PASTED: &str = "pasted text with typographic or invisible characters";

/// Where a value is written, which decides what it can express.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    /// A condition or a capture. Both take wildcards and notations.
    Pattern,
    /// An entry of a rule's key, whose only wildcard is a final `*`.
    Descriptor,
    /// A value that is always compared whole: the name of a tier, an item of a descriptor's `known`
    /// list, or a key in a lookup's table.
    Exact,
}

/// The warnings about one rule.
pub(crate) fn of_rule(rule: &Rule) -> impl Iterator<Item = Notice> + '_ {
    let mut found = Vec::new();
    for clause in rule.clauses() {
        if let Test::Like(patterns) = &clause.test {
            for pattern in patterns {
                found.extend(warning(&clause.key, &pattern.text(), Position::Pattern));
            }
        }
    }
    for pattern in rule.charge.iter().flat_map(|charge| &charge.statuses) {
        found.extend(warning(
            STATUS.as_bytes(),
            &pattern.text(),
            Position::Pattern,
        ));
    }
    for entry in &rule.descriptors {
        if entry.value != ValuePattern::Any {
            found.extend(warning(
                &entry.key,
                &entry.value.text(),
                Position::Descriptor,
            ));
        }
        for known in entry.fallback.iter().flat_map(|fallback| &fallback.known) {
            found.extend(warning(&entry.key, known, Position::Exact));
        }
    }
    if let Some(tiers) = &rule.tiers {
        for tier in tiers.all() {
            found.extend(warning(tiers.by(), &tier.value, Position::Exact));
        }
    }
    let keys = rule.descriptors.iter().map(|entry| &entry.key);
    for key in keys.chain(rule.clauses().map(|clause| &clause.key)) {
        if let Ok(key) = std::str::from_utf8(key) {
            found.extend(pasted_name("key", key));
        }
    }
    found.extend(pasted_name("domain", &rule.domain));
    if rule.matching == Matching::Request && needs_status(rule) {
        found.push(NoticeKind::NeedsStatus);
    }
    found.into_iter().map(|kind| Notice::about(rule, kind))
}

/// The warning about a name with typographic or invisible characters.
fn pasted_name(setting: &str, name: &str) -> Option<NoticeKind> {
    let plain = retyped(name)?;
    Some(NoticeKind::PlainText {
        key: setting.to_owned(),
        value: name.to_owned(),
        what: PASTED,
        advice: format!("write {plain:?}"),
    })
}

/// The warnings about captures and lookups.
pub(crate) fn of_attributes(attributes: &Attributes) -> Vec<Notice> {
    let mut found = Vec::new();
    for attribute in attributes.iter() {
        let kinds = match &attribute.derivation {
            Derivation::Capture { from, pattern } => {
                Vec::from_iter(warning(from.as_bytes(), &pattern.text(), Position::Pattern))
            }
            // The keys of such a lookup are networks, or come from a file or a URL.
            Derivation::Lookup { values, .. } if values.list().is_some() => continue,
            Derivation::Lookup { from, values } => values
                .pairs()
                .filter_map(|(key, _)| warning(from.as_bytes(), key.as_bytes(), Position::Exact))
                .collect(),
            Derivation::ClientAddress { .. } | Derivation::Normalize { .. } => continue,
        };
        found.extend(kinds.into_iter().map(|kind| Notice {
            rule: format!("attributes.{}", attribute.name),
            place: attribute.place.clone(),
            kind,
        }));
    }
    found
}

/// The warnings about tiers and limits that seem meant to read a lookup, and do not. Only a lookup
/// that no rule reads is suspected of being misspelt.
pub(crate) fn of_limits(rules: &[Rule], attributes: &Attributes) -> Vec<Notice> {
    let mut found = Vec::new();
    for attribute in attributes.iter() {
        let lookup = attribute.name.as_str();
        if !matches!(attribute.derivation, Derivation::Lookup { .. })
            || rules
                .iter()
                .any(|rule| derived(rule, attributes).contains_key(lookup))
        {
            continue;
        }
        found.extend(
            rules
                .iter()
                .filter_map(|rule| misspelt_lookup(rule, lookup)),
        );
    }
    found
}

/// The warning about a rule whose tier, limit or period comes from a name that resembles `lookup`.
fn misspelt_lookup(rule: &Rule, lookup: &str) -> Option<Notice> {
    let written = (rule.tiers.iter().map(|tiers| tiers.by()))
        .chain(rule.limit_from())
        .chain(rule.calendar_attributes())
        .map(|name| String::from_utf8_lossy(name).into_owned())
        .find(|name| name != lookup && nearest(name, [lookup]).is_some())?;
    let lookup = lookup.to_owned();
    let kind = NoticeKind::MisspeltLookup { written, lookup };
    Some(Notice::about(rule, kind))
}

/// Whether a rule applies only once there is a status, when it is too late to deny. That is so if
/// every alternative of `only_if` needs a status, or if the key has one without a fallback.
fn needs_status(rule: &Rule) -> bool {
    let status = STATUS.as_bytes();
    let in_conditions = rule.only_if.iter().all(|alternative| {
        let mut clauses = alternative.clauses.iter();
        clauses.any(|clause| clause.key == status && rejects_absent(&clause.test))
    });
    let in_key = rule
        .descriptors
        .iter()
        .any(|entry| entry.key == status && entry.fallback.is_none());
    (in_conditions && !rule.only_if.is_empty()) || in_key
}

/// Whether a test fails for an absent attribute, which conditions treat as an empty text.
fn rejects_absent(test: &Test) -> bool {
    match test {
        Test::Like(patterns) => !patterns.iter().any(|pattern| pattern.matches(b"")),
        Test::Within(_) => true,
    }
}

/// The warning about one value of the attribute `key`, with advice that fits where it is written.
fn warning(key: &[u8], text: &[u8], position: Position) -> Option<NoticeKind> {
    let value = std::str::from_utf8(text).ok()?;
    let subject = Subject::of(key);
    let key = String::from_utf8_lossy(key).into_owned();
    let (what, suggestion) = match mistake(subject, value, position) {
        Some(found) => found,
        // Without a mistake, the value can still be a notation, which only a pattern supports.
        None if position == Position::Pattern => return None,
        None => (notation(subject, value, position)?, Suggestion::one(value)),
    };
    let advice = match suggestion {
        Suggestion::Advice(advice) => advice.to_owned(),
        Suggestion::Patterns(patterns) => match (&patterns[..], position) {
            ([only], Position::Pattern) => format!("write {only:?}"),
            (all, Position::Pattern) => format!("write {all:?}"),
            // Outside a pattern, the fix must be one plain value. A method becomes one in capitals,
            // and anything else needs an option that takes patterns.
            ([only], _) if notation(subject, only, position).is_none() => format!("write {only:?}"),
            ([_], _) if subject == Subject::Method => {
                format!("write {:?}", value.to_ascii_uppercase())
            }
            (all, _) if subject == Subject::Status => {
                format!("count responses with charge: {{after: response, status: {all:?}}}")
            }
            (all, _) => format!("use a condition instead: only_if: [{{{key}: {all:?}}}]"),
        },
    };
    Some(NoticeKind::PlainText {
        key,
        value: value.to_owned(),
        what,
        advice,
    })
}

/// What to write instead: patterns with the intended meaning, or else general advice.
enum Suggestion {
    Patterns(Vec<String>),
    Advice(&'static str),
}

impl Suggestion {
    fn one(pattern: impl Into<String>) -> Self {
        Self::Patterns(vec![pattern.into()])
    }
}

/// Names the notation in `text` if conditions support it and `position` does not.
fn notation(subject: Subject, text: &str, position: Position) -> Option<&'static str> {
    let is_notation = Notation::parse(subject, text).is_some();
    match subject {
        Subject::Method if is_notation => Some("a method that is not in capitals"),
        Subject::Status if is_notation => Some("a range of statuses"),
        Subject::Address if is_ipv6_client(text) => None,
        Subject::Address if is_notation => Some("a network"),
        Subject::Path if has_placeholder(text) => Some("a path template"),
        _ if position == Position::Exact && text.contains('*') => Some("a wildcard"),
        _ => None,
    }
}

/// Whether a text is an IPv6 /56 or /64, the usual sizes of one subscriber's network. With
/// `ipv6_prefix`, a client's address is itself written in that form, so the text can match.
fn is_ipv6_client(text: &str) -> bool {
    let length = text.rsplit_once('/').and_then(|(_, n)| n.parse().ok());
    text.contains(':') && matches!(length, Some(56u8 | 64))
}

/// Whether a text has a `{name}`, as in `/users/{id}`.
fn has_placeholder(text: &str) -> bool {
    let mut braces = text.match_indices('{');
    braces.any(|(at, _)| placeholder(&text.as_bytes()[at..]).is_some())
}

/// Recognizes syntax that no position supports. Returns its name and a suggested fix.
fn mistake(subject: Subject, text: &str, position: Position) -> Option<(&'static str, Suggestion)> {
    if text.trim() != text && !text.trim().is_empty() {
        return Some(("a value with stray spaces", Suggestion::one(text.trim())));
    }
    if let Some(plain) = retyped(text) {
        return Some((PASTED, Suggestion::one(plain)));
    }
    if text.len() > 1 && text.starts_with('!') {
        let advice = "remove the ! and swap only_if and except_if";
        return Some(("a negation", Suggestion::Advice(advice)));
    }
    if text.starts_with("preset:") && Notation::parse(subject, text).is_none() {
        let advice =
            "write preset:private, preset:loopback, preset:link-local or preset:cloudflare";
        return Some(("a preset of networks", Suggestion::Advice(advice)));
    }
    if is_regex(text) {
        let advice = "write a list of patterns, in which * matches any text";
        let suggestion =
            regex_as_patterns(text).map_or(Suggestion::Advice(advice), Suggestion::Patterns);
        return Some(("a regular expression", suggestion));
    }
    if let Some(items) = list(subject, text) {
        return Some(("a list", Suggestion::Patterns(items)));
    }
    match subject {
        Subject::Method => method_mistake(text),
        Subject::Status => status_mistake(text),
        Subject::Path => path_mistake(text, position),
        // A route's value is a template, so braces and placeholders are its ordinary text.
        Subject::Route => None,
        Subject::Other if position == Position::Pattern && text.starts_with('/') => {
            // `{}` marks the part that a capture extracts, and works on any attribute.
            if !has_placeholder(text) || text.contains("{}") {
                return None;
            }
            let advice = "placeholders work only on the attribute path; write * for each";
            Some(("a path template", Suggestion::Advice(advice)))
        }
        Subject::Address | Subject::Other => address_mistake(subject, text),
    }
}

/// Undoes a word processor's or input method's substitutions, if that leaves plain ASCII.
fn retyped(text: &str) -> Option<String> {
    if text.is_ascii() {
        return None;
    }
    let plain = text.chars().filter_map(|c| match c {
        // Zero-width characters, the soft hyphen and curly quotes are dropped.
        '\u{200b}' | '\u{2060}' | '\u{feff}' | '\u{ad}' | '“' | '”' | '‘' | '’' => None,
        '\u{a0}' => Some(' '),
        // A full-width form is its ASCII character plus 0xfee0.
        '！'..='～' => char::from_u32(u32::from(c) - 0xfee0),
        c => Some(c),
    });
    let plain: String = plain.collect();
    plain.is_ascii().then_some(plain)
}

/// Whether a text has a sequence that is common in regular expressions and rare in real values. A
/// leading `~` is nginx's mark for a regular expression.
fn is_regex(text: &str) -> bool {
    let marks = [
        "/.*", ".+", "\\d", "\\w", "\\.", "\\/", "[0-9]", "[^", "[a-z", "[A-Z", "(?", "(.*",
    ];
    let has_group = text.contains('(') && text.contains('|');
    let is_anchored = text.len() > 1 && (text.starts_with(['^', '~']) || text.ends_with('$'));
    is_anchored
        || text.starts_with(".*")
        || has_group
        || marks.iter().any(|mark| text.contains(mark))
}

/// Translates a simple regular expression to the closest patterns. `^/api/(a|b)/[0-9]+$` gives
/// `/api/a/{id}` and `/api/b/{id}`. `None` if syntax remains that patterns cannot express.
fn regex_as_patterns(text: &str) -> Option<Vec<String>> {
    let text = text.trim_start_matches("~*").trim_start_matches(['~', ' ']);
    // A path that is anchored only at its start matches as a prefix.
    let is_prefix = text.starts_with("^/") && !text.ends_with(['$', '*', '+']);
    let mut text = text
        .trim_start_matches('^')
        .trim_end_matches('$')
        .to_owned();
    if is_prefix {
        text.push('*');
    }
    for segment in ["[^/]+", "[0-9]+", "\\d+", "\\w+"] {
        let on_path = text.starts_with('/');
        text = text.replace(segment, if on_path { "{id}" } else { "*" });
    }
    text = text.replace(":{id}}", "}"); // `{name:[0-9]+}`
    for (from, to) in [(".*", "*"), (".+", "*"), ("\\.", "."), ("\\/", "/")] {
        text = text.replace(from, to);
    }
    let patterns = expand(&text, '(', '|', ')').unwrap_or_else(|| vec![text]);
    let syntax = ['(', ')', '[', '\\', '|', '?', '+', '^', '$'];
    if patterns.iter().any(|pattern| pattern.contains(syntax)) {
        return None;
    }
    Some(patterns)
}

/// Expands the first group, such as `(a|b)`, into one string per alternative.
fn expand(text: &str, open: char, separator: char, close: char) -> Option<Vec<String>> {
    let (before, rest) = text.split_once(open)?;
    let (group, after) = rest.split_once(close)?;
    let items = group.split(separator);
    Some(items.map(|item| format!("{before}{item}{after}")).collect())
}

/// Splits a value that looks like a list written in one string.
fn list(subject: Subject, text: &str) -> Option<Vec<String>> {
    if subject == Subject::Path
        && let Some(paths) = expand(text, '{', ',', '}').filter(|all| all.len() > 1)
    {
        return Some(paths);
    }
    // These subjects never contain a space or a `;`, so those characters also separate items.
    let is_strict = matches!(
        subject,
        Subject::Method | Subject::Status | Subject::Address
    );
    if is_strict && Notation::parse(subject, text).is_some() {
        return None;
    }
    let separators: &[char] = if is_strict {
        &['|', ',', ' ', ';']
    } else {
        &['|', ',']
    };
    let items: Vec<&str> = text
        .split(separators)
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .collect();
    if items.len() < 2 || !items.iter().all(|item| looks_like_value(subject, item)) {
        return None;
    }
    Some(items.into_iter().map(str::to_owned).collect())
}

/// Whether an item could be a value on its own. If one cannot, the separator is taken to be part of
/// a single value.
fn looks_like_value(subject: Subject, item: &str) -> bool {
    match subject {
        Subject::Path => item.starts_with('/'),
        Subject::Status => item.starts_with(|c: char| c.is_ascii_digit()),
        Subject::Address => item.contains(['.', ':']),
        _ => {
            item.starts_with('/')
                || item
                    .chars()
                    .all(|c| c.is_alphabetic() || "_-*.".contains(c))
        }
    }
}

fn method_mistake(text: &str) -> Option<(&'static str, Suggestion)> {
    if ["any", "all"].contains(&&*text.to_ascii_lowercase()) {
        return Some(("a wildcard", Suggestion::one("*")));
    }
    if text.contains('*') && text.bytes().any(|b| b.is_ascii_lowercase()) {
        return Some((
            "a method that is not in capitals",
            Suggestion::one(text.to_ascii_uppercase()),
        ));
    }
    let is_unknown = text.bytes().all(|b| b.is_ascii_uppercase()) && !METHODS.contains(&text);
    // A word in capitals gets a warning only if it is close to a standard method, since it may be a
    // custom one.
    if !is_unknown || text.len() <= 2 {
        return None;
    }
    let near = nearest(text, METHODS)?;
    Some(("a misspelt method", Suggestion::one(near)))
}

fn status_mistake(text: &str) -> Option<(&'static str, Suggestion)> {
    let digits = text.bytes().filter(u8::is_ascii_digit).count();
    // `401`, `4*`, a name without digits, and a notation such as `4xx` get no warning.
    let is_glob = digits <= 3 && text.bytes().all(|b| b.is_ascii_digit() || b == b'*');
    let is_name = !text.bytes().any(|b| b.is_ascii_digit());
    if is_glob || is_name || Notation::parse(Subject::Status, text).is_some() {
        return None;
    }
    let sign: String = text.chars().filter(|c| "<=>+".contains(*c)).collect();
    let number = text.trim_matches(|c| "<=>+ ".contains(c));
    let range = match (&*sign, status(number.as_bytes())) {
        (">=" | "+", Some(first)) => format!("{first}-599"),
        (">", Some(below)) => format!("{}-599", below + 1),
        ("<=", Some(last)) => format!("100-{last}"),
        ("<", Some(above @ 1..)) => format!("100-{}", above - 1),
        _ => {
            let advice = "write a status (401), a class (4xx) or a rising range (400-499)";
            return Some(("a range of statuses", Suggestion::Advice(advice)));
        }
    };
    Some(("a comparison", Suggestion::one(range)))
}

fn path_mistake(text: &str, position: Position) -> Option<(&'static str, Suggestion)> {
    if !text.starts_with('/')
        && let Some((_, rest)) = text.split_once("://")
    {
        let path = rest.find('/').map_or("/*", |at| &rest[at..]);
        return Some(("a URL", Suggestion::one(path)));
    }
    // Envoy can label a descriptor with any word, and sends the query along with a real path. So
    // outside a pattern, a word without a slash and a path with a query get no warning.
    let is_pattern = position == Position::Pattern;
    let rest = text.trim_start_matches('*');
    if !rest.is_empty() && !rest.starts_with('/') && (is_pattern || rest.contains('/')) {
        return Some((
            "a path without a leading slash",
            Suggestion::one(format!("/{text}")),
        ));
    }
    if is_pattern && text.contains(['?', '#']) {
        let advice = "paths are compared without the query; test that as an attribute of its own";
        return Some(("a path with a query", Suggestion::Advice(advice)));
    }
    if is_pattern && text.contains("**/") {
        let advice = "an inner star never matches a /; write one pattern for each depth";
        return Some(("a recursive wildcard", Suggestion::Advice(advice)));
    }
    let respelt: Vec<String> = text.split('/').map(respell_segment).collect();
    let respelt = respelt.join("/");
    if respelt == text {
        return None;
    }
    Some(("another router's placeholder", Suggestion::one(respelt)))
}

/// Turns `:id`, `<id>`, `{id:int}` and `{rest=**}` into `{id}` or `*`.
fn respell_segment(segment: &str) -> String {
    let inner = match segment.split_at_checked(1) {
        Some(("{", rest)) if !has_placeholder(segment) => rest.strip_suffix('}'),
        Some(("<", rest)) => rest.strip_suffix('>'),
        Some((":", name)) if !name.is_empty() => Some(name),
        _ => None,
    };
    match inner {
        None => segment.to_owned(),
        Some(inner) if inner.contains('*') || inner.ends_with("...") => "*".to_owned(),
        Some(name) if name.chars().all(|c| c.is_ascii_alphabetic() || c == '_') => {
            format!("{{{name}}}")
        }
        Some(_) => "{id}".to_owned(),
    }
}

/// Recognizes a range such as `10.0.0.1-10.0.0.9`, or a malformed network. If the attribute's name
/// does not suggest an address, both sides must be addresses.
fn address_mistake(subject: Subject, text: &str) -> Option<(&'static str, Suggestion)> {
    let (first, rest) = text.split_once(['/', '-'])?;
    let looks_like = match subject {
        Subject::Address => is_address(first) || (is_numeric(first) && is_numeric(rest)),
        _ => is_address(first) && is_address(rest),
    };
    if !looks_like || Notation::parse(subject, text).is_some() {
        return None;
    }
    let advice = "write networks by their first address and length, like 10.0.0.0/8";
    Some(("a range of addresses", Suggestion::Advice(advice)))
}

fn is_address(text: &str) -> bool {
    text.trim().parse::<IpAddr>().is_ok()
}

fn is_numeric(text: &str) -> bool {
    text.bytes().all(|b| b.is_ascii_digit() || b == b'.')
}
