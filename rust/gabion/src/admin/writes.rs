//! The POST routes: resets, bans, exemptions and flags. Each response says whether the change
//! is cluster-wide.

use gabion_driver::OrderError;
use gabion_node::Reach;
use gabion_rule::internal::manual::Kind;
use gabion_rule::Share;
use serde_json::{json, Value};

use super::commands::{describe, CommandError, Controller};
use super::query::Query;
use super::{manual, Admin, Request, Response};

const FLAG: &str = "POST /flags/NAME?value=on, off, 25% or default";

impl From<CommandError> for Response {
    fn from(error: CommandError) -> Self {
        let status = match error {
            CommandError::NoLimiter { .. } | CommandError::NoFlag { .. } => 404,
            CommandError::Gossip(OrderError::NotRunning) => 503,
            CommandError::Gossip(_) => 409,
        };
        Response::error(status, error.to_string())
    }
}

/// Carries out a POST. This member's decisions see the change when the future completes.
pub async fn write(admin: &impl Admin, controller: Controller<'_>, request: &Request) -> Response {
    let done = match request.route() {
        ("reset", None) => super::reset::reset(admin, controller, request).await,
        ("ban", None) => manual::give(admin, controller, Kind::Ban, request),
        ("exempt", None) => manual::give(admin, controller, Kind::Exemption, request),
        ("flags", Some(name)) => set_flag(admin, controller, name, request).await,
        _ => Err(request.unrouted()),
    };
    done.map_or_else(|error| error, |body| Response::json(200, &body))
}

async fn set_flag(
    admin: &impl Admin,
    controller: Controller<'_>,
    name: &str,
    request: &Request,
) -> Result<Value, Response> {
    let query = Query::parse(request, &["value"], FLAG)?;
    let value = query.one("value")?;
    let value = value.ok_or_else(|| query.error("exactly one value= is expected"))?;
    let share = (value != "default").then(|| value.parse::<Share>());
    let share = share.transpose().map_err(|e| query.error(&e.to_string()))?;
    let flags = admin.summary().flags;
    let reach = controller.set_flag(&flags, name, share).await?;
    let reason = match reach {
        Reach::Cluster => "",
        Reach::Local => ": gossip has no auth_key_file or is not configured",
    };
    let (reach, scope) = describe(reach);
    Ok(json!({
        "name": name,
        "set": share.map(|share| share.to_string()),
        "reach": reach,
        "message": format!("flag {name} is {value} {scope}{reason}"),
    }))
}
