//! Rule options that are not fields of [`Rule`].
//!
//! Users of released versions build [`Rule`] and [`crate::RuleSpec`] with struct literals, so
//! adding a field to either would break their code. New options go here. A policy keeps them in its
//! [`crate::attributes::Attributes`], and [`crate::RuleTable::extensions`] finds them by index.
//!
//! A *member* is one instance in the cluster, and a rule's `pace` says how the members divide its
//! limit: `fast` not at all, and `paced` and `strict` into *shares*. A *slot* is one unit of a
//! concurrency limit, and a *reservation* is an estimated cost that a request holds until it ends.
//! The *error budget* is the part of the quota that may be used before it has been replicated.
//!
//! The module also checks that these options can be combined with each other and with their rule.

use crate::error::RuleError;
use crate::notify::{self, Thresholds};
use crate::overdraft::Overdraft;
use crate::pace::Pace;
use crate::price::{self, Prices};
use crate::queue;
use crate::rule::Rule;

/// The options of one rule beyond the fields of [`Rule`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Extensions {
    /// Whether the rule sets `error_budget` explicitly to the built-in default, which then takes
    /// precedence over the member's default like any other written value.
    pub error_budget_explicit: bool,
    /// Whether a cost that crosses the limit is recorded, for callers that learn a cost only after
    /// the work is done.
    pub overdraft: Overdraft,
    /// How many excess requests of a token bucket nginx serves before it delays the rest.
    pub delay: Option<u32>,
    /// Set if the rule is matched as in envoyproxy/ratelimit, as a node of its descriptor tree.
    pub reference: Option<crate::reference::entry::Entry>,
    /// A JSON object for the dynamic metadata of requests that are within the limit.
    pub metadata: Option<String>,
    /// Whether the rule has `pace: exact`. Its [`Rule::pace`] is then `fast`, which is the fallback
    /// for a request that cannot ask its key's owner. See `asks_owner`.
    pub exact: bool,
    /// Whether a request's hits are an estimate, which is held until its real cost is known.
    pub reserve: bool,
    /// How long gabiond keeps a slot or a reservation that is not released.
    pub expiry_ns: Option<u64>,
    /// How long a key that exceeds the limit is banned.
    pub ban_seconds: Option<u32>,
    /// How many denials start a ban. With `None`, the first denial does.
    pub ban_after: Option<u32>,
    /// The three options of a queue, as written: how many requests may wait, for how long, and the
    /// attribute among whose values the queue is shared fairly. See [`queue::Queue`].
    pub(crate) queue_size: Option<u32>,
    pub(crate) queue_timeout_ns: Option<u64>,
    pub(crate) queue_fair_by: Option<String>,
    /// The percentages of the limit at which an event is reported. Boxed, so that a rule without it
    /// pays for one comparison.
    pub(crate) notify: Option<Box<Thresholds>>,
    /// `estimate` and `cost`, which compute a request's hits from its attributes. Boxed for the
    /// same reason as `notify`.
    pub(crate) prices: Option<Box<Prices>>,
}

