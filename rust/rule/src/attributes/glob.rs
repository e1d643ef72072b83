//! Glob patterns for conditions and captures.
//!
//! A condition tests an attribute against a pattern such as `/api/*`. A *capture* extracts a part
//! of a value: `/users/{}/*` takes `42` from `/users/42/posts`. A pattern is parsed into pieces
//! when the policy loads, and each request is matched against those pieces from left to right.
//!
//! Matching takes at most O(pattern length x value length) steps and does not allocate. A printed
//! pattern parses to an equal one for the same kind of attribute.

use std::ops::Range;

use super::notation::{Notation, Subject, placeholder};
use crate::duration::shorten;
use crate::error::RuleError;
use crate::limits::MAX_VALUE_BYTES;
use crate::normal_form;

/// A glob pattern of at most 65,536 bytes, which is matched bytewise against a whole value.
///
/// A trailing `*` matches any suffix, and any other `*` matches zero or more bytes except `/`. The
/// empty pattern matches only an absent value, and no other pattern does, so `*` tests for
/// presence. `\*` is a literal star, and literal backslashes directly before a star are doubled.
///
/// Depending on the attribute, a pattern may also hold `{name}` placeholders (paths) or be a
/// notation such as `4xx`. [`Glob::parse`] recognizes neither.
// defines: attr-5
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Glob {
    pieces: Box<[Piece]>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Piece {
    /// Literal bytes.
    Text(Box<[u8]>),
    /// An inner `*`: zero or more bytes except `/`.
    Run,
    /// `{}`: one or more bytes except `/`, which are captured.
    Capture,
    /// A trailing `*`: the rest of the value, which may be empty.
    Rest,
    /// A path's `{name}`, as written: one or more bytes except `/`.
    Placeholder(Box<[u8]>),
    /// A notation such as `4xx`, which tests the whole value. It is always the only piece.
    Whole(Box<Notation>),
}

/// How closely a value must match.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fit {
    Exact,
    /// In any letter case, and with or without a final slash, as many routers match a path.
    Loose,
}

#[inline(always)]
pub(crate) fn starts_in_any_case(path: &[u8], text: &[u8]) -> bool {
    let start = path.get(..text.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(text))
}

/// Whether `text` is `path` with a further slash, in any letter case.
#[inline(always)]
pub(crate) fn lacks_final_slash(path: &[u8], text: &[u8]) -> bool {
    matches!(text, [start @ .., b'/'] if path.eq_ignore_ascii_case(start))
}

/// The most recent wildcard of a match in progress.
#[derive(Clone, Copy)]
struct Wildcard {
    /// Its index among the pieces.
    piece: usize,
    /// The bytes of the value that it matches so far.
    start: usize,
    end: usize,
}

impl Wildcard {
    fn empty(piece: usize, at: usize) -> Self {
        Wildcard {
            piece,
            start: at,
            end: at,
        }
    }
}

impl Glob {
    /// Parses a pattern. `setting` is the name to use in errors.
    ///
    /// # Errors
    /// The pattern is longer than 65,536 bytes.
    pub fn parse(setting: &'static str, text: &[u8]) -> Result<Glob, RuleError> {
        Self::read(setting, text, false, Subject::Other)
    }

    /// The pattern that matches only `text`.
    pub(crate) fn literal(text: &[u8]) -> Glob {
        let pieces = [Piece::Text(text.into())].into();
        Glob { pieces }
    }

    /// The pattern that matches whatever starts with `text`.
    pub(crate) fn prefix(text: &[u8]) -> Glob {
        let pieces = [Piece::Text(text.into()), Piece::Rest].into();
        Glob { pieces }
    }

    /// As [`Glob::parse`], with the notations that are usual for `subject`, which is the kind of
    /// attribute that the pattern tests, such as a path or a status.
    // spec: attr-13
    pub(crate) fn parse_for(
        setting: &'static str,
        subject: Subject,
        text: &str,
    ) -> Result<Glob, RuleError> {
        let mut glob = Self::read(setting, text.as_bytes(), false, subject)?;
        if let Some(notation) = Notation::parse(subject, text) {
            glob.pieces = [Piece::Whole(notation.into())].into();
        }
        Ok(glob)
    }

