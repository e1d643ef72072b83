//! The thread that posts events. It starts when a policy first names a receiver, and runs its own
//! single-threaded tokio runtime, since the host may have none.
//!
//! It posts the outbox's batches in order, each as a JSON array. Only a 2xx answer counts as
//! delivered, and the outbox retries anything else. Redirects are not followed. The token and the
//! URL beyond its port are never logged or shown, since either can be a secret.
// defines: evt-7

use std::time::Duration;

use bytes::Bytes;
use gabion_rule::receiver::Receiver;
use gabion_support::client::{AGENT, Https, Target, bearer, client, describe, retry_after};
use http::{Request, header};
use http_body_util::{BodyExt as _, Full};
use tokio::runtime::Runtime;
use tokio::time::timeout;
use url::Url;

use super::Shared;
use super::memory::Failure;
use super::outbox::{Batch, Refusal};

const TIMEOUT: Duration = Duration::from_secs(10);
/// The wait for the body of an answer, which is read only to keep the connection.
const BODY_TIMEOUT: Duration = Duration::from_millis(100);

/// A client and its connection, which last while posts follow each other without a pause. Each new
/// session reads `ca_file` again.
struct Session {
    receiver: Receiver,
    /// The URL to post to.
    target: Target,
    client: Https<Full<Bytes>>,
    runtime: Runtime,
}

/// Posts batches until the outbox is closed.
pub(super) fn run(shared: &Shared) {
    while shared.outbox.wait() {
        let mut session = None;
        while let Some(batch) = shared.outbox.take_due() {
            let result = post(&mut session, &batch);
            shared.outbox.finish(batch, result, &shared.memory);
        }
        end(session);
    }
}

/// Reads the files that a post needs, so that a fault in them shows before the first event.
pub(super) fn check(receiver: &Receiver) -> Result<(), String> {
    let url = Url::parse(&receiver.url).map_err(|error| describe(&error))?;
    client::<Full<Bytes>>(receiver.ca_file.as_deref(), &url)?;
    if let Some(path) = &receiver.token_file {
        bearer(path)?;
    }
    Ok(())
}

fn end(session: Option<Session>) {
    if let Some(session) = session {
        // A name server that does not answer must not hold this thread.
        session.runtime.shutdown_background();
    }
}

fn no_answer(why: String) -> Refusal {
    Refusal {
        failure: Failure::NoAnswer,
        why,
        retry_after: None,
    }
}

/// Posts one batch. It starts a session if there is none, or if a reload has changed the receiver.
/// A fault in that setup, such as an unreadable `ca_file`, is retried like a missing answer.
fn post(session: &mut Option<Session>, batch: &Batch) -> Result<(), Refusal> {
    end(session.take_if(|session| session.receiver != batch.receiver));
    let session = match session {
        Some(session) => session,
        None => session.insert(Session::new(&batch.receiver).map_err(no_answer)?),
    };
    let request = session.request(batch.body()).map_err(no_answer)?;
    session.runtime.block_on(session.send(request))
}

impl Session {
    fn new(receiver: &Receiver) -> Result<Session, String> {
        let url = Url::parse(&receiver.url).map_err(|error| describe(&error))?;
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build();
        Ok(Session {
            receiver: receiver.clone(),
            client: client(receiver.ca_file.as_deref(), &url)?,
            target: Target::new(url, &receiver.url)?,
            runtime: runtime.map_err(|error| describe(&error))?,
        })
    }

    /// Builds a post. The token's file is read each time, so a new token needs no reload.
    fn request(&self, body: String) -> Result<Request<Full<Bytes>>, String> {
        let mut request = Request::post(&self.target.uri)
            .header(header::USER_AGENT, AGENT)
            .header(header::CONTENT_TYPE, "application/json");
        if let Some(path) = &self.receiver.token_file {
            request = request.header(header::AUTHORIZATION, bearer(path)?);
        }
        request.body(body.into()).map_err(|error| describe(&error))
    }

    async fn send(&self, request: Request<Full<Bytes>>) -> Result<(), Refusal> {
        let response = match timeout(TIMEOUT, self.client.request(request)).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return Err(no_answer(describe(&error))),
            Err(_) => return Err(no_answer(format!("there was no answer in {TIMEOUT:?}"))),
        };
        let status = response.status();
        if !status.is_success() {
            let mut why = format!("the server answered {status}");
            if status.is_redirection() {
                why += "; redirects are not followed, so give the final URL";
            }
            return Err(Refusal {
                failure: Failure::Status(status.as_u16()),
                why,
                retry_after: retry_after(&response),
            });
        }
        let mut body = response.into_body();
        let read = async { while let Some(Ok(_)) = body.frame().await {} };
        let _ = timeout(BODY_TIMEOUT, read).await; // the status has said it all
        Ok(())
    }
}
