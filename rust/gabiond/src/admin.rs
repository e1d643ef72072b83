//! Serves the library's admin API over HTTP, and adds `POST /reload`.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{header, HeaderMap, Method, StatusCode, Uri};
use axum::response::{AppendHeaders, IntoResponse};
use axum::Router;
use gabion::admin::{self, Admin, Descriptor, Request, Response};
use gabion::instance::Instance as _;
use gabion::metrics::Scrape;
use gabion::rule::{KeyHasher, Rule, RuleIdx};
use serde_json::{json, Value};

pub use crate::guard::Guard;

use crate::engine::explain::{explain, request_costing, to_protocol};
use crate::limits::PEER_SERIES_MAX;
use crate::member::Member;
use crate::metrics;
use crate::snapshot::{self, View};

const RELOAD: &str = "POST /reload    reloads the configuration and reports the result\n";

/// The routes over one member.
pub fn router(member: Arc<Member>) -> Router {
    let serve = || axum::routing::any(serve);
    Router::new()
        .route("/", serve())
        .route("/{*page}", serve())
        .with_state(member)
}

async fn serve(
    State(member): State<Arc<Member>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> impl IntoResponse {
    let request = Request::new(
        method.as_str().as_bytes(),
        &Vec::from_iter(percent_encoding::percent_decode_str(uri.path())),
        uri.query().unwrap_or_default().as_bytes(),
        |name| Some(headers.get(name)?.as_bytes()),
    );
    let response = match member.guard().refusal(&request) {
        Some(refusal) => refusal,
        None => respond(member, request.clone()).await,
    };
    (
        StatusCode::from_u16(response.status).unwrap_or_default(),
        AppendHeaders(response.header(&request)),
        [(header::CONTENT_TYPE, response.content_type)],
        response.body,
    )
}

async fn respond(member: Arc<Member>, request: Request) -> Response {
    let view = View::of(Arc::clone(&member));
    match (&*request.method, &*request.path) {
        ("POST", "/reload") => reload(&member).await,
        (_, "/reload") => Response::error(405, "this page allows POST"),
        ("POST", _) => {
            let driver = member.driver();
            admin::write(&view, member.controller(driver.as_deref()), &request).await
        }
        ("GET", "/") => Response::text(200, format!("gabiond\n\n{}{RELOAD}", admin::INDEX)),
        ("GET", "/readyz") => Response::readiness(member.state()),
        ("GET", "/healthz") => admin::read(&view, &request),
        // The cost of the other pages grows with the rules, so they leave the serving threads.
        _ => {
            let page = tokio::task::spawn_blocking(move || admin::read(&view, &request));
            let error = "internal error in gabiond; please report it with the log";
            page.await.unwrap_or_else(|_| Response::error(500, error))
        }
    }
}

async fn reload(member: &Member) -> Response {
    let Some(reloader) = member.reloader() else {
        return Response::error(503, "it is still starting; ask again");
    };
    match reloader.ask_and_wait("POST /reload").await {
        Ok(done) => Response::json(200, &json!({ "done": done })),
        Err(errors) => Response::error(409, errors),
    }
}

impl Admin for View<Arc<Member>> {
    fn scrape(&self) -> Scrape {
        let member = Arc::clone(&self.member);
        Scrape::of(self, member.observe().rule_series, PEER_SERIES_MAX)
            .with(move |page| metrics::write(&member, page))
    }

    fn snapshot_fields(&self) -> Value {
        snapshot::own_fields(&self.member)
    }

    fn explain(&self, domain: &str, descriptors: &[Descriptor], hits: u32) -> Value {
        let descriptors = descriptors.iter().cloned().map(to_protocol).collect();
        let request = request_costing(domain, descriptors, hits);
        let bound = |index, _: &Rule| gabion::status::bound(self, index);
        explain(self.member.engine(), &request, &bound)
    }

    fn locate(&self, rule: usize) -> Option<(KeyHasher, RuleIdx)> {
        Some((self.policy.hasher.clone(), self.rule_state(rule).table?.1))
    }
}
