//! Reads the body of `POST /json`.
//!
//! Beyond protobuf's JSON mapping, an entry's value may be a number, a boolean or null.
//!
//! The body is therefore parsed twice. The first pass only locates the values. Numbers and booleans
//! are then quoted in place, and the second pass reads the result as standard protobuf JSON.

use std::borrow::Cow;

use prost::Message as _;
use prost_reflect::DynamicMessage;
use serde::de::{Error as _, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Error;
use serde_json::value::RawValue;

use crate::protocol::{RateLimitDescriptor, RateLimitRequest};

const REQUEST: &str = "envoy.service.ratelimit.v3.RateLimitRequest";

/// The values of a call's entries as they are written, so that no digit of a number is lost.
#[derive(Deserialize)]
struct Written<'b> {
    #[serde(borrow)]
    descriptors: Vec<WrittenDescriptor<'b>>,
}

#[derive(Deserialize)]
struct WrittenDescriptor<'b> {
    #[serde(borrow)]
    entries: Option<Vec<WrittenEntry<'b>>>,
}

#[derive(Deserialize)]
struct WrittenEntry<'b> {
    /// `None` only if there is no such field.
    #[serde(borrow, default, deserialize_with = "even_null")]
    value: Option<&'b RawValue>,
}

impl WrittenEntry<'_> {
    fn is_null(&self) -> bool {
        self.value.is_some_and(|value| value.get() == "null")
    }
}

/// Keeps a null as a raw value, which serde would otherwise read as `None`.
fn even_null<'b, D: Deserializer<'b>>(from: D) -> Result<Option<&'b RawValue>, D::Error> {
    Deserialize::deserialize(from).map(Some)
}

/// Parses a call's body. `fits_rule` says whether a descriptor of a domain matches a rule or has a
/// limit override.
///
/// A number or a boolean stands for its text as written: `42` is `"42"`, and `42.0` is another key.
///
/// An entry whose value is null is removed from its descriptor. But a rule that matches whole
/// descriptors may need that entry, and its removal would let the request escape the limit. So if
/// entries remain that fit no rule, and the descriptor does fit one with all its nulls as empty
/// values, it keeps those empty values.
// defines: conf-4
pub(super) fn read(
    body: &[u8],
    fits_rule: impl Fn(&[u8], &RateLimitDescriptor) -> bool,
) -> Result<RateLimitRequest, Error> {
    let Ok(written) = serde_json::from_slice::<Written<'_>>(body) else {
        return read_protobuf_json(body); // its error is the more exact one
    };
    let mut request = read_protobuf_json(&with_texts(body, &written))?;
    for (descriptor, written) in request.descriptors.iter_mut().zip(&written.descriptors) {
        let mut written = written.entries.iter().flatten();
        if !written.clone().any(WrittenEntry::is_null) {
            continue;
        }
        let with_empty_values = descriptor.clone();
        let entries = &mut descriptor.entries;
        entries.retain(|_| !written.next().is_some_and(WrittenEntry::is_null));
        let needs_empty_values = !entries.is_empty()
            && !fits_rule(&request.domain, descriptor)
            && fits_rule(&request.domain, &with_empty_values);
        if needs_empty_values {
            *descriptor = with_empty_values;
        }
    }
    Ok(request)
}

/// Reads a string in which a character may have been cut in half.
struct Lossy;

impl Visitor<'_> for Lossy {
    type Value = String;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a string")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<String, E> {
        Ok(String::from_utf8_lossy(bytes).into_owned())
    }
}

/// The JSON string that stands for a number, a boolean or a string with a lone surrogate.
fn replacement(value: &RawValue) -> Option<String> {
    let text = value.get();
    match text.as_bytes() {
        [b'-' | b'0'..=b'9', ..] | b"true" | b"false" => Some(format!("\"{text}\"")),
        // Only a `\u` escape can be half of a character, which the second pass would refuse.
        [b'"', ..] if text.contains("\\u") => {
            serde_json::to_string(&value.deserialize_bytes(Lossy).ok()?).ok()
        }
        _ => None,
    }
}

