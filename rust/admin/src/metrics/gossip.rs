//! Gossip metrics. Every family is exported even without gossip, so that alerts can rely on it.

use std::collections::BTreeMap;
use std::fmt;

use gabion_driver::DriverStats;
use gabion_node::NodeStats;
use gabion_pump::PumpStats;
use gabion_wire::WireError;
use serde_json::Value;

use super::Page;

/// Name after `gabion_gossip_`, JSON pointer into the driver's status, and help.
#[rustfmt::skip]
const GAUGES: [(&str, &str, &str); 7] = [
    ("peers_unreachable", "/unreachable_peers", "Unreachable peers that may be counting alone"),
    ("peers_discovered", "/discovered_peers", "Peers in the latest discovery result"),
    ("cells", "/node_counters/cells", "Replicated counters held outside the counter table"),
    ("cell_bytes", "/node_counters/cell_bytes", "Memory of the replicated counters"),
    ("epochs", "/node_counters/shelves", "(limiter, epoch) pairs held"),
    ("origins", "/node_counters/origins", "Known origins of replicated counts"),
    ("registers", "/node_counters/registers", "Reset generations and flags held"),
];

/// Like [`GAUGES`], for durations named `gabion_NAME_seconds`.
#[rustfmt::skip]
const TIMES: [(&str, &str, &str); 3] = [
    ("clock_correction", "/clock_correction_ns", "Cluster time minus this host's clock"),
    ("gossip_staleness", "/node_counters/staleness_ns", "Age of the oldest unreplicated update"),
    ("gossip_state_age", "/age_ms", "Age of the gossip state published by another process"),
];

/// Like [`TIMES`], for `gabion_peer_NAME_seconds`. Pointers are relative to one peer.
#[rustfmt::skip]
const PEER_TIMES: [(&str, &str, &str); 4] = [
    ("round_trip", "/rtt_ns", "Smoothed round-trip time to the peer"),
    ("clock_offset", "/clock_offset_ns", "The peer's cluster clock minus this member's"),
    ("staleness", "/staleness_ns", "Age of the oldest update the peer has not acknowledged"),
    ("silent", "/last_heard_ms_ago", "Time since the peer's last frame"),
];

/// Each value of a label, with its field in the status.
type Fields = &'static [(&'static str, &'static str)];

/// A family of counters with one label.
struct Family {
    name: &'static str,
    help: &'static str,
    label: &'static str,
    /// The object of the status that has its fields.
    part: &'static str,
    fields: Fields,
}

