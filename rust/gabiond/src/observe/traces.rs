//! Traces: a span for each call, sent to an OpenTelemetry collector.
//!
//! A call that belongs to a sampled trace is always recorded, one of an unsampled trace never, and
//! of those without a trace one in so many. Spans wait in a bounded queue that drops when it is
//! full; they carry no value of a descriptor.

mod provider;

use std::time::Duration;

use opentelemetry::propagation::{Extractor, TextMapPropagator as _};
use opentelemetry::trace::{Span as _, SpanKind, Status, Tracer as _, TracerProvider as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider, Span};
use tonic::metadata::MetadataMap;

use crate::config::Traces as Settings;
use crate::protocol::{Code, RateLimitRequest, RateLimitResponse};

/// The name of every span: the call's full name.
const NAME: &str = "envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

/// Sends spans to a collector.
#[derive(Debug)]
pub struct Traces {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    propagator: TraceContextPropagator,
}

/// A call that is going on; [`Call::end`] sends its span.
#[derive(Debug)]
pub struct Call(Span);

impl Traces {
    /// Begins to send. Needs the runtime of tokio around it; connects when there is something to
    /// send.
    ///
    /// # Errors
    /// A text for people when the exporter cannot be made; nothing runs then.
    pub fn start(settings: &Settings) -> Result<Self, String> {
        provider::build(Some(settings)).map(Self::new)
    }

    /// As [`Traces::start`], if the settings or the environment enable tracing.
    pub(crate) fn start_if_enabled(settings: Option<&Settings>) -> Result<Option<Self>, String> {
        let start = || provider::build(settings).map(Self::new);
        provider::is_enabled(settings)?.then(start).transpose()
    }

    fn new(provider: SdkTracerProvider) -> Self {
        Self {
            tracer: provider.tracer("gabiond"),
            provider,
            propagator: TraceContextPropagator::new(),
        }
    }

    /// A call has come with this metadata.
    pub fn begin(&self, metadata: &MetadataMap) -> Call {
        let nothing = Context::new();
        let parent = self
            .propagator
            .extract_with_context(&nothing, &Carrier(metadata));
        let span = self.tracer.span_builder(NAME).with_kind(SpanKind::Server);
        Call(span.start_with_context(&self.tracer, &parent))
    }

    /// Sends what waits, and ends.
    pub fn end(&self, patience: Duration) {
        if let Err(error) = self.provider.shutdown_with_timeout(patience) {
            tracing::info!(%error, "the last traces were not sent");
        }
    }
}

impl Call {
    /// The call is over: what it asked, and the answer, or the text of its refusal.
    pub fn end(mut self, request: &RateLimitRequest, answer: Result<&RateLimitResponse, &str>) {
        let span = &mut self.0;
        if !span.is_recording() {
            return;
        }
        let domain = String::from_utf8_lossy(&request.domain).into_owned();
        let descriptors = i64::try_from(request.descriptors.len()).unwrap_or(i64::MAX);
        span.set_attribute(KeyValue::new("rpc.system", "grpc"));
        span.set_attribute(KeyValue::new("gabion.domain", domain));
        span.set_attribute(KeyValue::new("gabion.descriptors", descriptors));
        match answer {
            Ok(answer) => {
                let denied = answer.overall_code() == Code::OverLimit;
                let decision = if denied { "denied" } else { "allowed" };
                span.set_attribute(KeyValue::new("gabion.decision", decision));
            }
            Err(refused) => span.set_status(Status::error(refused.to_owned())),
        }
        span.end();
    }
}

/// gRPC metadata as propagators read it.
struct Carrier<'m>(&'m MetadataMap);

impl Extractor for Carrier<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        // Queued spans keep their parent's `tracestate`, whose length the client chooses.
        let value = self.0.get(key)?.to_str().ok();
        value.filter(|value| value.len() <= crate::limits::METADATA_VALUE_BYTES)
    }

    fn keys(&self) -> Vec<&str> {
        Vec::new() // only asked for by propagators that search
    }
}