    /// Parses the pattern of a `capture`, whose one `{}` captures one or more bytes other than `/`.
    ///
    /// Stars and `{}` are non-greedy, from the left. `\{}` is literal. If the value does not match,
    /// the derived attribute is absent.
    ///
    /// # Errors
    /// The pattern is too long, or does not contain exactly one `{}`.
    // defines: attr-9
    pub(crate) fn parse_capture(subject: Subject, text: &[u8]) -> Result<Glob, RuleError> {
        let setting = "pattern";
        let glob = Self::read(setting, text, true, subject)?;
        let captures = glob.pieces.iter().filter(|p| **p == Piece::Capture).count();
        if captures == 1 {
            return Ok(glob);
        }
        Err(RuleError::Malformed {
            setting,
            text: shorten(&String::from_utf8_lossy(text)),
            why: format!("it contains {{}} {captures} times"),
            hint: "{} once, in place of the part to capture, like /users/{}/*",
        })
    }

    /// Splits a pattern into pieces. With `captures`, `{}` is a capture. For a path, `{name}` is a
    /// placeholder unless a backslash precedes it, in which case the backslash stays too.
    fn read(
        setting: &'static str,
        text: &[u8],
        captures: bool,
        subject: Subject,
    ) -> Result<Glob, RuleError> {
        if text.len() > MAX_VALUE_BYTES {
            return Err(RuleError::OutOfRange {
                setting,
                text: shorten(&String::from_utf8_lossy(text)),
                why: format!("a pattern may have at most {MAX_VALUE_BYTES} bytes"),
            });
        }
        let mut pieces = Vec::new();
        let mut literal: Vec<u8> = Vec::new();
        let mut at = 0;
        while let Some(byte) = text.get(at) {
            // The length of the wildcard that starts here, if one does.
            let wild = match byte {
                b'*' => Some(1),
                b'{' if captures && text[at..].starts_with(b"{}") => Some(2),
                b'{' if subject == Subject::Path && !literal.ends_with(b"\\") => {
                    placeholder(&text[at..])
                }
                _ => None,
            };
            let Some(width) = wild else {
                literal.push(*byte);
                at += 1;
                continue;
            };
            // Each pair of backslashes before a wildcard is one literal backslash. An odd one
            // escapes the wildcard.
            let slashes = literal.iter().rev().take_while(|b| **b == b'\\').count();
            literal.truncate(literal.len() - slashes.div_ceil(2));
            if slashes % 2 == 1 {
                literal.extend_from_slice(&text[at..at + width]);
            } else {
                if !literal.is_empty() {
                    pieces.push(Piece::Text(std::mem::take(&mut literal).into()));
                }
                pieces.push(match byte {
                    b'*' if at + width == text.len() => Piece::Rest,
                    b'*' => Piece::Run,
                    _ if captures && width == 2 => Piece::Capture,
                    _ => Piece::Placeholder(text[at..at + width].into()),
                });
            }
            at += width;
        }
        if !literal.is_empty() {
            pieces.push(Piece::Text(literal.into()));
        }
        Ok(Glob {
            pieces: pieces.into(),
        })
    }

    /// Whether a value matches. An empty value means an absent attribute, and matches only the
    /// empty pattern.
    pub fn matches(&self, value: &[u8]) -> bool {
        // Most patterns are a prefix or a whole value.
        match &*self.pieces {
            [Piece::Text(prefix), Piece::Rest] => value.starts_with(prefix),
            [Piece::Text(text)] => *value == **text,
            _ => self.find(value, Fit::Exact).is_some(),
        }
    }

    /// As [`Glob::matches`] for a path, in any letter case, and with or without a final slash.
    pub(crate) fn matches_loosely(&self, path: &[u8]) -> bool {
        self.find(path, Fit::Loose).is_some()
    }

