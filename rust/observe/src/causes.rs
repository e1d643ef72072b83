//! Says why a request was not counted, in the same words for the log and for the console.

use gabion_pipeline::stats::Cause;

/// What happened to a request. It names no setting for the table's size, since the library, gabiond
/// and the proxies each append their own advice.
pub fn describe(cause: Cause) -> &'static str {
    match cause {
        // `Doorkeeper` is a key's first request in a full table. Its next request is counted.
        Cause::TableFull | Cause::Doorkeeper => {
            "a new key was admitted uncounted because the counter table is full"
        }
        Cause::UnknownRule | Cause::TooManyRules | Cause::Internal => {
            "a request was admitted uncounted because of an internal error; please report it"
        }
        Cause::BadClock => "a request was admitted uncounted; check this host's clock",
        Cause::TooManyDescriptors => "some descriptors of a request were not counted",
        Cause::TooManyEntries => {
            "a descriptor has more than 32 entries and matched no rule; send fewer, or select \
             entries with match: request"
        }
        Cause::KeyTooLong => "a descriptor is too long and was not counted",
        Cause::NegativeHits => {
            "a refund (is_negative_hits) was cut short: it exceeds what the key has used, or its \
             rule has pace: strict"
        }
        Cause::OverrideIgnored => "a request brings its own limit, and it is ignored",
        Cause::PredicateFailed => {
            "a rule was skipped because an attribute could not be read; \
             gabion_rule_left_out_total names the rule"
        }
        Cause::UntrustedForwarded => "forwarded headers from an untrusted peer were ignored",
        Cause::ReloadRace => "a decision overlapped a reload, so its hits may be missing",
        Cause::TooLarge => "a request was refused for its size",
        Cause::NoDomain => "a call without a domain was refused; set the filter's domain",
        Cause::NoDescriptors => "a call without descriptors was refused; send at least one",
    }
}
