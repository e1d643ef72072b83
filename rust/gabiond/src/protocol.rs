//! The protocol types, under short names. `generated/` is made from `proto/` by
//! `tests/it/adapter/generated.rs`, so that a build needs no protobuf compiler.
//!
//! The protocol is Envoy's rate-limit service, version 3. A request has a domain and *descriptors*,
//! each a list of key-value entries, and the response has a verdict for each descriptor.
//! `FILE_DESCRIPTORS` and `envoy_descriptors` use the word in protobuf's other sense, for the
//! schema that gRPC reflection needs.

#[allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]
mod generated {
    include!("../generated/protocol.rs");
}

pub use generated::envoy::config::core::v3::HeaderValue;
pub use generated::envoy::extensions::common::ratelimit::v3::{
    RateLimitDescriptor,
    rate_limit_descriptor::{Entry, RateLimitOverride},
};
pub use generated::envoy::service::ratelimit::v3::{
    RateLimitRequest, RateLimitResponse,
    rate_limit_response::{Code, DescriptorStatus, RateLimit, rate_limit::Unit},
    rate_limit_service_client::RateLimitServiceClient,
    rate_limit_service_server::{RateLimitService, RateLimitServiceServer},
};
pub use generated::envoy::r#type::v3::RateLimitUnit;

/// The service's fully qualified name, which health checks also use.
pub const SERVICE_NAME: &str = "envoy.service.ratelimit.v3.RateLimitService";

/// The vendored protocol files as a `FileDescriptorSet`, with text fields as `bytes`.
pub(crate) const FILE_DESCRIPTORS: &[u8] = include_bytes!("../generated/protocol.descriptors");

/// The fields that Envoy's API declares as `bytes`. The other `bytes` fields here are strings
/// there.
const REAL_BYTES: [&str; 2] = ["raw_value", "raw_body"];

/// The protocol with the field types that Envoy declares, for reflection.
pub(crate) fn envoy_descriptors() -> Option<prost_types::FileDescriptorSet> {
    let mut files: prost_types::FileDescriptorSet =
        prost::Message::decode(FILE_DESCRIPTORS).ok()?;
    for file in &mut files.file {
        file.message_type.iter_mut().for_each(restore_string_types);
    }
    Some(files)
}

/// A message of the service, by which tests get protobuf's own JSON mapping.
#[cfg(test)]
pub(crate) fn message_descriptor(name: &str) -> prost_reflect::MessageDescriptor {
    let pool =
        prost_reflect::DescriptorPool::from_file_descriptor_set(envoy_descriptors().unwrap());
    let name = format!("envoy.service.ratelimit.v3.{name}");
    pool.unwrap().get_message_by_name(&name).unwrap()
}

/// The vendored files declare strings as `bytes`, so that decoding does not copy them. The two are
/// the same on the wire but differ in JSON.
fn restore_string_types(message: &mut prost_types::DescriptorProto) {
    use prost_types::field_descriptor_proto::Type;
    for field in &mut message.field {
        if field.r#type() == Type::Bytes && !REAL_BYTES.contains(&field.name()) {
            field.set_type(Type::String);
        }
    }
    message
        .nested_type
        .iter_mut()
        .for_each(restore_string_types);
}

/// Builds a descriptor from `(key, value)` pairs.
pub fn descriptor(entries: &[(&str, &str)]) -> RateLimitDescriptor {
    let entries = entries.iter().map(|(key, value)| Entry {
        key: bytes::Bytes::copy_from_slice(key.as_bytes()),
        value: bytes::Bytes::copy_from_slice(value.as_bytes()),
    });
    RateLimitDescriptor {
        entries: entries.collect(),
        ..Default::default()
    }
}

/// Builds a request that costs one hit.
pub fn request(domain: &str, descriptors: Vec<RateLimitDescriptor>) -> RateLimitRequest {
    RateLimitRequest {
        domain: bytes::Bytes::copy_from_slice(domain.as_bytes()),
        descriptors,
        hits_addend: 0,
    }
}
