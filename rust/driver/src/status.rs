//! The driver's status as types: the `gossip` object of `/snapshot` and of nginx's `gabion_status`.
//!
//! The command line can read the status of another release, so a missing field takes its default
//! and an unknown field is ignored. Ids and digests are 16 hexadecimal digits, since JSON numbers
//! would round them.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The `gossip` object of the status. The default stands for a member without gossip.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GossipStatus {
    /// Whether the member has gossip.
    #[serde(skip)]
    pub is_configured: bool,
    /// This member's node id.
    pub node: Option<String>,
    /// The id of this run of the member.
    pub incarnation: Option<String>,
    /// Increases with each restart of the node within that run, and when its address changes.
    pub session: u32,
    /// False once the driver's thread has ended.
    pub running: bool,
    /// The socket's address; `None` while it is unbound.
    pub bound: Option<String>,
    /// The configured address, while another process holds it and this member uses a fallback port.
    pub fallback_for: Option<String>,
    /// The older name of `fallback_for`.
    pub stands_in_for: Option<String>,
    /// The receive buffer that the kernel has granted.
    pub receive_buffer_bytes: usize,
    /// The send buffer that the kernel has granted.
    pub send_buffer_bytes: usize,
    /// `None` before discovery first answers.
    pub discovered_peers: Option<u64>,
    /// The health of each source of peers.
    pub discovery: Vec<DiscoveryStatus>,
    /// The known peers, as far as there is room for them.
    pub peers: Vec<PeerStatus>,
    /// How many more peers are known.
    pub peers_omitted: u64,
    /// The older name of `peers_omitted`, which every release writes.
    pub peers_left_off: u64,
    /// The hosts that have left the list of peers, each with the milliseconds for which it stays on
    /// the allowlist.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub former_peers: BTreeMap<String, u64>,
    /// The addresses whose gossip was ignored in the last minute, because they are not listed.
    pub unlisted_senders: Vec<String>,
    /// The rules for which a listed peer has another limit.
    pub differences: Vec<RuleDifference>,
    /// The size of the cluster, including this member.
    pub members: Option<u64>,
    /// The peers that may be counting alone.
    pub unreachable_peers: u64,
    /// Cluster time minus this host's wall clock.
    pub clock_correction_ns: i64,
    /// The counters of the gossip node.
    pub node_counters: NamedCounts,
    /// The counters of the pump.
    pub pump_counters: NamedCounts,
    /// The counters of the loop and its socket.
    pub driver_counters: NamedCounts,
    /// The lookups that have differed at a peer for some time.
    /// [`crate::DriverHandle::complete_status`] adds this and the next three fields.
    pub lookup_differences: Vec<LookupDifference>,
    /// `None` until the driver has published its first snapshot.
    pub exports: Option<ExportStatus>,
    /// The largest limit that any key has had, by the short identity of its rule. Only rules in
    /// which a key has had more than the rule's own limit are listed.
    pub largest_limits: Option<BTreeMap<String, u64>>,
    /// What has kept limits from being shared, with its remedy.
    pub problem: Option<String>,
    /// The age of the status, which nginx adds because another process has published it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
}

impl GossipStatus {
    /// Reads a `gossip` object, which is null without gossip.
    pub fn read(json: &Value) -> Self {
        Self {
            is_configured: !json.is_null(),
            ..read_leniently(json)
        }
    }

    /// The addresses of the peers that flags and exemptions do not reach.
    pub fn peers_ignoring_exemptions(&self) -> impl Iterator<Item = &String> {
        let peers = self.peers.iter().filter(|peer| peer.ignores_exemptions);
        peers.map(|peer| &peer.address)
    }
}

/// Reads an object that another release may have written. A field of an unexpected type counts as
/// missing, so that it does not hide the other fields.
pub fn read_leniently<T: DeserializeOwned + Default>(json: &Value) -> T {
    T::deserialize(json).unwrap_or_else(|_| {
        let mut fields = json.as_object().cloned().unwrap_or_default();
        fields.retain(|name, value| T::deserialize(json!({ name: value })).is_ok());
        T::deserialize(Value::Object(fields)).unwrap_or_default()
    })
}

/// Counters by their stable names.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NamedCounts(pub BTreeMap<String, u64>);

/// The counters whose field in the status is plainer than their metric label, on which alerts rely.
pub(crate) const FIELDS_OF_LABELS: [(&str, &str); 7] = [
    ("news_overflow", "update_overflow"),
    ("refused_shelves", "refused_epochs"),
    ("refused_strangers", "refused_unknown_senders"),
    ("shelves", "epochs"),
    ("socket_faults", "socket_errors"),
    ("spread_bytes", "forwarding_bytes"),
    ("spread_rounds", "forwarding_rounds"),
];

fn field_of(label: &str) -> &str {
    let renamed = FIELDS_OF_LABELS.iter().find(|(known, _)| *known == label);
    renamed.map_or(label, |(_, field)| field)
}

impl NamedCounts {
    /// Collects counters that are named by their metric labels.
    pub(crate) fn new<'n>(counters: impl Iterator<Item = (&'n str, u64)>) -> Self {
        let fields = counters.map(|(label, count)| (field_of(label).to_owned(), count));
        Self(fields.collect())
    }

    /// The value of a counter; 0 if the writer's release lacks it.
    pub fn get(&self, name: &str) -> u64 {
        self.0.get(field_of(name)).copied().unwrap_or(0)
    }
}

/// The health of one source of peers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiscoveryStatus {
    /// Its kind, such as `dns`.
    pub source: String,
    /// The size of its latest result; `None` before the first.
    pub peers: Option<u64>,
    /// The time since that result was confirmed, if it can go stale.
    pub age_s: Option<f64>,
    /// Its failures by kind.
    pub errors: NamedCounts,
}

