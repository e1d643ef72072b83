//! Reads the token counts of an LLM response, which Envoy's `ai_protocol_manager` filter publishes
//! as typed metadata, so that rules can charge a request by its tokens.

use prost::Message;

const TYPE_NAME: &[u8] = b"/envoy.data.ai.v3.TokenUsage";
/// The extraction status of a message whose counts are complete. With any other status they can be
/// too low, so they are not used.
const COMPLETE: i32 = 1;

/// The namespace that the filter has by default.
pub(crate) const NAMESPACE: &str = "envoy.ai.token_usage";
/// The values that a configuration can ask for.
pub(crate) const KEYS: [&str; 10] = [
    "model",
    "input_tokens",
    "uncached_tokens",
    "cached_tokens",
    "cache_creation_tokens",
    "tool_use_tokens",
    "output_tokens",
    "reasoning_tokens",
    "total_tokens",
    "provider_total_tokens",
];

/// The fields of `envoy.data.ai.v3.TokenUsage` that the [`KEYS`] need, by their numbers. The counts
/// are protobuf wrapper messages, so an absent count differs from 0.
#[derive(Message)]
struct Usage {
    #[prost(string, tag = "2")]
    model: String,
    #[prost(message, optional, tag = "3")]
    input: Option<u64>,
    #[prost(message, optional, tag = "4")]
    output: Option<u64>,
    #[prost(message, optional, tag = "6")]
    of_input: Option<OfInput>,
    #[prost(message, optional, tag = "7")]
    of_output: Option<OfOutput>,
    /// The total that the provider has stated, as opposed to the sum of `input` and `output`.
    #[prost(message, optional, tag = "8")]
    provider_total: Option<u64>,
    /// Whether Envoy could extract all counts. See `COMPLETE`.
    #[prost(int32, tag = "9")]
    status: i32,
}

/// Parts of the input tokens: those read from the provider's cache, those written to it, and those
/// of tool calls.
#[derive(Clone, Copy, Message)]
struct OfInput {
    #[prost(message, optional, tag = "1")]
    cached: Option<u64>,
    #[prost(message, optional, tag = "2")]
    cache_creation: Option<u64>,
    #[prost(message, optional, tag = "3")]
    tool_use: Option<u64>,
}

/// The part of the output tokens that the model spent on reasoning.
#[derive(Clone, Copy, Message)]
struct OfOutput {
    #[prost(message, optional, tag = "1")]
    reasoning: Option<u64>,
}

impl Usage {
    /// The output tokens. Embeddings report only their input and a total, so the output is then the
    /// difference.
    fn output(&self) -> Option<u64> {
        self.output
            .or_else(|| self.provider_total?.checked_sub(self.input?))
    }

    /// The count for one of the `KEYS`. A part of the input or output that the provider does not
    /// report is 0. The input includes the tokens that were read from or written to the cache.
    fn count(&self, key: &str) -> Option<u64> {
        let of_input = self.of_input.unwrap_or_default();
        let cached = of_input.cached.unwrap_or(0);
        let cache_creation = of_input.cache_creation.unwrap_or(0);
        match key {
            "input_tokens" => self.input,
            "uncached_tokens" => self.input?.checked_sub(cached)?.checked_sub(cache_creation),
            "cached_tokens" => Some(cached),
            "cache_creation_tokens" => Some(cache_creation),
            "tool_use_tokens" => Some(of_input.tool_use.unwrap_or(0)),
            "output_tokens" => self.output(),
            "reasoning_tokens" => Some(self.of_output.unwrap_or_default().reasoning.unwrap_or(0)),
            "total_tokens" => Some(self.input?.saturating_add(self.output()?)),
            "provider_total_tokens" => self.provider_total,
            _ => None,
        }
    }
}

/// The value of one of the [`KEYS`] in a message, as text. `None` if the message has another type,
/// is malformed, or has no reliable value.
pub(crate) fn read(type_url: &[u8], message: &[u8], key: &str) -> Option<Vec<u8>> {
    if !type_url.ends_with(TYPE_NAME) {
        return None;
    }
    let usage = Usage::decode(message).ok()?;
    match key {
        // The model's name is no count, so it does not depend on the status.
        "model" => Some(usage.model.into_bytes()),
        _ if usage.status == COMPLETE => Some(usage.count(key)?.to_string().into_bytes()),
        _ => None,
    }
}
