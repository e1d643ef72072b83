//! Calls are traced to an OpenTelemetry collector, within the caller's trace.

use std::sync::{Arc, Mutex};

use crate::adapter::forward_auth::{LISTEN, describing};
use crate::common::*;
use gabion_testkit::raw::Connection;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<Span>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let resources = request.into_inner().resource_spans.into_iter();
        let scopes = resources.flat_map(|resource| resource.scope_spans);
        let spans = scopes.flat_map(|scope| scope.spans);
        self.0.lock().unwrap().extend(spans);
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

async fn collector() -> (Collector, String) {
    let collector = Collector::default();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let service = TraceServiceServer::new(collector.clone());
    tokio::spawn(
        tonic::transport::Server::builder()
            .add_service(service)
            .serve_with_incoming(TcpListenerStream::new(listener)),
    );
    (collector, format!("http://{address}"))
}

/// One hit on a limit of 1, within the trace that `traceparent` names.
async fn evaluate(member: &Member, traceparent: &str) {
    let mut request = Request::new(call("edge ip=10.1.2.3"));
    let metadata = request.metadata_mut();
    metadata.insert("traceparent", traceparent.parse().unwrap());
    member
        .client()
        .await
        .should_rate_limit(request)
        .await
        .unwrap();
}

fn spans(collector: &Collector, count: usize) -> Vec<Span> {
    let all = || collector.0.lock().unwrap().clone();
    wait_for("the spans", || all().len() >= count);
    all()
}