    /// The same pattern for a path that is [readable](normal_form::readable).
    pub(crate) fn readable(&self) -> Glob {
        let pieces = self.pieces.iter().map(|piece| match piece {
            Piece::Text(text) => Piece::Text(normal_form::readable(text)[..].into()),
            other => other.clone(),
        });
        Glob {
            pieces: pieces.collect(),
        }
    }

    /// The text with which every matching value starts, if there is any.
    pub(crate) fn leading_text(&self) -> Option<&[u8]> {
        match self.pieces.first()? {
            Piece::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Whether the pattern matches exactly one non-empty value.
    pub(crate) fn is_literal(&self) -> bool {
        matches!(*self.pieces, [Piece::Text(_)])
    }

    /// Whether the pattern matches exactly the values that start with its leading text.
    pub(crate) fn is_prefix(&self) -> bool {
        matches!(*self.pieces, [Piece::Text(_), Piece::Rest])
    }

    /// The non-empty text that `{}` matched, or `None` if the value does not match.
    pub(crate) fn capture<'v>(&self, value: &'v [u8]) -> Option<&'v [u8]> {
        value.get(self.find(value, Fit::Exact)?)
    }

    /// As [`Glob::capture`], for a path that [matches loosely](Glob::matches_loosely).
    pub(crate) fn capture_loosely<'v>(&self, path: &'v [u8]) -> Option<&'v [u8]> {
        path.get(self.find(path, Fit::Loose)?)
    }

    /// Matches a value and returns the capture's byte range, which is empty if there is no capture.
    ///
    /// Wildcards are non-greedy, and a mismatch extends only the most recent one. Extending an
    /// earlier one cannot help: that would move the text between them, which is possible only if it
    /// has no `/`, and then the later wildcard can absorb the difference.
    #[inline(never)]
    fn find(&self, value: &[u8], fit: Fit) -> Option<Range<usize>> {
        let mut captured = 0..0;
        if value.is_empty() {
            return self.pieces.is_empty().then_some(captured);
        }
        let mut latest: Option<Wildcard> = None;
        // `piece` is the next piece to match, and `at` the position in the value.
        let mut piece = 0;
        let mut at = 0;
        loop {
            let fits = match self.pieces.get(piece) {
                None => at == value.len() || (fit == Fit::Loose && value[at..] == *b"/"),
                Some(Piece::Rest) => return Some(captured),
                Some(Piece::Text(text)) if fit == Fit::Exact => value[at..].starts_with(text),
                Some(Piece::Text(text)) => {
                    let is_last = matches!(self.pieces[piece + 1..], [] | [Piece::Rest]);
                    if is_last && lacks_final_slash(&value[at..], text) {
                        return Some(captured);
                    }
                    starts_in_any_case(&value[at..], text)
                }
                Some(Piece::Run) => {
                    latest = Some(Wildcard::empty(piece, at));
                    true
                }
                Some(Piece::Whole(notation)) => return notation.matches(value).then_some(captured),
                Some(Piece::Capture | Piece::Placeholder(_)) => {
                    latest = Some(Wildcard::empty(piece, at));
                    // Report a mismatch, so that the code below consumes the required first byte.
                    false
                }
            };
            if fits {
                match self.pieces.get(piece) {
                    None => return Some(captured),
                    Some(Piece::Text(text)) => at += text.len(),
                    Some(_) => {}
                }
                piece += 1;
                continue;
            }
            // Backtrack: the wildcard takes one more byte.
            let wildcard = latest.as_mut()?;
            if value.get(wildcard.end).is_none_or(|byte| *byte == b'/') {
                return None;
            }
            wildcard.end += 1;
            if matches!(self.pieces[wildcard.piece], Piece::Capture) {
                captured = wildcard.start..wildcard.end;
            }
            piece = wildcard.piece + 1;
            at = wildcard.end;
        }
    }

    /// The pattern's source text, with escapes.
    pub fn text(&self) -> Vec<u8> {
        let captures = self.pieces.contains(&Piece::Capture);
        let mut out: Vec<u8> = Vec::new();
        let mut pieces = self.pieces.iter().peekable();
        while let Some(piece) = pieces.next() {
            match piece {
                Piece::Text(text) => {
                    for (at, byte) in text.iter().enumerate() {
                        // Text that would be read as a wildcard is escaped.
                        let wild = *byte == b'*' || (captures && text[at..].starts_with(b"{}"));
                        if wild {
                            double_slashes(&mut out);
                            out.push(b'\\');
                        }
                        out.push(*byte);
                    }
                    // A wildcard follows, which the text's last backslashes must not escape.
                    if pieces.peek().is_some() {
                        double_slashes(&mut out);
                    }
                }
                Piece::Run | Piece::Rest => out.push(b'*'),
                Piece::Capture => out.extend_from_slice(b"{}"),
                Piece::Placeholder(text) => out.extend_from_slice(text),
                Piece::Whole(notation) => out.extend_from_slice(&notation.text),
            }
        }
        out
    }
}

