//! Gossip metrics, from the driver's status.
//!
//! Every family is exported even without gossip, so that alerts can rely on it. A counter without a
//! family of its own is exported by its name, so that a new counter needs no change here.

use std::collections::BTreeMap;
use std::fmt;

use gabion_driver::{DiscoveryStatus, DriverStats, GossipStatus, NamedCounts, PeerStatus};
use gabion_node::NodeStats;
use gabion_pump::PumpStats;
use gabion_wire::WireError;

use super::{Page, seconds};

/// The node's statistics that are gauges: the name after `gabion_gossip_`, the node's own name for
/// the value, and the help text.
///
/// A *cell* holds one key's counts for one *epoch*, which is an interval of time. An *origin* is a
/// member that has counted hits, and a *register* is a value that a command has set.
#[rustfmt::skip]
const NODE_GAUGES: [(&str, &str, &str); 5] = [
    ("cells", "cells", "Counters held for replication, outside the counter table"),
    ("cell_bytes", "cell_bytes", "Memory of the counters held for replication"),
    ("epochs", "shelves", "Time intervals held for replication, summed over rules"),
    ("origins", "origins", "Current and former members whose counts are held"),
    ("registers", "registers", "Values held that commands have set, such as resets and flags"),
];

/// The name in `gabion_peer_NAME_seconds`, the help text, and a peer's value if it is known.
type PeerTime = (&'static str, &'static str, fn(&PeerStatus) -> Option<f64>);

#[rustfmt::skip]
const PEER_TIMES: [PeerTime; 4] = [
    ("round_trip", "Smoothed round-trip time to the peer",
        |peer| (peer.rtt_ns > 0).then(|| seconds(peer.rtt_ns))),
    ("clock_offset", "The peer's cluster clock minus this member's",
        |peer| Some(peer.clock_offset_ns? as f64 / 1e9)),
    ("staleness", "Age of the oldest update the peer has not acknowledged",
        |peer| peer.staleness_ns.map(seconds)),
    ("silent", "Time since the peer's last datagram",
        |peer| Some(peer.last_heard_ms_ago? as f64 / 1e3)),
];

/// A component that keeps counters.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Node,
    Pump,
    Driver,
}

impl Part {
    fn name(self) -> &'static str {
        match self {
            Part::Node => "node",
            Part::Pump => "pump",
            Part::Driver => "driver",
        }
    }

    fn counters(self, status: &GossipStatus) -> &NamedCounts {
        match self {
            Part::Node => &status.node_counters,
            Part::Pump => &status.pump_counters,
            Part::Driver => &status.driver_counters,
        }
    }
}

/// Each value of a label, with its field in the status.
type Fields = &'static [(&'static str, &'static str)];

/// A family of counters with one label.
struct Family {
    name: &'static str,
    help: &'static str,
    label: &'static str,
    /// The component whose counters it shows.
    part: Part,
    fields: Fields,
}

const COUNTERS: [Family; 5] = [
    Family {
        name: "gabion_gossip_frames",
        help: "Datagrams received and sent",
        label: "direction",
        part: Part::Driver,
        fields: &[("in", "received"), ("out", "sent")],
    },
    Family {
        name: "gabion_gossip_bytes",
        help: "Bytes received and sent",
        label: "direction",
        part: Part::Driver,
        fields: &[("in", "received_bytes"), ("out", "sent_bytes")],
    },
    Family {
        name: "gabion_gossip_rows",
        help: "Counter updates received and sent",
        label: "direction",
        part: Part::Node,
        fields: &[("in", "rows_in"), ("out", "rows_out")],
    },
    Family {
        name: "gabion_clock_changes",
        help: "Corrections of the cluster clock, sudden (step) or gradual (slew)",
        label: "kind",
        part: Part::Node,
        fields: &[("step", "clock_steps"), ("slew", "clock_slews")],
    },
    Family {
        name: "gabion_gossip_errors",
        help: "Errors of the gossip socket and thread",
        label: "kind",
        part: Part::Driver,
        fields: &[
            ("send", "send_errors"),
            ("send_wait", "send_waits"),
            ("receive", "receive_errors"),
            ("socket", "socket_faults"),
            ("bind", "bind_failures"),
            ("restart", "restarts"),
            ("discovery_ended", "discovery_ended"),
        ],
    },
];

