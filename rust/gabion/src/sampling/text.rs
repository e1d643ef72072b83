//! Formats descriptors as short strings, without allocating.

use std::collections::hash_map::RandomState;
use std::fmt::Write as _;
use std::hash::BuildHasher as _;

use arrayvec::ArrayString;

use crate::internal::masking::Disclosure;

/// The maximum length of a descriptor's text.
pub const TEXT_BYTES: usize = 120;
const MORE: &str = "...";

/// A descriptor's text, at most [`TEXT_BYTES`] long.
pub type Text = ArrayString<TEXT_BYTES>;

/// Writes descriptors, with their values or with a hash in their place.
#[derive(Debug)]
pub struct Formatter {
    /// `Some`: values are hidden behind a hash that differs from process to process.
    hashed: Option<RandomState>,
    /// Its own methods do not mask credentials, since their text is also what is stored.
    pub(crate) disclosure: Disclosure,
}

impl Formatter {
    /// Shows values, or hashes them.
    pub fn new(values_shown: bool) -> Self {
        Self {
            hashed: (!values_shown).then(RandomState::new),
            disclosure: if values_shown {
                Disclosure::Masked
            } else {
                Disclosure::Hashed
            },
        }
    }

    /// Whether values appear as they are.
    pub fn shows_values(&self) -> bool {
        self.hashed.is_none()
    }

    /// `key=value,key=value`, truncated with `...`, and a hash of the whole.
    pub fn entries<'e>(&self, entries: impl Iterator<Item = (&'e [u8], &'e [u8])>) -> (Text, u64) {
        let (mut text, mut whole, mut hash) = (Text::new(), true, FNV_START);
        for (index, entry) in entries.enumerate() {
            hash = fnv1a(fnv1a(hash, entry.0), b"=");
            hash = fnv1a(fnv1a(hash, entry.1), b",");
            whole = whole && self.one(&mut text, index, entry);
        }
        if !whole {
            cut(&mut text);
        }
        (text, hash)
    }

    /// Formats a single value.
    pub fn value(&self, of: &[u8]) -> Text {
        let mut text = Text::new();
        let whole = match &self.hashed {
            None => bytes(&mut text, of),
            Some(hasher) => write!(text, "#{:016x}", hasher.hash_one(of)).is_ok(),
        };
        if !whole {
            cut(&mut text);
        }
        text
    }

    fn one(&self, text: &mut Text, index: usize, (key, value): (&[u8], &[u8])) -> bool {
        let comma = if index > 0 { "," } else { "" };
        put(text, comma)
            && bytes(text, key)
            && put(text, "=")
            && match &self.hashed {
                None => bytes(text, value),
                Some(hasher) => write!(text, "#{:016x}", hasher.hash_one(value)).is_ok(),
            }
    }
}

/// Turns each `\xNN` of a formatted value back into its byte.
pub fn unescape(mut text: &[u8]) -> Vec<u8> {
    let digit = |byte: &u8| u8::try_from(char::from(*byte).to_digit(16)?).ok();
    let mut bytes = Vec::new();
    while let [first, rest @ ..] = text {
        let code = match text {
            [b'\\', b'x', high, low, ..] => digit(high).zip(digit(low)),
            _ => None,
        };
        bytes.push(code.map_or(*first, |(high, low)| high << 4 | low));
        text = code.map_or(rest, |_| &text[4..]);
    }
    bytes
}

/// The FNV-1a offset basis: the hash of no bytes.
pub const FNV_START: u64 = 0xcbf2_9ce4_8422_2325;

/// Extends an FNV-1a hash with `bytes`. The result is the same on every member.
pub fn fnv1a(hash: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(hash, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// A name, truncated with `...` to `N` bytes.
pub fn name<const N: usize>(of: &str) -> ArrayString<N> {
    let mut text = ArrayString::new();
    let whole = of.chars().all(|c| text.try_push(c).is_ok());
    if !whole {
        cut(&mut text);
    }
    text
}

fn cut<const N: usize>(text: &mut ArrayString<N>) {
    while text.remaining_capacity() < MORE.len() && text.pop().is_some() {}
    let _ = text.try_push_str(MORE); // there is room now
}

fn put(text: &mut Text, part: &str) -> bool {
    text.try_push_str(part).is_ok()
}

/// Whether `c` is a control character, or can break or reorder the line that shows it.
pub fn is_unprintable(c: char) -> bool {
    let is_bidi = matches!(
        c,
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2066}'..='\u{2069}'
    );
    c.is_control() || is_bidi || ('\u{2028}'..='\u{202e}').contains(&c)
}

/// Appends text. Unprintable characters and invalid UTF-8 are written as `\x1f`.
fn bytes(text: &mut Text, of: &[u8]) -> bool {
    of.utf8_chunks().all(|chunk| {
        let valid = chunk.valid().chars().all(|c| {
            if is_unprintable(c) {
                let mut code = [0; 4];
                escaped(text, c.encode_utf8(&mut code).as_bytes())
            } else {
                text.try_push(c).is_ok()
            }
        });
        valid && escaped(text, chunk.invalid())
    })
}

fn escaped(text: &mut Text, of: &[u8]) -> bool {
    of.iter()
        .all(|byte| text.remaining_capacity() >= 4 && write!(text, "\\x{byte:02x}").is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_escaped_truncated_or_hashed() {
        let (plain, hashed) = (Formatter::new(true), Formatter::new(false));
        let odd: &[u8] = b"a\nb\xc2\x85\xff\\xz";
        let text = plain
            .entries([(&b"p"[..], &b"/a b"[..]), (b"k", odd)].into_iter())
            .0;
        assert_eq!(&*text, r"p=/a b,k=a\x0ab\xc2\x85\xff\xz");
        assert_eq!(unescape(plain.value(odd).as_bytes()), odd);
        let reordering = "a\u{202e}b\u{2066}";
        assert_eq!(
            &*plain.value(reordering.as_bytes()),
            r"a\xe2\x80\xaeb\xe2\x81\xa6"
        );
        let long = plain.value("ü".repeat(500).as_bytes());
        assert!(long.ends_with("ü...") && long.len() > TEXT_BYTES - 4);
        assert_eq!(&*name::<8>("abcdefghij"), "abcde...");
        let text = |value: &[u8]| hashed.entries([(&b"k"[..], value)].into_iter()).0;
        assert!(text(b"secret").starts_with("k=#") && !text(b"secret").contains("secret"));
        assert_eq!(text(b"secret"), text(b"secret"));
        assert_ne!(text(b"secret"), text(b"other"));
    }
}
