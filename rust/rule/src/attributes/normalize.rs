//! The derived attribute `normalize`, which gives all spellings of a name one value.

use smallvec::SmallVec;

/// A text that a derived attribute has made. It allocates only beyond the length of a usual e-mail
/// address.
pub(super) type OwnText = SmallVec<[u8; 48]>;

/// `value` in lower case, without white space at its ends. Bytes that are no UTF-8 stay.
pub(super) fn lowered_and_trimmed(value: &[u8]) -> OwnText {
    let Ok(text) = str::from_utf8(value) else {
        let bytes = value.trim_ascii().iter();
        return bytes.map(u8::to_ascii_lowercase).collect();
    };
    let mut lowered = OwnText::new();
    for letter in text.trim().chars().flat_map(char::to_lowercase) {
        lowered.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
    }
    lowered
}
