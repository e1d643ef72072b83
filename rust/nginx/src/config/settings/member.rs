//! The directives for the settings that nginx shares with gabiond and the Envoy module.
//!
//! Each directive is inserted into a tree like that of gabiond's YAML, from which the shared
//! structs are deserialized again. The tree was valid before, so an error belongs to that
//! directive.

use std::net::SocketAddr;
use std::path::Path;

use gabion::config::{ExactTimeout, SettingNames, overlay};
use gabion_admit::exact::Timeout;
use gabion_discovery::kubernetes::Environment;
use gabion_driver::StateFile;
use gabion_observe::masking::Disclosure;
use gabion_rule::policy::yaml::{Node, Pos, Value};
use gabion_rule::policy::{MapReader, PolicyError, Problems};

use super::Settings;
use super::values::one;
use crate::config::error::{ConfError, did_you_mean};

/// Errors name the directive, and nginx adds its line, so the nodes need no position.
const NOWHERE: Pos = Pos { line: 0, column: 0 };

pub(super) const EXACT_TIMEOUT: &str = "gabion_exact_timeout";

/// A directive with its place in the tree. An empty section is the top.
pub(super) struct Shared {
    directive: &'static str,
    section: &'static str,
    key: &'static str,
    /// Whether it takes several values, and adds to them when it is repeated.
    pub(super) is_list: bool,
}

const fn single(directive: &'static str, section: &'static str, key: &'static str) -> Shared {
    Shared {
        directive,
        section,
        key,
        is_list: false,
    }
}

const fn list(directive: &'static str, section: &'static str, key: &'static str) -> Shared {
    Shared {
        is_list: true,
        ..single(directive, section, key)
    }
}

#[rustfmt::skip]
const SHARED: [Shared; 25] = [
    single("gabion_gossip_bind", "gossip", "bind"),
    single("gabion_gossip_cluster", "gossip", "cluster_id"),
    single("gabion_gossip_fanout", "gossip", "fanout"),
    single("gabion_gossip_target_err_bps", "gossip", "target_err_bps"),
    single("gabion_gossip_min_emit_interval", "gossip", "min_emit_interval"),
    single("gabion_gossip_heartbeat_interval", "gossip", "heartbeat_interval"),
    single("gabion_gossip_packets_per_second", "gossip", "packets_per_second"),
    single("gabion_auth_key_file", "gossip", "auth_key_file"),
    single("gabion_key_secret_file", "gossip", "key_secret_file"),
    list("gabion_peers", "discovery", "static"),
    single("gabion_peers_file", "discovery", "file"),
    list("gabion_discovery_dns", "discovery", "dns"),
    single("gabion_discovery_self_addr", "discovery", "self_addr"),
    single("gabion_discovery_kubernetes", "discovery", "kubernetes"),
    single("gabion_discovery_gossip_port", "discovery", "gossip_port"),
    list("gabion_discovery_namespace_allow", "discovery", "namespace_allow"),
    list("gabion_discovery_service_allow", "discovery", "service_allow"),
    single("gabion_storage_max_cells", "storage", "max_cells"),
    single("gabion_storage_peer_capacity", "storage", "peer_capacity"),
    single("gabion_state_file", "storage", "state_file"),
    single("gabion_state_interval", "storage", "state_interval"),
    single("gabion_runtime_member_place", "runtime", "member_place"),
    single("gabion_runtime_rng_seed", "", "rng_seed"),
    single("gabion_node_id_seed", "", "node_id_seed"),
    single("gabion_observe_values", "", "values"),
];

const NAMES: SettingNames = SettingNames {
    cluster_id: "gabion_gossip_cluster",
    peers: "gabion_peers, gabion_peers_file, gabion_discovery_dns or gabion_discovery_kubernetes",
    key_secret_file: "gabion_key_secret_file",
};

/// The entry of a directive, if it is for a shared setting.
pub(super) fn shared(directive: &str) -> Option<&'static Shared> {
    SHARED.iter().find(|shared| shared.directive == directive)
}

/// The tree before any directive.
pub(super) fn empty_tree() -> Node {
    Node {
        pos: NOWHERE,
        value: Value::Map(Vec::new()),
    }
}

impl Settings {
    pub(super) fn apply_shared(&mut self, shared: &Shared, args: &[&str]) -> Result<(), ConfError> {
        let value = if shared.is_list {
            let section = self.tree.get(shared.section);
            let earlier = section.and_then(|section| section.get(shared.key)?.as_list());
            let earlier = earlier.unwrap_or_default().iter().filter_map(Node::as_text);
            overlay::list(earlier.chain(args.iter().copied()), NOWHERE)
        } else {
            overlay::text(one(shared.directive, args)?, NOWHERE)
        };
        overlay::put(&mut self.tree, shared.section, shared.key, value);
        self.read_tree(shared.directive, &args.join(" "))
    }

