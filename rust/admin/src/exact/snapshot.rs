//! The state of exact rules as JSON, which can cross processes.

use gabion_node::internal::{has_unfair_peer, waiters};
use gabion_node::ownership::{ExactStatus, Owner};
use gabion_pipeline::exact::Waited;
use serde_json::{Map, Value, json};

/// The `exact` object of the snapshot. `waited` is by [`Waited::index`].
pub fn json(status: &ExactStatus, waited: [u64; Waited::ALL.len()], timeout_ns: u64) -> Value {
    let mut limiters = Map::new();
    for (name, rule) in &status.rules {
        let owners = status.owners.iter().enumerate();
        let without = owners.filter(|(_, owner)| !owner.rules.contains(name));
        let state = json!({
            "reason": rule.inexact.map(|why| why.name()),
            "without": without.map(|(at, _)| at).collect::<Value>(),
        });
        limiters.insert(format!("{name:016x}"), state);
    }
    let waiters: Value = waiters(status)
        .iter()
        .map(|(name, count)| (format!("{name:016x}"), *count))
        .collect();
    json!({
        "decisions": decisions(waited),
        "timeout_ms": timeout_ns.div_ceil(1_000_000),
        "owners": status.owners.iter().map(owner_json).collect::<Value>(),
        "limiters": limiters,
        "waiters": waiters,
        "has_unfair_peer": has_unfair_peer(status),
        "dropped_gauges": status.dropped_gauges,
        "peer_timeouts": status.peer_timeouts,
    })
}

fn owner_json(owner: &Owner) -> Value {
    json!({
        "member": format!("{:016x}", owner.member),
        "node": format!("{:016x}", owner.node),
        "address": owner.addr.map(|addr| addr.to_string()),
    })
}

/// The `decisions` field of [`json`].
pub fn decisions(waited: [u64; Waited::ALL.len()]) -> Value {
    let names = Waited::ALL.into_iter().map(|(_, name)| name);
    names.zip(waited).collect()
}
