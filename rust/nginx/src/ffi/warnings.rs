//! Log lines about requests that were admitted uncounted, and about counts that were lost.
//!
//! The causes can recur on every request, so the lines are throttled. Each cause has its own
//! throttle, so that a frequent cause does not hide a rare cause.

use std::fmt::Arguments;

use gabion_driver::monotonic_now;
use gabion_observe::masking::masked_message;
use gabion_observe::unmatched::never_matched;
use gabion_pipeline::stats::Cause;
use ngx::ffi::ngx_uint_t;

use super::conf::SharedZone;
use super::context::Context;
use super::log::{self, LineThrottle};
use super::subject::Subject;
use crate::config::catalog::Bound;
use crate::config::stock::Family;
use crate::request::lines::fields;

static THROTTLES: [LineThrottle; Cause::ALL.len()] =
    [const { LineThrottle::new() }; Cause::ALL.len()];

impl<'r, R: Subject<'r>> Context<'r, R> {
    /// Logs a line that names its cause, unless one of that cause was logged recently.
    fn report(&self, cause: Cause, level: ngx_uint_t, text: Arguments<'_>) {
        self.throttled(&THROTTLES[cause as usize], level, "fail_open", &|| {
            format!("{text}, cause={}", cause.name())
        });
    }

    /// Reports that a rule (`bound`, with its zone) has let a request pass without counting it.
    #[cold]
    pub(super) fn report_uncounted(&self, bound: &Bound, cause: Cause) {
        let text = match cause {
            Cause::KeyTooLong => {
                "a rule was left out: a value is longer than gabion_storage_max_key_bytes"
            }
            Cause::PredicateFailed => "a rule was left out: its values could not be evaluated",
            // `Doorkeeper` is a key's first request in a full table, which may not evict a row yet.
            Cause::TableFull | Cause::Doorkeeper => {
                "a request was admitted uncounted: the zone has no room for its key; see \
                 gabion_status, and enlarge the zone or raise cardinality="
            }
            Cause::BadClock => {
                "a request was admitted uncounted: the clock is implausible; set this host's \
                 clock and restart nginx"
            }
            _ => super::INTERNAL_ERROR,
        };
        let rule = &bound.rule.name;
        self.report(cause, log::ERROR, format_args!("{text}, rule \"{rule}\""));
    }

    /// Reports the live keys that a full zone has evicted. A rule's `cardinality=` bounds its own
    /// keys, so it may be the cause.
    #[cold]
    pub(super) fn report_evictions(&self, bound: &Bound, zone: &SharedZone) {
        // All workers share one report for each zone, and taking it resets its counts. So a
        // location whose log discards errors must not take it.
        if !self.logs(log::ERROR) {
            return;
        }
        if let Some([rows, hits, exhausted]) = zone.take_evictions(monotonic_now()) {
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
            self.line(log::ERROR, &text, "keys_evicted");
        }
    }

    /// Reports a `cost=` or `reserve=` whose value is no number. The value may be a client's text,
    /// so it is escaped and masked.
    #[cold]
    pub(super) fn report_cost(&self, bound: &Bound, value: &[u8]) {
        static THROTTLE: LineThrottle = LineThrottle::new();
        self.throttled(&THROTTLE, log::ERROR, "cost_invalid", &|| {
            let rule = &bound.rule.name;
            let value = masked_message(&fields([("value", value)]));
            format!(
                "a cost is not a number, so the estimate or 1 was used, rule \"{rule}\",{value}"
            )
        });
    }

    /// Reports a rule whose key has been empty in every request. An empty key is how nginx's own
    /// limits and a `map` exempt a request, so those rules are not reported.
    #[cold]
    pub(super) fn report_never_matched(&self, at: u16) {
        let rule = &self.bound(at).rule;
        let is_stock = Family::of_domain(&rule.domain).is_some();
        if !is_stock && !self.ready.compiled[usize::from(at)].has_mapped_key {
            self.line(log::ERROR, &never_matched(rule), "never_matched");
        }
    }

    /// Reports a request whose key values (its descriptors) are too long. Unlike the other causes,
    /// this one rejects the request.
    #[cold]
    pub(super) fn report_too_large(&self) {
        let text = "the request's descriptors are longer than gabion_storage_max_descriptor_bytes; \
                    answered with 400";
        self.count_event(Cause::TooLarge);
        self.report(Cause::TooLarge, log::ERROR, format_args!("{text}"));
    }

    #[cold]
    pub(super) fn report_untrusted(&self, peer: std::net::IpAddr) {
        self.report(
            Cause::UntrustedForwarded,
            log::WARN,
            format_args!(
                "forwarded headers from untrusted peer {peer}; add it to trusted_proxies if it is \
                 your proxy"
            ),
        );
    }

    /// Reports a panic, or a lack of memory in the request's pool.
    #[cold]
    pub(super) fn report_internal_error(&self) {
        self.count_event(Cause::Internal);
        let text = super::INTERNAL_ERROR;
        self.report(Cause::Internal, log::ERROR, format_args!("{text}"));
    }

    /// Counts a cause that belongs to no rule. The first zone holds the instance's statistics.
    fn count_event(&self, event: Cause) {
        if let Some(zone) = self.ready.first_zone() {
            zone.note_event(event);
        }
    }
}
