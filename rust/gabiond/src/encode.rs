//! The trait through which [`crate::codec::SmallCodec`] encodes the protocol's two messages into a
//! growable buffer.
//!
//! prost's `Message::encode` first computes the message's length, in order to check that the buffer
//! has room. A buffer that grows needs no such check, so both implementations call `encode_raw`.

use bytes::BufMut;
use prost::Message as _;

use crate::protocol::{RateLimitRequest, RateLimitResponse};

/// A message that can be encoded.
pub trait Encode {
    /// Appends the encoded message to `buffer`.
    fn encode_to(&self, buffer: &mut impl BufMut);
}

impl Encode for RateLimitRequest {
    fn encode_to(&self, buffer: &mut impl BufMut) {
        self.encode_raw(buffer);
    }
}

impl Encode for RateLimitResponse {
    fn encode_to(&self, buffer: &mut impl BufMut) {
        self.encode_raw(buffer);
    }
}
