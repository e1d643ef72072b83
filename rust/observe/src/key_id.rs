//! Formats and parses a key's *id*: its hash in 24 hexadecimal digits. A text that is masked, cut
//! short or unknown ends in `#` and the id, so that an operator can still paste it into a command.

use std::fmt;

use gabion_rule::Key;

/// Displays a key's id: the key in hexadecimal.
pub struct Id(pub Key);

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in self.0.to_bytes() {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

/// A key's [`Id`].
pub fn id(key: Key) -> String {
    Id(key).to_string()
}

/// What stands for a text that is missing.
const NO_TEXT: &str = "id=";

/// Names a key by its id alone.
pub fn id_text(key: Key) -> String {
    format!("{NO_TEXT}#{}", Id(key))
}

/// Whether a text was cut short, so that other keys may have it too, here or at a peer.
pub fn is_cut(text: &str) -> bool {
    text.ends_with("...")
}

/// Adds the id to a text that was cut short.
pub fn unambiguous(text: &str, key: Key) -> String {
    if is_cut(text) {
        format!("{text}#{}", Id(key))
    } else {
        text.to_owned()
    }
}

/// Whether a text ends in `#` and the id of this key.
pub fn ends_in_id(text: &[u8], key: Key) -> bool {
    id_in(text).is_some_and(|(_, id)| id == key)
}

/// Splits a text that ends in `#` and an id into the part before the `#`, and the key. That part is
/// empty for a result of `id_text`.
pub fn id_in(text: &[u8]) -> Option<(String, Key)> {
    let (rest, digits) = text.split_last_chunk::<24>()?;
    let rest = rest.strip_suffix(b"#")?;
    if !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    let number = u128::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?;
    // The key is the lower 12 of the number's 16 bytes.
    let key = Key::from_bytes(number.to_be_bytes()[4..].try_into().ok()?);
    if rest == NO_TEXT.as_bytes() {
        return Some((String::new(), key));
    }
    Some((String::from_utf8_lossy(rest).into_owned(), key))
}
