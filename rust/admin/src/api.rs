//! The admin API, independent of any HTTP server.
//!
//! An adapter implements [`Admin`] and turns each HTTP request into a [`Request`]. It checks
//! [`Access`], then passes a POST to [`write()`] and every other request to [`read`], which routes
//! it to its page. The adapter sends the [`Response`] with its own server.
//!
//! Some pages describe the whole cluster, although each member knows only its own requests. For
//! such a page, the adapter first calls `question`, puts the result to the peers in a survey, and
//! passes their answers to `read_surveyed`.

pub mod inquiry;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use gabion_support::heap;
use serde_json::Value;

use crate::instance::Instance;
use crate::metrics::Format;
use crate::pages::keys::{self, Listing};
use crate::pages::{explain, history};
use crate::peers::{Inquiry, NO_KEYS};
use crate::reader::Reader;
pub use crate::service::access::Access;
pub use crate::service::error::ErrorCode;
pub use crate::service::query::{Descriptor, QUERY_HEADER, QUERY_IN_HEADER, parse_descriptor};
pub use crate::service::routes::INDEX;
use crate::service::routes::Route;
pub use crate::service::{Admin, KeyForm, Request, Response, TOKEN_HEADER, routes};
use crate::survey::{Asked, Survey};
pub use crate::writes::client::CONFIRM_HINT;
pub use crate::writes::{commands, write};
use crate::{console, status, usage};

/// The `Authorization` header for a proxy that asks for `user:password`.
pub fn basic_authorization(user_and_password: &[u8]) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(user_and_password))
}

/// Whether answering a request can mean a wait for the peers, or a scan of the counter table.
pub fn is_slow(request: &Request) -> bool {
    request
        .read_route()
        .is_some_and(|route| route.spec().is_slow)
}

/// The headers of a response, besides its content type.
pub fn headers(request: &Request, response: &Response) -> Vec<(&'static str, &'static str)> {
    // A cache does not know that the request's `Gabion-Token` header changes the response, so no
    // response may be stored.
    let mut all = vec![
        ("X-Content-Type-Options", "nosniff"),
        ("Cache-Control", "no-store"),
    ];
    all.extend(response.header(request));
    if let ("ui", _) = request.split_path() {
        all.extend(console::headers());
    }
    all
}

/// What the peers must be asked before a request is answered, if anything.
pub fn question(admin: &dyn Admin, request: &Request) -> Option<Asked> {
    let (question, inquiry) = match request.read_route()? {
        Route::Keys => (
            keys::question(admin, request, keys::KEYS_SHOWN)?,
            Inquiry::Networks,
        ),
        Route::ConsoleState => {
            let question = keys::question(admin, request, console::BUSIEST_SHOWN.into());
            (question?, Inquiry::State)
        }
        Route::ConsoleTraffic => {
            let span = console::traffic::span(admin, request).ok()?;
            (NO_KEYS, Inquiry::Traffic(span))
        }
        Route::History => (NO_KEYS, history::inquiry(admin, request)?),
        _ => return None,
    };
    let inquiry = inquiry.sealed(admin);
    Some(Asked { question, inquiry })
}

/// Answers a request that changes nothing. The time it takes grows with the number of rules. It
/// asks no peers, so it lists the busiest keys of this member alone. Keys are given by id, as to a
/// reader without the token.
pub fn read(admin: &dyn Admin, request: &Request) -> Response {
    read_surveyed(admin, request, &Survey::default(), Reader::Anonymous)
}

/// As [`read`], with the peers' answers to the [`question`], and for any reader. The `reader` says
/// who is asking, and so whether keys are shown whole or only by their ids.
pub fn read_surveyed(
    admin: &dyn Admin,
    request: &Request,
    survey: &Survey,
    reader: Reader,
) -> Response {
    // A large page leaves much free memory in the heap, which this returns to the system.
    heap::trim_after(|| page(admin, request, survey, reader))
}

fn page(admin: &dyn Admin, request: &Request, survey: &Survey, reader: Reader) -> Response {
    let Some(route) = request.read_route() else {
        return request.unrouted();
    };
    let page = match route {
        Route::Index => Ok(Response::text(200, INDEX.to_owned())),
        Route::Health => Ok(Response::text(200, "ok\n".to_owned())),
        Route::Ready => Ok(Response::readiness(admin.summary().state)),
        Route::Metrics => Ok(metrics(admin, request)),
        Route::Snapshot => {
            let snapshot = status::snapshot_for(admin, admin.snapshot_fields(), reader);
            Ok(Response::json(200, &snapshot))
        }
        Route::Rules => keys::rules(admin, request, reader),
        Route::Keys => keys::keys(admin, request, Listing::Busiest, survey, reader),
        Route::Denied => keys::keys(admin, request, Listing::Denied, survey, reader),
        Route::Bans => keys::keys(admin, request, Listing::Banned, survey, reader),
        Route::Exemptions => keys::keys(admin, request, Listing::Exempt, survey, reader),
        Route::History => history::page(admin, request, survey, reader),
        Route::Usage => usage::page(admin, request, reader),
        Route::Explain => explain::page(admin, request, reader),
        Route::Console => Ok(console::page()),
        Route::ConsoleState => console::state::page(admin, request, survey, reader),
        Route::ConsoleSearch => console::search::page(admin, request, reader),
        Route::ConsoleShares => console::shares::page(admin, request),
        Route::ConsoleTraffic => console::traffic::page(admin, request, survey),
        Route::Flags => Ok(flags(admin)),
        Route::Flag => flag(admin, request.name()),
        // `Access` answers the first. The others are POST routes, which `read_route` never returns.
        Route::Token
        | Route::SetFlag
        | Route::Reset
        | Route::Ban
        | Route::Exempt
        | Route::Grant
        | Route::Correct
        | Route::Reload => Err(request.unrouted()),
    };
    match page {
        // A reader who gets ids in place of keys also gets a note on how to see the keys.
        Ok(page) => reader.annotated(page),
        Err(error) => error,
    }
}

fn metrics(admin: &dyn Admin, request: &Request) -> Response {
    let format = Format::accepted_by(request.accept.as_deref().unwrap_or_default());
    Response {
        status: 200,
        content_type: format.content_type(),
        body: admin.scrape().render(format),
    }
}

fn flags(instance: &dyn Instance) -> Response {
    let flags = instance.summary().flags;
    Response::json(200, &Value::from_iter(flags.iter().map(status::flag)))
}

fn flag(instance: &dyn Instance, name: &str) -> Result<Response, Response> {
    let flags = instance.summary().flags;
    let Some(flag) = flags.iter().find(|flag| flag.name == name) else {
        let error = format!("flag {name} is not declared; see GET /flags");
        return Err(Response::coded(404, ErrorCode::UnknownFlag, error));
    };
    Ok(Response::json(200, &status::flag(flag)))
}
