//! An xDS management server and an OpenTelemetry collector, on one loopback port.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::{Buf, Bytes, BytesMut};
use gabion_envoy_e2e::AnyError;
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use prost::Message;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tonic::codegen::http::{HeaderMap, Request, Response};

use crate::operations::policy::{Rule, Source};

const TYPE_URL: &str = "type.googleapis.com/ratelimit.config.ratelimit.v3.RateLimitConfig";
const UNIT_YEAR: i32 = 6;
const GRPC_PREFIX_BYTES: usize = 5;

#[derive(Message)]
struct DiscoveryRequest {
    #[prost(string, tag = "1")]
    version_info: String,
    #[prost(message, optional, tag = "2")]
    node: Option<Node>,
    #[prost(message, optional, tag = "6")]
    error_detail: Option<Status>,
}

#[derive(Message)]
struct Node {
    #[prost(string, tag = "1")]
    id: String,
}

#[derive(Message)]
struct Status {
    #[prost(string, tag = "2")]
    message: String,
}

#[derive(Message)]
struct DiscoveryResponse {
    #[prost(string, tag = "1")]
    version_info: String,
    #[prost(message, repeated, tag = "2")]
    resources: Vec<Any>,
    #[prost(string, tag = "4")]
    type_url: String,
    #[prost(string, tag = "5")]
    nonce: String,
}

#[derive(Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(message, optional, tag = "2")]
    value: Option<RateLimitConfig>,
}

#[derive(Message)]
struct RateLimitConfig {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    domain: String,
    #[prost(message, repeated, tag = "3")]
    descriptors: Vec<Descriptor>,
}

#[derive(Message)]
struct Descriptor {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
    #[prost(message, optional, tag = "3")]
    rate_limit: Option<RateLimit>,
}

#[derive(Message)]
struct RateLimit {
    #[prost(int32, tag = "1")]
    unit: i32,
    #[prost(uint32, tag = "2")]
    requests_per_unit: u32,
}

#[derive(Default)]
struct State {
    /// The current snapshot as a gRPC message.
    snapshot: watch::Sender<Bytes>,
    /// By node: the version that it has acknowledged, or why it refused one.
    answers: Mutex<BTreeMap<String, Result<String, String>>>,
    largest_export_bytes: AtomicUsize,
}

pub(crate) struct ControlPlane {
    pub(crate) address: SocketAddr,
    state: Arc<State>,
    version: u32,
}

impl ControlPlane {
    /// Serves for as long as the runtime lives.
    pub(crate) async fn start() -> Result<Self, AnyError> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (address, state) = (listener.local_addr()?, Arc::<State>::default());
        let shared = Arc::clone(&state);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, Arc::clone(&shared)));
            }
        });
        Ok(Self {
            address,
            state,
            version: 0,
        })
    }

    /// Sends every member a snapshot of the xDS rules that are present.
    pub(crate) fn publish(&mut self, rules: &[Rule]) {
        let mut domains = BTreeMap::<_, Vec<_>>::new();
        for rule in rules.iter().filter(|rule| rule.present && rule.is_xds()) {
            let value = (rule.source == Source::Tenant).then(|| rule.name.clone());
            domains.entry(&rule.domain).or_default().push(Descriptor {
                key: rule.descriptor_key().to_owned(),
                value: value.unwrap_or_default(),
                rate_limit: Some(RateLimit {
                    unit: UNIT_YEAR,
                    requests_per_unit: rule.hits,
                }),
            });
        }
        let resource = |(domain, descriptors): (&String, _)| Any {
            type_url: TYPE_URL.to_owned(),
            value: Some(RateLimitConfig {
                name: domain.clone(),
                domain: domain.clone(),
                descriptors,
            }),
        };
        self.version += 1;
        let response = DiscoveryResponse {
            version_info: self.version.to_string(),
            resources: domains.into_iter().map(resource).collect(),
            type_url: TYPE_URL.to_owned(),
            nonce: self.version.to_string(),
        };
        self.state.snapshot.send_replace(framed(&response));
    }

    /// Whether a node has acknowledged the latest snapshot. A refusal is an error.
    pub(crate) fn is_acknowledged_by(&self, node: &str) -> Result<bool, AnyError> {
        match self.state.answers.lock().unwrap().get(node) {
            Some(Err(why)) => Err(format!("{node} refused a snapshot: {why}").into()),
            answer => Ok(answer == Some(&Ok(self.version.to_string()))),
        }
    }

    pub(crate) fn largest_export_bytes(&self) -> usize {
        self.state.largest_export_bytes.load(Ordering::SeqCst)
    }
}

fn framed(message: &impl Message) -> Bytes {
    let length = u32::try_from(message.encoded_len()).unwrap().to_be_bytes();
    [&[0], &length[..], &message.encode_to_vec()]
        .concat()
        .into()
}

/// Takes the first gRPC message from `buffer`, if it is complete.
fn unframe(buffer: &mut BytesMut) -> Option<BytesMut> {
    let length = buffer.get(1..GRPC_PREFIX_BYTES)?.get_u32() as usize + GRPC_PREFIX_BYTES;
    (buffer.len() >= length).then(|| buffer.split_to(length).split_off(GRPC_PREFIX_BYTES))
}

async fn serve(stream: TcpStream, state: Arc<State>) -> Result<(), AnyError> {
    stream.set_nodelay(true)?;
    let mut connection = h2::server::handshake(stream).await?;
    while let Some(call) = connection.accept().await {
        let (request, respond) = call?;
        tokio::spawn(answer(request, respond, Arc::clone(&state)));
    }
    Ok(())
}

async fn answer(
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    state: Arc<State>,
) -> Result<(), AnyError> {
    let head = Response::builder().header("content-type", "application/grpc");
    let mut output = respond.send_response(head.body(())?, false)?;
    if request.uri().path().ends_with("/StreamAggregatedResources") {
        return discover(request.into_body(), output, &state).await;
    }
    let (mut input, mut bytes) = (request.into_body(), 0);
    while let Some(data) = input.data().await.transpose()? {
        input.flow_control().release_capacity(data.len())?;
        bytes += data.len();
    }
    state
        .largest_export_bytes
        .fetch_max(bytes, Ordering::SeqCst);
    output.send_data(framed(&()), false)?;
    let ok = ("grpc-status".parse()?, 0.into());
    Ok(output.send_trailers(HeaderMap::from_iter([ok]))?)
}

async fn discover(
    mut input: RecvStream,
    mut output: SendStream<Bytes>,
    state: &State,
) -> Result<(), AnyError> {
    let (mut snapshots, mut buffer) = (state.snapshot.subscribe(), BytesMut::new());
    snapshots.mark_changed();
    loop {
        tokio::select! {
            _ = snapshots.changed() => {
                output.send_data(snapshots.borrow_and_update().clone(), false)?;
            }
            data = input.data() => {
                let data = data.ok_or("the member has closed the stream")??;
                input.flow_control().release_capacity(data.len())?;
                buffer.extend(data);
            }
        }
        while let Some(message) = unframe(&mut buffer) {
            let request = DiscoveryRequest::decode(message)?;
            let refusal = request.error_detail.map(|status| Err(status.message));
            let node = request.node.unwrap_or_default().id;
            let answer = refusal.unwrap_or(Ok(request.version_info));
            state.answers.lock().unwrap().insert(node, answer);
        }
    }
}
