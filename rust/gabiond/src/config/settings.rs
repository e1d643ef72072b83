//! gabiond's settings as they are written, apart from the policy.

use std::path::{Path, PathBuf};
use std::time::Duration;

use gabion::config::values::{HOUR, SecretFile, number, time};
use gabion::config::{MemberConfig, ResponseHeaders, Seeds};
use gabion_rule::Rule;
use gabion_rule::policy::MapReader;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::answers::Metadata;
use super::forward_auth::ForwardAuthConfig;
use super::listen::Listener;
use super::observe::TracesConfig;
use super::reference::ReferenceConfig;
use super::{AdminToken, Log, Observe, Server, Storage, Tls};
use crate::limits::DRAIN_MAX;

/// The top-level keys that only gabiond has.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Settings {
    pub(super) envoy_bind: Option<Listener>,
    pub(super) admin_bind: Option<Listener>,
    pub(super) json_bind: Listener,
    pub(super) forward_auth_bind: Listener,
    pub(super) server: Server,
    pub(super) tls: Option<Tls>,
    pub(super) admin_tls: Option<Tls>,
    pub(super) json_tls: Option<Tls>,
    pub(super) forward_auth_tls: Option<Tls>,
    pub(super) forward_auth: Option<ForwardAuthConfig>,
    pub(super) admin_token_file: Option<SecretFile<AdminToken>>,
    #[serde(deserialize_with = "time::<0, { DRAIN_MAX.as_secs() * 1_000_000_000 }, _, _>")]
    pub(super) drain_timeout: Option<Duration>,
    pub(super) response_headers: ResponseHeaders,
    pub(super) dynamic_metadata: Metadata,
    pub(super) log: Log,
    pub(super) observe: Observe,
    pub(super) traces: TracesConfig,
    pub(super) reference: Option<ReferenceConfig>,
}

impl Settings {
    /// The file whose changes call for a reload: the admin token is rotated by changing it.
    pub(super) fn watched_file(&self) -> Option<PathBuf> {
        Some(PathBuf::from(&self.admin_token_file.as_ref()?.path))
    }

    /// Checks the section `server`, and loads the files of each TLS section once, so that errors in
    /// them are reported now.
    pub(super) fn check_ports(&self, document: &MapReader<'_, '_>) {
        self.server.check(document);
        for (section, tls) in [
            ("tls", &self.tls),
            ("admin_tls", &self.admin_tls),
            ("json_tls", &self.json_tls),
            ("forward_auth_tls", &self.forward_auth_tls),
        ] {
            if let Some(Err(error)) = tls.as_ref().map(crate::tls::check) {
                let path = format!("{section}.{}", error.file.key());
                document.problem(&path, error.to_string());
            }
        }
    }
}

/// The section `runtime`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Runtime {
    /// Threads that serve gRPC; `None`: one per core.
    #[serde(deserialize_with = "number::<1, 1_024, _, _>")]
    pub worker_threads: Option<usize>,
    /// For tests: shifts the clock forward at start-up.
    #[serde(rename = "clock_ahead", deserialize_with = "time::<0, HOUR, _, _>")]
    pub clock_ahead_ns: u64,
    /// The keys that nginx has too.
    #[serde(skip)]
    pub seeds: Seeds,
    /// See [`gabion::config::RuntimeConfig::member_place`].
    #[serde(skip)]
    pub member_place: Option<u32>,
}

/// The sections that every adapter has, with the keys that gabiond adds to two of them.
pub(super) struct MemberSettings {
    pub(super) shared: MemberConfig,
    pub(super) storage: Storage,
    pub(super) runtime: Runtime,
}

impl MemberSettings {
    /// `None` if an error was reported. Every section is read all the same, so that none of their
    /// keys is taken for unknown.
    pub(super) fn read(document: &mut MapReader<'_, '_>) -> Option<Self> {
        let gossip = section(document, "gossip", MapReader::fields);
        let discovery = section(document, "discovery", MapReader::fields);
        let storage = section(document, "storage", two_structs);
        let runtime = section(document, "runtime", |map| {
            let seeds = map.fields::<Seeds>();
            two_structs(map).zip(seeds)
        });
        let (shared_storage, storage): (_, Storage) = storage?;
        let ((shared_runtime, runtime), seeds): ((_, Runtime), _) = runtime?;
        let shared = MemberConfig {
            gossip: gossip?,
            discovery: discovery?,
            storage: shared_storage,
            runtime: shared_runtime,
        };
        Some(Self {
            storage: Storage {
                table_bytes: shared.storage.table_bytes,
                ..storage
            },
            runtime: Runtime {
                seeds,
                member_place: shared.runtime.member_place,
                ..runtime
            },
            shared,
        })
    }

    /// Reports what contradicts the other settings or the `rules`, and notes what is doubtful.
    pub(super) fn check(
        &self,
        document: &mut MapReader<'_, '_>,
        base: &Path,
        rules: &[Rule],
        notices: &mut Vec<String>,
    ) {
        self.shared.check(document);
        self.shared.check_ordinal(rules, document);
        // A descriptor above `max_key_bytes` is skipped, whereas a call above
        // `max_descriptor_bytes` is denied. A size between the two therefore escapes the limits.
        if self.storage.max_key_bytes < self.storage.max_descriptor_bytes {
            let notice = "storage.max_key_bytes: a client can avoid a limit by sending a longer \
                          value; remove the setting to count values of any length";
            notices.push(notice.to_owned());
        }
        notices.extend(self.shared.notices(base));
    }
}

/// Reads one section, and reports its unknown keys. An absent section has its default.
fn section<'d, 'p, T: Default>(
    document: &mut MapReader<'d, 'p>,
    name: &'static str,
    read: impl FnOnce(&mut MapReader<'d, 'p>) -> Option<T>,
) -> Option<T> {
    if document.node(name).is_none() {
        return Some(T::default());
    }
    let mut map = document.map(name)?;
    let value = read(&mut map);
    map.finish();
    value
}

/// Fills two structs from the keys of one mapping.
fn two_structs<A: DeserializeOwned, B: DeserializeOwned>(
    map: &mut MapReader<'_, '_>,
) -> Option<(A, B)> {
    map.fields().zip(map.fields())
}
