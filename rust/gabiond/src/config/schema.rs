//! The names of all settings that an environment variable can override.
//!
//! Tests keep this list in step with the reader.

/// A section with its keys; the section "" is the top of the file.
const SECTIONS: [(&str, &[&str]); 15] = [
    (
        "",
        &[
            "envoy_bind",
            "admin_bind",
            "json_bind",
            "forward_auth_bind",
            "admin_token_file",
            "rules_file",
            "drain_timeout",
            "exact_timeout_min",
            "exact_timeout_max",
            "response_headers",
            "dynamic_metadata",
        ],
    ),
    (
        "server",
        &[
            "max_connections",
            "max_streams_per_connection",
            "max_request_bytes",
            "max_header_bytes",
            "keepalive_interval",
            "keepalive_timeout",
            "handshake_timeout",
            "idle_timeout",
            "write_timeout",
            "max_connection_age",
            "reflection",
            "socket_mode",
        ],
    ),
    (
        "reference",
        &[
            "directory",
            "ignore_dot_files",
            "merge_domains",
            "shadow_mode",
            "quota_mode",
            "calendar_months",
            "pace",
        ],
    ),
    ("tls", &TLS),
    ("admin_tls", &TLS),
    ("json_tls", &TLS),
    ("forward_auth_tls", &TLS),
    (
        "forward_auth",
        &["trusted_proxies", "domain", "reject_status"],
    ),
    (
        "gossip",
        &[
            "bind",
            "cluster_id",
            "cluster_id_hash",
            "auth_key_file",
            "key_secret_file",
        ],
    ),
    (
        "discovery",
        &[
            "static",
            "dns",
            "file",
            "self_addr",
            "kubernetes",
            "namespace_allow",
            "service_allow",
            "gossip_port",
        ],
    ),
    (
        "storage",
        &[
            "table_bytes",
            "state_file",
            "state_interval",
            "override_cardinality",
            "max_descriptor_count",
            "max_descriptor_bytes",
            "max_key_bytes",
        ],
    ),
    (
        "runtime",
        &[
            "worker_threads",
            "rng_seed",
            "node_id_seed",
            "clock_ahead",
            "member_place",
        ],
    ),
    ("log", &["format", "denials"]),
    ("traces", &["endpoint", "sample_every"]),
    (
        "observe",
        &["keys", "sample", "values", "rule_series", "value_series"],
    ),
];

/// The keys of a TLS section.
const TLS: [&str; 4] = ["cert_file", "key_file", "client_ca_file", "min_version"];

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

/// Every section and key: those above, and those that nginx shares.
pub(super) fn settings() -> impl Iterator<Item = (&'static str, &'static str)> {
    let own = SECTIONS
        .iter()
        .flat_map(|(section, keys)| keys.iter().map(move |key| (*section, *key)));
    let shared = gabion::settings::SETTINGS.iter();
    own.chain(shared.filter_map(|setting| setting.path.split_once('.')))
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
    use gabion_rule::policy::{MapReader, Problems, yaml};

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

    fn accepted_keys(section: &str) -> Vec<&'static str> {
        let text = match section {
            "" => "qqqqqqqq: 1".to_owned(),
            _ => format!("{section}: {{qqqqqqqq: 1}}"),
        };
        let root = yaml::parse("g", &text).unwrap();
        let problems = Problems::new("g");
        let map = MapReader::new(&root, "", &problems).unwrap();
        let purpose = crate::config::Purpose::Inspect;
        crate::config::read::config(
            map,
            "".as_ref(),
            &problems,
            Vec::new(),
            &Default::default(),
            purpose,
        );
        problems.accepted_keys()
    }

    #[test]
    fn the_reader_knows_every_setting() {
        for (section, key) in settings() {
            let error = error_for(section, key);
            assert!(!error.contains("unknown key"), "{section}.{key}: {error}");
        }
    }

    #[test]
    fn the_reader_knows_no_other_setting() {
        for (section, _) in SECTIONS {
            let known = accepted_keys(section);
            assert!(!known.is_empty(), "{section}");
            let is_section = |key| SECTIONS.iter().any(|(section, _)| *section == key);
            let is_structured = |key| {
                is_section(key)
                    || ["limits", "flags", "attributes", "events", "headers"].contains(&key)
            };
            for key in known.into_iter().filter(|key| !is_structured(*key)) {
                assert!(settings().any(|s| s == (section, key)), "{section}.{key}");
            }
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
