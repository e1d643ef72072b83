//! The admin port, on which operators read status and metrics and send commands, such as a reset.
//!
//! The pages and commands are in `gabion_admin::api`. That code calls back through [`Adapter`] for
//! what only gabiond has: its metrics, its fields of `/snapshot`, the explanation of a protobuf
//! request, and reloads.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, State};
use axum::http::request::Parts;
use axum::response::IntoResponse;
use axum::routing::any;
use axum::serve::IncomingStream;
use gabion::remote::Policy;
use gabion::runtime::{Adapter, Runtime, serve_checked};
use gabion_admin::api::{Descriptor, Response};
use gabion_admin::instance::{self, Instance};
use gabion_admin::metrics::Scrape;
use gabion_observe::sampling::Samples;
use gabion_observe::values::ValueCounts;
use gabion_rule::Rule;
use serde_json::Value;

use crate::explain::{explain, request_costing, to_protocol};
use crate::limits::PEER_SERIES_MAX;
use crate::member::Member;
use crate::net::Gate;
use crate::responder::Responder;
use crate::{metrics, snapshot};

/// The admin routes of a member.
pub(crate) fn router(member: Arc<Member>) -> Router {
    Router::new()
        .route("/", any(serve))
        .route("/{*page}", any(serve))
        .with_state(member)
}

/// The address that a connection comes from; `None` on a Unix socket.
#[derive(Clone, Copy)]
pub(crate) struct Operator(Option<SocketAddr>);

impl Connected<IncomingStream<'_, Gate>> for Operator {
    fn connect_info(stream: IncomingStream<'_, Gate>) -> Self {
        Operator(stream.io().address())
    }
}

async fn serve(State(member): State<Arc<Member>>, mut head: Parts) -> impl IntoResponse {
    // The shared handlers find the caller's address as a plain `SocketAddr` extension.
    if let Some(&ConnectInfo(Operator(Some(address)))) = head.extensions.get() {
        head.extensions.insert(address);
    }
    let guard = member.guard();
    let response = guard.with_access(|access| serve_checked(Arc::clone(&member), &head, access));
    response.await
}

impl Adapter for Member {
    type Policy = Policy<Responder>;
    const NAME: &'static str = "gabiond";

    fn runtime(&self) -> &Runtime<Self::Policy> {
        Member::runtime(self)
    }

    fn state(&self) -> instance::State {
        Member::state(self)
    }

    fn samples(&self) -> Option<&Samples> {
        Some(self.limiter().samples())
    }

    fn value_counts(&self) -> &ValueCounts {
        &self.limiter().samples().values
    }

    /// The metrics page: the shared metrics, with a bounded number of series for rules and for
    /// peers, and then gabiond's own.
    fn scrape(self: &Arc<Self>, view: &dyn Instance) -> Scrape {
        let member = Arc::clone(self);
        Scrape::of(view, member.observe().rule_series, PEER_SERIES_MAX)
            .with(move |page| metrics::write(&member, page))
    }

    fn snapshot_fields(&self) -> Value {
        snapshot::own_fields(self)
    }

    /// Explains a request without charging it. `bound` gives, for a rule and its index, how many
    /// hits the cluster may admit beyond the rule's limit.
    fn explain(
        &self,
        domain: &str,
        descriptors: &[Descriptor],
        hits: u32,
        bound: &dyn Fn(usize, &Rule) -> Value,
    ) -> Value {
        let descriptors = descriptors.iter().cloned().map(to_protocol).collect();
        let request = request_costing(domain, descriptors, hits);
        explain(self.limiter(), &request, bound)
    }

    async fn reload(self: &Arc<Self>) -> Result<String, Response> {
        // The reload thread is started after the member, so the handle can still be missing.
        let Some(reloader) = self.reloader() else {
            return Err(Response::error(503, "gabiond is still starting; try again"));
        };
        let outcome = reloader.ask_and_wait("POST /reload").await;
        outcome.map_err(|errors| Response::error(409, errors))
    }
}