/// Writes the gauges, the labelled families of [`COUNTERS`], and the series of discovery and peers.
pub(super) fn write(
    status: &GossipStatus,
    peers_max: usize,
    page: &mut Page<'_, '_>,
) -> fmt::Result {
    let peers = &status.peers;
    let known = peers.len() as u64 + status.peers_left_off;
    let up = peers.iter().filter(|peer| peer.up);
    let one_way = up
        .clone()
        .filter(|peer| peer.hears_us == Some(false))
        .count() as u64;
    // A status can omit peers. The list is then incomplete, so the node's own count is used.
    let up = match status.peers_left_off {
        0 => up.count() as u64,
        _ => status.node_counters.get("peers_up"),
    };
    let hidden = known - peers.len().min(peers_max) as u64;
    let running = u64::from(status.running && status.bound.is_some());
    let configured = u64::from(status.is_configured);
    let differing = status.differences.len() as u64;
    let unreachable = status.unreachable_peers;
    let discovered = status.discovered_peers.unwrap_or(0);
    let unlisted = status.unlisted_senders.len() as u64;
    #[rustfmt::skip]
    let gauges = [
        ("configured", configured, "1 when gossip is configured"),
        ("up", running, "1 while gossip runs and has its socket"),
        ("peers_known", known, "Peers that this member knows"),
        ("peers_up", up, "Peers that were heard recently"),
        ("peers_deaf", one_way, "Peers that are heard but do not hear this member"),
        ("peers_without_series", hidden, "Peers beyond the cap on series per peer"),
        ("rule_differences", differing, "Rules that differ on a peer"),
        ("peers_unreachable", unreachable, "Peers that are down, silent, one-way or catching up"),
        ("peers_discovered", discovered, "Peers in the latest discovery result"),
        ("unlisted_senders", unlisted, "Hosts whose gossip is ignored because they are not listed"),
    ];
    let of_node =
        NODE_GAUGES.map(|(name, field, help)| (name, status.node_counters.get(field), help));
    for (name, value, help) in gauges.into_iter().chain(of_node) {
        page.gauge(&format!("gabion_gossip_{name}"), help, value)?;
    }
    let correction = status.clock_correction_ns as f64 / 1e9;
    let help = "Cluster time minus this host's clock";
    page.gauge("gabion_clock_correction_seconds", help, correction)?;
    let staleness = seconds(status.node_counters.get("staleness_ns"));
    let help = "Age of the oldest update that a peer has not acknowledged";
    page.gauge("gabion_gossip_staleness_seconds", help, staleness)?;
    let age = status.age_ms.unwrap_or(0) as f64 / 1e3;
    let help = "In nginx, the age of the gossip metrics";
    page.gauge("gabion_gossip_state_age_seconds", help, age)?;
    for family in &COUNTERS {
        let counters = family.part.counters(status);
        let series = family
            .fields
            .iter()
            .map(|&(value, field)| ([(family.label, value)], counters.get(field)));
        page.counters(family.name, family.help, series)?;
    }
    discovery(&status.discovery, page)?;
    each_peer(peers, peers_max, page)
}

fn discovery(sources: &[DiscoveryStatus], page: &mut Page<'_, '_>) -> fmt::Result {
    let sources = sources
        .iter()
        .map(|status| (("source", status.source.as_str()), status));
    page.gauges(
        "gabion_discovery_peers",
        "Peers in a discovery source's latest result",
        sources
            .clone()
            .filter_map(|(label, source)| Some(([label], source.peers?))),
    )?;
    page.gauges(
        "gabion_discovery_age_seconds",
        "Time since a discovery source last confirmed its peers",
        sources
            .clone()
            .filter_map(|(label, source)| Some(([label], source.age_s?))),
    )?;
    let errors = sources.flat_map(|(label, source)| {
        let errors = source.errors.0.iter();
        errors.map(move |(kind, n)| ([label, ("kind", kind.as_str())], *n))
    });
    page.counters(
        "gabion_discovery_errors",
        "Failed attempts to discover peers",
        errors,
    )
}

/// Writes the series of the first `peers_max` peers. The cap bounds the number of series.
fn each_peer(peers: &[PeerStatus], peers_max: usize, page: &mut Page<'_, '_>) -> fmt::Result {
    // Sorted by address, so that the same peers keep their series between scrapes.
    let labelled = peers
        .iter()
        // If an address is listed twice, the map keeps the last one that it gets, which is thus the
        // first in the list.
        .rev()
        .map(|peer| ([("peer", peer.address.as_str())], peer));
    let sorted: BTreeMap<_, _> = labelled.collect();
    let peers: Vec<_> = sorted.into_iter().take(peers_max).collect();
    let up = peers
        .iter()
        .map(|(label, peer)| (*label, u64::from(peer.up)));
    page.gauges("gabion_peer_up", "1 while the peer is up", up)?;
    for (name, help, value) in PEER_TIMES {
        let series = peers
            .iter()
            .filter_map(|(label, peer)| Some((*label, value(peer)?)));
        page.gauges(&format!("gabion_peer_{name}_seconds"), help, series)?;
    }
    let backlog = peers.iter().map(|(label, peer)| (*label, peer.backlog));
    page.gauges(
        "gabion_peer_backlog_rows",
        "Counter updates not yet sent to the peer",
        backlog,
    )
}