/// Doubles the backslashes at the end of `out`, so that they stay literal before a wildcard.
fn double_slashes(out: &mut Vec<u8>) {
    let slashes = out.iter().rev().take_while(|b| **b == b'\\').count();
    out.extend(std::iter::repeat_n(b'\\', slashes));
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn glob(text: &str) -> Glob {
        Glob::parse("path", text.as_bytes()).unwrap()
    }

    #[test]
    fn every_form_of_pattern_matches_as_documented() {
        for (pattern, value, expected) in [
            ("/health", "/health", true),
            ("/health", "/health/", false),
            ("/health", "", false),
            ("/api/*", "/api/", true),
            ("/api/*", "/api/v4/x", true),
            ("/api/*", "/api", false),
            ("*", "x", true),
            ("*", "", false),
            ("**", "", false),
            ("**", "a/b", true),
            ("", "", true),
            ("", "x", false),
            ("/a/*/c", "/a/b/c", true),
            ("/a/*/c", "/a//c", true),
            ("/a/*/c", "/a/b/b/c", false),
            ("/a/*/c/*", "/a/b/c/d/e", true),
            ("*.pom", "a-1.0.pom", true),
            ("*.pom", "a.pom.pom", true),
            ("*.pom", "a/b.pom", false),
            ("/*/*.pom", "/b/a.pom", true),
            ("a*b*c", "aXbXbc", true),
            ("a*b*c", "aXc", false),
            ("\\*", "*", true),
            ("\\*", "x", false),
            ("a\\**", "a*anything", true),
            ("a\\**", "ab", false),
            ("a\\\\*", "a\\x", true),
            ("a\\b", "a\\b", true),
            ("{}", "{}", true),
            ("GET", "get", false),
        ] {
            let found = glob(pattern).matches(value.as_bytes());
            assert_eq!(found, expected, "{pattern} {value}");
        }
    }

    #[test]
    fn a_capture_takes_the_part_between_slashes() {
        for (pattern, value, expected) in [
            ("/p/*/{}/*", "/p/maven/42/com/x.pom", Some("42")),
            ("/p/*/{}/*", "/p/npm/43/", Some("43")),
            ("/p/*/{}/*", "/p/npm/43", None),
            ("/p/*/{}/*", "/p/npm//x", None),
            ("/p/*/{}/*", "", None),
            ("/p/{}", "/p/7", Some("7")),
            ("/p/{}", "/p/7/8", None),
            ("/p/{}.pom", "/p/a.pom.pom", Some("a.pom")),
            ("{}", "x", Some("x")),
            ("{}-*-z", "a-b-c-z", Some("a")),
            ("*-{}-z", "a-b-c-z", Some("b-c")),
            ("\\{}{}", "{}x", Some("x")),
            ("/{}*", "/abc/d", Some("a")),
        ] {
            let glob = Glob::parse_capture(Subject::Other, pattern.as_bytes()).unwrap();
            let found = glob.capture(value.as_bytes());
            assert_eq!(found, expected.map(str::as_bytes), "{pattern} {value}");
        }
    }

    #[test]
    fn capture_count_and_pattern_length_are_checked() {
        for bad in ["/p", "", "/{}/{}", "\\{}"] {
            let error = Glob::parse_capture(Subject::Other, bad.as_bytes()).unwrap_err();
            assert!(error.to_string().contains("{} once"), "{error}");
        }
        assert!(Glob::parse("path", &[b'x'; MAX_VALUE_BYTES]).is_ok());
        assert!(Glob::parse("path", &[b'x'; MAX_VALUE_BYTES + 1]).is_err());
    }

    /// A reference matcher that tries every length for every wildcard.
    fn naive(pieces: &[Piece], value: &[u8]) -> bool {
        let longest = |value: &[u8]| value.iter().take_while(|b| **b != b'/').count();
        match pieces {
            [] => value.is_empty(),
            [Piece::Rest, ..] => true,
            [Piece::Text(text), rest @ ..] => value
                .strip_prefix(&**text)
                .is_some_and(|value| naive(rest, value)),
            [Piece::Run, rest @ ..] => (0..=longest(value)).any(|n| naive(rest, &value[n..])),
            [Piece::Whole(notation), ..] => notation.matches(value),
            [Piece::Capture | Piece::Placeholder(_), rest @ ..] => {
                (1..=longest(value)).any(|n| naive(rest, &value[n..]))
            }
        }
    }

    proptest! {
        #[test]
        fn matching_agrees_with_brute_force(
            pattern in "[ab/*]{0,8}", value in "[ab/]{1,12}"
        ) {
            let glob = glob(&pattern);
            let value = value.as_bytes();
            prop_assert_eq!(glob.matches(value), naive(&glob.pieces, value));
        }

        #[test]
        fn placeholders_agree_with_brute_force_and_print_as_written(
            pattern in r"([ab/*]|\{id\}){0,8}", value in "[ab/]{1,12}"
        ) {
            let glob = Glob::parse_for("path", Subject::Path, &pattern).unwrap();
            let value = value.as_bytes();
            prop_assert_eq!(glob.matches(value), naive(&glob.pieces, value));
            prop_assert_eq!(glob.text(), pattern.as_bytes());
        }

        #[test]
        fn captures_agree_with_brute_force(
            before in "[ab/*]{0,5}", after in "[ab/*]{0,5}", value in "[ab/]{1,12}"
        ) {
            let pattern = format!("{before}{{}}{after}");
            let glob = Glob::parse_capture(Subject::Other, pattern.as_bytes()).unwrap();
            let value = value.as_bytes();
            let found = glob.capture(value);
            prop_assert_eq!(found.is_some(), naive(&glob.pieces, value));
            if let Some(found) = found {
                // The value still matches when the capture is replaced by the captured text.
                let at = glob.pieces.iter().position(|p| *p == Piece::Capture).unwrap();
                let mut pieces = glob.pieces.to_vec();
                pieces[at] = Piece::Text(found.into());
                prop_assert!(naive(&pieces, value));
                prop_assert!(!found.is_empty() && !found.contains(&b'/'));
            }
        }

        #[test]
        fn a_printed_pattern_parses_back(text in "[a\\\\*{}/]{0,10}") {
            let first = glob(&text);
            prop_assert_eq!(Glob::parse("path", &first.text()).unwrap(), first);
            if let Ok(first) = Glob::parse_capture(Subject::Other, text.as_bytes()) {
                let again = Glob::parse_capture(Subject::Other, &first.text());
                prop_assert_eq!(again.unwrap(), first);
            }
        }

        #[test]
        fn never_panics(
            pattern in proptest::collection::vec(any::<u8>(), 0..20),
            value in proptest::collection::vec(any::<u8>(), 0..40)
        ) {
            if let Ok(glob) = Glob::parse_capture(Subject::Other, &pattern) {
                glob.capture(&value);
            }
            Glob::parse("path", &pattern).unwrap().matches(&value);
        }
    }
}
