//! Formats descriptors as short strings, without allocating. Clients choose the values, so control
//! characters and invalid UTF-8 are escaped, and a value cannot forge a log line.

use std::collections::hash_map::RandomState;
use std::fmt::{self, Write as _};
use std::hash::BuildHasher as _;

use arrayvec::ArrayString;

use super::disclosure::Disclosure;

/// The maximum length of a descriptor's text.
pub(crate) const TEXT_BYTES: usize = 120;
const MORE: &str = "...";

/// A descriptor's text, of a bounded length.
pub type Text = ArrayString<TEXT_BYTES>;

/// Writes descriptors, with their values or with a hash in their place.
#[derive(Debug)]
pub struct Formatter {
    /// `Some`: values are hidden behind a hash that differs from process to process.
    hashed: Option<RandomState>,
    /// How much of a key is to be shown: all of it, all but its credentials, or only hashes. The
    /// formatter's own methods do not mask credentials, since their text is also what is stored.
    pub disclosure: Disclosure,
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

    /// `key=value,key=value`, truncated with `...`, and a hash of the whole. The hash tells apart
    /// descriptors whose texts are equal once they are truncated.
    pub fn entries<'e>(&self, entries: impl Iterator<Item = (&'e [u8], &'e [u8])>) -> (Text, u64) {
        let mut text = Text::new();
        let mut is_whole = true;
        let mut hash = FNV_START;
        for (index, (key, value)) in entries.enumerate() {
            hash = fnv1a(fnv1a(hash, key), b"=");
            hash = fnv1a(fnv1a(hash, value), b",");
            if is_whole {
                is_whole = self.push_entry(&mut text, index, key, value).is_ok();
            }
        }
        if !is_whole {
            cut(&mut text);
        }
        (text, hash)
    }

    /// Formats a single value.
    pub fn value(&self, of: &[u8]) -> Text {
        let mut text = Text::new();
        if self.push_value(&mut text, of).is_err() {
            cut(&mut text);
        }
        text
    }

    /// Like the other `push_` functions, it fails when the text is full.
    fn push_entry(&self, text: &mut Text, index: usize, key: &[u8], value: &[u8]) -> fmt::Result {
        if index > 0 {
            text.write_str(",")?;
        }
        push_bytes(text, key)?;
        text.write_str("=")?;
        self.push_value(text, value)
    }

    fn push_value(&self, text: &mut Text, value: &[u8]) -> fmt::Result {
        match &self.hashed {
            None => push_bytes(text, value),
            Some(hasher) => write!(text, "#{:016x}", hasher.hash_one(value)),
        }
    }
}

/// Turns each `\xNN` of a formatted value back into its byte.
pub fn unescape(mut text: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let [first, rest @ ..] = text {
        let code = match text {
            [b'\\', b'x', high, low, ..] => hex_digit(*high).zip(hex_digit(*low)),
            _ => None,
        };
        if let Some((high, low)) = code {
            bytes.push(high << 4 | low);
            text = &text[4..];
        } else {
            bytes.push(*first);
            text = rest;
        }
    }
    bytes
}

fn hex_digit(byte: u8) -> Option<u8> {
    u8::try_from(char::from(byte).to_digit(16)?).ok()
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
    for c in of.chars() {
        if text.try_push(c).is_err() {
            cut(&mut text);
            break;
        }
    }
    text
}

fn cut<const N: usize>(text: &mut ArrayString<N>) {
    while text.remaining_capacity() < MORE.len() && text.pop().is_some() {}
    let _ = text.try_push_str(MORE); // there is room now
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
fn push_bytes(text: &mut Text, bytes: &[u8]) -> fmt::Result {
    for chunk in bytes.utf8_chunks() {
        // Most keys are printable ASCII, which is copied at once if it fits.
        let is_plain = chunk
            .valid()
            .bytes()
            .all(|byte| matches!(byte, b' '..=b'~'));
        let is_copied = is_plain && text.try_push_str(chunk.valid()).is_ok();
        let rest = if is_copied { "" } else { chunk.valid() };
        for c in rest.chars() {
            if is_unprintable(c) {
                push_escaped(text, c.encode_utf8(&mut [0; 4]).as_bytes())?;
            } else {
                text.write_char(c)?;
            }
        }
        push_escaped(text, chunk.invalid())?;
    }
    Ok(())
}

fn push_escaped(text: &mut Text, bytes: &[u8]) -> fmt::Result {
    for byte in bytes {
        // An escape is written whole or not at all.
        if text.remaining_capacity() < 4 {
            return Err(fmt::Error);
        }
        write!(text, "\\x{byte:02x}")?;
    }
    Ok(())
}

impl Disclosure {
    /// The setting that a formatter follows.
    pub fn of(formatter: &Formatter) -> Self {
        formatter.disclosure
    }

    /// A formatter that follows this setting.
    pub fn formatter(self) -> Formatter {
        let mut formatter = Formatter::new(self != Self::Hashed);
        formatter.disclosure = self;
        formatter
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_escaped_truncated_or_hashed() {
        let plain = Formatter::new(true);
        let hashed = Formatter::new(false);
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
