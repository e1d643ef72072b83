//! The settings that a member has in every adapter, and the checks across them.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use gabion_driver::StateFile;
use gabion_rule::Rule;
use gabion_rule::policy::MapReader;
use serde::Deserialize;

use super::values::{MILLISECOND, number, time};
use super::{Discovery, Gossip, GossipConfig, StorageConfig};
use gabion_admit::exact::Timeout;

/// A member's settings, as they are written.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct MemberConfig {
    /// The section `gossip`.
    pub gossip: GossipConfig,
    /// The section `discovery`.
    pub discovery: Discovery,
    /// The section `storage`.
    pub storage: StorageConfig,
    /// The section `runtime`.
    pub runtime: RuntimeConfig,
}

/// The key of `runtime` that every adapter has.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub struct RuntimeConfig {
    /// The member's ordinal, from 0. A rule with `pace: strict` splits its limit into fixed shares,
    /// and the ordinal says which share belongs to this member.
    #[serde(deserialize_with = "number::<0, 65_534, _, _>")]
    pub member_place: Option<u32>,
}

/// The first rule with `pace: strict`, if the member has no `ordinal` to select its share with.
pub(crate) fn rule_needing_ordinal(rules: &[Rule], ordinal: Option<u32>) -> Option<&Rule> {
    if ordinal.is_some() {
        return None;
    }
    // Only a strict pace has a number of members.
    rules.iter().find(|rule| rule.pace.members().is_some())
}

/// The keys of `runtime` that replace a member's randomness. The Envoy module does not have them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Seeds {
    /// Seed of gossip's random choices; `None`: the system's entropy.
    #[serde(deserialize_with = "number::<0, { u64::MAX }, _, _>")]
    pub rng_seed: Option<u64>,
    /// Seed of the node id; `None`: random at every start.
    #[serde(deserialize_with = "node_id_seed")]
    pub node_id_seed: Option<String>,
}

fn node_id_seed<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<String>, D::Error> {
    gabion_rule::policy::values::parsed(deserializer, |text| match text {
        "" => Err("it is empty; leave it out for a random node id"),
        _ => Ok(Some(text.to_owned())),
    })
}

/// The bounds of the wait for the member that owns a key, under `pace: exact`. The wait is the
/// minimum plus a multiple of the measured round-trip time, up to the maximum.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ExactTimeout {
    #[serde(deserialize_with = "time::<MILLISECOND, { Timeout::LONGEST_NS }, _, _>")]
    exact_timeout_min: Option<u64>,
    #[serde(deserialize_with = "time::<MILLISECOND, { Timeout::LONGEST_NS }, _, _>")]
    exact_timeout_max: Option<u64>,
}

impl ExactTimeout {
    /// The bounds, or `None` if the minimum exceeds the maximum. If only one bound is set, it
    /// overrides a default of the other that conflicts with it.
    pub fn resolve(self, default_min_ns: u64) -> Option<Timeout> {
        let min_ns = self.exact_timeout_min.unwrap_or(default_min_ns);
        let default_max_ns = min_ns.max(Timeout::default().max_ns);
        let max_ns = self.exact_timeout_max.unwrap_or(default_max_ns);
        if self.exact_timeout_min.is_some() && min_ns > max_ns {
            return None;
        }
        Some(Timeout::new(min_ns, max_ns))
    }

    /// Reads both keys from the top of a YAML document.
    pub fn read(document: &mut MapReader<'_, '_>, default_min_ns: u64) -> Timeout {
        let written: Self = document.fields().unwrap_or_default();
        written.resolve(default_min_ns).unwrap_or_else(|| {
            let why = "it exceeds exact_timeout_max; lower it, or raise that";
            document.problem("exact_timeout_min", why);
            Timeout::default()
        })
    }
}

/// What an adapter calls the settings that [`MemberConfig::missing_notices`] recommends.
#[derive(Clone, Copy, Debug)]
pub struct SettingNames {
    /// The cluster id.
    pub cluster_id: &'static str,
    /// The sources of peers.
    pub peers: &'static str,
    /// The file with the secret of counter keys.
    pub key_secret_file: &'static str,
}

const YAML_NAMES: SettingNames = SettingNames {
    cluster_id: "gossip.cluster_id",
    peers: "discovery.static, dns, file or kubernetes",
    key_secret_file: "gossip.key_secret_file",
};

