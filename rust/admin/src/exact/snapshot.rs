//! The state of the rules with `pace: exact`, as it appears in the `/snapshot` page.
//!
//! Only the gossip thread knows who the owners are, and in nginx that thread may run in another
//! process than the admin request. So the adapter publishes the state as JSON with the function
//! `json`, and the status and the metrics parse it back into an `ExactReport`.

use std::collections::BTreeMap;

use gabion_driver::{NamedCounts, read_leniently};
use gabion_node::ownership::{ExactStatus, Owner};
use gabion_node::waiters;
use gabion_pipeline::exact::Waited;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::instance::Instance;

/// The `exact` object of the snapshot. Its maps name a rule by the hash that identifies the rule's
/// counters on the wire, in hexadecimal.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ExactReport {
    /// The requests that have waited for an owner, by result.
    pub decisions: NamedCounts,
    /// How long a request now waits for one owner.
    pub timeout_ms: u64,
    /// The members that own keys, including this member.
    pub owners: Vec<OwnerReport>,
    /// The state of each exact rule.
    pub limiters: BTreeMap<String, LimiterReport>,
    /// The requests that wait in each rule's queue.
    pub waiters: NamedCounts,
    /// The peers' reports of slots in use (gauges) that were dropped for lack of memory.
    pub dropped_gauges: u64,
    /// How often a peer has fallen silent, so that its keys moved.
    pub peer_timeouts: u64,
}

/// A member that owns keys.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OwnerReport {
    /// The id from which its rank for each key is computed, in hexadecimal. The member with the
    /// highest rank owns the key.
    pub member: String,
    /// The id under which it appears in the gossip status.
    pub node: String,
    /// Its gossip address; `None` for this member.
    pub address: Option<String>,
}

/// The state of one exact rule.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LimiterReport {
    /// Why the rule is not exact at present, if it is not.
    pub reason: Option<String>,
    /// The positions in [`ExactReport::owners`] of the members that lack the rule.
    pub without: Option<Vec<usize>>,
}

impl ExactReport {
    /// Reads [`Instance::exact`]; `None` unless the member asks owners. Call it once for a page.
    pub(crate) fn of(instance: &dyn Instance) -> Option<Self> {
        let json = instance.exact();
        (!json.is_null()).then(|| read_leniently(json))
    }
}

/// Builds the `exact` object of the snapshot. `waited` counts the requests that have waited for an
/// owner, by result, in the order of [`Waited::index`].
pub fn json(status: &ExactStatus, waited: [u64; Waited::ALL.len()], timeout_ns: u64) -> Value {
    let mut limiters = BTreeMap::new();
    for (name, rule) in &status.rules {
        let owners = status.owners.iter().enumerate();
        let without = owners.filter(|(_, owner)| !owner.rules.contains(name));
        let state = LimiterReport {
            reason: rule.inexact.map(|why| why.name().to_owned()),
            without: Some(without.map(|(position, _)| position).collect()),
        };
        limiters.insert(format!("{name:016x}"), state);
    }
    let waiters = waiters(status)
        .iter()
        .map(|(name, count)| (format!("{name:016x}"), *count));
    let report = ExactReport {
        decisions: by_result(waited),
        timeout_ms: timeout_ns.div_ceil(1_000_000),
        owners: status.owners.iter().map(owner_report).collect(),
        limiters,
        waiters: NamedCounts(waiters.collect()),
        dropped_gauges: status.dropped_gauges,
        peer_timeouts: status.peer_timeouts,
    };
    json!(report)
}

fn owner_report(owner: &Owner) -> OwnerReport {
    OwnerReport {
        member: format!("{:016x}", owner.member),
        node: format!("{:016x}", owner.node),
        address: owner.addr.map(|addr| addr.to_string()),
    }
}

/// The `decisions` field of [`json`].
pub fn decisions(waited: [u64; Waited::ALL.len()]) -> Value {
    json!(by_result(waited))
}

fn by_result(waited: [u64; Waited::ALL.len()]) -> NamedCounts {
    let names = Waited::ALL.into_iter().map(|(_, name)| name.to_owned());
    NamedCounts(names.zip(waited).collect())
}
