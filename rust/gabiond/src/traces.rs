//! Traces: a span for each call, sent to an OpenTelemetry collector.
//!
//! By default, a call follows its parent trace's sampling decision, and calls without a parent are
//! sampled at a configured rate. Spans wait in a bounded queue and are dropped when it is full.
//! They never contain descriptor values.

mod provider;

use std::time::Duration;

use axum::http::HeaderMap;
use opentelemetry::propagation::{Extractor, TextMapPropagator as _};
use opentelemetry::trace::{Span as _, SpanKind, Status, Tracer as _, TracerProvider as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider, Span};
use tonic::metadata::MetadataMap;

use crate::config::Traces as Settings;
use crate::protocol::{Code, RateLimitRequest, RateLimitResponse};

/// The name of a gRPC call's span: the method's full name.
const GRPC_NAME: &str = "envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

/// Sends spans to a collector.
#[derive(Debug)]
pub(crate) struct Traces {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    propagator: TraceContextPropagator,
}

/// The span of a call in progress; [`Call::end`] completes it.
#[derive(Debug)]
pub(crate) struct Call(Span);

impl Traces {
    /// Starts the exporter, if the settings or the environment enable tracing. The exporter
    /// connects on first use. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// A message for the operator if the exporter cannot be built.
    pub(crate) fn start_if_enabled(settings: Option<&Settings>) -> Result<Option<Self>, String> {
        if !provider::is_enabled(settings)? {
            return Ok(None);
        }
        Ok(Some(Self::new(provider::build(settings)?)))
    }

    fn new(provider: SdkTracerProvider) -> Self {
        Self {
            tracer: provider.tracer("gabiond"),
            provider,
            propagator: TraceContextPropagator::new(),
        }
    }

    /// Starts a gRPC call's span, as a child of the trace in `metadata` if there is one.
    pub(crate) fn begin(&self, metadata: &MetadataMap) -> Call {
        let mut call = self.begin_named(GRPC_NAME, metadata.as_ref());
        call.0.set_attribute(KeyValue::new("rpc.system", "grpc"));
        call
    }

    /// Starts the span of any kind of call.
    pub(crate) fn begin_named(&self, name: &'static str, headers: &HeaderMap) -> Call {
        let nothing = Context::new();
        let parent = self
            .propagator
            .extract_with_context(&nothing, &Carrier(headers));
        let span = self.tracer.span_builder(name).with_kind(SpanKind::Server);
        Call(span.start_with_context(&self.tracer, &parent))
    }

    /// Flushes queued spans and shuts down, waiting at most `patience`.
    pub(crate) fn end(&self, patience: Duration) {
        if let Err(error) = self.provider.shutdown_with_timeout(patience) {
            tracing::info!(event = "trace_flush_failed", %error, "queued spans were not exported");
        }
    }
}

impl Call {
    /// Records the request and its response or error message, and ends the span.
    pub(crate) fn end(
        mut self,
        request: &RateLimitRequest,
        answer: Result<&RateLimitResponse, &str>,
    ) {
        let span = &mut self.0;
        if !span.is_recording() {
            return;
        }
        let domain = String::from_utf8_lossy(&request.domain).into_owned();
        let descriptors = i64::try_from(request.descriptors.len()).unwrap_or(i64::MAX);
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

    /// Ends the span of a call whose request was not read. `why` must not quote the call.
    pub(crate) fn refuse(mut self, why: &'static str) {
        self.0.set_status(Status::error(why));
        self.0.end();
    }
}

/// A call's headers as propagators read them.
struct Carrier<'h>(&'h HeaderMap);

impl Extractor for Carrier<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        // Queued spans keep their parent's `tracestate`, whose length the client chooses.
        let value = self.0.get(key)?.to_str().ok();
        value.filter(|value| value.len() <= crate::limits::METADATA_VALUE_BYTES)
    }

    fn keys(&self) -> Vec<&str> {
        Vec::new() // the W3C propagator does not call this
    }
}
