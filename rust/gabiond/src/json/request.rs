//! Reads the body of `POST /json`.
//!
//! It follows protobuf's JSON mapping: a field has two spellings, null stands for its default, an
//! integer may be quoted, and an enumeration is a name or a number. Beyond that mapping, an entry's
//! value may be a number, a boolean or null.

use bytes::Bytes;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::Error;

use super::value::{Descriptors, Scalar};
use crate::protocol::{
    Entry, RateLimitDescriptor, RateLimitOverride, RateLimitRequest, RateLimitUnit,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenRequest {
    domain: Option<String>,
    descriptors: Option<Descriptors<WrittenDescriptor>>,
    #[serde(alias = "hitsAddend")]
    hits_addend: Option<Integer<u32>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenDescriptor {
    entries: Option<Vec<WrittenEntry>>,
    limit: Option<WrittenLimit>,
    #[serde(alias = "hitsAddend")]
    hits_addend: Option<Integer<u64>>,
    #[serde(alias = "isNegativeHits")]
    is_negative_hits: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenEntry {
    key: Option<String>,
    #[serde(default = "empty_text")]
    value: Scalar,
}

fn empty_text() -> Scalar {
    Scalar(Some(Bytes::new()))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenLimit {
    #[serde(alias = "requestsPerUnit")]
    requests_per_unit: Option<Integer<u32>>,
    unit: Option<Unit>,
    #[serde(alias = "unitMultiplier")]
    unit_multiplier: Option<Integer<u32>>,
}

/// A whole number, which may be quoted or written as `2.0`.
struct Integer<T>(T);

impl<'de, T: TryFrom<i128>> Deserialize<'de> for Integer<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let text = Scalar::deserialize(from)?.0.unwrap_or_default();
        let why = "expected a whole number within the field's range";
        whole_number(&text)
            .map(Integer)
            .ok_or_else(|| D::Error::custom(why))
    }
}

fn whole_number<T: TryFrom<i128>>(text: &[u8]) -> Option<T> {
    let text = str::from_utf8(text).ok()?;
    if let Ok(number) = text.parse::<i128>() {
        return number.try_into().ok();
    }
    let number: f64 = text.parse().ok()?;
    if number.fract() != 0.0 {
        return None;
    }
    #[allow(clippy::cast_possible_truncation)] // it saturates, to a value that no field holds
    (number as i128).try_into().ok()
}

struct Unit(i32);

impl<'de> Deserialize<'de> for Unit {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let text = Scalar::deserialize(from)?.0.unwrap_or_default();
        let named = RateLimitUnit::from_str_name(&String::from_utf8_lossy(&text));
        let unit = named.map(i32::from).or_else(|| whole_number(&text));
        let why = "a unit is SECOND, MINUTE, HOUR, DAY, MONTH or YEAR";
        unit.map(Unit).ok_or_else(|| D::Error::custom(why))
    }
}

/// Parses a call's body. `fits_rule` says whether a descriptor of a domain matches a rule or has a
/// limit override.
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
    let written: WrittenRequest = serde_json::from_slice(body)?;
    let domain = Bytes::from(written.domain.unwrap_or_default());
    let descriptors = written
        .descriptors
        .map_or_default(|list| list.0)
        .into_iter();
    let descriptors = descriptors.map(|one| one.convert(|fitted| fits_rule(&domain, fitted)));
    Ok(RateLimitRequest {
        descriptors: descriptors.collect(),
        hits_addend: written.hits_addend.map_or(0, |hits| hits.0),
        domain,
    })
}

