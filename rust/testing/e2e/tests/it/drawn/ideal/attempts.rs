//! What requests hold under a rule that charges by their status. spec: pace-11, exa-10

use super::Ideal;
use super::counter::Span;
use super::select::Check;
use crate::drawn::policy::Rule;
use crate::drawn::scenario::Request;

/// Whether gabiond decides a request from its own counts, and holds nothing for it, because its
/// caller has not promised a status. `explain`, which has no port, is no caller.
pub(super) fn stays_local(request: &Request, rule: &Rule) -> bool {
    let lacks_promise = request.port.is_some() && !request.promises_status;
    rule.has_implied_queue() && rule.is_charged_later() && lacks_promise
}

impl Ideal {
    /// Whether a request waits for room under a rule, and is not denied for the lack of it.
    pub(super) fn can_wait(&self, request: &Request, rule: &Rule) -> bool {
        let is_implied = rule.has_implied_queue() && !self.rolled_back.contains(&request.at);
        rule.has_queue() || is_implied && !stays_local(request, rule)
    }

    /// What other requests take from the room that a request finds, until their statuses are known.
    pub(super) fn attempts(&self, request: &Request, check: &Check) -> Span {
        if !check.rule.asks_owner() || stays_local(request, &check.rule) {
            return Span::default();
        }
        // No member shows when an attempt has come back.
        let mut attempts = Span::up_to(self.counter(check).map_or(0, |own| own.lingering));
        for open in self.open.values() {
            let holds = open.holds.iter().filter(|hold| !hold.is_stale);
            for hold in holds.filter(|hold| hold.check.has_counter_of(check)) {
                if stays_local(&open.request, &hold.check.rule) {
                    continue;
                }
                // gabiond holds an attempt for only 15 s, and an operation can lose any.
                let is_certain = !open.request.at.is_gabiond() && !self.has_operated;
                let weight = hold.check.need(&open.request);
                attempts += match is_certain && check.rule.has_implied_queue() {
                    true => Span::exactly(weight),
                    false => Span::up_to(weight),
                };
            }
        }
        attempts
    }
}
