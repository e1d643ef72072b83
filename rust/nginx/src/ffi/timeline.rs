//! Reads the zones' counters for the console's chart. The gossip thread does that, or else a thread
//! in each worker that sleeps while nginx is idle.

use gabion::stats::Tally;
use gabion_observe::events::Events;
use gabion_observe::history::History;
use gabion_observe::timeline::{Readings, Source};

use super::conf::Ready;
use super::upkeep;
use crate::events;
use crate::relay::Sink;

/// Called in the master when the configuration with this number replaces `old`.
pub(super) fn switch(configuration: u64, old: Option<&Ready>, new: &Ready) {
    let Some(history) = events::get().map(Events::history) else {
        return;
    };
    let [old, new] = [old, Some(new)].map(|ready| {
        let sink = ready.and_then(upkeep::sink);
        sink.map_or_else(Readings::default, |sink| readings(history, &sink))
    });
    history.timeline.switch(configuration, &old, &new);
}

/// Lets this worker read the counters. Call it with signals blocked, since it can start a thread.
pub(super) fn start(configuration: u64, ready: &Ready) {
    let Some(history) = events::get().map(Events::history) else {
        return;
    };
    let source = upkeep::sink(ready)
        .map(|sink| -> Source { Box::new(move || Some(readings(history, &sink))) });
    history.timeline.read_from(configuration, source);
    if ready.settings.serves_admin && !ready.settings.needs_driver() {
        history.timeline.follow();
    }
}

/// The counters of one configuration, over all workers.
fn readings(history: &History, sink: &Sink) -> Readings {
    let tally = Tally::default();
    for zone in sink.zones.iter().flatten() {
        zone.add_to(&tally);
    }
    Readings::new(history, &sink.catalog.table, &tally, |index| {
        let rule = &sink.catalog.rules[index];
        let at = usize::from(rule.index);
        match sink.zones.get(rule.zone) {
            Some(Some(zone)) => (zone.rule_counts(at), zone.last_match_s(at)),
            _ => Default::default(),
        }
    })
}
