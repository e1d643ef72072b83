//! Builds the tracer provider from `traces`, the `OTEL_*` variables and the `TRACING_*` variables
//! of envoyproxy/ratelimit. The SDK itself reads the variables for headers, batching, span limits
//! and the sampler.
//!
//! `traces` is the section of gabiond's configuration. gabiond can replace envoyproxy/ratelimit, so
//! it honours that service's variables too. The provider is built once, at the start, and exports
//! spans to an OpenTelemetry collector over OTLP, with either gRPC or HTTP.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{Request, Response};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use opentelemetry::KeyValue;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{
    Protocol, SpanExporter, WithExportConfig as _, WithHttpConfig as _, WithTonicConfig as _,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracerProvider,
};
use tokio::runtime::Handle;

use crate::config::Traces as Settings;
use crate::environment::{boolean, parsed, text};
use crate::limits::{TRACE_EXPORT_EVERY, TRACE_EXPORT_PATIENCE};
use crate::tls::client::{Remote, parse_url};

const GRPC_PORT: u16 = 4317;
const HTTP_PORT: u16 = 4318;
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// The name of an exporter variable: the one for traces if it is set, or else the general one.
fn otlp(suffix: &str) -> String {
    let specific = format!("OTEL_EXPORTER_OTLP_TRACES_{suffix}");
    if text(&specific).is_some() {
        return specific;
    }
    format!("OTEL_EXPORTER_OTLP_{suffix}")
}

/// Whether traces are exported. The OpenTelemetry variables can switch them off in any case.
/// Otherwise the first of these decides: the section `traces`, `TRACING_ENABLED`,
/// `OTEL_TRACES_EXPORTER`, and the presence of an endpoint variable.
pub(super) fn is_enabled(settings: Option<&Settings>) -> Result<bool, String> {
    let exporter = parsed("OTEL_TRACES_EXPORTER", "otlp or none", |word| {
        match word.to_ascii_lowercase().as_str() {
            "otlp" => Some(true),
            "none" => Some(false),
            _ => None,
        }
    })?;
    if exporter == Some(false) || boolean("OTEL_SDK_DISABLED")? == Some(true) {
        return Ok(false);
    }
    let has_endpoint = text(&otlp("ENDPOINT")).is_some();
    Ok(settings.is_some()
        || boolean("TRACING_ENABLED")?
            .or(exporter)
            .unwrap_or(has_endpoint))
}

/// Builds the provider. gabiond's defaults apply only where no `OTEL_*` variable is set.
pub(super) fn build(settings: Option<&Settings>) -> Result<SdkTracerProvider, String> {
    let mut batches = BatchConfigBuilder::default();
    if text("OTEL_BSP_SCHEDULE_DELAY").is_none() {
        batches = batches.with_scheduled_delay(TRACE_EXPORT_EVERY);
    }
    let ratio = match settings {
        Some(settings) => Some(1.0 / f64::from(settings.sample_every)),
        None => parsed("TRACING_SAMPLING_RATE", "a number", |n| n.parse().ok())?,
    };
    let processor =
        BatchSpanProcessor::builder(exporter(settings)?).with_batch_config(batches.build());
    let mut provider = SdkTracerProvider::builder().with_span_processor(processor.build());
    if let Some(ratio) = ratio
        && text("OTEL_TRACES_SAMPLER").is_none()
    {
        let root = Box::new(Sampler::TraceIdRatioBased(ratio));
        provider = provider.with_sampler(Sampler::ParentBased(root));
    }
    Ok(provider.with_resource(resource()).build())
}

/// The attributes that describe this process. Later ones override earlier ones.
fn resource() -> Resource {
    let variables = [
        ("service.name", "OTEL_SERVICE_NAME"),
        ("service.name", "TRACING_SERVICE_NAME"),
        ("service.namespace", "TRACING_SERVICE_NAMESPACE"),
        ("service.instance.id", "TRACING_SERVICE_INSTANCE_ID"),
    ];
    let attributes = variables
        .into_iter()
        .filter_map(|(key, name)| Some(KeyValue::new(key, text(name)?)));
    Resource::builder_empty()
        .with_service_name("gabiond")
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_detector(Box::new(EnvResourceDetector::new()))
        .with_attributes(attributes)
        .build()
}

