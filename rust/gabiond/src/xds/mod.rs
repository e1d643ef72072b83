//! Rules from an xDS management server, over state-of-the-world ADS, as envoyproxy/ratelimit gets
//! them.
//!
//! The resources stand in for that service's directory of rule files, and each update is an
//! ordinary reload: it applies completely or not at all, and keeps the counters. The client answers
//! each update with a request that repeats its nonce. That request is an ACK if it has the new
//! version, and a NACK if it has the old version and an error.
//!
//! After a failure the client reconnects with a backoff, and the active rules stay meanwhile.

mod protocol;
mod settings;

use std::convert::Infallible;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gabion_observe::events::Event;
use hyper::http::uri::PathAndQuery;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic_prost::ProstCodec;

use crate::member::Member;
use crate::options::{Files, XdsState};
use crate::reference::Process;
use crate::reload::Reloads;
use protocol::{DiscoveryRequest, DiscoveryResponse, ErrorDetail, METHOD, TYPE_URL};
use settings::Settings;

/// go-control-plane answers a NACK by resending the same resources at once. This pause keeps that
/// exchange from becoming a busy loop.
const REPEATED_NACK_DELAY: Duration = Duration::from_millis(200);

/// A management server, and where its resources go.
pub(crate) struct Subscription {
    settings: Settings,
    /// Where reloads find the resources, and where the readiness check learns that an update has
    /// been accepted.
    state: &'static XdsState,
}

impl Subscription {
    /// `None` unless the process takes its rules over xDS. An error names the variable.
    pub(crate) fn from_env(process: Option<&'static Process>) -> Result<Option<Self>, String> {
        let Some(state) = process.and_then(|process| process.options.xds.as_ref()) else {
            return Ok(None);
        };
        let settings = Settings::from_env()?;
        Ok(Some(Self { settings, state }))
    }

    /// Applies updates to `member` for the life of the process.
    pub(crate) async fn run(self, member: Arc<Member>, reloads: Reloads) {
        let mut client = Client {
            subscription: &self,
            member,
            reloads,
            version: String::new(),
            rejected: None,
            failures: 0,
        };
        loop {
            let Err(error) = client.stream().await;
            let delay = self.settings.backoff(client.failures);
            client.failures = client.failures.saturating_add(1);
            let causes = std::iter::successors(Some(&*error as &dyn Error), |&e| e.source());
            let cause = causes.last().map(ToString::to_string);
            tracing::warn!(
                event = "xds_stream_failed",
                server = self.settings.url,
                error = cause,
                "the xDS stream failed; keeping the active rules and reconnecting in {delay:.1?}"
            );
            tokio::time::sleep(delay).await;
        }
    }
}

/// The state of the subscription, which outlasts each stream.
struct Client<'s> {
    subscription: &'s Subscription,
    member: Arc<Member>,
    reloads: Reloads,
    /// The latest accepted version.
    version: String,
    /// The latest update, if it was rejected.
    rejected: Option<Rejected>,
    /// Streams that have failed since the latest response.
    failures: u32,
}

/// An update that was rejected, and why.
struct Rejected {
    /// `None` if the update could not be decoded.
    files: Option<Files>,
    error: String,
}

impl Client<'_> {
    /// Subscribes, and answers each update until the stream fails.
    async fn stream(&mut self) -> Result<Infallible, Box<dyn Error + Send + Sync>> {
        let settings = &self.subscription.settings;
        let mut grpc = tonic::client::Grpc::new(settings.channel()?)
            .max_decoding_message_size(settings.max_message_bytes);
        let (requests, outgoing) = mpsc::channel(1);
        requests.send(self.request(String::new(), None)).await?;
        let mut call = tonic::Request::new(ReceiverStream::new(outgoing));
        *call.metadata_mut() = MetadataMap::from_headers(settings.headers.clone());
        grpc.ready().await?;
        let codec = ProstCodec::<_, DiscoveryResponse>::default();
        let call = grpc.streaming(call, PathAndQuery::from_static(METHOD), codec);
        let mut responses = call.await?.into_inner();
        loop {
            let response = match responses.message().await {
                Ok(Some(response)) => response,
                Ok(None) => return Err("the server closed the stream".into()),
                Err(status) => {
                    self.report(&status);
                    return Err(status.into());
                }
            };
            self.failures = 0;
            let version = response.version_info.clone();
            let nonce = response.nonce.clone();
            let files = tokio::task::spawn_blocking(move || response.files()).await?;
            let error = self.apply(files.map(Arc::new)).await.err();
            if error.is_none() {
                self.version = version;
            }
            requests.send(self.request(nonce, error)).await?;
        }
    }

    /// An update that is too large ends the stream, and counts as a refused reload as well.
    fn report(&self, status: &tonic::Status) {
        if status.code() == tonic::Code::OutOfRange {
            self.refuse(format!(
                "{}; raise XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES",
                status.message()
            ));
        }
    }

    /// Reports an update that never reached the reload thread as a refused reload, in the events
    /// and the status.
    fn refuse(&self, error: String) {
        let message = format!("an xDS update cannot be decoded; keeping the active rules: {error}");
        let events = self.member.runtime().events();
        events.emit(Event::reload_refused(&message));
        self.member.runtime().record_reload(Some(error));
    }

    /// Applies an update. One that was just rejected is rejected again after a pause, without a
    /// reload.
    async fn apply(&mut self, files: Result<Files, String>) -> Result<(), String> {
        let update = files.clone().ok();
        // If a reload has succeeded since the rejection, it may have changed the settings that
        // caused the error, so the update is tried again.
        let still_failing = self.member.reloads().last_refusal.is_some();
        if let Some(rejected) = &self.rejected
            && still_failing
            && rejected.files == update
        {
            tokio::time::sleep(REPEATED_NACK_DELAY).await;
            return Err(files.err().unwrap_or_else(|| rejected.error.clone()));
        }
        let result = match files {
            Ok(files) => self.reload(files).await,
            Err(error) => {
                self.refuse(error.clone());
                Err(error)
            }
        };
        self.rejected = result.clone().err().map(|error| Rejected {
            files: update,
            error,
        });
        result
    }

    /// Publishes the resources for the reload thread, and restores the previous ones if it refuses
    /// them.
    async fn reload(&self, files: Files) -> Result<(), String> {
        let previous = self.subscription.state.files.swap(Some(files));
        let outcome = self.reloads.ask_and_wait("an xDS update arrived").await;
        match outcome {
            Ok(_) => self.subscription.state.ready.store(true, Ordering::SeqCst),
            Err(_) => self.subscription.state.files.store(previous),
        }
        outcome.map(drop)
    }

    /// The first request of a stream, an ACK, or with an `error` a NACK.
    fn request(&self, response_nonce: String, error: Option<String>) -> DiscoveryRequest {
        let code = tonic::Code::InvalidArgument.into();
        DiscoveryRequest {
            version_info: self.version.clone(),
            node: Some(self.subscription.settings.node.clone()),
            type_url: TYPE_URL.to_owned(),
            response_nonce,
            error_detail: error.map(|message| ErrorDetail { code, message }),
        }
    }
}
