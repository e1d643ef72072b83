//! Metrics of the listening ports: connections, gRPC streams that were reset, and certificates.

use std::fmt;

use crate::net::{Failure, View};
use gabion_admin::metrics::Page;

/// The failures of one kind, on all ports together.
pub(super) fn failures(ports: &[(&'static str, View)], kind: Failure) -> u64 {
    let events = ports.iter().map(|(_, view)| view.events());
    events.map(|events| events.failures.count(kind)).sum()
}

pub(super) fn write(ports: &[(&'static str, View)], page: &mut Page<'_, '_>) -> fmt::Result {
    let all = ports.iter().map(|(port, view)| ([("port", *port)], view));
    page.gauges(
        "gabion_port_connections",
        "Connections that are open",
        all.clone().map(|(label, view)| (label, view.open())),
    )?;
    page.gauges(
        "gabion_port_connections_max",
        "Connections that may be open at once; further clients wait",
        all.clone().map(|(label, view)| (label, view.most() as u64)),
    )?;
    let events = ports.iter().flat_map(|(port, view)| {
        let counts = view.events().counts().into_iter();
        counts.map(|(event, count)| ([("port", *port), ("event", event)], count))
    });
    page.counters(
        "gabion_port_events",
        "Connections that were accepted, failed, or were closed for inactivity",
        events,
    )?;
    let resets = [
        ("protocol_error", Failure::ProtocolError),
        ("refused", Failure::Refused),
        ("cancelled", Failure::Cancelled),
        ("connection_error", Failure::ConnectionError),
    ];
    page.counters(
        "gabion_grpc_streams_reset",
        "gRPC calls that were reset before their verdict was sent",
        resets.map(|(reason, kind)| ([("reason", reason)], failures(ports, kind))),
    )?;
    let tls = all.filter_map(|(label, view)| Some((label, view.tls()?)));
    page.gauges(
        "gabion_tls_certificate_expiry_timestamp_seconds",
        "Unix time at which the port's certificate expires",
        tls.clone()
            .filter_map(|(label, tls)| Some((label, tls.expires_unix_s()?))),
    )?;
    page.counters(
        "gabion_tls_reloads",
        "Certificates reloaded from changed files",
        tls.clone().map(|(label, tls)| (label, tls.reloads())),
    )?;
    page.counters(
        "gabion_tls_refusals",
        "Changed certificates that were refused; the old certificate stays in use",
        tls.map(|(label, tls)| (label, tls.refusals())),
    )
}