impl Extensions {
    /// No option set.
    pub const NONE: &'static Extensions = &Extensions {
        error_budget_explicit: false,
        overdraft: Overdraft::Off,
        delay: None,
        reference: None,
        metadata: None,
        exact: false,
        reserve: false,
        expiry_ns: None,
        ban_seconds: None,
        ban_after: None,
        queue_size: None,
        queue_timeout_ns: None,
        queue_fair_by: None,
        notify: None,
        prices: None,
    };

    /// Checks that these options fit `rule`.
    ///
    /// # Errors
    /// The first option that does not.
    pub fn check(&self, rule: &Rule) -> Result<(), RuleError> {
        if self.overdraft != Overdraft::Off && rule.pace != Pace::Fast {
            return Err(RuleError::Conflict {
                first: "pace",
                second: "overdraft",
                why: "a member cannot both stay within its share and overdraw it; use pace=fast \
                      or exact",
            });
        }
        // `reference` and `metadata` describe a node of an envoyproxy/ratelimit tree, and such a
        // node always has `match: path`.
        let is_tree = self.reference.is_some() && rule.matching == crate::Matching::Path;
        if !is_tree && (self.reference.is_some() || self.metadata.is_some()) {
            return Err(RuleError::Missing {
                setting: "reference",
                hint: "both match: path and reference: tree",
            });
        }
        if self.ban_after.is_some() && self.ban_seconds.is_none() {
            return Err(RuleError::Missing {
                setting: "ban",
                hint: "the length of the ban that ban_after starts, such as 10m",
            });
        }
        if self.delay.is_some() {
            check_delay(rule)?;
        }
        price::check(rule, self)?;
        queue::check(rule, self)?;
        notify::check(rule, self)?;
        self.check_holds(rule)
    }

    /// Checks the options that go with `concurrency` and `reserve`.
    ///
    /// Under either, a request *holds* something until it ends: one slot of the concurrency limit,
    /// or its estimated cost. Options that divide the limit among members, or that change when a
    /// request is charged, conflict with that.
    fn check_holds(&self, rule: &Rule) -> Result<(), RuleError> {
        let is_slot = rule.is_concurrency();
        if !is_slot && !self.reserve {
            if self.expiry_ns.is_none() {
                return Ok(());
            }
            return Err(RuleError::Conflict {
                first: "rate",
                second: "expiry",
                why: "only a rule with concurrency or reserve: true holds anything; remove it",
            });
        }
        let first = if is_slot { "concurrency" } else { "reserve" };
        let late = "it sets when a request is charged, and this rule does that itself; remove it";
        // `charge` defers a charge until the response. A reservation may have it, but not behind a
        // flag. `cardinality` caps the number of counters that a rule keeps.
        let (second, why) = if rule.pace != Pace::Fast {
            ("pace", "slots have no shares; use fast or exact")
        } else if is_slot && rule.charge.is_some() {
            ("charge", late)
        } else if rule.charge_switch().is_some() {
            (
                "charge",
                "a reservation is always charged late; remove the flag",
            )
        } else if self.overdraft != Overdraft::Off {
            ("overdraft", late)
        } else if is_slot && self.reserve {
            ("reserve", "a reservation needs a rate; remove one")
        } else if is_slot && rule.cardinality.is_some() {
            ("cardinality", "a key takes memory only while it is in use")
        } else {
            return Ok(());
        };
        Err(RuleError::Conflict { first, second, why })
    }

    /// The rule's `pace` as written in a configuration.
    pub fn pace_word(&self, rule: &Rule) -> &'static str {
        if self.exact {
            crate::pace::EXACT
        } else {
            rule.pace.word()
        }
    }

    /// Whether a request asks its key's *owner* for quota before it is admitted, in adapters that
    /// can wait.
    ///
    /// The owner is the one member that grants a key's quota, which makes the limit exact across
    /// the cluster. It is asked under an enforced rule with `pace: exact`, `pace: paced`, or a
    /// queue for a rate.
    // spec: exa-1
    pub fn asks_owner(&self, rule: &Rule) -> bool {
        let is_exact = self.exact || queue::is_for_rate(rule, self);
        (is_exact || rule.pace == Pace::Paced) && rule.mode == crate::Mode::Enforce
    }

    /// Whether `rule` sets `error_budget`, rather than taking the member's default.
    pub(crate) fn sets_error_budget(&self, rule: &Rule) -> bool {
        self.error_budget_explicit
            || rule.error_budget_ppm != crate::limits::DEFAULT_ERROR_BUDGET_PPM
    }

    /// Gives `rule` the member's default error budget, unless it sets its own.
    // spec: rule-7
    pub fn inherit_error_budget(&self, rule: &mut Rule, ppm: u32) {
        if !self.sets_error_budget(rule) {
            rule.error_budget_ppm = ppm;
        }
    }
}

fn check_delay(rule: &Rule) -> Result<(), RuleError> {
    if rule.algorithm.burst().is_none() {
        return Err(RuleError::Conflict {
            first: "window",
            second: "delay",
            why: "only a token bucket delays requests; add burst=",
        });
    }
    if rule.tiers.is_some() {
        return Err(RuleError::Conflict {
            first: "tiers",
            second: "delay",
            why: "a delay needs one rate for all keys; write a rule for each tier with only_if",
        });
    }
    Ok(())
}
