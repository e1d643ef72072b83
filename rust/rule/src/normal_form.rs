//! Gives a path or a host one spelling, its *normal form*, so that a client cannot evade a rule's
//! `only_if` by writing `/api/../%6cogin` for `/login`.
//!
//! In the `only_if` of a `match: request` rule, a test of the raw attribute `path` or `host` passes
//! if it does for either the value or its normal form.
//!
//! - The normal form of a path is what the client asked for, decoded, without dot segments or
//!   repeated slashes. nginx takes it from the request line if `path` is `$uri`.
//! - The normal form of a host is in lower case, without a port, brackets or a final dot.
//!
//! Counter keys, captures (attributes that extract a part of a value), `except_if`, and the
//! `replaces` and `last` by which a rule removes others use only the attribute's own value, so that
//! no spelling gains an exemption. A normal form allocates only if it differs from the original and
//! exceeds 1,024 bytes.
// defines: pol-23

use std::borrow::Cow;
use std::ops::Deref;

use smallvec::SmallVec;

use crate::condition::Forms;
use crate::request::{Values, without_query};
use crate::table::{RuleIdx, RuleTable};

/// A rewritten text needs the heap only beyond this length.
const INLINE_BYTES: usize = 1_024;

type Buffer = SmallVec<[u8; INLINE_BYTES]>;

/// A text in its normal form.
#[derive(Debug)]
#[allow(clippy::large_enum_variant)] // a box would allocate in a decision
pub enum Normal<'t> {
    /// A part of the original.
    Borrowed(&'t [u8]),
    /// A new text.
    Rewritten(Buffer),
}

impl Deref for Normal<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Normal::Borrowed(text) => text,
            Normal::Rewritten(text) => text,
        }
    }
}

impl<'t> From<Normal<'t>> for Cow<'t, [u8]> {
    #[inline]
    fn from(normal: Normal<'t>) -> Self {
        match normal {
            Normal::Borrowed(text) => text.into(),
            Normal::Rewritten(text) => text.into_vec().into(),
        }
    }
}

/// The attributes that have a normal form.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Path,
    Host,
}

impl Kind {
    /// The kind of the attribute called `name`, if it has a normal form.
    #[inline]
    pub(crate) fn of(name: &[u8]) -> Option<Kind> {
        match name {
            b"path" => Some(Kind::Path),
            b"host" => Some(Kind::Host),
            _ => None,
        }
    }

    /// The normal form, if that is a part of `text`. The caller then needs no [`Normal`], which has
    /// a large inline buffer.
    #[inline]
    pub(crate) fn normal_part(self, text: &[u8]) -> Option<&[u8]> {
        match self {
            Kind::Path => unchanged_path(text),
            Kind::Host => unchanged_host(text),
        }
    }

    pub(crate) fn normalize(self, text: &[u8]) -> Normal<'_> {
        match self {
            Kind::Path => path(text),
            Kind::Host => host(text),
        }
    }
}

/// A request target's path as nginx normalizes it: decoded, without dot segments or repeated
/// slashes. `?` and `#` stay encoded, because a rule would otherwise take them for the end of the
/// path.
pub fn path(target: &[u8]) -> Normal<'_> {
    if let Some(path) = unchanged_path(target) {
        return Normal::Borrowed(path);
    }
    let target = without_query(target);
    let has_scheme = !target.starts_with(b"/") && target.windows(3).any(|part| part == b"://");
    let mut rest = if has_scheme {
        // The path follows the third slash of `http://host/path`.
        target
            .splitn(4, |byte| *byte == b'/')
            .nth(3)
            .unwrap_or_default()
    } else {
        target
    };
    let mut path = Buffer::from_slice(b"/");
    while let Some(byte) = next_decoded(&mut rest) {
        match byte {
            b'/' => {
                drop_dot_segment(&mut path);
                if !path.ends_with(b"/") {
                    path.push(b'/');
                }
            }
            b'?' => path.extend_from_slice(b"%3F"),
            b'#' => path.extend_from_slice(b"%23"),
            _ => path.push(byte),
        }
    }
    drop_dot_segment(&mut path);
    Normal::Rewritten(path)
}

/// A request target's path, if it has nothing to decode or resolve. It gives up at any `%`, `//` or
/// `/.`, and `path` then finds out whether the text really changes.
fn unchanged_path(target: &[u8]) -> Option<&[u8]> {
    let mut previous = b'/';
    for (at, &byte) in target.strip_prefix(b"/")?.iter().enumerate() {
        // Every byte that matters below is at most `?` in ASCII, so letters skip the match.
        if byte <= b'?' {
            match (previous, byte) {
                // `at` does not count the leading slash, so this ends just before the `?` or `#`.
                (_, b'?' | b'#') => return Some(&target[..=at]),
                (_, b'%') | (b'/', b'/' | b'.') => return None,
                _ => {}
            }
        }
        previous = byte;
    }
    Some(target)
}

