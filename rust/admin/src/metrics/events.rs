//! The metrics that show whether events reach their receiver. Events wait in bounded buffers, so
//! they can be dropped.

use std::fmt;

use gabion_observe::events::{Count, Events};

use super::page::Page;

/// The values of the `cause` label of dropped events, each with its counter.
const CAUSES: [(&str, Count); 3] = [
    ("ring_full", Count::RingFull),
    ("backlog_full", Count::BacklogFull),
    ("abandoned", Count::Abandoned),
];

/// The totals of a member at one moment.
#[derive(Default)]
pub(super) struct Totals {
    emitted: u64,
    delivered: u64,
    /// In the order of [`CAUSES`].
    dropped: [u64; CAUSES.len()],
    is_failing: bool,
}

impl Totals {
    pub(super) fn of(events: &Events) -> Totals {
        Totals {
            emitted: events.count(Count::Emitted),
            delivered: events.count(Count::Delivered),
            dropped: CAUSES.map(|(_, count)| events.count(count)),
            is_failing: events.failure().is_some(),
        }
    }

    /// Writes nothing before the first event.
    pub(super) fn write(&self, page: &mut Page<'_, '_>) -> fmt::Result {
        if self.emitted == 0 {
            return Ok(());
        }
        page.counter("gabion_events_emitted", "Events logged", self.emitted)?;
        let help = "Events that the receiver accepted";
        page.counter("gabion_events_delivered", help, self.delivered)?;
        let labels = CAUSES.map(|(cause, _)| [("cause", cause)]);
        let series = labels.into_iter().zip(self.dropped);
        page.counters(
            "gabion_events_dropped",
            "Events dropped because a buffer was full or the member stopped",
            series,
        )?;
        let help = "1 if the last post of events failed";
        page.gauge("gabion_events_failing", help, u64::from(self.is_failing))
    }
}
