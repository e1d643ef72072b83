//! Finds the rules whose key has stopped arriving, as when a proxy no longer sends a header.
//!
//! A rule skips a request that lacks its key, so such a rule stops limiting without any error. Some
//! keys are often absent by design, so the latest run of requests without the key is compared with
//! the rule's past. If 1,000 requests had the key and 9,000 lacked it, the usual run is 9, and a
//! warning takes a run of 9,000 and ten minutes. spec: srv-7

use gabion_observe::history::rule_id;
use gabion_pipeline::activity::UNMATCHED_MIN;
use gabion_rule::{Mode, RuleIdx};

use crate::instance::{Instance, Limit};
use crate::keys::derived::is_for_listed_networks;

/// A rule's requests at this member.
#[derive(Clone, Copy)]
struct Traffic {
    /// The requests that had a value for the rule's key.
    with_key: u64,
    /// The requests that the rule skipped for lack of that value.
    without_key: u64,
    /// The present run: the requests without the key since the last request with it.
    lately: u64,
    /// The time since the last request with the key.
    silent_s: u64,
}

impl Traffic {
    /// A key that requests often lack must be missing for much longer, and much more often than
    /// chance explains.
    fn has_stopped(self) -> bool {
        let before = self.without_key.saturating_sub(self.lately);
        // `lately` is updated in steps, so the start of the present run may be counted in `before`,
        // and is allowed for. The key is optional if more than a tenth as many requests lacked it
        // as had it.
        let is_optional = before.saturating_sub(UNMATCHED_MIN) > self.with_key / 10;
        if !is_optional {
            return self.lately >= UNMATCHED_MIN && self.silent_s >= 5;
        }
        let usual = before.div_ceil(self.with_key.max(1));
        self.lately >= usual.saturating_mul(1_000) && self.silent_s >= 600
    }
}

/// A warning for each rule whose key has stopped arriving.
pub(super) fn warnings(instance: &dyn Instance) -> impl Iterator<Item = String> + '_ {
    let now_s = instance.now().as_secs();
    Limit::all(instance).filter_map(move |limit| {
        let rule = limit.rule.filter(|rule| rule.mode != Mode::Disabled)?;
        // Only clients in a listed network have such a key, so its absence is normal.
        if is_for_listed_networks(instance.rules(), rule) {
            return None;
        }
        // A rule that has never matched is reported by the parent module instead.
        let last_match_s = instance.last_match_s(limit.index)?;
        let id = rule_id(instance.rules(), RuleIdx::try_from(limit.index).ok()?);
        let notes = &instance.events()?.history().rules;
        let presence = notes.presence(limit.counter_name, &limit.state.counts);
        let traffic = Traffic {
            with_key: presence.with_key,
            without_key: presence.without_key,
            lately: notes.absent_since(id, last_match_s),
            silent_s: now_s.saturating_sub(last_match_s),
        };
        let names = rule.descriptors.iter();
        let names = Vec::from_iter(names.map(|part| String::from_utf8_lossy(&part.key)));
        traffic.has_stopped().then(|| {
            format!(
                "rule {} has stopped limiting, because requests no longer have a value for its \
                 key ({}); check where that comes from",
                rule.name,
                names.join(",")
            )
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_was_always_there_is_missed_soon_and_an_optional_one_late() {
        for (with_key, before, lately, silent_s, expected) in [
            (10, 32, 128, 6, true),
            (10, 32, 96, 6, false),
            (1_000_000, 50_000, 50_000, 2, false),
            (1_000, 9_000, 5_000, 3_600, false),
            (1_000, 9_000, 50_000, 60, false),
            (1_000, 9_000, 50_000, 3_600, true),
        ] {
            let traffic = Traffic {
                with_key,
                without_key: before + lately,
                lately,
                silent_s,
            };
            assert_eq!(traffic.has_stopped(), expected, "{before} {lately}");
        }
    }
}
