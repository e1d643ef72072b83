//! gabiond's own fields in the `/snapshot` page: its bound addresses, the statistics of each
//! listening port, and its memory estimate.

use gabion::runtime::View;
use serde_json::{Value, json};

use crate::member::Member;
use crate::net;

/// The whole page.
pub fn of(member: &Member) -> Value {
    let view = View::of(member);
    let snapshot = gabion_admin::status::snapshot(&view, own_fields(member));
    json!(snapshot)
}

pub(crate) fn own_fields(member: &Member) -> Value {
    let ports = member
        .ports()
        .iter()
        .map(|(name, view)| (*name, port_json(view)));
    json!({
        "addresses": member.addresses(),
        "ports": ports.collect::<Value>(),
        "memory": member.memory(),
    })
}

/// One entry of `ports`: the port's connection counts and the state of its certificates.
fn port_json(view: &net::View) -> Value {
    let mut port = Value::from_iter(view.events().counts());
    port["open"] = json!(view.open());
    port["open_max"] = json!(view.most());
    // These three values have two documented names each.
    port["open_most"] = port["open_max"].clone();
    port["closed_idle"] = port["closed_silent"].clone();
    port["closed_write_timeout"] = port["closed_stuck"].clone();
    port["tls"] = view.tls().map_or(Value::Null, |source| {
        json!({
            "expires_unix_s": source.expires_unix_s(),
            "reloads": source.reloads(),
            "refusals": source.refusals(),
        })
    });
    port
}
