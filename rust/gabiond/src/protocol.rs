//! The generated protocol types, under short names.
//!
//! Owns nothing: the types come from `proto/` through `build.rs`.

#[allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/protocol.rs"));
}

pub use generated::envoy::config::core::v3::HeaderValue;
pub use generated::envoy::extensions::common::ratelimit::v3::{
    rate_limit_descriptor::{Entry, RateLimitOverride},
    RateLimitDescriptor,
};
pub use generated::envoy::r#type::v3::RateLimitUnit;
pub use generated::envoy::service::ratelimit::v3::{
    rate_limit_response::{rate_limit::Unit, Code, DescriptorStatus, RateLimit},
    rate_limit_service_client::RateLimitServiceClient,
    rate_limit_service_server::{RateLimitService, RateLimitServiceServer},
    RateLimitRequest, RateLimitResponse,
};

/// The fully qualified name under which the service answers, also to health checks.
pub const SERVICE_NAME: &str = "envoy.service.ratelimit.v3.RateLimitService";

/// The vendored protocol files as a `FileDescriptorSet`, with text fields as `bytes`.
pub const FILE_DESCRIPTORS: &[u8] =
    include_bytes!(concat!(env!("OUT_DIR"), "/protocol.descriptors"));

/// Fields that are bytes in Envoy's API. The other byte fields of ours are texts there.
const REAL_BYTES: [&str; 2] = ["raw_value", "raw_body"];

/// The protocol with the field types that Envoy declares, for reflection and JSON.
pub(crate) fn described() -> Option<prost_types::FileDescriptorSet> {
    let mut files: prost_types::FileDescriptorSet =
        prost::Message::decode(FILE_DESCRIPTORS).ok()?;
    for file in &mut files.file {
        file.message_type.iter_mut().for_each(texts_as_texts);
    }
    Some(files)
}

/// Our messages hold texts as slices of what was received, so they are bytes there. On the wire the
/// two are one; in JSON they are not.
fn texts_as_texts(message: &mut prost_types::DescriptorProto) {
    use prost_types::field_descriptor_proto::Type;
    for field in &mut message.field {
        if field.r#type() == Type::Bytes && !REAL_BYTES.contains(&field.name()) {
            field.set_type(Type::String);
        }
    }
    message.nested_type.iter_mut().for_each(texts_as_texts);
}

/// A descriptor out of `(key, value)` pairs, as a client sends it.
pub fn descriptor(entries: &[(&str, &str)]) -> RateLimitDescriptor {
    let entry = |(key, value): &(&str, &str)| Entry {
        key: bytes::Bytes::copy_from_slice(key.as_bytes()),
        value: bytes::Bytes::copy_from_slice(value.as_bytes()),
    };
    RateLimitDescriptor {
        entries: entries.iter().map(entry).collect(),
        ..Default::default()
    }
}

/// A request of one hit for `descriptors`, as a client sends it.
pub fn request(domain: &str, descriptors: Vec<RateLimitDescriptor>) -> RateLimitRequest {
    RateLimitRequest {
        domain: bytes::Bytes::copy_from_slice(domain.as_bytes()),
        descriptors,
        hits_addend: 0,
    }
}
