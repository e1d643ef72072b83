//! Tells the driver's health monitor about this instance, and chooses the log level of its
//! warnings.
//!
//! nginx logs only errors by default. So a warning of the driver is logged as an error, unless it
//! also occurs in a healthy cluster.

use gabion_driver::{Hosting, Terms};

use crate::config::settings::Settings;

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

/// Whether a warning also occurs in a healthy cluster. The monitor reports the condition behind
/// such a warning if it lasts. All other warnings are logged as errors. `fields` are the warning's,
/// as text.
#[cfg(feature = "ngx-module")]
pub(crate) fn is_routine(event: &str, fields: &str, uptime_ns: u64) -> bool {
    match event {
        "gossip_fallback_port"
        | "ready_without_peers"
        | "limit_differs"
        | "bad_signature"
        | "foreign_cluster"
        | "one_way_link" => true,
        // A port that is in use is routine, since a predecessor may not have released it yet.
        "gossip_bind_failed" => {
            fields.contains(&std::io::Error::from_raw_os_error(libc::EADDRINUSE).to_string())
        }
        // The driver repeats this warning every minute. It is routine only during the first minute.
        "clock_skew" => uptime_ns < gabion_driver::limits::WARN_EVERY_NS,
        _ => false,
    }
}