impl MemberConfig {
    /// The settings that start gossip; `None` for a member that counts alone.
    pub fn to_gossip(&self) -> Option<Gossip> {
        let mut discovery = self.discovery.clone();
        discovery.peers_max = self.storage.peers_max();
        Some(Gossip {
            bind: self.gossip.bind?,
            cluster: self.gossip.cluster(),
            keys: self.gossip.keys(),
            key_secret: self.gossip.key_secret(),
            tunables: self.gossip.tunables(),
            error_budget_ppm: self.gossip.error_budget_ppm(),
            discovery,
        })
    }

    /// The file whose changes call for a reload: keys are rotated by changing it.
    pub fn watched_file(&self) -> Option<PathBuf> {
        let file = self.gossip.auth_key_file.as_ref()?;
        Some(PathBuf::from(&file.path))
    }

    /// Reports to the YAML `document` of these settings where they contradict each other.
    pub fn check(&self, document: &mut MapReader<'_, '_>) {
        if document.node("gossip").is_none() {
            // Kubernetes is left out of this test, so its settings alone are no error.
            if self.discovery.names_peers() || self.discovery.self_addr.is_some() {
                let why = "it requires a gossip section; add gossip: {bind: ...} or remove it";
                document.problem("discovery", why);
            }
        } else if self.gossip.bind.is_none() {
            let why = "this key is required; write the UDP address, such as 0.0.0.0:7946";
            document.problem("gossip.bind", why);
        }
        if self.gossip.cluster_id.is_some() && self.gossip.cluster_id_hash.is_some() {
            let why = "cluster_id names the cluster already; keep one of them";
            document.problem("gossip.cluster_id_hash", why);
        }
        #[cfg(feature = "kubernetes")]
        if let Err(error) = self.discovery.watched().check() {
            document.problem("discovery.service_allow", error.to_string());
        }
        #[cfg(not(feature = "kubernetes"))]
        if self.discovery.uses_kubernetes() {
            let why =
                "this needs the crate's feature kubernetes; enable that, or use static or dns";
            document.problem("discovery.kubernetes", why);
        }
    }

    /// Reports a rule with `pace: strict` to the YAML `document` if this member has no ordinal.
    pub fn check_ordinal(&self, rules: &[Rule], document: &MapReader<'_, '_>) {
        if let Some(rule) = rule_needing_ordinal(rules, self.runtime.member_place) {
            let text = format!(
                "rule {} is pace=strict, so each member needs a unique ordinal; set \
                 runtime.member_place to 0 on the first member, 1 on the next, and so on",
                rule.name
            );
            document.problem("runtime", text);
        }
    }

    /// The notices about settings that are valid but doubtful, by their names in YAML. A relative
    /// path of the state file starts at `base`.
    pub fn notices(&self, base: &Path) -> Vec<String> {
        let mut notices = Vec::new();
        if self.storage.has_unused_interval() {
            notices.push("storage.state_interval has no effect with state_file: off".to_owned());
        }
        let named_file = self.storage.state_file(base, None);
        notices.extend(named_file.as_ref().and_then(StateFile::warning));
        if let Some(notice) = self.storage.peer_capacity_notice() {
            notices.push(format!("storage.peer_capacity: {notice}"));
        }
        notices.extend(self.gossip.permission_notices());
        if let Some(bind) = self.gossip.bind {
            notices.extend(self.missing_notices(bind, YAML_NAMES));
        }
        notices
    }

    /// A notice for each advisable setting that is missing from a member that gossips on `bind`.
    pub fn missing_notices(&self, bind: SocketAddr, names: SettingNames) -> Vec<String> {
        let mut notices = Vec::new();
        if !self.gossip.has_cluster() {
            notices.push(format!(
                "{} is not set; `gabion` is used. Give each cluster its own, so that two of them \
                 never share counters",
                names.cluster_id
            ));
        }
        if !self.discovery.names_peers() && !self.discovery.uses_kubernetes() {
            // A gossip key lets peers in that are not listed.
            let effect = if self.gossip.auth_key_file.is_some() {
                "this member learns of others only when they send to it"
            } else {
                "without a gossip key, this member ignores all other hosts"
            };
            notices.push(format!(
                "no peers are configured ({}); {effect}",
                names.peers
            ));
        }
        // No other host can reach a loopback address, so it needs no secret.
        if self.gossip.key_secret_file.is_none() && !bind.ip().is_loopback() {
            notices.push(format!(
                "counter keys are hashed under a secret that follows from the cluster id, so \
                 collisions are computable by anyone who knows it, and whoever sees the gossip \
                 can read denied keys, except keys that look like credentials. Set {}, the same \
                 on all members",
                names.key_secret_file
            ));
        }
        notices
    }
}