/// Whether the variable names OTLP/HTTP rather than gRPC.
fn is_http(name: &str) -> Result<Option<bool>, String> {
    parsed(name, "grpc or http/protobuf", |word| match word {
        "grpc" => Some(false),
        "http" | "http/protobuf" => Some(true),
        _ => None,
    })
}

/// The collector's URL, and whether it speaks OTLP/HTTP rather than gRPC.
fn collector_in_env() -> Result<(String, bool), String> {
    let name = otlp("ENDPOINT");
    let tls = boolean(&otlp("INSECURE"))? != Some(true);
    let uri = parsed(&name, "an http or https URL", |url| parse_url(url, tls))?;
    // Without a protocol variable, the protocol is guessed. envoyproxy/ratelimit defaults to HTTP,
    // and only an HTTP collector has port 4318 or a path.
    let looks_like_http = boolean("TRACING_ENABLED")? == Some(true)
        || uri
            .as_ref()
            .is_some_and(|uri| uri.port_u16() == Some(HTTP_PORT) || uri.path() != "/");
    let http = is_http("TRACING_EXPORTER_PROTOCOL")?
        .or(is_http(&otlp("PROTOCOL"))?)
        .unwrap_or(looks_like_http);
    let port = if http { HTTP_PORT } else { GRPC_PORT };
    let mut url = uri.map_or(format!("http://localhost:{port}"), |uri| uri.to_string());
    // OTLP takes the variable for traces as a complete URL, and the general one as a base.
    if http && !name.contains("TRACES") {
        url = format!("{}/v1/traces", url.trim_end_matches('/'));
    }
    Ok((url, http))
}

fn exporter(settings: Option<&Settings>) -> Result<SpanExporter, String> {
    let (url, http) = match settings {
        Some(settings) => (settings.endpoint.clone(), false),
        None => collector_in_env()?,
    };
    let remote = Remote {
        uri: url.parse().map_err(|error| format!("{url}: {error}"))?,
        ca_variable: otlp("CERTIFICATE"),
        cert_variable: otlp("CLIENT_CERTIFICATE"),
        key_variable: otlp("CLIENT_KEY"),
        server_name: None,
    };
    let timeout = parsed(&otlp("TIMEOUT"), "a number of milliseconds", |n| {
        n.parse().ok()
    })?;
    let timeout = timeout
        .filter(|&ms| ms > 0)
        .map_or(TRACE_EXPORT_PATIENCE, Duration::from_millis);
    let runtime = Handle::try_current().map_err(|error| error.to_string())?;
    let exporter = if http {
        let client =
            Client::builder(TokioExecutor::new()).build(remote.connector(crate::tls::HTTP)?);
        SpanExporter::builder()
            .with_http()
            .with_http_client(Http {
                client,
                runtime,
                timeout,
            })
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(url)
            .with_timeout(timeout)
            .build()
    } else {
        let channel = remote.channel(Some(timeout))?;
        SpanExporter::builder()
            .with_tonic()
            .with_channel(channel)
            .with_timeout(timeout)
            .build()
    };
    exporter.map_err(|error| error.to_string())
}

/// Runs requests on the server's runtime, since the SDK exports from a thread without one.
#[derive(Debug)]
struct Http {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    runtime: Handle,
    timeout: Duration,
}

#[tonic::async_trait]
impl HttpClient for Http {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let response = self.client.request(request.map(Full::new));
        let timeout = self.timeout;
        let exchange = async move {
            let (head, body) = response.await?.into_parts();
            let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?;
            Ok::<_, HttpError>(Response::from_parts(head, body.to_bytes()))
        };
        let limited = async move { tokio::time::timeout(timeout, exchange).await };
        self.runtime.spawn(limited).await??
    }
}
