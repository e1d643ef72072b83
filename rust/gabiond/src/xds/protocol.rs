//! The fields of Envoy's discovery and rate-limit configuration messages that gabiond uses.
//!
//! The structs have the field numbers of the upstream protobuf files, and prost skips the fields
//! that they lack. A configuration serializes to the file format of envoyproxy/ratelimit, so files
//! and xDS resources go through the same validation.

use std::fmt::Write as _;

use gabion_rule::reference::SourceFile;
use prost::Message;
use prost_types::value::Kind;
use prost_types::{Any, Struct};
use serde::{Serialize, Serializer};
use serde_json::Value;

use crate::protocol::Unit;

pub(super) const METHOD: &str =
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";
pub(super) const TYPE_URL: &str =
    "type.googleapis.com/ratelimit.config.ratelimit.v3.RateLimitConfig";

#[derive(Message)]
pub(super) struct DiscoveryRequest {
    #[prost(string, tag = "1")]
    pub(super) version_info: String,
    #[prost(message, optional, tag = "2")]
    pub(super) node: Option<Node>,
    #[prost(string, tag = "4")]
    pub(super) type_url: String,
    #[prost(string, tag = "5")]
    pub(super) response_nonce: String,
    #[prost(message, optional, tag = "6")]
    pub(super) error_detail: Option<ErrorDetail>,
}

#[derive(Clone, Message)]
pub(super) struct Node {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(message, optional, tag = "3")]
    pub(super) metadata: Option<Struct>,
}

/// `google.rpc.Status`.
#[derive(Message)]
pub(super) struct ErrorDetail {
    #[prost(int32, tag = "1")]
    pub(super) code: i32,
    #[prost(string, tag = "2")]
    pub(super) message: String,
}

#[derive(Message)]
pub(super) struct DiscoveryResponse {
    #[prost(string, tag = "1")]
    pub(super) version_info: String,
    #[prost(message, repeated, tag = "2")]
    pub(super) resources: Vec<Any>,
    #[prost(string, tag = "4")]
    pub(super) type_url: String,
    #[prost(string, tag = "5")]
    pub(super) nonce: String,
}

#[derive(Message, Serialize)]
struct RateLimitConfig {
    /// Names the resource in messages. The file format has no such field.
    #[prost(string, tag = "1")]
    #[serde(skip)]
    name: String,
    #[prost(string, tag = "2")]
    domain: String,
    #[prost(message, repeated, tag = "3")]
    descriptors: Vec<Descriptor>,
}

#[derive(Message, Serialize)]
struct Descriptor {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    #[serde(skip_serializing_if = "is_default")]
    value: String,
    #[prost(message, optional, tag = "3")]
    #[serde(skip_serializing_if = "Option::is_none")]
    rate_limit: Option<Policy>,
    #[prost(message, repeated, tag = "4")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    descriptors: Vec<Descriptor>,
    #[prost(bool, tag = "5")]
    #[serde(skip_serializing_if = "is_default")]
    shadow_mode: bool,
    #[prost(bool, tag = "6")]
    #[serde(skip_serializing_if = "is_default")]
    detailed_metric: bool,
    #[prost(bool, tag = "7")]
    #[serde(skip_serializing_if = "is_default")]
    quota_mode: bool,
    #[prost(message, optional, tag = "8")]
    #[serde(skip_serializing_if = "is_default", serialize_with = "metadata")]
    metadata: Option<Struct>,
}

#[derive(Message, Serialize)]
struct Policy {
    #[prost(int32, tag = "1")]
    #[serde(skip_serializing_if = "is_default", serialize_with = "unit")]
    unit: i32,
    #[prost(uint32, tag = "2")]
    requests_per_unit: u32,
    #[prost(bool, tag = "3")]
    #[serde(skip_serializing_if = "is_default")]
    unlimited: bool,
    #[prost(string, tag = "4")]
    #[serde(skip_serializing_if = "is_default")]
    name: String,
    #[prost(message, repeated, tag = "5")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    replaces: Vec<Replace>,
}

#[derive(Message, Serialize)]
struct Replace {
    #[prost(string, tag = "1")]
    name: String,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Writes a unit by its name, as the file format has it. Configurations number their units as
/// responses do. An unknown number is kept, for the validation to reject.
fn unit<S: Serializer>(number: &i32, to: S) -> Result<S::Ok, S::Error> {
    match Unit::try_from(*number) {
        Ok(unit) => unit.as_str_name().serialize(to),
        Err(_) => number.serialize(to),
    }
}

fn metadata<S: Serializer>(fields: &Option<Struct>, to: S) -> Result<S::Ok, S::Error> {
    json(fields.clone().map(Kind::StructValue)).serialize(to)
}

fn json(kind: Option<Kind>) -> Value {
    match kind {
        None | Some(Kind::NullValue(_)) => Value::Null,
        Some(Kind::NumberValue(number)) => number.into(),
        Some(Kind::StringValue(text)) => text.into(),
        Some(Kind::BoolValue(flag)) => flag.into(),
        Some(Kind::ListValue(list)) => list.values.into_iter().map(|v| json(v.kind)).collect(),
        Some(Kind::StructValue(map)) => map
            .fields
            .into_iter()
            .map(|(k, v)| (k, json(v.kind)))
            .collect(),
    }
}

impl DiscoveryResponse {
    /// Converts each resource to a rule file. The files are sorted, so that the same resources in
    /// another order give the same configuration.
    pub(super) fn files(&self) -> Result<Vec<SourceFile>, String> {
        if !["", TYPE_URL].contains(&self.type_url.as_str()) {
            return Err(format!(
                "the response has the unexpected type {}",
                self.type_url
            ));
        }
        let mut files = Vec::new();
        for (resource, number) in self.resources.iter().zip(1..) {
            files.push(file(resource).map_err(|error| format!("xDS resource {number}: {error}"))?);
        }
        files.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(files)
    }
}

fn file(resource: &Any) -> Result<SourceFile, Box<dyn std::error::Error>> {
    if resource.type_url != TYPE_URL {
        return Err(format!("unexpected type {}", resource.type_url).into());
    }
    let config = RateLimitConfig::decode(resource.value.as_slice())?;
    let mut yaml = String::new();
    for c in serde_json::to_string(&config)?.chars() {
        match c {
            // JSON leaves some characters raw that YAML rejects or reads as line breaks.
            '\x7f'.. => write!(yaml, "\\U{:08x}", u32::from(c))?,
            _ => yaml.push(c),
        }
    }
    let name = if config.name.is_empty() {
        config.domain
    } else {
        config.name
    };
    Ok(SourceFile {
        name: format!("xDS resource {name:?}"),
        bytes: yaml.into_bytes(),
    })
}
