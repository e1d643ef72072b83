//! Tells the driver's health monitor about this instance, and chooses the log level of its
//! warnings.
//!
//! nginx logs only errors by default. So a warning of the driver is logged as an error, unless it
//! also occurs in a healthy cluster.

use gabion::driver::internal::{Hosting, Terms};

use crate::settings::Settings;

/// What the driver's monitor must know of this instance.
pub(crate) fn hosting(settings: &Settings) -> Hosting {
    let terms = Terms {
        bind: "gabion_gossip_bind",
        keys: "gabion_auth_key_file",
        cluster: "gabion_gossip_cluster",
        peers: "gabion_peers, gabion_peers_file or discovery",
    };
    Hosting {
        terms,
        has_predecessor: settings.is_upgrading(),
    }
}

/// Whether a warning also occurs in a healthy cluster. The driver's monitor reports the conditions
/// behind those if they last. All others are errors. `fields` are the warning's, as text.
#[cfg(feature = "ngx-module")]
pub(crate) fn is_routine(event: &str, fields: &str, uptime_ns: u64) -> bool {
    match event {
        "gossip_fallback_port"
        | "ready_without_peers"
        | "limit_differs"
        | "bad_signature"
        | "foreign_cluster"
        | "one_way_link" => true,
        "gossip_bind_failed" => {
            fields.contains(&std::io::Error::from_raw_os_error(libc::EADDRINUSE).to_string())
        }
        // The driver repeats this one every minute.
        "clock_skew" => uptime_ns < gabion::driver::limits::WARN_EVERY_NS,
        _ => false,
    }
}
