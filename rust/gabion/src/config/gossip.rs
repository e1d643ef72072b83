//! The section `gossip`, which makes a member share its counts with a cluster over UDP.

use std::net::SocketAddr;

use gabion_driver::ClusterId;
use gabion_node::{Fanout, Tunables};
use gabion_rule::parse_size_bytes;
use gabion_rule::policy::values::parsed;
use gabion_wire::KeyRing;
use serde::{Deserialize, Deserializer};

use super::Discovery;
use super::values::{HOUR, MILLISECOND, SecretFile, address, number, time};
use crate::cluster::{Cluster, Peers, default_id};

/// The section `gossip`, as it is written. A setting that is absent has the default of
/// [`Tunables`].
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct GossipConfig {
    /// Where the one UDP socket is bound. Without it, the member counts alone.
    #[serde(deserialize_with = "address")]
    pub bind: Option<SocketAddr>,
    /// The cluster, by name or number. Members share counts only within one cluster.
    #[serde(deserialize_with = "cluster_id")]
    pub cluster_id: Option<ClusterId>,
    /// The cluster, by number only.
    #[serde(deserialize_with = "cluster_number")]
    pub cluster_id_hash: Option<ClusterId>,
    /// The keys that authenticate gossip.
    pub auth_key_file: Option<SecretFile<KeyRing>>,
    /// The secret under which counter keys are hashed.
    pub key_secret_file: Option<SecretFile<[u8; 16]>>,
    #[serde(deserialize_with = "time::<{ MILLISECOND / 10 }, HOUR, _, _>")]
    min_emit_interval: Option<u64>,
    #[serde(deserialize_with = "time::<{ 10 * MILLISECOND }, { 60_000 * MILLISECOND }, _, _>")]
    heartbeat_interval: Option<u64>,
    #[serde(deserialize_with = "number::<10, 1_000_000, _, _>")]
    packets_per_second: Option<u64>,
    #[serde(deserialize_with = "fanout")]
    fanout: Fanout,
    #[serde(deserialize_with = "number::<1, 10_000, _, _>")]
    target_err_bps: Option<u32>,
}

impl GossipConfig {
    /// Whether the cluster is named, by either setting.
    pub(super) fn has_cluster(&self) -> bool {
        self.cluster_id.is_some() || self.cluster_id_hash.is_some()
    }

    /// The cluster that is named, or the default.
    pub fn cluster(&self) -> ClusterId {
        let named = self.cluster_id.as_ref().or(self.cluster_id_hash.as_ref());
        named.cloned().unwrap_or_else(default_id)
    }

    /// The content of `auth_key_file`.
    pub fn keys(&self) -> Option<KeyRing> {
        self.auth_key_file.as_ref().map(|file| file.content.clone())
    }

    /// The content of `key_secret_file`.
    pub fn key_secret(&self) -> Option<[u8; 16]> {
        self.key_secret_file.as_ref().map(|file| file.content)
    }

    /// The protocol's parameters, before they are sized for a table.
    pub fn tunables(&self) -> Tunables {
        let default = Tunables::default();
        Tunables {
            min_emit_interval_ns: self
                .min_emit_interval
                .unwrap_or(default.min_emit_interval_ns),
            heartbeat_ns: self.heartbeat_interval.unwrap_or(default.heartbeat_ns),
            packets_per_second: self
                .packets_per_second
                .unwrap_or(default.packets_per_second),
            fanout: self.fanout,
            ..default
        }
    }

    /// The default error budget of rules, in parts per million. A smaller budget makes gossip send
    /// a changed count sooner, so that the cluster exceeds a limit by less.
    pub fn error_budget_ppm(&self) -> Option<u32> {
        // One basis point is 100 parts per million.
        self.target_err_bps.map(|bps| bps * 100)
    }

    /// A notice for each key file that everybody can read.
    pub fn permission_notices(&self) -> impl Iterator<Item = String> {
        let keys = self.auth_key_file.iter().map(|file| &*file.path);
        let secret = self.key_secret_file.iter().map(|file| &*file.path);
        keys.chain(secret)
            .filter_map(gabion_support::files::permission_notice)
    }
}

fn cluster_id<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<ClusterId>, D::Error> {
    parsed(deserializer, ClusterId::parse).map(Some)
}

fn cluster_number<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<ClusterId>, D::Error> {
    parsed(deserializer, |text| {
        if !text.starts_with(|c: char| c.is_ascii_digit()) {
            return Err(format!(
                "`{text}` is not a number; write cluster_id: {text} for a name"
            ));
        }
        let id = ClusterId::parse(text).map_err(|error| error.to_string())?;
        Ok(Some(id))
    })
}

/// The peers that each round of gossip goes to, which forward it. 0 and `mesh` send directly to all
/// members, and `auto` leaves the choice to Gabion.
fn fanout<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Fanout, D::Error> {
    parsed(deserializer, |text| match (text, parse_size_bytes(text)) {
        ("auto", _) => Ok(Fanout::Auto),
        ("mesh", _) => Ok(Fanout::Mesh),
        (_, Some(peers)) if peers <= u32::MAX.into() => Ok(Fanout::of_number(peers)),
        _ => Err(format!(
            "auto, mesh or a number from 0 to {} is expected",
            u32::MAX
        )),
    })
}

/// What starts a member's gossip: its checked settings, with their defaults filled in. Unlike a
/// [`Cluster`], it can be copied and compared at a reload.
#[derive(Clone, Debug)]
pub struct Gossip {
    /// Where the one UDP socket is bound.
    pub bind: SocketAddr,
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The keys that authenticate gossip packets; `None` disables authentication.
    pub keys: Option<KeyRing>,
    /// The secret for hashing counter keys; `None` derives it from the cluster id.
    pub key_secret: Option<[u8; 16]>,
    /// Protocol parameters.
    pub tunables: Tunables,
    /// See [`GossipConfig::error_budget_ppm`].
    pub error_budget_ppm: Option<u32>,
    /// How peers are found.
    pub discovery: Discovery,
}

impl Gossip {
    /// Converts these settings to the form that starts gossip. Without `with_peers`, the result has
    /// no source of peers. That serves a reload in which the running sources of peers are kept.
    pub fn into_cluster(self, with_peers: bool) -> Cluster {
        Cluster {
            self_addr: self.discovery.self_addr,
            id: self.cluster,
            keys: self.keys,
            key_secret: self.key_secret,
            tunables: self.tunables,
            peers: if with_peers {
                self.discovery.into_peers(self.bind)
            } else {
                Peers::default()
            },
            ..Cluster::new(self.bind)
        }
    }
}
