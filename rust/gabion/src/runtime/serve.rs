//! Routes HTTP requests to the admin API of a runtime, for gabiond's admin port and the library's
//! `AdminService`.
//!
//! This file checks each request's token, which decides how much of each key a page may show. It
//! also handles reloads, asks peers where a page needs their data, and moves slow work off the
//! serving threads. Health and readiness probes are answered directly, so that they never wait
//! behind such work.
//!
//! A `View` is dropped before any long wait, so that it does not keep a replaced table in memory.

use std::future::Future;
use std::sync::Arc;

use gabion_admin::api as admin;
use gabion_admin::api::routes::Route;
use gabion_admin::api::{Access, Request, Response};
use gabion_admin::reader::Reader;
use gabion_admin::survey::{Survey, unanswered};
use gabion_driver::monotonic_now;
use gabion_support::admin_token::{AdminToken, GeneratedFile};
use gabion_support::throttle::Throttle;
use serde_json::json;

use super::admin::{Adapter, View, blocking};

/// The token of a member that has none configured; `None`, with a warning in the log, if it cannot
/// be kept. `setting` is the adapter's name for a configured token file.
pub fn generated_token(setting: &str) -> Option<AdminToken> {
    static THROTTLE: Throttle = Throttle::new();
    let token = GeneratedFile::of_this_user().read_or_generate(setting);
    if let Err(error) = &token
        && THROTTLE.pass(monotonic_now())
    {
        tracing::warn!(event = "admin_token_unavailable", "{error}");
    }
    token.ok()
}

/// Checks a request's access, and answers it with what its reader may see.
pub fn serve_checked<A: Adapter>(
    adapter: Arc<A>,
    head: &http::request::Parts,
    access: &Access<'_>,
) -> impl Future<Output = http::Response<String>> + use<A> {
    let mut request = Request::from_http(head);
    if let Some(address) = crate::http_request::peer_ip(head) {
        // An operator is asked to confirm a ban that would cover this address.
        request.note_operator(address);
    }
    let reader = access.admit(&request);
    serve_to(adapter, request, reader)
}

/// Answers a request that the adapter has made itself, or whose sender it has checked.
pub async fn serve_trusted<A: Adapter>(adapter: Arc<A>, request: Request) -> Response {
    respond(adapter, request, Reader::Trusted).await
}

async fn serve_to<A: Adapter>(
    adapter: Arc<A>,
    request: Request,
    reader: Result<Reader, Response>,
) -> http::Response<String> {
    let response = match reader {
        Ok(reader) => respond(adapter, request.clone(), reader).await,
        Err(response) => response,
    };
    let mut head = http::Response::builder().status(response.status);
    for (name, value) in admin::headers(&request, &response) {
        head = head.header(name, value);
    }
    let head = head.header("content-type", response.content_type);
    head.body(response.body).unwrap_or_default()
}

async fn respond<A: Adapter>(adapter: Arc<A>, request: Request, reader: Reader) -> Response {
    let view = View::of(Arc::clone(&adapter));
    let reload = Route::Reload.spec();
    match (&*request.method, &*request.path) {
        ("POST", path) if path == reload.path => {
            // A view would keep the old counters in memory during the reload.
            drop(view);
            match adapter.reload().await {
                Ok(done) => Response::json(200, &json!({ "done": done })),
                Err(error) => error,
            }
        }
        (_, path) if path == reload.path => Response::error(405, "this page allows POST"),
        ("POST", _) => write(adapter, view, request).await,
        ("GET", path) if path == Route::Index.spec().path => Response::text(
            200,
            format!("{}\n\n{}{}", A::NAME, admin::INDEX, reload.help),
        ),
        ("GET", path) if path == Route::Ready.spec().path => Response::readiness(adapter.state()),
        ("GET", path) if path == Route::Health.spec().path => admin::read(&view, &request),
        _ => read(adapter, view, request, reader)
            .await
            .unwrap_or_else(|error| error),
    }
}

/// Carries out a command on a blocking thread. A command scans the table of denied keys, which
/// would hold up the other requests of a serving thread.
async fn write<A: Adapter>(adapter: Arc<A>, view: View<Arc<A>>, request: Request) -> Response {
    let command = async move {
        let runtime = adapter.runtime();
        // The driver is the gossip thread, which spreads the command to the other members.
        let driver = runtime.driver();
        admin::write(&view, runtime.controller(driver.as_deref()), &request).await
    };
    // A library user's server may run without Tokio, and then has no blocking threads to use.
    let Ok(tokio) = tokio::runtime::Handle::try_current() else {
        return command.await;
    };
    let done = blocking(move || tokio.block_on(command)).await;
    done.unwrap_or_else(|error| error)
}

/// Renders a page, after asking the peers if the page covers the whole cluster.
async fn read<A: Adapter>(
    adapter: Arc<A>,
    mut view: View<Arc<A>>,
    request: Request,
    reader: Reader,
) -> Result<Response, Response> {
    let mut survey = Survey::default();
    let asked = admin::question(&view, &request);
    if let (Some(driver), Some(asked)) = (adapter.runtime().gossip(), asked) {
        // A view keeps the counters of its configuration in memory.
        drop(view);
        let taken = driver.survey(asked.question, asked.inquiry).await;
        view = View::of(adapter);
        // No survey can be taken while gossip is busy or restarting. The page is still rendered,
        // without the peers' answers.
        survey = taken.unwrap_or_else(|| unanswered(&view));
    }
    // Rendering takes longer the more rules there are, so it also runs on a blocking thread.
    blocking(move || admin::read_surveyed(&view, &request, &survey, reader)).await
}
