//! Feeds the admin console's chart from nginx's counters.
//!
//! The gossip thread reads the counters, or else a thread in each worker that sleeps while nginx is
//! idle.
//!
//! Old and new workers overlap during a reload, so each configuration has a number, and the
//! timeline reads only the workers of the latest.

use gabion_observe::events::Events;
use gabion_observe::history::History;
use gabion_observe::timeline::{Readings, Source};
use gabion_pipeline::stats::Tally;

use super::conf::Ready;
use super::upkeep;
use crate::memory::events;
use crate::reload::relay::Sink;

/// Called in the master when the configuration with this number replaces `old`. The timeline takes
/// the last growth of the old counters, and goes on from the values of the new.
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
    // Without a gossip thread (the driver), start a thread, but only if there is a console to show
    // it.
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
        // `index` counts the rules of all zones, and `at` those of the rule's own zone.
        let at = usize::from(rule.index);
        match sink.zones.get(rule.zone) {
            Some(Some(zone)) => (zone.rule_counts(at), zone.last_match_s(at)),
            _ => Default::default(),
        }
    })
}
