//! The settings that take effect only at start-up, so that a reload can report changes to them.
//!
//! A running gabiond cannot move its listeners or change its threads, for example. It records these
//! settings at the start, and compares each reloaded configuration with that record. The reload
//! still applies, but warns that the settings which differ need a restart.

use std::fmt::Debug;

use gabion::config::StartupSettings;

use crate::config::{Config, Runtime};

/// Records each such setting as its debug text, which is enough to compare two configurations.
pub(crate) fn startup_settings(config: &Config) -> StartupSettings {
    let auth = config.forward_auth.as_ref();
    let runtime = Runtime {
        member_place: None, // a reload applies this one
        ..config.runtime.clone()
    };
    let own: [(&str, &dyn Debug); 14] = [
        ("envoy_bind", &config.envoy_bind),
        ("json_bind", &config.json_bind),
        ("json_tls", &config.json_tls),
        ("forward_auth_bind", &auth.map(|auth| &auth.bind)),
        ("forward_auth_tls", &auth.and_then(|auth| auth.tls.as_ref())),
        ("admin_bind", &config.admin_bind),
        ("server", &config.server),
        ("tls", &config.tls),
        ("admin_tls", &config.admin_tls),
        ("drain_timeout", &config.drain_timeout),
        ("runtime", &runtime),
        ("log", &config.log),
        ("observe", &config.observe),
        ("traces", &config.traces),
    ];
    let mut all = StartupSettings::new(config.gossip.as_ref(), config.state_file.as_ref());
    for (name, value) in own {
        all = all.with(name, format!("{value:?}"));
    }
    all
}