/// `body` with the [`replacement`] of each value that has one.
fn with_texts<'b>(body: &'b [u8], written: &Written<'b>) -> Cow<'b, [u8]> {
    let descriptors = written.descriptors.iter();
    let entries = descriptors.flat_map(|descriptor| descriptor.entries.iter().flatten());
    let mut quoted = Vec::new();
    let mut copied = 0;
    for value in entries.filter_map(|entry| entry.value) {
        let Some(text) = replacement(value) else {
            continue;
        };
        let value = value.get();
        // The values are slices of `body`, in its order.
        let start = value.as_ptr().addr() - body.as_ptr().addr();
        quoted.extend_from_slice(&body[copied..start]);
        quoted.extend_from_slice(text.as_bytes());
        copied = start + value.len();
    }
    if quoted.is_empty() {
        return body.into();
    }
    quoted.extend_from_slice(&body[copied..]);
    quoted.into()
}

fn read_protobuf_json(body: &[u8]) -> Result<RateLimitRequest, Error> {
    let Some(form) = super::message(REQUEST) else {
        return Err(Error::custom("the protocol descriptors are missing"));
    };
    let mut text = serde_json::Deserializer::from_slice(body);
    let read = DynamicMessage::deserialize(form, &mut text)?;
    text.end()?;
    RateLimitRequest::decode(read.encode_to_vec().as_slice()).map_err(Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(body: &[u8]) -> Result<RateLimitRequest, Error> {
        super::read(body, |_, _| true)
    }

    #[test]
    fn both_spellings_and_every_form_of_numbers_are_read() {
        let plain = br#"{"domain":"d","hitsAddend":2,"descriptors":[{"entries":
            [{"key":"k","value":"v"}],"hitsAddend":"3"}]}"#;
        let other = br#"{"domain":"d","hits_addend":"2","descriptors":[{"entries":
            [{"key":"k","value":"v"}],"hits_addend":3}]}"#;
        let request = read(plain).unwrap();
        assert_eq!(request, read(other).unwrap());
        assert_eq!((&request.domain[..], request.hits_addend), (&b"d"[..], 2));
        assert_eq!(request.descriptors[0].hits_addend, Some(3));
        assert_eq!(&request.descriptors[0].entries[0].value[..], b"v");
    }

    #[test]
    fn invalid_requests_are_rejected() {
        let wrong: [&[u8]; 6] = [
            b"",
            b"[]",
            b"{\"domain\": 1}",
            b"{\"domains\": \"d\"}",
            b"{\"domain\": \"d\"} x",
            b"{\"hitsAddend\": -1}",
        ];
        for body in wrong {
            let refused = read(body);
            assert!(refused.is_err(), "{}", String::from_utf8_lossy(body));
        }
    }

    fn with_value(value: &str) -> Result<RateLimitRequest, Error> {
        let entries =
            format!(r#"[{{"key":"a","value":1}}, {{"value": {value} ,"key":"k"}}, {{"key":"z"}}]"#);
        let descriptors = format!(r#"[{{"entries":null}}, {{"entries":{entries}}}]"#);
        read(format!(r#"{{"descriptors":{descriptors},"domain":"d"}}"#).as_bytes())
    }

    #[test]
    fn a_number_or_a_boolean_is_its_text() {
        let large = "340282366920938463463374607431768211457";
        for text in ["0", "-7", "1.50", "1e999", large, "true", "false"] {
            let request = with_value(text).unwrap();
            assert_eq!(request.descriptors[1].entries[1].value, text);
            assert_eq!(request, with_value(&format!("\"{text}\"")).unwrap());
        }
    }

    #[test]
    fn half_a_character_is_replaced() {
        let request = with_value(r#""\ud83d\ude00\"\ud83d""#).unwrap();
        let expected = "\u{1f600}\"\u{fffd}\u{fffd}\u{fffd}";
        assert_eq!(request.descriptors[1].entries[1].value, expected);
    }

    #[test]
    fn only_null_removes_an_entry() {
        for (value, keys) in [("null", "az"), ("\"null\"", "akz"), ("\"\"", "akz")] {
            let request = with_value(value).unwrap();
            let entries = request.descriptors[1].entries.iter();
            let found = Vec::from_iter(entries.flat_map(|entry| entry.key.to_vec()));
            assert_eq!(found, keys.as_bytes(), "{value}");
        }
    }

    #[test]
    fn other_values_are_rejected() {
        for value in ["[1]", "{}", "01", "NaN", "True"] {
            assert!(with_value(value).is_err(), "{value}");
        }
    }
}
