//! Writes the response of `POST /json` in protobuf's JSON mapping, which leaves out every field
//! that has its default.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost_types::value::Kind;
use prost_types::{Struct, Value};
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

use super::value::Text;
use crate::protocol::{Code, DescriptorStatus, HeaderValue, RateLimit, RateLimitResponse, Unit};

pub(super) fn write(response: &RateLimitResponse) -> Vec<u8> {
    let mut text = Vec::with_capacity(512);
    // All keys are strings, so this cannot fail.
    let _ = serde_json::to_writer(&mut text, &Mapped(response));
    text
}

/// A message or a list of messages, in its JSON form.
struct Mapped<'m, T>(&'m T);

impl<T> Serialize for Mapped<'_, Vec<T>>
where
    for<'m> Mapped<'m, T>: Serialize,
{
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(self.0.iter().map(Mapped))
    }
}

fn add_list<M: SerializeMap, T>(map: &mut M, name: &str, list: &Vec<T>) -> Result<(), M::Error>
where
    for<'m> Mapped<'m, T>: Serialize,
{
    if list.is_empty() {
        return Ok(());
    }
    map.serialize_entry(name, &Mapped(list))
}

fn add_text<M: SerializeMap>(map: &mut M, name: &str, text: &[u8]) -> Result<(), M::Error> {
    if text.is_empty() {
        return Ok(());
    }
    map.serialize_entry(name, &Text(text))
}

fn add_bytes<M: SerializeMap>(map: &mut M, name: &str, bytes: &[u8]) -> Result<(), M::Error> {
    if bytes.is_empty() {
        return Ok(());
    }
    map.serialize_entry(name, &BASE64_STANDARD.encode(bytes))
}

impl Serialize for Mapped<'_, RateLimitResponse> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let response = self.0;
        let mut map = to.serialize_map(None)?;
        if response.overall_code() != Code::Unknown {
            map.serialize_entry("overallCode", response.overall_code().as_str_name())?;
        }
        add_list::<_, DescriptorStatus>(&mut map, "statuses", &response.statuses)?;
        for (name, headers) in [
            ("responseHeadersToAdd", &response.response_headers_to_add),
            ("requestHeadersToAdd", &response.request_headers_to_add),
        ] {
            add_list::<_, HeaderValue>(&mut map, name, headers)?;
        }
        add_bytes(&mut map, "rawBody", &response.raw_body)?;
        if let Some(metadata) = &response.dynamic_metadata {
            map.serialize_entry("dynamicMetadata", &Mapped(metadata))?;
        }
        map.end()
    }
}

impl Serialize for Mapped<'_, DescriptorStatus> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let status = self.0;
        let mut map = to.serialize_map(None)?;
        if status.code() != Code::Unknown {
            map.serialize_entry("code", status.code().as_str_name())?;
        }
        if let Some(limit) = &status.current_limit {
            map.serialize_entry("currentLimit", &Mapped(limit))?;
        }
        if status.limit_remaining != 0 {
            map.serialize_entry("limitRemaining", &status.limit_remaining)?;
        }
        if let Some(duration) = &status.duration_until_reset {
            map.serialize_entry("durationUntilReset", &format_args!("{duration}"))?;
        }
        map.end()
    }
}

impl Serialize for Mapped<'_, RateLimit> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let limit = self.0;
        let mut map = to.serialize_map(None)?;
        if limit.requests_per_unit != 0 {
            map.serialize_entry("requestsPerUnit", &limit.requests_per_unit)?;
        }
        if limit.unit() != Unit::Unknown {
            map.serialize_entry("unit", limit.unit().as_str_name())?;
        }
        add_text(&mut map, "name", &limit.name)?;
        if let Some(units) = limit.unit_multiplier {
            map.serialize_entry("unitMultiplier", &units)?;
        }
        map.end()
    }
}

impl Serialize for Mapped<'_, HeaderValue> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut map = to.serialize_map(None)?;
        add_text(&mut map, "key", &self.0.key)?;
        add_text(&mut map, "value", &self.0.value)?;
        add_bytes(&mut map, "rawValue", &self.0.raw_value)?;
        map.end()
    }
}

impl Serialize for Mapped<'_, Struct> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let fields = self.0.fields.iter();
        to.collect_map(fields.map(|(name, value)| (name, Mapped(value))))
    }
}

impl Serialize for Mapped<'_, Value> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match &self.0.kind {
            None | Some(Kind::NullValue(_)) => to.serialize_none(),
            Some(Kind::NumberValue(number)) => to.serialize_f64(*number),
            Some(Kind::StringValue(text)) => to.serialize_str(text),
            Some(Kind::BoolValue(value)) => to.serialize_bool(*value),
            Some(Kind::StructValue(fields)) => Mapped(fields).serialize(to),
            Some(Kind::ListValue(list)) => to.collect_seq(list.values.iter().map(Mapped)),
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
    fn it_writes_what_protobuf_s_own_mapping_writes() {
        let header = HeaderValue {
            key: "a".into(),
            value: "é\"".into(),
            raw_value: b"\xff\xfe"[..].into(),
        };
        let status = DescriptorStatus {
            code: Code::OverLimit.into(),
            current_limit: Some(RateLimit {
                requests_per_unit: 5,
                unit: Unit::Week.into(),
                name: "rule".into(),
                unit_multiplier: Some(0),
            }),
            limit_remaining: u32::MAX,
            duration_until_reset: Some(prost_types::Duration {
                seconds: 896,
                nanos: 0,
            }),
        };
        let bare_status = DescriptorStatus {
            current_limit: Some(RateLimit::default()),
            duration_until_reset: Some(prost_types::Duration::default()),
            ..DescriptorStatus::default()
        };
        let metadata = r#"{"a": [1, 2.5, "b", true, null, {}], "c": {"d": 30000000000}}"#;
        let full = RateLimitResponse {
            overall_code: Code::Ok.into(),
            statuses: vec![status, bare_status, DescriptorStatus::default()],
            response_headers_to_add: vec![header.clone(), HeaderValue::default()],
            request_headers_to_add: vec![header],
            raw_body: "{\"a\": 1}?>".into(),
            dynamic_metadata: crate::metadata::from_json(metadata),
        };
        for response in [full, RateLimitResponse::default()] {
            let form = message_descriptor("RateLimitResponse");
            let reference = DynamicMessage::decode(form, &*response.encode_to_vec()).unwrap();
            let written: serde_json::Value = serde_json::from_slice(&write(&response)).unwrap();
            assert_eq!(written, serde_json::to_value(reference).unwrap());
        }
    }
}