fn attribute<'s>(span: &'s Span, name: &str) -> &'s str {
    let found = span.attributes.iter().find(|pair| pair.key == name);
    match &found.unwrap().value.as_ref().unwrap().value {
        Some(Value::StringValue(text)) => text,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_is_a_span_of_the_trace_it_belongs_to() {
    let (collector, endpoint) = collector().await;
    let mut member = Member::start(&format!(
        "limits: [{{name: ip, domain: edge, rate: 1r/h, descriptors: [{{key: ip}}]}}]\n\
         traces: {{endpoint: '{endpoint}', sample_every: 4000000000}}\n"
    ));
    let trace = "0af7651916cd43dd8448eb211c80319c";
    let parent = "b7ad6b7169203331";
    evaluate(&member, &format!("00-{trace}-{parent}-01")).await;
    evaluate(&member, &format!("00-{trace}-{parent}-00")).await; // not sampled by the caller
    evaluate(&member, &format!("00-{trace}-{parent}-01")).await;
    let found = spans(&collector, 2);
    let hex = |bytes: &[u8]| bytes.iter().map(|b| format!("{b:02x}")).collect::<String>();
    for (span, decision) in found.iter().zip(["allowed", "denied"]) {
        assert_eq!(
            (hex(&span.trace_id), hex(&span.parent_span_id)),
            (trace.into(), parent.into())
        );
        assert_eq!(
            span.name,
            "envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit"
        );
        assert_eq!(attribute(span, "gabion.decision"), decision);
        assert_eq!(attribute(span, "gabion.domain"), "edge");
        assert!(span.end_time_unix_nano >= span.start_time_unix_nano);
        assert!(
            !format!("{span:?}").contains("10.1.2.3"),
            "spans contain no descriptor values"
        );
    }
    // Queued spans are flushed at shutdown.
    evaluate(&member, &format!("00-{trace}-{parent}-01")).await;
    member.shut_down();
    assert_eq!(spans(&collector, 3).len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn json_and_forward_auth_calls_are_spans_too() {
    let (collector, endpoint) = collector().await;
    let mut member = Member::start(&format!(
        "json_bind: 127.0.0.1:0\n{LISTEN}\
         limits: [{{name: ip, domain: edge, match: request, rate: 2r/h, \
         descriptors: [{{key: remote_address}}]}}]\n\
         traces: {{endpoint: '{endpoint}', sample_every: 4000000000}}\n"
    ));
    let parent = "traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\r\n";
    let mut json = Connection::to(member.ports.get("json").unwrap()).unwrap();
    let mut post = |body: &str| {
        let head = format!("Host: a\r\n{parent}Content-Length: {}\r\n", body.len());
        json.send_raw(&format!("POST /json HTTP/1.1\r\n{head}\r\n{body}"))
            .unwrap();
        json.receive().unwrap().status
    };
    let entries = r#"[{"entries": [{"key": "remote_address", "value": "10.1.2.3"}]}]"#;
    let body = format!(r#"{{"domain": "edge", "descriptors": {entries}}}"#);
    let bodies = [&body, r#"{"10.1.2.3": 1}"#, r#"{"domain": "edge"}"#];
    assert_eq!(bodies.map(&mut post), [200, 400, 400]);
    let mut proxy = Connection::to(member.ports.get("forward_auth").unwrap()).unwrap();
    let described = describing("10.1.2.3 GET /") + parent;
    let statuses = [&described, &described, parent]
        .map(|headers| proxy.request("GET /", headers).unwrap().status);
    assert_eq!(statuses, [200, 429, 422]);
    member.shut_down();

    let found = spans(&collector, 6);
    let outcomes = found.iter().map(|span| {
        assert_eq!(span.parent_span_id, 0xb7ad_6b71_6920_3331_u64.to_be_bytes());
        assert!(!format!("{span:?}").contains("10.1.2.3"), "{span:?}");
        let is_refused = span.status.as_ref().is_some_and(|own| own.code == 2);
        let outcome = if is_refused {
            "refused"
        } else {
            attribute(span, "gabion.decision")
        };
        format!("{} {outcome}", span.name)
    });
    let expected = [
        "POST /json allowed",
        "POST /json refused",
        "POST /json refused",
        "forward auth allowed",
        "forward auth denied",
        "forward auth refused",
    ];
    assert_eq!(Vec::from_iter(outcomes), expected);
}

#[test]
fn an_unreachable_collector_does_not_affect_requests() {
    let mut member = Member::start(
        "limits: [{name: ip, domain: edge, rate: 9r/h, descriptors: [{key: ip}]}]\n\
         traces: {endpoint: 'http://127.0.0.1:1', sample_every: 1}\n",
    );
    assert_eq!(member.admits("edge ip=a"), 9);
    member.shut_down();
}

#[test]
fn an_invalid_endpoint_is_rejected() {
    for (traces, says) in [
        ("{endpoint: 'https://localhost:4317'}", "for TLS set OTEL"),
        ("{endpoint: 'collector:4317'}", "http://HOST:PORT"),
        ("{endpoint: 'http://localhost'}", "http://HOST:PORT"),
        ("{sample_every: 5}", "requires endpoint"),
    ] {
        let error = check(&format!("limits: []\ntraces: {traces}\n")).unwrap_err();
        error.assert_contains(says);
    }
}

fn member_with(environment: &[(&str, &str)]) -> Member {
    Member::start_with(&format!("{}limits: []\n", PORTS), environment)
}

#[tokio::test(flavor = "multi_thread")]
async fn standard_variables_enable_sample_and_disable_traces() {
    for (variable, expected) in [
        (("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"), 1),
        (("OTEL_TRACES_SAMPLER", "always_off"), 0),
        (("OTEL_TRACES_EXPORTER", "none"), 0),
        (("OTEL_SDK_DISABLED", "TRUE"), 0),
        (("TRACING_SAMPLING_RATE", "0"), 0),
    ] {
        let (collector, endpoint) = collector().await;
        let mut member = member_with(&[("OTEL_EXPORTER_OTLP_ENDPOINT", &endpoint), variable]);
        evaluate(&member, "none").await;
        spans(&collector, expected);
        member.shut_down();
        assert_eq!(spans(&collector, 0).len(), expected, "{variable:?}");
    }
    member_with(&[("OTEL_EXPORTER_OTLP_ENDPOINT", "ftp://localhost")])
        .log_line("OTEL_EXPORTER_OTLP_ENDPOINT: `ftp://localhost` is not");
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_are_exported_over_http_with_headers_and_resource_attributes() {
    for (protocol, name) in [
        (
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
            "OTEL_SERVICE_NAME",
        ),
        (("TRACING_ENABLED", "true"), "TRACING_SERVICE_NAME"),
    ] {
        let (sender, mut exports) = tokio::sync::mpsc::unbounded_channel();
        let receive = axum::routing::post(move |headers: hyper::HeaderMap, body: bytes::Bytes| {
            let _ = sender.send((headers, body));
            async {}
        });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let router = axum::Router::new().route("/v1/traces", receive);
        tokio::spawn(async { axum::serve(listener, router).await });
        let member = member_with(&[
            protocol,
            (name, "edge-limits"),
            ("OTEL_EXPORTER_OTLP_ENDPOINT", &endpoint),
            ("OTEL_EXPORTER_OTLP_HEADERS", "x-tenant=blue"),
            ("OTEL_RESOURCE_ATTRIBUTES", "zone=north"),
            ("OTEL_BSP_SCHEDULE_DELAY", "10"),
        ]);
        evaluate(&member, "none").await;
        let (headers, body) = tokio::time::timeout(PATIENCE, exports.recv())
            .await
            .unwrap()
            .unwrap();
        assert_eq!(headers["x-tenant"], "blue");
        let export: ExportTraceServiceRequest = prost::Message::decode(body).unwrap();
        let export = &export.resource_spans[0];
        assert_eq!(
            attribute(&export.scope_spans[0].spans[0], "gabion.domain"),
            "edge"
        );
        let resource = format!("{:?}", export.resource);
        resource.assert_contains_all(&["edge-limits", "north"]);
    }
}
