//! The values of entries and attributes in JSON, their lists, and text in replies.

use bytes::Bytes;
use serde::de::{Error as _, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

use crate::limits::DESCRIPTORS_MAX;

/// The descriptors of a call. One more than the limit is enough to deny the call, so no further
/// ones take memory.
pub(crate) struct Descriptors<T>(pub(crate) Vec<T>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Descriptors<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_seq(Descriptors(Vec::new()))
    }
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for Descriptors<T> {
    type Value = Self;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_seq<S: SeqAccess<'de>>(mut self, mut list: S) -> Result<Self::Value, S::Error> {
        while let Some(descriptor) = list.next_element()? {
            self.0.push(descriptor);
            if self.0.len() > DESCRIPTORS_MAX as usize {
                IgnoredAny.visit_seq(list)?;
                break;
            }
        }
        Ok(self)
    }
}

/// Text, a number or a boolean; `None` for null.
///
/// A number or a boolean stands for its text as written: `42` is `"42"`, and `42.0` is another key.
#[derive(Debug)]
pub(crate) struct Scalar(pub(crate) Option<Bytes>);

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        // The raw text keeps every digit of a number.
        let value = <&RawValue>::deserialize(from)?;
        let text = match value.get().as_bytes() {
            b"null" => return Ok(Scalar(None)),
            [b'[' | b'{', ..] => {
                let why = "a value must be text, a number, a boolean or null";
                return Err(D::Error::custom(why));
            }
            [b'"', text @ .., b'"'] if !text.contains(&b'\\') => Bytes::copy_from_slice(text),
            [b'"', ..] => value.deserialize_bytes(Lossy).map_err(D::Error::custom)?,
            text => Bytes::copy_from_slice(text),
        };
        Ok(Scalar(Some(text)))
    }
}

/// Reads a string in which a character may have been cut in half.
struct Lossy;

impl Visitor<'_> for Lossy {
    type Value = Bytes;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a string")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Bytes, E> {
        Ok(String::from_utf8_lossy(bytes).into_owned().into())
    }
}

/// Bytes that are written as a string.
pub(crate) struct Text<'t>(pub(crate) &'t [u8]);

impl Serialize for Text<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&String::from_utf8_lossy(self.0))
    }
}