/// Takes the next byte of a path, or the next percent-escape, which it decodes.
pub fn next_decoded(text: &mut &[u8]) -> Option<u8> {
    if let [b'%', high, low, rest @ ..] = *text
        && let Some(byte) = hex_byte(*high, *low)
    {
        *text = rest;
        return Some(byte);
    }
    let (&first, rest) = text.split_first()?;
    *text = rest;
    Some(first)
}

fn hex_byte(high: u8, low: u8) -> Option<u8> {
    let high = char::from(high).to_digit(16)?;
    let low = char::from(low).to_digit(16)?;
    u8::try_from(high * 16 + low).ok()
}

/// Resolves a final `.` or `..`, and keeps the slash before it: `/a/b/..` becomes `/a/`. A `..` at
/// the root stays at the root.
fn drop_dot_segment(path: &mut Buffer) {
    if path.ends_with(b"/.") {
        path.pop();
    } else if let Some(parent) = path.strip_suffix(b"/..") {
        let slash = parent.iter().rposition(|byte| *byte == b'/');
        path.truncate(slash.unwrap_or(0) + 1);
    }
}

/// An authority's host in lower case, without its port, brackets or final dot.
pub fn host(authority: &[u8]) -> Normal<'_> {
    let name = without_port(authority);
    let name = name.strip_suffix(b".").unwrap_or(name);
    if name.iter().any(u8::is_ascii_uppercase) {
        Normal::Rewritten(name.iter().map(u8::to_ascii_lowercase).collect())
    } else {
        Normal::Borrowed(name)
    }
}

/// An authority's host, if it is in lower case. Out of line, since a [`Normal`] is large.
#[inline(never)]
fn unchanged_host(authority: &[u8]) -> Option<&[u8]> {
    match host(authority) {
        Normal::Borrowed(name) => Some(name),
        Normal::Rewritten(_) => None,
    }
}

/// The host of `host:port` or `[host]:port`. A bare IPv6 address has no port.
#[inline]
pub fn without_port(address: &[u8]) -> &[u8] {
    if let Some(rest) = address.strip_prefix(b"[") {
        return rest.split(|byte| *byte == b']').next().unwrap_or(rest);
    }
    match address.iter().position(|byte| *byte == b':') {
        Some(colon) if address[colon + 1..].iter().all(|byte| *byte != b':') => &address[..colon],
        _ => address,
    }
}

/// Whether the `replaces` or `last` of a rule that applies may remove other rules.
///
/// Its `only_if` must hold for the values as they are given, which are what the request is routed
/// by. If the normal form were enough, a client could spell a path so that it looks exempt.
pub fn displaces(table: &RuleTable, index: RuleIdx, values: &(impl Values + ?Sized)) -> bool {
    let (Some(rule), Some(step)) = (table.rule(index), table.step(index)) else {
        return false;
    };
    if !rule.last && rule.replaces.is_empty() {
        return false;
    }
    step.only_if.is_empty() || step.only_if.holds(values, Forms::Given) == Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_path_has_one_form() {
        for (target, expected) in [
            ("", "/"),
            ("/", "/"),
            ("*", "/*"),
            ("/a/b/?c=/d#e", "/a/b/"),
            ("//a///b", "/a/b"),
            ("/%61%2Fb%2fc", "/a/b/c"),
            ("/x/../a/./b/.", "/a/b/"),
            ("/../%2e%2E/a/b/..", "/a/"),
            ("/x%3f/../a%3fb%23c", "/a%3Fb%23c"),
            ("/%2561/%zz%", "/%61/%zz%"),
            ("/a/.../..b", "/a/.../..b"),
            ("/a//../b", "/b"),
            ("http://a:80/b/c?d", "/b/c"),
            ("http://a:80?/b", "/"),
            ("/to/http://a/b", "/to/http:/a/b"),
        ] {
            assert_eq!(&*path(target.as_bytes()), expected.as_bytes(), "{target}");
        }
        assert_eq!(&*path(b"/\xff%fe%00"), b"/\xff\xfe\0");
    }

    #[test]
    fn every_spelling_of_a_host_has_one_form() {
        for (authority, expected) in [
            ("Shop.Example.:8443", "shop.example"),
            ("shop.example", "shop.example"),
            ("[2001:DB8::1]:80", "2001:db8::1"),
            ("2001:db8::1", "2001:db8::1"),
        ] {
            assert_eq!(&*host(authority.as_bytes()), expected.as_bytes());
        }
    }
}
