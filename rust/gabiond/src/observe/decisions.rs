//! Logs every decision, at level `debug`.
//!
//! Lines are written synchronously and are not throttled. When disabled, they cost a level check.

use gabion::sampling::text::Formatter;
use gabion::stats::Said;

use super::own_words::{as_json, escape_direction, event};
use super::Seen;

/// The log target. `--log info,gabion::decisions=debug` enables it without other debug output.
pub(crate) const TARGET: &str = "gabion::decisions";

/// Whether the log filter enables these lines.
#[inline]
pub(crate) fn are_shown() -> bool {
    tracing::enabled!(target: TARGET, tracing::Level::DEBUG)
}

/// Logs one rule's verdict on one descriptor.
pub(super) fn show(seen: &Seen<'_>, formatter: &Formatter) {
    let message = match seen.said {
        Said::Allowed => "allowed",
        Said::Denied => "denied",
        Said::WouldDeny => "would be denied",
    };
    let fields = seen.log.fields(formatter);
    tracing::debug!(
        target: TARGET,
        shown = as_json(&fields),
        rule = seen.rule,
        domain = escape_direction(seen.domain),
        key = escape_direction(&formatter.entries(seen.entries.iter().copied()).0),
        hits = seen.hits,
        used = seen.reading.used,
        limit = seen.reading.limit,
        event = event("decision", &fields),
        "{message}",
    );
}
