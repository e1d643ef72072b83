//! Converts a [`RuleConfig`] to a [`Rule`]: applies the defaults, and checks the options against
//! each other.
//!
//! Every format comes through here, so all of them build the same rule and refuse the same
//! mistakes. The sibling modules add the checks of the descriptors, the limit and the other
//! options.

use super::limit::Limit;
use super::parse::SECOND_NS;
use super::{DOMAIN_DEFAULT, ModeWord, PaceWord, RuleConfig, combinations};
use crate::duration::shorten;
use crate::error::{Notice, NoticeKind, RuleError};
use crate::limits::{MAX_NAME_BYTES, MAX_REPLACED};
use crate::log_line::LogLine;
use crate::pace::Pace;
use crate::policy::FlagSpec;
use crate::reference::drop_native_notices;
use crate::rule::{Mode, Rule};

/// The smallest share of the limit that a strict rule may leave each member. A share is the limit
/// divided by the members and rounded down, so with small shares much of the limit would go unused.
const HITS_PER_MEMBER_MIN: u64 = 4;

impl RuleConfig {
    /// Builds the rule, with the notices about it. `flags` are the flags that its policy declares.
    ///
    /// # Errors
    /// The errors of the rule, of which there is at least one.
    pub fn build(&self, flags: &[FlagSpec]) -> Result<(Rule, Vec<Notice>), Vec<RuleError>> {
        let config = self.in_long_form().map_err(|error| vec![error])?;
        let mut validator = Validator {
            config: &config,
            flags,
            errors: Vec::new(),
            notices: Vec::new(),
        };
        let mut rule = match validator.rule() {
            Some(rule) if validator.errors.is_empty() => rule,
            _ => return Err(validator.errors),
        };
        combinations::check(&rule).map_err(|error| vec![error])?;
        if self.pace.is_none() {
            rule.imply_pace(self.queue.is_none());
        }
        let mut notices = validator.notices;
        // Warns about patterns that are valid, but probably do not match what was meant.
        notices.extend(crate::lookalikes::of_rule(&rule));
        if rule.reference.is_some() {
            drop_native_notices(&mut notices);
        }
        Ok((rule, notices))
    }
}

/// Converts the options of one rule. A method records its errors and carries on, so that one run
/// reports all of them.
pub(super) struct Validator<'c> {
    pub(super) config: &'c RuleConfig,
    pub(super) flags: &'c [FlagSpec],
    pub(super) errors: Vec<RuleError>,
    notices: Vec<Notice>,
}

