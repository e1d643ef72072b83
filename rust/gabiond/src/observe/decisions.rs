//! Logs every decision, at level `debug`.
//!
//! Lines are written synchronously and are not throttled. When disabled, they cost a level check.

use gabion::sampling::text::Formatter;
use gabion::stats::Said;

use super::own_words::as_json;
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
    tracing::debug!(
        target: TARGET,
        shown = as_json(&seen.log.fields(formatter)),
        rule = seen.rule,
        domain = seen.domain,
        key = formatter.entries(seen.entries.iter().copied()).0.as_str(),
        hits = seen.hits,
        used = seen.reading.used,
        limit = seen.reading.limit,
        "{message}",
    );
}
