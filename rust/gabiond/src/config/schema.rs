//! The settings that an environment variable can override, as the serde structs name them.

use gabion::config::{Discovery, ExactTimeout, GossipConfig, RuntimeConfig, Seeds, StorageConfig};
use gabion_rule::policy::keys_of;

use super::forward_auth::ForwardAuthConfig;
use super::observe::TracesConfig;
use super::reference::ReferenceConfig;
use super::settings::Settings;
use super::{Log, Observe, Runtime, Server, Storage, Tls};

/// Each struct's keys, with the section that has them; the section "" is the top of the file.
fn sections() -> [(&'static str, &'static [&'static str]); 20] {
    [
        ("", keys_of::<Settings>()),
        ("", keys_of::<ExactTimeout>()),
        ("", &["rules_file"]),
        ("server", keys_of::<Server>()),
        ("reference", keys_of::<ReferenceConfig>()),
        ("tls", keys_of::<Tls>()),
        ("admin_tls", keys_of::<Tls>()),
        ("json_tls", keys_of::<Tls>()),
        ("forward_auth_tls", keys_of::<Tls>()),
        ("forward_auth", keys_of::<ForwardAuthConfig>()),
        ("gossip", keys_of::<GossipConfig>()),
        ("discovery", keys_of::<Discovery>()),
        ("storage", keys_of::<StorageConfig>()),
        ("storage", keys_of::<Storage>()),
        ("runtime", keys_of::<RuntimeConfig>()),
        ("runtime", keys_of::<Seeds>()),
        ("runtime", keys_of::<Runtime>()),
        ("log", keys_of::<Log>()),
        ("traces", keys_of::<TracesConfig>()),
        ("observe", keys_of::<Observe>()),
    ]
}

/// Settings that hold several values; an environment variable separates them by commas.
pub(super) const LISTS: [(&str, &str); 7] = [
    ("", "rules_file"),
    ("", "response_headers"),
    ("", "dynamic_metadata"),
    ("forward_auth", "trusted_proxies"),
    ("discovery", "static"),
    ("discovery", "namespace_allow"),
    ("discovery", "service_allow"),
];

/// Every section and key, except the keys whose value is a mapping, which no variable can hold.
pub(super) fn settings() -> impl Iterator<Item = (&'static str, &'static str)> {
    let sections = sections();
    let is_mapping = move |setting: (&str, &str)| match setting {
        ("", key) => sections.iter().any(|(section, _)| *section == key),
        _ => setting == ("forward_auth", "headers"),
    };
    let all = sections
        .into_iter()
        .flat_map(|(section, keys)| keys.iter().map(move |key| (section, *key)));
    all.filter(move |setting| !is_mapping(*setting))
}

/// The environment variable of a setting.
pub(super) fn variable(section: &str, key: &str) -> String {
    let joined = if section.is_empty() {
        key.to_owned()
    } else {
        format!("{section}_{key}")
    };
    format!("GABION_{}", joined.to_ascii_uppercase())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, Variables};

    const RULES: &str = "limits: []\n";

    /// The reader's error for an invalid value at this key.
    fn error_for(section: &str, key: &str) -> String {
        let line = match section {
            "" => format!("{key}: []\n"),
            _ => format!("{section}: {{{key}: [[]]}}\n"),
        };
        let config = Config::parse("g", &format!("{RULES}{line}"), &Variables::default());
        config
            .map(|_| String::new())
            .unwrap_or_else(|error| error.to_string())
    }

    #[test]
    fn the_reader_knows_every_setting() {
        for (section, key) in settings() {
            let error = error_for(section, key);
            assert!(!error.contains("unknown key"), "{section}.{key}: {error}");
        }
    }

    #[test]
    fn the_manual_names_every_setting() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../docs/reference/configuration.md"
        );
        let manual = std::fs::read_to_string(path).expect("the manual is part of the tree");
        for (section, key) in settings() {
            let dot = if section.is_empty() { "" } else { "." };
            let name = format!("`{section}{dot}{key}`");
            assert!(manual.contains(&name), "{name}");
        }
    }
}
