//! Throttled log lines about requests and counts that were lost.

use gabion::driver::monotonic_ns;
use gabion::stats::Cause;

use super::ask::Asked;
use super::conf::SharedZone;
use super::log::{self, Seldom};
use crate::catalog::Bound;

static KEY_TOO_LONG: Seldom = Seldom::new();
static UNREADABLE: Seldom = Seldom::new();
static NO_ROOM: Seldom = Seldom::new();
static TOO_LARGE: Seldom = Seldom::new();
static UNTRUSTED_PEER: Seldom = Seldom::new();
static INTERNAL: Seldom = Seldom::new();

impl Asked<'_> {
    #[cold]
    pub(super) fn report_uncounted(&self, bound: &Bound, cause: Cause) {
        let (throttle, text) = match cause {
            Cause::KeyTooLong => (
                &KEY_TOO_LONG,
                "a rule was left out: a value is longer than gabion_storage_max_key_bytes",
            ),
            Cause::PredicateFailed => (
                &UNREADABLE,
                "a rule was left out: its values could not be evaluated",
            ),
            _ => (
                &NO_ROOM,
                "a request was admitted uncounted: the zone has no room for its key; see \
                 gabion_status, and enlarge the zone or raise cardinality=",
            ),
        };
        self.throttled(throttle, log::WARN, &|| {
            format!("{text}, rule \"{}\"", bound.rule.name)
        });
    }

    #[cold]
    pub(super) fn report_evictions(&self, bound: &Bound, zone: &SharedZone) {
        // A location that discards warnings must not use up the zone's report.
        if !self.logs(log::WARN) {
            return;
        }
        if let Some([rows, hits, exhausted]) = zone.take_evictions(monotonic_ns()) {
            let name = &self.ready.catalog.zones[bound.zone].name;
            let mut remedy = format!("raise the size of zone \"{name}\"");
            if let Some(keys) = bound.rule.cardinality {
                let rule = &bound.rule.name;
                remedy = format!("raise cardinality={keys} of rule \"{rule}\", or {remedy}");
            }
            let text = format!(
                "the counter table is full: evicted {rows} live keys ({hits} hits, {exhausted} \
                 keys at their limit) since the last report, so their clients can exceed a limit; \
                 {remedy}. gabion_status has the totals"
            );
            self.line(log::WARN, &text);
        }
    }

    #[cold]
    pub(super) fn report_too_large(&self) {
        let text =
            "the request's descriptors are longer than gabion_storage_max_descriptor_bytes; \
                    answered with 400";
        self.count_event(Cause::TooLarge);
        self.throttled(&TOO_LARGE, log::ERROR, &|| text.to_owned());
    }

    #[cold]
    pub(super) fn report_untrusted(&self, peer: std::net::IpAddr) {
        self.throttled(&UNTRUSTED_PEER, log::WARN, &|| {
            format!(
                "forwarded headers from untrusted peer {peer}; add it to trusted_proxies if it is \
                 your proxy"
            )
        });
    }

    /// A panic, or no memory in the request's pool.
    #[cold]
    pub(super) fn report_internal_error(&self) {
        self.count_event(Cause::Internal);
        self.throttled(&INTERNAL, log::ERROR, &|| super::INTERNAL_ERROR.to_owned());
    }

    fn count_event(&self, event: Cause) {
        if let Some(zone) = self.ready.zones.iter().find_map(|zone| zone.get()) {
            zone.note_event(event);
        }
    }
}
