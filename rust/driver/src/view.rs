//! Converts a `DriverSnapshot` to the status that `docs/reference/status.md` describes. Bounds are
//! shown with their rules, so they are rendered apart from the `gossip` object.

use gabion_discovery::HealthView;
use gabion_node::{PeerView, RuleBound};
use serde_json::{Value, json};

use crate::stats::{DriverSnapshot, DriverStats};
use crate::status::{
    DiscoveryStatus, GossipStatus, NamedCounts, PeerStatus, RuleDifference, UnknownRule,
};

/// 64-bit identifiers are strings, because JSON numbers would round them.
pub(crate) fn hex(n: u64) -> String {
    format!("{n:016x}")
}

impl DriverStats {
    /// Every counter with its stable name.
    pub fn named(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        [
            ("turns", self.turns),
            ("received", self.received),
            ("received_bytes", self.received_bytes),
            ("sent", self.sent),
            ("sent_bytes", self.sent_bytes),
            ("send_errors", self.send_errors),
            ("send_waits", self.send_waits),
            ("receive_errors", self.receive_errors),
            ("socket_faults", self.socket_faults),
            ("bind_failures", self.bind_failures),
            ("binds", self.binds),
            ("peer_sets", self.peer_sets),
            ("discovery_ended", self.discovery_ended),
            ("restarts", self.restarts),
            ("notes", self.notes),
        ]
        .into_iter()
    }
}

impl DriverSnapshot {
    /// The status, with at most `peers_max` peers; `peers_left_off` counts the others.
    pub fn status(&self, peers_max: usize) -> GossipStatus {
        let peers = self.peers.iter().take(peers_max);
        let omitted = self.peers.len().saturating_sub(peers_max) as u64;
        let fallback_for = self.fallback_for.map(|addr| addr.to_string());
        let (receive_buffer_bytes, send_buffer_bytes) = self.socket_buffers;
        let former = self.former_peers.iter().take(peers_max).map(|peer| {
            let left_ns = peer.until.nanos_since(self.taken_at);
            (peer.host.to_string(), left_ns / 1_000_000)
        });
        // Even the shortest status names one, so that a reader knows of the fault.
        let unlisted = self.unlisted_senders.iter().take(peers_max.max(1));
        GossipStatus {
            is_configured: true,
            node: Some(hex(self.node)),
            incarnation: Some(hex(self.incarnation)),
            session: self.session,
            running: self.running,
            bound: self.local_addr.map(|addr| addr.to_string()),
            // `stands_in_for` and `peers_left_off` are older names, which are written too.
            stands_in_for: fallback_for.clone(),
            fallback_for,
            receive_buffer_bytes,
            send_buffer_bytes,
            discovered_peers: self.discovered.map(|count| count as u64),
            discovery: self.sources.iter().map(source_status).collect(),
            peers_left_off: omitted,
            peers_omitted: omitted,
            peers: peers.clone().map(peer_status).collect(),
            former_peers: former.collect(),
            unlisted_senders: unlisted.map(ToString::to_string).collect(),
            differences: peers.flat_map(|peer| self.differences(peer)).collect(),
            members: Some(self.bounds.members),
            unreachable_peers: self.bounds.unreachable,
            clock_correction_ns: self.clock_correction_ns,
            node_counters: NamedCounts::new(self.node_stats.named()),
            pump_counters: NamedCounts::new(self.pump_stats.named()),
            driver_counters: NamedCounts::new(self.stats.named()),
            ..GossipStatus::default()
        }
    }

    /// The bounds of the first `rules_max` rules as compact arrays. [`unpacked`] decodes one.
    ///
    /// In nginx, the worker that runs gossip posts these to the other workers through shared memory
    /// of a fixed size, so the arrays leave out the names of the fields.
    pub fn packed_bounds(&self, rules_max: usize) -> Value {
        let rules = self.bounds.rules.iter().take(rules_max);
        let packed = rules.map(|b| {
            json!([
                b.bound_hits,
                b.held_back_hits,
                b.under_way_hits,
                b.unreachable_hits,
                b.staleness_ns,
            ])
        });
        packed.collect()
    }