    /// Applies `gabion_exact_timeout [min=TIME] [max=TIME]`.
    pub(super) fn apply_exact_timeout(&mut self, args: &[&str]) -> Result<(), ConfError> {
        for &word in args {
            let is_unset = |key| self.tree.get(key).is_none();
            let (key, text) = match word.split_once('=') {
                Some(("min", text)) if is_unset("exact_timeout_min") => ("exact_timeout_min", text),
                Some(("max", text)) if is_unset("exact_timeout_max") => ("exact_timeout_max", text),
                _ => {
                    let why = "write min=TIME, max=TIME or both";
                    return Err(ConfError::new(EXACT_TIMEOUT, word, why));
                }
            };
            overlay::put(&mut self.tree, "", key, overlay::text(text, NOWHERE));
        }
        self.read_tree(EXACT_TIMEOUT, &args.join(" "))
    }

    /// Deserializes the shared settings after a directive has changed the tree.
    fn read_tree(&mut self, directive: &str, value: &str) -> Result<(), ConfError> {
        let problems = Problems::new(directive);
        if let Some(mut map) = MapReader::new(&self.tree, "", &problems) {
            self.member = map.fields().unwrap_or_default();
            self.member.discovery.peers_max = self.member.storage.peers_max();
            self.seeds = map.fields().unwrap_or_default();
            if let Some(disclosure) = map.value::<Disclosure>("values") {
                self.formatter = disclosure.formatter();
            }
            let timeout: ExactTimeout = map.fields().unwrap_or_default();
            self.exact.timeout = timeout
                .resolve(Timeout::default().min_ns)
                .ok_or_else(|| ConfError::new(directive, value, "min is above max; raise max="))?;
        }
        match problems.into_errors().first() {
            Some(error) => Err(ConfError::new(directive, value, reason(error, value))),
            None => Ok(()),
        }
    }

    /// Checks the shared settings together, and adds their notices. It also reads Kubernetes'
    /// environment now, because nginx clears the environment of workers.
    pub(super) fn finish_shared(&mut self) -> Result<(), ConfError> {
        let member = &self.member;
        self.notices.extend(member.gossip.permission_notices());
        if let Some(notice) = member.storage.peer_capacity_notice() {
            let name = "gabion_storage_peer_capacity";
            self.notices.push(format!("\"{name}\" is {notice}"));
        }
        if member.storage.has_unused_interval() {
            let notice = "gabion_state_interval has no effect with gabion_state_file off";
            self.notices.push(notice.to_owned());
        }
        self.notices
            .extend(self.state_file().and_then(|file| file.warning()));
        member.discovery.watched().check().map_err(|error| {
            ConfError::new("gabion_discovery_service_allow", "", error.to_string())
        })?;
        let Some(bind) = self.gossip_bind() else {
            if member.discovery.names_peers() {
                let why = "peers are configured but gossip has no bind address; write \
                           gabion_gossip_bind 0.0.0.0:7946";
                return Err(ConfError::new("gabion_gossip_bind", "", why));
            }
            if member.discovery.uses_kubernetes() {
                let notice = "discovery through Kubernetes does nothing without gossip; write \
                              gabion_gossip_bind 0.0.0.0:7946";
                self.notices.push(notice.to_owned());
            }
            return Ok(());
        };
        if member.discovery.uses_kubernetes() {
            let environment = Environment::here();
            self.notices.extend_from_slice(environment.notices());
            self.kubernetes = Some(environment);
        }
        self.notices.extend(member.missing_notices(bind, NAMES));
        Ok(())
    }

    /// Where gossip listens; `None` if the instance counts alone.
    pub fn gossip_bind(&self) -> Option<SocketAddr> {
        self.member.gossip.bind
    }

    /// Whether `gabion_key_secret_file` is given.
    #[inline]
    pub(crate) fn has_key_secret(&self) -> bool {
        self.member.gossip.key_secret_file.is_some()
    }

    /// `gabion_state_file` or its default, with its interval.
    pub fn state_file(&self) -> Option<StateFile> {
        // The directive's path is complete by the time it is applied.
        let base = Path::new("");
        let default = self.default_state_file.as_ref();
        self.member.storage.state_file(base, default)
    }
}

/// An error's message, without the `value` that a [`ConfError`] shows already.
fn reason(error: &PolicyError, value: &str) -> String {
    let message = error.message.strip_prefix(&format!("{value}: "));
    let message = message.unwrap_or(&error.message);
    format!("{message}{}", did_you_mean(error.suggestion.as_ref()))
}
