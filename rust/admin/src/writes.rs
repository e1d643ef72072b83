//! The POST routes: resets, bans, exemptions, adjustments and flags. Each response says whether the
//! change is cluster-wide.
//!
//! An operator must be able to trust a ban, so the answer to a ban or an exemption says where it
//! falls short:
//!
//! - It names up to 32 peers that are down, or that ignore it because of their release or their
//!   counter secret. It names a longer ban or exemption that it replaces, and a manual ban that
//!   still denies the address.
//! - For a key, it says if a request with just that key can skip the rule: because of a flag, or
//!   because another rule `replaces` it or ends the evaluation with `last`. If a peer is known to
//!   have other rules, the member asks all peers, and names those at which the rule has another
//!   mode, window, key or name.
//! - For the ban of a network, it says if the member enforces no rule.
//! - It names a second `client_address` attribute with other inputs or proxies than the first,
//!   since bans go only by the first.
//! - A member notes the addresses of a sample of its requests for ten minutes. For a network, the
//!   answer warns if a sampled request had no client address, met no enforced rule (for a ban), or
//!   had several addresses (for an exemption). Of all warnings from its sample, a member gives
//!   only the first that applies.
//! - It warns if sampled clients are known only by a shorter prefix than the network's, since a ban
//!   of one address cannot match a client that is known only as a /24. The client 192.0.2.0 counts
//!   as that /24 if its request has 192.0.2.77 in a forwarded header.
//! - It warns if all sampled addresses are private, and the network is either public or contains
//!   the latest sampled address. Those addresses may be a proxy's.
//! - It names a sampled address of the network that was only in a header such as `X-Forwarded-For`,
//!   while its request counted as that of another address.
//! - It adds what the peers say to the same questions about a network, and names the peers that do
//!   not answer.
//!
//! A member that has begun to leave answers 503. In nginx, a command that a change of leader
//! interrupts goes to the next leader. Lifting a ban or an exemption that the member does not know
//! emits no event.
// defines: ban-22

mod adjust;
pub(crate) mod client;
pub mod commands;
mod decree;
mod key;
mod reset;

use gabion_driver::{ControlError, DriverHandle};
use gabion_rule::manual::Kind;
use gabion_rule::{Share, adjustment};
use gabion_support::prose::listed;

use crate::reply::FlagChange;
use crate::service::error::ErrorCode;
use crate::service::query::Query;
use crate::service::routes::{Method, Route};
use crate::service::{Admin, Request, Response};
use commands::{CommandError, Controller, reach_name, reach_text};

const FLAG: &str = "POST /flags/NAME?value=on, off, 25% or default";

impl From<CommandError> for Response {
    fn from(error: CommandError) -> Self {
        let (status, code) = match error {
            CommandError::NoLimiter { .. } => (404, ErrorCode::UnknownRule),
            CommandError::NoFlag { .. } => (404, ErrorCode::UnknownFlag),
            CommandError::Gossip(ControlError::NotRunning) => (503, ErrorCode::Unavailable),
            CommandError::Gossip(_) => (409, ErrorCode::Refused),
        };
        Response::coded(status, code, error.to_string())
    }
}

/// Carries out a POST. This member's decisions see the change when the future completes.
pub async fn write(admin: &dyn Admin, controller: Controller<'_>, request: &Request) -> Response {
    let done = match request.route(Method::Post) {
        Some(Route::Reset) => reset::reset(admin, controller, request).await,
        Some(Route::Ban) => give(admin, controller, Kind::Ban, request).await,
        Some(Route::Exempt) => give(admin, controller, Kind::Exemption, request).await,
        Some(Route::Grant) => adjust(admin, controller, adjustment::Kind::Grant, request),
        Some(Route::Correct) => adjust(admin, controller, adjustment::Kind::Correction, request),
        Some(Route::SetFlag) => set_flag(admin, controller, request).await,
        _ => Err(request.unrouted()),
    };
    done.unwrap_or_else(|error| error)
}

/// Gives or lifts a ban or an exemption, for a client's network or for one key.
async fn give(
    admin: &dyn Admin,
    controller: Controller<'_>,
    kind: Kind,
    request: &Request,
) -> Result<Response, Response> {
    let response = if request.names_client() {
        client::give(admin, controller, kind, request).await?
    } else {
        key::give(admin, controller, kind, request).await?
    };
    unless_stopping(controller, response)
}

/// Gives a grant or a correction.
fn adjust(
    admin: &dyn Admin,
    controller: Controller<'_>,
    kind: adjustment::Kind,
    request: &Request,
) -> Result<Response, Response> {
    let change = adjust::carry_out(admin, controller, kind, request)?;
    unless_stopping(controller, Response::reply(change))
}

fn unless_stopping(controller: Controller<'_>, response: Response) -> Result<Response, Response> {
    // The driver replicates the command from the table. This is checked after the write, because a
    // driver that begins to stop only later still reads the table. spec: ban-22
    if controller.driver.is_some_and(DriverHandle::is_stopping) {
        let error = "this member is stopping or reloading, so the command may be lost; try again";
        return Err(Response::coded(503, ErrorCode::Unavailable, error));
    }
    Ok(response)
}

async fn set_flag(
    admin: &dyn Admin,
    controller: Controller<'_>,
    request: &Request,
) -> Result<Response, Response> {
    let name = request.name();
    let query = Query::parse(request, &["value"], FLAG)?;
    let Some(value) = query.one("value")? else {
        return Err(query.error("exactly one value= is expected"));
    };
    let share = if value == "default" {
        None
    } else {
        let share = value.parse::<Share>();
        Some(share.map_err(|error| query.error(&error.to_string()))?)
    };
    let summary = admin.summary();
    let reach = controller.set_flag(&summary.flags, name, share).await?;
    let mut message = format!("flag {name} is {value} {}", reach_text(reach));
    if let Some(peers) = listed(summary.gossip.peers_ignoring_exemptions()) {
        message += &format!("; but a member of an earlier release ignores that: {peers}");
    }
    Ok(Response::reply(FlagChange {
        name: name.to_owned(),
        set: share.map(|share| share.to_string()),
        reach: reach_name(reach).to_owned(),
        message,
    }))
}
