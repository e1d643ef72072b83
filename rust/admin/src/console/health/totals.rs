//! Running totals of failures, for the console's verdict on the cluster's health.
//!
//! A total alone may be from long ago, so the console's script compares its refreshes, and shows
//! only the totals that have risen lately.

use std::collections::BTreeMap;

use gabion_driver::GossipStatus;
use gabion_observe::causes;
use gabion_observe::events::Count;
use gabion_pipeline::stats::Cause;
use serde_json::Value;

use crate::instance::{Instance, Summary};
use crate::peers::{Replies, Report};

const ENLARGE: &str = "raise storage.table_bytes, the nginx zone's size or Builder::memory";
const EVICTED: &str = "evicted";
const EVENTS_DROPPED: &str = "events_dropped";

/// The statistics of gossip that mean lost counts or commands, each with the operator's message.
///
/// The first five are the stores that can fill up: that of all counts, one member's share of it,
/// and those of counting members, of time intervals and of baseline counts. They have one remedy.
const OF_GOSSIP: [(&str, &str); 8] = [
    ("refused_full", NO_ROOM),
    ("refused_origin_share", NO_ROOM),
    ("refused_origins", NO_ROOM),
    ("refused_shelves", NO_ROOM),
    ("bases_refused", NO_ROOM),
    (
        "early_refused",
        "counts of peers are dropped because they are from the future; check NTP",
    ),
    (
        "refused_peers",
        "peers are ignored because there are too many",
    ),
    (
        "refused_registers",
        "resets or flags are not shared because there are too many",
    ),
];
const NO_ROOM: &str = "gossip has no room for some counts, so they are not shared; raise the \
                       table's size or max_cells";

/// The setting that removes a cause of undecided requests, if there is one.
fn remedy(cause: Cause) -> Option<&'static str> {
    match cause {
        // `Doorkeeper` is a new key's first request, which a full table does not count.
        Cause::TableFull | Cause::Doorkeeper => Some(ENLARGE),
        Cause::TooManyDescriptors => Some("raise storage.max_descriptor_count"),
        Cause::KeyTooLong => Some("raise storage.max_key_bytes, or count by a shorter key"),
        Cause::OverrideIgnored => Some("raise storage.override_cardinality"),
        Cause::UntrustedForwarded => Some("add your proxy to trusted_proxies"),
        Cause::TooLarge => Some("raise storage.max_descriptor_bytes"),
        _ => None,
    }
}

/// This member's totals that are not 0, by name.
pub(super) fn own(
    instance: &dyn Instance,
    summary: &Summary,
    gossip: &GossipStatus,
) -> BTreeMap<String, u64> {
    let causes = Cause::ALL.map(|cause| (cause.name(), summary.tally.of_cause(cause)));
    // A statistic belongs either to the protocol (the node) or to the code that moves counts
    // between the protocol and the table (the pump). The other one reads as 0.
    let of_gossip = OF_GOSSIP.map(|(name, _)| {
        (
            name,
            gossip.node_counters.get(name) + gossip.pump_counters.get(name),
        )
    });
    let evicted = summary.tables.iter().map(|(_, table)| table.evicted_rows);
    let dropped = instance.events().map_or(0, |events| {
        events.count(Count::RingFull) + events.count(Count::BacklogFull)
    });
    let others = [(EVICTED, evicted.sum()), (EVENTS_DROPPED, dropped)];
    let all = causes.into_iter().chain(of_gossip).chain(others);
    let risen = all.filter(|(_, total)| *total > 0);
    risen
        .map(|(name, total)| (name.to_owned(), total))
        .collect()
}

/// Words a total. A peer of a later release may report a name that is unknown here.
fn describe(name: &str) -> String {
    if let Some(cause) = Cause::ALL.into_iter().find(|cause| cause.name() == name) {
        let remedy = remedy(cause).map_or(String::new(), |remedy| format!("; {remedy}"));
        return format!("{}{remedy} ({name})", causes::describe(cause));
    }
    match (name, OF_GOSSIP.iter().find(|(counter, _)| *counter == name)) {
        (_, Some((_, text))) => format!("{text} ({name})"),
        (EVICTED, _) => {
            format!("the counter table is full, and forgets keys that still count; {ENLARGE}")
        }
        (EVENTS_DROPPED, _) => "events are dropped; check their receiver".to_owned(),
        _ => format!("something fails ({name}); open that member's console"),
    }
}

/// The totals of all members, each under the text that the page shows for it.
pub(in crate::console) fn of_cluster(
    instance: &dyn Instance,
    summary: &Summary,
    gossip: &GossipStatus,
    replies: &Replies<Report>,
) -> Value {
    let own = own(instance, summary, gossip).into_iter();
    let own = own.map(|(name, total)| (describe(&name), total));
    let of_peers = replies.all.iter().flat_map(|(peer, report)| {
        let all = report.health.totals.iter();
        all.map(move |(name, total)| (format!("at {peer}, {}", describe(name)), *total))
    });
    own.chain(of_peers).collect()
}