const COUNTERS: [Family; 5] = [
    Family {
        name: "gabion_gossip_frames",
        help: "Datagrams by direction",
        label: "direction",
        part: "driver_counters",
        fields: &[("in", "received"), ("out", "sent")],
    },
    Family {
        name: "gabion_gossip_bytes",
        help: "Bytes of datagrams by direction",
        label: "direction",
        part: "driver_counters",
        fields: &[("in", "received_bytes"), ("out", "sent_bytes")],
    },
    Family {
        name: "gabion_gossip_rows",
        help: "Rows by direction",
        label: "direction",
        part: "node_counters",
        fields: &[("in", "rows_in"), ("out", "rows_out")],
    },
    Family {
        name: "gabion_clock_changes",
        help: "Changes of the cluster clock by kind",
        label: "kind",
        part: "node_counters",
        fields: &[("step", "clock_steps"), ("slew", "clock_slews")],
    },
    Family {
        name: "gabion_gossip_errors",
        help: "Socket and gossip loop errors by kind",
        label: "kind",
        part: "driver_counters",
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

fn count(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Reads a duration in nanoseconds if the field ends in `_ns`, and otherwise in milliseconds.
fn seconds(object: &Value, pointer: &str) -> Option<f64> {
    let per_second = if pointer.ends_with("_ns") { 1e9 } else { 1e3 };
    let time = object.pointer(pointer)?.as_f64()?;
    let unmeasured = pointer == "/rtt_ns" && time == 0.0;
    (!unmeasured).then_some(time / per_second)
}

pub(super) fn write(state: &Value, peers_max: usize, page: &mut Page<'_, '_>) -> fmt::Result {
    let peers = list(&state["peers"]);
    let unlisted = count(&state["peers_left_off"]);
    let known = peers.len() as u64 + unlisted;
    let up = peers.iter().filter(|peer| peer["up"] == true);
    let one_way = up.clone().filter(|peer| peer["hears_us"] == false).count() as u64;
    let up = match unlisted {
        0 => up.count() as u64,
        _ => count(&state["node_counters"]["peers_up"]),
    };
    let hidden = known - peers.len().min(peers_max) as u64;
    let running = u64::from(state["running"] == true && state["bound"].is_string());
    let configured = u64::from(!state.is_null());
    let differing = list(&state["differences"]).len() as u64;
    let derived = [
        ("configured", configured, "1 when gossip is configured"),
        ("up", running, "1 while gossip runs and has its socket"),
        ("peers_known", known, "Known peers"),
        ("peers_up", up, "Peers that sent a frame recently"),
        (
            "peers_deaf",
            one_way,
            "Peers not receiving from this member",
        ),
        (
            "peers_without_series",
            hidden,
            "Peers without their own series",
        ),
        ("rule_differences", differing, "Rules that differ on a peer"),
    ];
    let read = GAUGES.map(|(name, at, help)| (name, state.pointer(at).map_or(0, count), help));
    for (name, value, help) in derived.into_iter().chain(read) {
        page.gauge(&format!("gabion_gossip_{name}"), help, value)?;
    }
    for (name, pointer, help) in TIMES {
        let value = seconds(state, pointer).unwrap_or(0.0);
        page.gauge(&format!("gabion_{name}_seconds"), help, value)?;
    }
    for family in &COUNTERS {
        let counters = &state[family.part];
        let series = family
            .fields
            .iter()
            .map(|&(value, field)| ([(family.label, value)], count(&counters[field])));
        page.counters(family.name, family.help, series)?;
    }
    discovery(list(&state["discovery"]), page)?;
    each_peer(peers, peers_max, page)
}

fn discovery(sources: &[Value], page: &mut Page<'_, '_>) -> fmt::Result {
    let sources = sources
        .iter()
        .filter_map(|s| Some((("source", s["source"].as_str()?), s)));
    page.gauges(
        "gabion_discovery_peers",
        "Peers in a discovery source's latest result",
        sources
            .clone()
            .filter_map(|(label, source)| Some(([label], source["peers"].as_u64()?))),
    )?;
    page.gauges(
        "gabion_discovery_age_seconds",
        "Time since a discovery source last confirmed its peers",
        sources
            .clone()
            .filter_map(|(label, source)| Some(([label], source["age_s"].as_f64()?))),
    )?;
    let errors = sources.flat_map(|(label, source)| {
        let errors = source["errors"].as_object().into_iter().flatten();
        errors.map(move |(kind, n)| ([label, ("kind", kind.as_str())], count(n)))
    });
    page.counters("gabion_discovery_errors", "Discovery errors", errors)
}

fn each_peer(peers: &[Value], peers_max: usize, page: &mut Page<'_, '_>) -> fmt::Result {
    // Sorted by address, so that the same peers keep their series between scrapes.
    let labelled = peers
        .iter()
        .rev()
        .filter_map(|peer| Some(([("peer", peer["address"].as_str()?)], peer)));
    let sorted: BTreeMap<_, _> = labelled.collect();
    let peers: Vec<_> = sorted.into_iter().take(peers_max).collect();
    let up = peers
        .iter()
        .map(|(label, peer)| (*label, u64::from(peer["up"] == true)));
    page.gauges("gabion_peer_up", "1 while the peer is up", up)?;
    for (name, pointer, help) in PEER_TIMES {
        let series = peers
            .iter()
            .filter_map(|(label, peer)| Some((*label, seconds(peer, pointer)?)));
        page.gauges(&format!("gabion_peer_{name}_seconds"), help, series)?;
    }
    let backlog = peers
        .iter()
        .map(|(label, peer)| (*label, count(&peer["backlog"])));
    page.gauges("gabion_peer_backlog_rows", "Rows not yet sent", backlog)
}

fn is_frame_drop(name: &str) -> bool {
    name == "drop_unproven" || WireError::ALL.iter().any(|cause| cause.name() == name)
}

fn is_row_drop(name: &str) -> bool {
    match name.split_once('_') {
        Some(("drop", what)) => what != "unproven",
        Some(("refused", what)) => {
            !["provisional", "peers", "replies", "strangers"].contains(&what)
        }
        _ => name == "void_cells",
    }
}

fn is_gauge(name: &str) -> bool {
    let mut exported = GAUGES.iter().chain(&TIMES);
    ["cells_max", "peers_up"].contains(&name)
        || exported.any(|(_, pointer, _)| pointer.strip_prefix("/node_counters/") == Some(name))
}

fn has_own_family(part: &str, name: &str) -> bool {
    let families = COUNTERS
        .iter()
        .filter(|family| family.part.starts_with(part));
    let mut fields = families.flat_map(|family| family.fields);
    let traffic = "frames_in frames_out bytes_in bytes_out rows_resent frames_lost";
    let of_node = is_frame_drop(name) || is_row_drop(name) || traffic.split(' ').any(|n| n == name);
    fields.any(|(_, field)| *field == name) || (part == "node" && of_node)
}

/// One counter of the status.
struct Event {
    part: &'static str,
    name: &'static str,
    count: u64,
}

/// Reads those counters of one part that `zeros` names.
fn read_events(
    state: &Value,
    part: &'static str,
    zeros: impl IntoIterator<Item = (&'static str, u64)>,
) -> Vec<Event> {
    let counters = &state[format!("{part}_counters")];
    zeros
        .into_iter()
        .map(|(name, _)| Event {
            part,
            name,
            count: count(&counters[name]),
        })
        .collect()
}

fn by_cause(
    events: &[Event],
    is_cause: fn(&str) -> bool,
) -> impl Iterator<Item = ([(&'static str, &'static str); 1], u64)> + '_ {
    let causes = events.iter().filter(move |event| is_cause(event.name));
    causes.map(|event| ([("cause", event.name)], event.count))
}

pub(super) fn events(state: &Value, repeat: bool, page: &mut Page<'_, '_>) -> fmt::Result {
    let mut all = read_events(state, "node", NodeStats::default().named());
    all.retain(|event| !is_gauge(event.name));
    for (name, help) in [
        ("rows_resent", "Rows sent again after a loss"),
        ("frames_lost", "Lost frames, detected by gaps in acks"),
    ] {
        let value = count(&state["node_counters"][name]);
        page.counter(&format!("gabion_gossip_{name}"), help, value)?;
    }
    let frames = by_cause(&all, is_frame_drop);
    let rows = by_cause(&all, is_row_drop);
    page.counters("gabion_gossip_frames_dropped", "Frames dropped", frames)?;
    page.counters("gabion_gossip_rows_dropped", "Rows not accepted", rows)?;
    all.extend(read_events(state, "pump", PumpStats::default().named()));
    all.extend(read_events(state, "driver", DriverStats::default().named()));
    all.retain(|event| repeat || !has_own_family(event.part, event.name));
    let series = all
        .iter()
        .map(|event| ([("event", event.name), ("part", event.part)], event.count));
    page.counters("gabion_gossip_events", "Other gossip counters", series)
}