impl WrittenDescriptor {
    fn convert(self, fits_rule: impl Fn(&RateLimitDescriptor) -> bool) -> RateLimitDescriptor {
        let written = self.entries.unwrap_or_default();
        let mut entries = Vec::with_capacity(written.len());
        let mut null_positions = Vec::new();
        for entry in written {
            if entry.value.0.is_none() {
                null_positions.push(entries.len());
            }
            entries.push(Entry {
                key: entry.key.unwrap_or_default().into(),
                value: entry.value.0.unwrap_or_default(),
            });
        }
        let with_empty_values = RateLimitDescriptor {
            entries,
            limit: self.limit.map(|limit| RateLimitOverride {
                requests_per_unit: limit.requests_per_unit.map_or(0, |hits| hits.0),
                unit: limit.unit.map_or(0, |unit| unit.0),
                unit_multiplier: limit.unit_multiplier.map(|units| units.0),
            }),
            hits_addend: self.hits_addend.map(|hits| hits.0),
            is_negative_hits: self.is_negative_hits.unwrap_or(false),
        };
        if null_positions.is_empty() {
            return with_empty_values;
        }
        let mut without_nulls = with_empty_values.clone();
        let mut positions = 0..;
        without_nulls.entries.retain(|_| {
            let position = positions.next().unwrap_or_default();
            null_positions.binary_search(&position).is_err()
        });
        let needs_empty_values = !without_nulls.entries.is_empty()
            && !fits_rule(&without_nulls)
            && fits_rule(&with_empty_values);
        if needs_empty_values {
            with_empty_values
        } else {
            without_nulls
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use prost_reflect::DynamicMessage;

    use super::*;
    use crate::protocol::message_descriptor;

    #[test]
    fn descriptors_past_the_limit_are_not_kept() {
        let body = format!(
            r#"{{"descriptors":[{}{{}}],"domain":"api"}}"#,
            "{},".repeat(20_000)
        );
        let request = super::read(body.as_bytes(), |_, _| false).unwrap();
        assert_eq!(
            (request.descriptors.len(), &*request.domain),
            (4_097, &b"api"[..])
        );
    }

    #[test]
    fn it_reads_what_protobuf_s_own_mapping_reads() {
        let form = message_descriptor("RateLimitRequest");
        let reference = |body: &str| {
            let mut text = serde_json::Deserializer::from_str(body);
            let message = DynamicMessage::deserialize(form.clone(), &mut text).ok()?;
            RateLimitRequest::decode(&*message.encode_to_vec()).ok()
        };
        let numbers = [
            "0",
            "7",
            "\"7\"",
            "null",
            "-1",
            "1.5",
            "4294967296",
            "true",
            "[]",
        ];
        let texts = ["\"a\"", "\"\"", "null", "\"\\u00e9\\n\"", "7"];
        let units = ["\"MINUTE\"", "2", "null", "\"minute\"", "99", "true"];
        let cases: [(&str, &[&str]); 12] = [
            (r#"{"domain": @}"#, &texts),
            (r#"{"hitsAddend": @}"#, &numbers),
            (r#"{"hits_addend": @}"#, &numbers),
            (r#"{"descriptors": @}"#, &["null", "[]", "[{}]", "{}", "7"]),
            (r#"{"descriptors": [{"hitsAddend": @}]}"#, &numbers),
            (
                r#"{"descriptors": [{"isNegativeHits": @}]}"#,
                &["true", "null", "1"],
            ),
            (r#"{"descriptors": [{"entries": [{"key": @}]}]}"#, &texts),
            (
                r#"{"descriptors": [{"limit": @}]}"#,
                &["null", "{}", "{\"a\": 1}"],
            ),
            (r#"{"descriptors": [{"limit": {"unit": @}}]}"#, &units),
            (
                r#"{"descriptors": [{"limit": {"requestsPerUnit": @}}]}"#,
                &numbers,
            ),
            (
                r#"{"descriptors": [{"limit": {"requests_per_unit": @}}]}"#,
                &numbers,
            ),
            (
                r#"{"descriptors": [{"limit": {"unitMultiplier": @}}]}"#,
                &numbers,
            ),
        ];
        for (template, values) in cases {
            for value in values {
                let body = template.replace('@', value);
                assert_eq!(read(body.as_bytes()).ok(), reference(&body), "{body}");
            }
        }
    }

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
