//! Counts and logs what is admitted uncounted, or answered without a decision.

use super::Engine;
use crate::tally::Cause;

impl Engine {
    /// Adds `count` to the metric of `cause` and writes a throttled warning.
    #[cold]
    pub(crate) fn fail_open(&self, cause: Cause, count: u64) {
        if self.count_cause(cause, count) {
            let total = self.tally.of_cause(cause);
            tracing::warn!(cause = cause.name(), total, "{}", advice(cause));
        }
    }

    #[cold]
    pub(super) fn untrusted_peer(&self, peer: std::net::IpAddr) {
        if self.count_cause(Cause::UntrustedForwarded, 1) {
            tracing::warn!(
                %peer,
                "forwarded headers from untrusted peer {peer}; add it to trusted_proxies if it is \
                 your proxy"
            );
        }
    }

    /// Returns whether a warning is due. Uses the monotonic clock: a bad clock is one cause.
    fn count_cause(&self, cause: Cause, count: u64) -> bool {
        self.tally.cause(cause, count);
        let throttles = self.warnings.as_ref();
        throttles.is_some_and(|all| all[cause as usize].pass(gabion::driver::monotonic_ns()))
    }
}

fn advice(cause: Cause) -> &'static str {
    match cause {
        Cause::TableFull | Cause::Doorkeeper => {
            "a new key was admitted uncounted because the counter table is full; raise \
             storage.table_bytes or the rule's cardinality"
        }
        Cause::UnknownRule | Cause::TooManyRules | Cause::Internal => {
            "a request was admitted uncounted because of an internal error; please report it"
        }
        Cause::BadClock => "a request was admitted uncounted; check this host's clock",
        Cause::TooManyDescriptors => {
            "descriptors past storage.max_descriptor_count were not counted; remove the setting"
        }
        Cause::TooManyEntries => {
            "a descriptor has more than 32 entries and matched no rule; send fewer, or select \
             entries with match: request"
        }
        Cause::KeyTooLong => {
            "a descriptor longer than storage.max_key_bytes was not counted; remove the setting"
        }
        Cause::NegativeHits => {
            "a request wants hits back; counters only grow, so it was read without charging. \
             Charge late instead of giving back"
        }
        Cause::OverrideIgnored => {
            "a request brings its own limit, and it is ignored: it names no unit, or \
             storage.override_cardinality is 0. The configured rules decide"
        }
        Cause::PredicateFailed => {
            "a rule was skipped because an attribute could not be read; \
             gabion_rule_left_out_total names the rule"
        }
        Cause::UntrustedForwarded => "forwarded headers from an untrusted peer were ignored",
        Cause::ReloadRace => "a decision overlapped a reload, so its hits may be missing",
        Cause::TooLarge => {
            "a request was refused for its size: it exceeds server.max_request_bytes, \
             storage.max_descriptor_bytes or 4096 descriptors; raise the setting or send less"
        }
        Cause::NoDomain => "a call without a domain was refused; set the filter's domain",
        Cause::NoDescriptors => "a call without descriptors was refused; send at least one",
    }
}
