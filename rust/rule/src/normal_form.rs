//! Finds what a path or a host means, so that no spelling escapes a rule or gains an exception.
//!
//! - The *normal form* of a path is decoded, and has no dot segments or repeated slashes. Keys and
//!   lookups use it, and it keeps its letter case.
//! - The normal form of a host is in lower case, without a port, brackets or a final dot.
//!
//! Servers disagree about an unusual path such as `/api/../%6cogin`, so it has several
//! [`Readings`]. `only_if` holds if any reading matches, in any letter case, and with or without a
//! final slash. `except_if` holds only if every reading matches exactly. A rule lifts other rules
//! only if it applies under every reading. A reading allocates only beyond 1,024 bytes.
// defines: pol-23

use std::borrow::Cow;
use std::ops::Deref;

use smallvec::SmallVec;

use crate::request::without_query;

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

/// The ways in which common servers read an unusual path.
#[derive(Debug)]
pub struct Readings {
    /// As it was sent, which is how Express and Envoy route it. See [`readable`].
    raw: Buffer,
    normal: Buffer,
    /// The normal form of the segments that the client has separated, so `%2F` stays encoded. As in
    /// servlet containers, `;` starts parameters that are dropped, and as in URL parsers for
    /// JavaScript, a backslash is a slash.
    segments: Buffer,
    /// As `segments`, for such a server behind a proxy that has decoded the path.
    decoded_segments: Buffer,
}

/// What a request target says about its path.
#[allow(clippy::large_enum_variant)] // a box would allocate in a decision
pub(crate) enum Examined<'t> {
    /// All servers read it as this text.
    Usual(&'t [u8]),
    Unusual(Readings),
}

/// Which bytes separate the segments of a path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reading {
    Normal,
    Segments,
    DecodedSegments,
}

impl Readings {
    /// Examines a request target. A text that is no path, such as `*`, has only one reading.
    #[cold]
    pub(crate) fn examine(target: &[u8]) -> Examined<'_> {
        if let Some(path) = unchanged_path(target) {
            return Examined::Usual(path);
        }
        let target = without_query(target);
        if !target.starts_with(b"/") && !has_scheme(target) {
            return Examined::Usual(target);
        }
        Examined::Unusual(Readings {
            raw: readable(target),
            normal: resolve(target, Reading::Normal),
            segments: resolve(target, Reading::Segments),
            decoded_segments: resolve(target, Reading::DecodedSegments),
        })
    }

    pub(crate) fn all(&self) -> [&[u8]; 4] {
        [
            &self.raw,
            &self.normal,
            &self.segments,
            &self.decoded_segments,
        ]
    }

    pub(crate) fn normal(&self) -> &[u8] {
        &self.normal
    }

    /// The readings from which a capture takes its value, in the order in which it tries them.
    pub(crate) fn for_captures(&self) -> [&[u8]; 2] {
        [&self.segments, &self.decoded_segments]
    }
}

/// A request target's path as nginx normalizes it: decoded, without dot segments or repeated
/// slashes. `?` and `#` stay encoded, because a rule would otherwise take them for the end of the
/// path.
pub fn path(target: &[u8]) -> Normal<'_> {
    match unchanged_path(target) {
        Some(path) => Normal::Borrowed(path),
        None => Normal::Rewritten(resolve(without_query(target), Reading::Normal)),
    }
}

fn has_scheme(target: &[u8]) -> bool {
    !target.starts_with(b"/") && target.windows(3).any(|part| part == b"://")
}

/// Decodes a target that has no query, and resolves its dot segments and repeated slashes.
fn resolve(target: &[u8], reading: Reading) -> Buffer {
    let mut rest = target;
    if has_scheme(target) {
        // The path follows the third slash of `http://host/path`.
        let mut parts = target.splitn(4, |byte| *byte == b'/');
        rest = parts.nth(3).unwrap_or_default();
    }
    let mut path = Buffer::from_slice(b"/");
    let mut is_in_parameters = false;
    while let Some((byte, was_encoded)) = next_decoded(&mut rest) {
        let is_text = was_encoded && reading == Reading::Segments;
        let is_lenient = reading != Reading::Normal && !is_text;
        if (byte == b'/' && !is_text) || (byte == b'\\' && is_lenient) {
            is_in_parameters = false;
            drop_dot_segment(&mut path);
            if !path.ends_with(b"/") {
                path.push(b'/');
            }
            continue;
        }
        is_in_parameters |= byte == b';' && is_lenient;
        match byte {
            _ if is_in_parameters => {}
            b'/' => path.extend_from_slice(b"%2F"),
            b'?' => path.extend_from_slice(b"%3F"),
            b'#' => path.extend_from_slice(b"%23"),
            _ => path.push(byte),
        }
    }
    drop_dot_segment(&mut path);
    path
}

/// Decodes only spaces and bytes beyond ASCII, which clients have to encode. So `/café` and
/// `/caf%C3%A9` are one spelling, in a request and in a pattern.
pub(crate) fn readable(mut text: &[u8]) -> Buffer {
    let mut readable = Buffer::new();
    let mut before = text;
    while let Some((byte, _)) = next_decoded(&mut text) {
        if byte == b' ' || !byte.is_ascii() {
            readable.push(byte);
        } else {
            readable.extend_from_slice(&before[..before.len() - text.len()]);
        }
        before = text;
    }
    readable
}

/// A request target's path, if it has only one reading. It gives up at any `%`, `;`, backslash,
/// `//` or `/.`, although such a path may still be in its normal form.
#[inline]
pub(crate) fn unchanged_path(target: &[u8]) -> Option<&[u8]> {
    let mut previous = b'/';
    for (at, &byte) in target.strip_prefix(b"/")?.iter().enumerate() {
        // Every byte that matters below comes before the small letters, which skip the match.
        if byte < b'a' {
            match (previous, byte) {
                // `at` does not count the leading slash, so this ends just before the `?` or `#`.
                (_, b'?' | b'#') => return Some(&target[..=at]),
                (_, b'%' | b';' | b'\\') | (b'/', b'/' | b'.') => return None,
                _ => {}
            }
        }
        previous = byte;
    }
    Some(target)
}

/// Takes the next byte of a path, and says whether it was a percent-escape.
fn next_decoded(text: &mut &[u8]) -> Option<(u8, bool)> {
    if let [b'%', high, low, rest @ ..] = *text
        && let Some(byte) = hex_byte(*high, *low)
    {
        *text = rest;
        return Some((byte, true));
    }
    let (&first, rest) = text.split_first()?;
    *text = rest;
    Some((first, false))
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