/// What this member knows of one peer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerStatus {
    /// Its gossip address.
    pub address: String,
    /// Its node id; `None` before it has been heard.
    pub node: Option<String>,
    /// The id of its present run.
    pub incarnation: Option<String>,
    /// Whether it has sent a frame recently.
    pub up: bool,
    /// Whether discovery lists it.
    pub configured: bool,
    /// Whether it receives this member's frames.
    pub hears_us: Option<bool>,
    /// Whether it drops flags and exemptions, as releases up to 0.5 do without a gossip key.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignores_exemptions: bool,
    /// The smoothed round-trip time; 0 before it is measured.
    pub rtt_ns: u64,
    /// Its cluster clock minus this member's.
    pub clock_offset_ns: Option<i64>,
    /// The time since its last frame.
    pub last_heard_ms_ago: Option<u64>,
    /// The age of the oldest update that it has not acknowledged.
    pub staleness_ns: Option<u64>,
    /// The frames that it has not acknowledged.
    pub frames_in_flight: usize,
    /// The rows that have yet to be sent to it.
    pub backlog: u64,
    /// Its rules that this member lacks.
    pub rules_not_here: Vec<UnknownRule>,
    /// How many more of its rules differ than are listed.
    pub differences_left_off: u64,
}

/// A rule of a peer. Peers exchange no names of rules, only hashes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnknownRule {
    /// The short identity, which names its counters.
    pub short: String,
    /// The digest of its limit.
    pub digest: String,
}

/// A rule for which a peer has another limit.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RuleDifference {
    /// The rule as this member has it.
    pub rule: String,
    /// The digest of its limit here.
    pub digest: String,
    /// The peer's gossip address.
    pub peer: String,
    /// The peer's node id.
    pub peer_node: Option<String>,
    /// The digest of its limit there.
    pub peer_digest: String,
}

/// A lookup whose entries have differed at a peer for some time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LookupDifference {
    /// The lookup's name.
    pub lookup: String,
    /// The digest of its entries here.
    pub digest: String,
    /// The peer's gossip address.
    pub peer: String,
    /// The digest of its entries there; all zeros if the peer has no copy.
    pub peer_digest: String,
    /// How long they have differed.
    pub for_s: u64,
}

/// What a usage export from this member may lack.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExportStatus {
    /// The time up to which the counts of all peers have arrived; `None` without peers.
    pub through_unix_ms: Option<u64>,
    /// The peers whose counts may be missing, furthest behind first.
    pub peers_behind: Vec<PeerBehind>,
    /// The last peer to have left the cluster.
    pub last_departure: Option<Departure>,
    /// Whether the table lacks counts that the node has, or is about to get.
    pub is_loading: bool,
    /// The keys that have left each lookup.
    pub former_keys: Vec<FormerKeys>,
    /// The lookups in which any peer differs at present, however briefly.
    pub unsettled_lookups: Vec<String>,
}

/// A peer whose counts may be missing.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerBehind {
    /// Its gossip address.
    pub address: String,
    /// Why they may be missing.
    pub reason: Lag,
    /// Whether it has handed over all its counts and stopped, so that none are missing.
    pub has_stopped: bool,
    /// The time up to which its counts have arrived.
    pub through_unix_ms: u64,
}

/// Why the counts of a peer may be missing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lag {
    /// It is older than release 0.5.
    EarlierRelease,
    /// It is still sending them.
    CatchingUp,
    /// It is down or silent.
    Unreachable,
    /// It hashes its keys with another secret, so its counts match no key here.
    OtherSecret,
    /// A reason that this release does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

/// A peer that is neither up nor listed by discovery any more.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Departure {
    /// Its gossip address.
    pub address: String,
    /// The time of its last frame.
    pub unix_s: u64,
}

/// What this member knows of the keys that have left one lookup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FormerKeys {
    /// The lookup's name.
    pub lookup: String,
    /// When the latest key left whose text this member does not know; 0 for none.
    pub unnamed_unix_s: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_survives_the_round_trip_through_its_json() {
        let behind = PeerBehind {
            reason: Lag::CatchingUp,
            ..PeerBehind::default()
        };
        let exports = ExportStatus {
            peers_behind: vec![behind],
            last_departure: Some(Departure::default()),
            is_loading: true,
            former_keys: vec![FormerKeys::default()],
            ..ExportStatus::default()
        };
        let peer = PeerStatus {
            clock_offset_ns: Some(-5),
            rules_not_here: vec![UnknownRule::default()],
            ..PeerStatus::default()
        };
        let status = GossipStatus {
            is_configured: true,
            discovery: vec![DiscoveryStatus::default()],
            peers: vec![peer],
            differences: vec![RuleDifference::default()],
            node_counters: NamedCounts([("cells".to_owned(), u64::MAX)].into()),
            lookup_differences: vec![LookupDifference::default()],
            exports: Some(exports),
            problem: Some("a problem".to_owned()),
            ..GossipStatus::default()
        };
        let json = json!(status);
        assert_eq!(json["exports"]["peers_behind"][0]["reason"], "catching_up");
        let parsed = serde_json::from_str(&json.to_string()).unwrap();
        assert_eq!(GossipStatus::read(&parsed), status);
    }

    #[test]
    fn a_missing_or_unreadable_field_does_not_hide_the_others() {
        assert_eq!(GossipStatus::read(&Value::Null), GossipStatus::default());
        let status = GossipStatus::read(&json!({"members": 3, "peers": 7, "leader_pid": 1}));
        assert!(status.is_configured && status.peers.is_empty() && status.exports.is_none());
        assert_eq!(status.members, Some(3));
    }
}
