//! The `overdraft` option, for costs that are known only after the work is done.

use crate::duration::shorten;
use crate::error::RuleError;
use crate::queue;
use crate::rule::{Mode, Rule};
use crate::scalar::parse_bool;

/// Whether a rule records a cost that crosses its limit.
///
/// A caller that learns a cost only afterwards first checks with 0 hits, and later reports the
/// cost. The work is done by then, so the cost has to be recorded even if it does not fit.
///
/// Overdrafts work with every algorithm, but exclude `pace=strict`, since a member
/// cannot both stay within its share and overdraw it. The option is not in the counter identity,
/// and only [`Overdraft::On`] changes the digest.
///
/// gabiond applies [`Overdraft::Reference`] to calls with an explicit cost, which is a
/// `hits_addend` on any descriptor, or one above 1 on the request. Once the member has seen a check
/// of the rule with 0 hits, it applies to all calls. Other denied calls charge nothing.
// defines: rule-34
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Overdraft {
    /// As `On` once the member has seen a check of the rule with 0 hits, but only for such checks
    /// and for costs above 1. A denied request of one hit charges nothing, and neither does any
    /// denied request under a rule that is billed.
    #[default]
    Auto,
    /// A denied request charges nothing.
    Off,
    /// The cost is recorded, and a check with 0 hits is denied once usage reaches the limit.
    On,
    /// The behaviour of envoyproxy/ratelimit, where a check with 0 hits is denied once usage
    /// exceeds the limit. Every rule read from a reference configuration has this value.
    Reference,
}

impl Overdraft {
    /// The value as written in a configuration.
    pub fn word(self) -> &'static str {
        match self {
            Overdraft::Auto => "auto",
            Overdraft::Off => "false",
            Overdraft::On => "true",
            Overdraft::Reference => "reference",
        }
    }

    /// Whether the configuration asks for overdrafts.
    pub fn is_stated(self) -> bool {
        matches!(self, Overdraft::On | Overdraft::Reference)
    }

    pub(crate) fn parse(text: &str) -> Result<Self, RuleError> {
        match parse_bool(text) {
            Some(false) => Ok(Overdraft::Off),
            Some(true) => Ok(Overdraft::On),
            None if text == Overdraft::Auto.word() => Ok(Overdraft::Auto),
            None if text == Overdraft::Reference.word() => Ok(Overdraft::Reference),
            None => Err(RuleError::UnknownWord {
                setting: "overdraft",
                text: shorten(text),
                suggestion: None,
                known: "auto, true, false, reference",
            }),
        }
    }
}

impl Rule {
    /// Whether [`Overdraft::Auto`] can take effect. It cannot beside the options that exclude
    /// `overdraft`, or where the rule itself says what a request costs or when it is charged.
    pub fn may_become_budget(&self) -> bool {
        let holds = self.is_concurrency() || self.reserve;
        let sets_cost = holds || self.has_price() || self.charge.is_some();
        let excludes = self.pace.is_strict() || queue::is_for_rate(self);
        self.overdraft == Overdraft::Auto && self.mode == Mode::Enforce && !sets_cost && !excludes
    }
}
