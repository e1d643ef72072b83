//! The addresses of the four listeners.
//!
//! Each of `envoy_bind`, `admin_bind`, `json_bind` and `forward_auth_bind` is a TCP address, a Unix
//! socket or `off`. Only `admin_bind` has an address by default. The gRPC port is optional like the
//! others: readiness, reloads and the graceful shutdown work the same without it. Listeners are
//! bound once, so a change takes effect at the next start.
// defines: conf-2

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use gabion_rule::policy::MapReader;
use gabion_rule::policy::yaml::{Node, Value};

use super::settings::Settings;
use super::{Bind, WARNING, listen};

pub(crate) const ADMIN_BIND: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9090);

/// The top-level keys of a policy file, which nginx and Envoy read too, and which names no port.
const POLICY_KEYS: [&str; 4] = ["limits", "flags", "attributes", "events"];

const ENVOY_BIND_CHOICES: &str = "add the line `envoy_bind: off` if no Envoy or other gRPC client \
    calls gabiond, `envoy_bind: 127.0.0.1:8081` for callers on this host, or `envoy_bind: \
    0.0.0.0:8081` to let every host that reaches the port spend any key's quota. The variable \
    GABION_ENVOY_BIND sets it too";

/// Why a configuration is read, which decides whether it must state `envoy_bind`.
///
/// No default is safe for a member that serves. An open port lets anyone spend quota, and a closed
/// port makes a remote Envoy admit every request.
// defines: conf-3
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Only the rules or settings are looked at. Without `envoy_bind`, the port is off.
    #[default]
    Inspect,
    /// `gabiond check`: as `Serve`, except that a policy file is accepted with a note.
    Check,
    /// A start or a reload, for which a missing `envoy_bind` is an error.
    Serve,
}

/// Whether a file holds only a policy, and no setting of gabiond.
pub(super) fn is_policy(root: &Node) -> bool {
    let Value::Map(entries) = &root.value else {
        return false;
    };
    entries
        .iter()
        .all(|entry| POLICY_KEYS.contains(&entry.key.as_str()))
}

/// Where each listener is; `None` if it is off. `envoy` is the gRPC port.
pub(super) struct Binds {
    pub(super) envoy: Option<Bind>,
    pub(super) admin: Option<Bind>,
    pub(super) json: Option<Bind>,
    pub(super) forward_auth: Option<Bind>,
}

impl Binds {
    /// Checks the four settings against each other, and against those of TLS.
    pub(super) fn check(
        settings: &Settings,
        map: &MapReader<'_, '_>,
        purpose: Purpose,
        notices: &mut Vec<String>,
    ) -> Self {
        let binds = Self {
            envoy: settings.envoy_bind.clone().unwrap_or_default().0,
            admin: match &settings.admin_bind {
                Some(listener) => listener.0.clone(),
                None => Some(ADMIN_BIND.into()),
            },
            json: settings.json_bind.0.clone(),
            forward_auth: settings.forward_auth_bind.0.clone(),
        };
        if settings.envoy_bind.is_none() {
            match purpose {
                Purpose::Inspect => {}
                Purpose::Check => notices.push(format!(
                    "this file is only a policy. To serve it with gabiond, {ENVOY_BIND_CHOICES}"
                )),
                Purpose::Serve => {
                    map.problem(
                        "envoy_bind",
                        format!("this key is required; {ENVOY_BIND_CHOICES}"),
                    );
                }
            }
        } else if binds.envoy.is_none() && binds.json.is_none() && binds.forward_auth.is_none() {
            notices.push(format!(
                "{WARNING}envoy_bind is off, and there is no json_bind or forward_auth_bind, so \
                 this member decides no request"
            ));
        }
        if settings.json_tls.is_some() && binds.json.is_none() {
            map.problem("json_tls", "it requires json_bind");
        }
        if settings.tls.is_some() && binds.envoy.is_none() {
            notices.push(format!(
                "{WARNING}tls has no effect while envoy_bind is off"
            ));
        }
        let all = [
            ("envoy_bind", binds.envoy.as_ref()),
            ("admin_bind", binds.admin.as_ref()),
            ("json_bind", binds.json.as_ref()),
            ("forward_auth_bind", binds.forward_auth.as_ref()),
        ];
        listen::check_distinct(map, &all);
        binds
    }
}