    /// The rules for which a peer has a different limit. Members compare *digests*, which are
    /// hashes of the limits. Each entry has the rule's index here, and the peer's digest.
    fn differences<'s>(&'s self, peer: &'s PeerView) -> impl Iterator<Item = RuleDifference> + 's {
        let differing = peer.differences.differing.iter();
        differing.filter_map(move |(limiter, theirs)| {
            let rule = self.rules.get(usize::from(*limiter))?;
            Some(RuleDifference {
                rule: rule.text.clone(),
                digest: hex(rule.digest),
                peer: peer.addr.to_string(),
                peer_node: peer.identity.map(|(node, _)| hex(node)),
                peer_digest: hex(*theirs),
            })
        })
    }
}

/// A bound as `/snapshot`, `/rules` and `gabion_status` show it with its rule.
///
/// `bound_hits` is the sum of the hits that reachable members may hold back before they send them,
/// the hits in flight between members, and the hits that unreachable members may admit.
/// `staleness_ns` is the age of the oldest hit that may be missing.
pub fn bound_json(bound: &RuleBound) -> Value {
    json!({
        "bound_hits": bound.bound_hits,
        "held_back_hits": bound.held_back_hits,
        "under_way_hits": bound.under_way_hits,
        "unreachable_hits": bound.unreachable_hits,
        "staleness_ns": bound.staleness_ns,
    })
}

/// Decodes one element of [`DriverSnapshot::packed_bounds`]; `None` if it is malformed.
pub fn unpacked(packed: &Value) -> Option<RuleBound> {
    Some(RuleBound {
        bound_hits: packed.get(0)?.as_u64()?,
        held_back_hits: packed.get(1)?.as_u64()?,
        under_way_hits: packed.get(2)?.as_u64()?,
        unreachable_hits: packed.get(3)?.as_u64()?,
        staleness_ns: packed.get(4)?.as_u64()?,
    })
}

fn source_status(source: &HealthView) -> DiscoveryStatus {
    DiscoveryStatus {
        source: source.source.to_owned(),
        peers: source.peers,
        age_s: source.age_s,
        errors: NamedCounts::new(source.errors.iter().copied()),
    }
}

fn peer_status(peer: &PeerView) -> PeerStatus {
    // The peer's rules that this member lacks. Only two hashes of each are known: `short` names its
    // counters, and `digest` covers its limit.
    let not_here = peer.differences.not_here.iter();
    let not_here = not_here.map(|(short, digest)| UnknownRule {
        short: hex(*short),
        digest: hex(*digest),
    });
    PeerStatus {
        address: peer.addr.to_string(),
        node: peer.identity.map(|(node, _)| hex(node)),
        incarnation: peer.identity.map(|(_, incarnation)| hex(incarnation)),
        up: peer.up,
        configured: peer.configured,
        hears_us: Some(peer.hears_us),
        ignores_exemptions: peer.ignores_exemptions,
        rtt_ns: peer.rtt_ns,
        clock_offset_ns: peer.offset_ns,
        last_heard_ms_ago: Some(peer.silent_ns / 1_000_000),
        staleness_ns: Some(peer.staleness_ns),
        frames_in_flight: peer.in_flight,
        backlog: peer.backlog,
        rules_not_here: not_here.collect(),
        differences_left_off: peer.differences.left_off,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renamed_counter_appears_once_and_is_found_by_its_label() {
        let node = gabion_node::NodeStats::default();
        let driver = DriverStats::default();
        let labels = node.named().chain(driver.named()).map(|(label, _)| label);
        let counts = NamedCounts::new(labels.zip(1..));
        let json = json!(counts);
        for (label, field) in crate::status::FIELDS_OF_LABELS {
            assert!(json.get(label).is_none(), "{label}");
            assert_eq!(json[field], counts.get(label), "{label}");
        }
    }

    #[test]
    fn unpacked_reads_five_numbers_and_rejects_fewer() {
        let bound = RuleBound {
            bound_hits: 1,
            held_back_hits: 2,
            under_way_hits: 3,
            unreachable_hits: 4,
            staleness_ns: 5,
        };
        assert_eq!(unpacked(&json!([1, 2, 3, 4, 5])), Some(bound));
        assert_eq!(unpacked(&json!([1, 2, 3, 4])), None);
        assert_eq!(unpacked(&Value::Null), None);
    }
}
