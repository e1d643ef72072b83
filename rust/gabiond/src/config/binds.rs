//! The addresses of the four listeners, and warnings about those that are open only by default.
//!
//! Each of `envoy_bind`, `admin_bind`, `json_bind` and `forward_auth_bind` is a TCP address, a Unix
//! socket or `off`. Only the first two have a default. The gRPC port is optional like the others:
//! readiness, reloads and the graceful shutdown work the same without it. Listeners are bound once,
//! so a change takes effect at the next start.
// defines: conf-2

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use gabion::rule::policy::MapReader;

use super::{Bind, WARNING, listen};

const ENVOY_BIND: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 8081);
pub(crate) const ADMIN_BIND: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9090);

/// Who can connect to a listener, from the fewest to the most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    SocketFile,
    Loopback,
    OneInterface,
    EveryInterface,
}

impl Reach {
    fn of(bind: &Bind) -> Self {
        match bind.tcp().map(|address| address.ip().to_canonical()) {
            None => Self::SocketFile,
            Some(ip) if ip.is_loopback() => Self::Loopback,
            Some(ip) if ip.is_unspecified() => Self::EveryInterface,
            Some(_) => Self::OneInterface,
        }
    }
}

/// Where each listener is; `None` if it is off. `envoy` is the gRPC port.
pub(super) struct Binds {
    pub(super) envoy: Option<Bind>,
    pub(super) admin: Option<Bind>,
    pub(super) json: Option<Bind>,
    pub(super) forward_auth: Option<Bind>,
}

impl Binds {
    /// Reads the four settings, and applies the defaults.
    ///
    /// An operator who restricts one listener may not know that another is open by default. So
    /// there is a warning if a default has a wider [`Reach`] than every gRPC, JSON and forward-auth
    /// listener that is set, or than `admin_bind` if none of those is set. For example, `json_bind:
    /// 127.0.0.1:8080` alone leaves the gRPC port on every interface, and gets the warning.
    /// `check`, the start and each reload all report it. An environment variable counts as setting
    /// a listener, as the file does.
    // defines: conf-3
    pub(super) fn read(map: &mut MapReader<'_, '_>, notices: &mut Vec<String>) -> Self {
        let mut binds = Self {
            envoy: listen::bind(map, "envoy_bind"),
            admin: listen::bind(map, "admin_bind"),
            json: listen::bind(map, "json_bind"),
            forward_auth: listen::bind(map, "forward_auth_bind"),
        };
        // This precedes the defaults, so that it covers only the listeners that are set.
        let named_reach = binds.reach(map.node("json_tls").is_some());
        for (key, bind, default, risk) in [
            (
                "envoy_bind",
                &mut binds.envoy,
                ENVOY_BIND,
                "whoever reaches that gRPC port can spend any key's quota",
            ),
            (
                "admin_bind",
                &mut binds.admin,
                ADMIN_BIND,
                "every user of this host can reach the admin API",
            ),
        ] {
            if map.node(key).is_some() {
                continue;
            }
            let default = Bind::from(default);
            if named_reach.is_some_and(|named| Reach::of(&default) > named) {
                notices.push(format!(
                    "{WARNING}{key} is not set, and its default of {default} is wider than the \
                     listeners that are set: {risk}. Set {key} to off, or to an address"
                ));
            }
            *bind = Some(default);
        }
        if binds.deciding().next().is_none() {
            notices.push(format!(
                "{WARNING}envoy_bind is off, and there is no json_bind or forward_auth_bind, so \
                 this member decides no request"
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

    /// The listeners that decide requests.
    fn deciding(&self) -> impl Iterator<Item = &Bind> {
        [&self.envoy, &self.json, &self.forward_auth]
            .into_iter()
            .flatten()
    }

    /// The widest reach of the listeners that decide requests, or that of the admin port if there
    /// are none. The admin port is only the fallback because one that is open to a metrics scraper
    /// does not say who may spend quota.
    ///
    /// A listener with `json_tls` or `trusted_proxies` is guarded, so it counts as narrower than an
    /// open one even if it is on every interface.
    fn reach(&self, has_json_tls: bool) -> Option<Reach> {
        let mut widest = None;
        for (bind, is_guarded) in [
            (&self.envoy, false),
            (&self.json, has_json_tls),
            (&self.forward_auth, true), // by its trusted proxies
        ] {
            let most = if is_guarded {
                Reach::OneInterface
            } else {
                Reach::EveryInterface
            };
            widest = widest.max(bind.as_ref().map(|bind| Reach::of(bind).min(most)));
        }
        widest.or(self.admin.as_ref().map(Reach::of))
    }
}