/// Whether one of the node's counters is about whole frames that it dropped, because they could not
/// be decoded or their sender was not verified.
fn is_frame_drop(name: &str) -> bool {
    name == "drop_unproven" || WireError::ALL.iter().any(|cause| cause.name() == name)
}

/// Whether one of the node's counters is about rows that it did not accept. The names that are
/// excluded count frames, addresses or replies instead.
fn is_row_drop(name: &str) -> bool {
    match name.split_once('_') {
        Some(("drop", what)) => what != "unproven",
        Some(("refused", what)) => {
            !["provisional", "peers", "replies", "strangers"].contains(&what)
        }
        // These are counts that a backward step of the clock has left in the future.
        _ => name == "void_cells",
    }
}

/// Whether one of the node's statistics is a level, and so is not exported as a counter.
fn is_gauge(name: &str) -> bool {
    ["cells_max", "peers_up", "staleness_ns"].contains(&name)
        || NODE_GAUGES.iter().any(|(_, field, _)| *field == name)
}

/// Whether another family already shows this counter, or the same traffic as the driver counts it.
fn has_own_family(part: Part, name: &str) -> bool {
    let families = COUNTERS.iter().filter(|family| family.part == part);
    let mut fields = families.flat_map(|family| family.fields);
    let traffic = "frames_in frames_out bytes_in bytes_out rows_resent frames_lost";
    let of_node = is_frame_drop(name) || is_row_drop(name) || traffic.split(' ').any(|n| n == name);
    fields.any(|(_, field)| *field == name) || (part == Part::Node && of_node)
}

/// One counter of the status.
struct Event {
    part: Part,
    name: &'static str,
    count: u64,
}

/// Reads the counters of one part. `zeros` is that part's default statistics, and supplies only the
/// names, so that every series exists even when the status lacks it.
fn read_events(
    state: &GossipStatus,
    part: Part,
    zeros: impl IntoIterator<Item = (&'static str, u64)>,
) -> Vec<Event> {
    let counters = part.counters(state);
    zeros
        .into_iter()
        .map(|(name, _)| Event {
            part,
            name,
            count: counters.get(name),
        })
        .collect()
}

/// The series of the counters that `is_cause` selects, each labelled with its name.
fn by_cause(
    events: &[Event],
    is_cause: fn(&str) -> bool,
) -> impl Iterator<Item = ([(&'static str, &'static str); 1], u64)> + '_ {
    let causes = events.iter().filter(move |event| is_cause(event.name));
    causes.map(|event| ([("cause", event.name)], event.count))
}

/// Writes the remaining counters.
pub(super) fn events(state: &GossipStatus, page: &mut Page<'_, '_>) -> fmt::Result {
    let mut all = read_events(state, Part::Node, NodeStats::default().named());
    all.retain(|event| !is_gauge(event.name));
    for (name, help) in [
        ("rows_resent", "Counter updates sent again after a loss"),
        ("frames_lost", "Datagrams that a peer did not acknowledge"),
    ] {
        let value = state.node_counters.get(name);
        page.counter(&format!("gabion_gossip_{name}"), help, value)?;
    }
    let frames = by_cause(&all, is_frame_drop);
    let rows = by_cause(&all, is_row_drop);
    page.counters(
        "gabion_gossip_frames_dropped",
        "Received datagrams that were dropped, such as for a wrong signature",
        frames,
    )?;
    page.counters(
        "gabion_gossip_rows_dropped",
        "Received counter updates that were dropped, such as for lack of memory",
        rows,
    )?;
    all.extend(read_events(state, Part::Pump, PumpStats::default().named()));
    all.extend(read_events(
        state,
        Part::Driver,
        DriverStats::default().named(),
    ));
    all.retain(|event| !has_own_family(event.part, event.name));
    let series = all.iter().map(|event| {
        (
            [("event", event.name), ("part", event.part.name())],
            event.count,
        )
    });
    page.counters(
        "gabion_gossip_events",
        "Internal counters of gossip, for bug reports",
        series,
    )
}