impl Validator<'_> {
    /// The rule, which is valid only if no error was recorded.
    fn rule(&mut self) -> Option<Rule> {
        let config = self.config;
        let name = self.name("name", &config.name);
        let domain = self.name("domain", config.domain.as_deref().unwrap_or(DOMAIN_DEFAULT));
        let limiter = match &config.limiter {
            Some(limiter) => self.name("limiter", limiter),
            None => name.clone(),
        };
        let descriptors = self.descriptors();
        let switch = self.rule_switch();
        let charge = self.charge();
        let calendar = self.calendar();
        self.check_attributes(&descriptors, switch.as_ref(), calendar.as_deref());
        self.check_replaces();
        let limit = self.limit();
        let pace = self.pace(limit.as_ref());
        let tiers = self.tiers(limit.as_ref());
        let queue = self.keep(config.queue()).flatten();
        let reserve = self.reserve();
        let denial = self.keep(config.denial()).flatten();
        let limit = limit?;
        Some(Rule {
            name: name?,
            domain: domain?,
            limiter: limiter?,
            descriptors,
            matching: config.matching.unwrap_or_default(),
            is_match_implied: config.matching.is_none(),
            address_forms: Vec::new(),
            replaces: config.replaces.clone(),
            rate: limit.rate,
            algorithm: limit.algorithm,
            calendar,
            mode: self.mode(),
            quota: config.mode == Some(ModeWord::Quota),
            metric_values: config.metric_values.clone(),
            pace,
            is_pace_implied: config.pace.is_none(),
            cardinality: config.cardinality,
            error_budget: config.error_budget.map(|budget| budget.0),
            switch,
            only_if: config.only_if.clone(),
            except_if: config.except_if.clone(),
            tiers,
            last: config.last.unwrap_or(false),
            charge,
            reserve,
            estimate: config.estimate.clone(),
            cost: config.cost.clone(),
            expiry_ns: config.expiry.map(|expiry| expiry.0),
            overdraft: config.overdraft.unwrap_or_default(),
            delay: config.delay,
            queue,
            queue_fair_by: queue.and(config.fair_by().cloned()),
            ban_seconds: config
                .ban
                .and_then(|ban| u32::try_from(ban.0 / SECOND_NS).ok()),
            ban_after: config.ban_after,
            notify: config.notify,
            reference: config.reference,
            metadata: config.metadata.clone(),
            denial,
            log: config.log.clone().filter(|log| *log != LogLine::default()),
            place: config.place.clone(),
        })
    }

    /// Returns the value, or records the error.
    pub(super) fn keep<T>(&mut self, result: Result<T, RuleError>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.errors.push(error);
                None
            }
        }
    }

    pub(super) fn notice(&mut self, kind: NoticeKind) {
        self.notices.push(Notice {
            rule: self.config.name.clone(),
            place: self.config.place.clone(),
            kind,
        });
    }

    /// Checks that a name is not empty, not too long, and free of control characters.
    fn name(&mut self, setting: &'static str, text: &str) -> Option<String> {
        let hint = "a name of letters, digits, - and _";
        if text.is_empty() {
            self.errors.push(RuleError::Missing { setting, hint });
            return None;
        }
        let why = if text.len() > MAX_NAME_BYTES {
            format!("it is longer than {MAX_NAME_BYTES} bytes")
        } else if text.chars().any(char::is_control) {
            "it has a control character".to_owned()
        } else {
            return Some(text.to_owned());
        };
        self.errors.push(RuleError::Malformed {
            setting,
            text: shorten(text),
            why,
            hint,
        });
        None
    }

    pub(super) fn mode(&self) -> Mode {
        match self.config.mode.unwrap_or_default() {
            ModeWord::Enforce => Mode::Enforce,
            ModeWord::DryRun | ModeWord::Quota => Mode::DryRun,
            ModeWord::Disabled => Mode::Disabled,
            ModeWord::Deny => Mode::DenyAll,
            ModeWord::Unlimited => Mode::Unlimited,
        }
    }

    // spec: rule-21
    fn check_replaces(&mut self) {
        let config = self.config;
        if config
            .replaces
            .contains(config.limiter.as_ref().unwrap_or(&config.name))
        {
            self.errors.push(RuleError::Conflict {
                first: "limiter",
                second: "replaces",
                why: "a rule cannot replace its own limiter; name the others",
            });
        }
        if config.replaces.len() > MAX_REPLACED {
            self.errors.push(RuleError::OutOfRange {
                setting: "replaces",
                text: format!("{} names", config.replaces.len()),
                why: format!("a rule replaces at most {MAX_REPLACED} limiters"),
            });
        }
    }

    /// Combines `pace` with `members`.
    ///
    /// Without `pace` this gives `fast`, which `Rule::imply_pace` may then change. Only `strict`
    /// divides the limit into a fixed number of shares, so it requires `members` (1 to 65,535), and
    /// the other paces reject that option.
    // defines: rule-33
    fn pace(&mut self, limit: Option<&Limit>) -> Pace {
        let config = self.config;
        let error = match (config.pace.unwrap_or(PaceWord::Fast), config.members) {
            (PaceWord::Fast, None) => return Pace::Fast,
            (PaceWord::Exact, None) => return Pace::Exact,
            (PaceWord::Strict, Some(members)) => {
                if let Some(limit) = limit {
                    self.keep(check_shares(members, limit, config));
                }
                return Pace::Strict {
                    members,
                    place: None,
                };
            }
            (PaceWord::Strict, None) => RuleError::Missing {
                setting: "members",
                hint: "how many members share the limit, like members=4; pace=strict needs it",
            },
            (PaceWord::Fast | PaceWord::Exact, Some(_)) => RuleError::Conflict {
                first: "pace",
                second: "members",
                why: "only pace=strict has a fixed number of members; leave members= out",
            },
        };
        self.errors.push(error);
        Pace::Fast
    }
}

/// Checks that `pace: strict` can divide a rule's limit among its members.
fn check_shares(members: u32, limit: &Limit, config: &RuleConfig) -> Result<(), RuleError> {
    let conflict = |first, why| {
        Err(RuleError::Conflict {
            first,
            second: "pace",
            why,
        })
    };
    if config.burst.is_some() {
        return conflict(
            "burst",
            "a token bucket has no window to share; use pace=exact or fast",
        );
    }
    if config.tiers.is_some() || config.limit_from.is_some() {
        let why =
            "a strict rule has one limit to divide; use pace=fast or exact, or a rule per tier";
        return conflict("tiers", why);
    }
    if limit.unit > 1 {
        let why = "a limit above 4294967295 cannot be divided into shares; use fast or exact";
        return conflict("rate", why);
    }
    let hits = u64::from(limit.algorithm.limit());
    let least = HITS_PER_MEMBER_MIN * u64::from(members);
    if hits >= least {
        return Ok(());
    }
    Err(RuleError::OutOfRange {
        setting: "members",
        text: members.to_string(),
        why: format!(
            "a strict rule needs {HITS_PER_MEMBER_MIN} hits per member, {least} in total, but its \
             limit is {hits}; raise the rate or the window, or use pace=exact"
        ),
    })
}
