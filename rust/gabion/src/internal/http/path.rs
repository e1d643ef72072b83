//! Brings the spellings of a path into one form, so that respelling it does not evade a rule.

use std::borrow::Cow;

use gabion_rule::without_query;

/// The path as nginx normalizes it: decoded, without dot segments or repeated slashes. `?` and `#`
/// stay encoded, or rules would stop there.
pub fn normalized(target: &[u8]) -> Cow<'_, [u8]> {
    let target = without_query(target);
    let is_odd = |two: &[u8]| matches!(two, b"//" | b"/.");
    if target.starts_with(b"/") && !target.contains(&b'%') && !target.windows(2).any(is_odd) {
        return target.into();
    }
    let has_scheme = !target.starts_with(b"/") && target.windows(3).any(|part| part == b"://");
    let target = match has_scheme {
        true => target.splitn(4, |byte| *byte == b'/').nth(3),
        false => Some(target),
    };
    let decoded = Vec::from_iter(percent_encoding::percent_decode(target.unwrap_or_default()));
    let (mut path, mut is_directory) = (Vec::with_capacity(decoded.len() + 1), true);
    for segment in decoded.split(|byte| *byte == b'/') {
        is_directory = matches!(segment, b"" | b"." | b"..");
        if segment == b".." {
            path.truncate(path.iter().rposition(|byte| *byte == b'/').unwrap_or(0));
        } else if !is_directory {
            path.push(b'/');
            segment.iter().for_each(|byte| match byte {
                b'?' => path.extend(b"%3F"),
                b'#' => path.extend(b"%23"),
                _ => path.push(*byte),
            });
        }
    }
    path.extend(is_directory.then_some(b'/'));
    path.into()
}

/// Decodes percent-escapes. Delimiters stay encoded, because routers do not split on them.
pub(super) fn decoded(mut path: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(path.len());
    while let [first, rest @ ..] = path {
        let digit = |at: usize| char::from(*rest.get(at)?).to_digit(16);
        let escaped = || u8::try_from(digit(0)? * 16 + digit(1)?).ok();
        let byte = (*first == b'%').then(escaped).flatten();
        match byte {
            Some(b'/' | b'?' | b'#') => out.extend(path[..3].to_ascii_uppercase()),
            byte => out.push(byte.unwrap_or(*first)),
        }
        path = if byte.is_some() { &rest[2..] } else { rest };
    }
    out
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
            ("http://a:80/b/c?d", "/b/c"),
            ("http://a:80?/b", "/"),
            ("/to/http://a/b", "/to/http:/a/b"),
        ] {
            assert_eq!(
                &*normalized(target.as_bytes()),
                expected.as_bytes(),
                "{target}"
            );
        }
        assert_eq!(&*normalized(b"/\xff%fe%00"), b"/\xff\xfe\0");
    }
}
