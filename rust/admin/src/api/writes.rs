//! The POST routes: resets, bans, exemptions and flags. Each response says whether the change
//! is cluster-wide.

use gabion_driver::{DriverHandle, OrderError};
use gabion_node::Reach;
use gabion_rule::Share;
use gabion_rule::manual::Kind;

use super::commands::{CommandError, Controller, reach_name, reach_text};
use super::error::ErrorCode;
use super::query::Query;
use super::routes::{Method, Route};
use super::{Admin, Request, Response, clients, manual, reset};
use crate::reply::FlagChange;

const FLAG: &str = "POST /flags/NAME?value=on, off, 25% or default";

impl From<CommandError> for Response {
    fn from(error: CommandError) -> Self {
        let (status, code) = match error {
            CommandError::NoLimiter { .. } => (404, ErrorCode::UnknownRule),
            CommandError::NoFlag { .. } => (404, ErrorCode::UnknownFlag),
            CommandError::Gossip(OrderError::NotRunning) => (503, ErrorCode::Unavailable),
            CommandError::Gossip(_) => (409, ErrorCode::Refused),
        };
        Response::coded(status, code, error.to_string())
    }
}

/// Carries out a POST. This member's decisions see the change when the future completes.
pub async fn write(admin: &impl Admin, controller: Controller<'_>, request: &Request) -> Response {
    let done = match request.route(Method::Post) {
        Some(Route::Reset) => reset::reset(admin, controller, request).await,
        Some(Route::Ban) => give(admin, controller, Kind::Ban, request).await,
        Some(Route::Exempt) => give(admin, controller, Kind::Exemption, request).await,
        Some(Route::SetFlag) => set_flag(admin, controller, request).await,
        _ => Err(request.unrouted()),
    };
    done.unwrap_or_else(|error| error)
}

async fn give(
    admin: &impl Admin,
    controller: Controller<'_>,
    kind: Kind,
    request: &Request,
) -> Result<Response, Response> {
    let response = if request.names_client() {
        clients::give(admin, controller, kind, request).await?
    } else {
        manual::give(admin, controller, kind, request).await?
    };
    // Checked after the write, since a driver that stops later still reads it. spec: ban-22
    if controller.driver.is_some_and(DriverHandle::is_stopping) {
        let error = "this member is stopping or reloading, so the command may be lost; try again";
        return Err(Response::coded(503, ErrorCode::Unavailable, error));
    }
    Ok(response)
}

async fn set_flag(
    admin: &impl Admin,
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
    let flags = admin.summary().flags;
    let reach = controller.set_flag(&flags, name, share).await?;
    let reason = match reach {
        Reach::Cluster => "",
        Reach::Local => ": gossip has no auth_key_file or is not configured",
    };
    Ok(Response::reply(FlagChange {
        name: name.to_owned(),
        set: share.map(|share| share.to_string()),
        reach: reach_name(reach).to_owned(),
        message: format!("flag {name} is {value} {}{reason}", reach_text(reach)),
    }))
}
