//! Converts the options that say how a request is handled: flags, `charge`, `queue`, `reserve` and
//! the response to a denial.

use super::build::Validator;
use super::{ChargeTime, QueueConfig, QueueMapping, RuleConfig};
use crate::control::Switch;
use crate::denial::Denial;
use crate::error::RuleError;
use crate::limits::MAX_PATTERNS;
use crate::policy::declared;
use crate::queue::{Queue, TIMEOUT_DEFAULT_NS};
use crate::tier::ChargeAfter;

/// `if_flag` or `unless_flag`, of a rule or of its `charge`.
struct FlagOption<'c> {
    /// The key path, for errors.
    setting: &'static str,
    flag: Option<&'c str>,
}

impl Validator<'_> {
    pub(super) fn rule_switch(&mut self) -> Option<Switch> {
        let config = self.config;
        self.switch(
            FlagOption {
                setting: "if_flag",
                flag: config.if_flag.as_deref(),
            },
            FlagOption {
                setting: "unless_flag",
                flag: config.unless_flag.as_deref(),
            },
        )
    }

    /// Finds the declared flag that one of the two options names.
    fn switch(&mut self, if_flag: FlagOption<'_>, unless_flag: FlagOption<'_>) -> Option<Switch> {
        let on = if_flag.flag.is_some();
        if on && unless_flag.flag.is_some() {
            let why = "if_flag and unless_flag cannot be combined; keep one of the two";
            self.errors
                .push(RuleError::invalid(unless_flag.setting, why));
        }
        let option = if on { if_flag } else { unless_flag };
        match declared(option.flag?, self.flags) {
            Ok(flag) => Some(Switch { flag, on }),
            Err((mut why, near)) => {
                why.extend(near.map(|near| format!("; did you mean {near}?")));
                self.errors.push(RuleError::invalid(option.setting, why));
                None
            }
        }
    }

    /// `after: request` is what a rule does without the option, so it gives `None`.
    pub(super) fn charge(&mut self) -> Option<ChargeAfter> {
        let charge = self.config.charge.as_ref()?;
        if charge.status.len() > MAX_PATTERNS {
            self.errors
                .push(RuleError::invalid("charge.status", "too many patterns"));
        }
        let switch = self.switch(
            FlagOption {
                setting: "charge.if_flag",
                flag: charge.if_flag.as_deref(),
            },
            FlagOption {
                setting: "charge.unless_flag",
                flag: charge.unless_flag.as_deref(),
            },
        );
        if charge.after == ChargeTime::Response {
            let statuses = charge.status.clone();
            return Some(ChargeAfter { statuses, switch });
        }
        if !charge.status.is_empty() || switch.is_some() {
            let why = "status and flags require after: response; change it, or leave them out";
            self.errors.push(RuleError::invalid("charge.after", why));
        }
        None
    }

    /// Whether the rule reserves, which an `estimate` implies.
    pub(super) fn reserve(&mut self) -> bool {
        let has_estimate = self.config.estimate.is_some();
        if has_estimate && self.config.reserve == Some(false) {
            let why = "an estimate is reserved; remove it, or reserve: false";
            self.errors.push(RuleError::invalid("estimate", why));
        }
        self.config.reserve.unwrap_or(has_estimate)
    }
}

impl RuleConfig {
    /// The queue, in either of its spellings. A size of 0 is no queue.
    ///
    /// # Errors
    /// `queue_timeout` or `queue_fair_by` is given without `queue`, or also inside it.
    pub fn queue(&self) -> Result<Option<Queue>, RuleError> {
        let (size, timeout) = match &self.queue {
            Some(QueueConfig::Size(size)) => (*size, self.queue_timeout),
            Some(QueueConfig::Mapping(mapping)) => {
                self.check_queue_spellings(mapping)?;
                (mapping.size, mapping.timeout.or(self.queue_timeout))
            }
            None if self.queue_timeout.is_none() && self.queue_fair_by.is_none() => {
                return Ok(None);
            }
            None => {
                return Err(RuleError::Missing {
                    setting: "queue",
                    hint: "the number of requests that may wait, such as 20",
                });
            }
        };
        let timeout_ns = timeout.map_or(TIMEOUT_DEFAULT_NS, |timeout| timeout.0);
        Ok((size > 0).then_some(Queue {
            size,
            timeout_ns,
            is_implied: false,
        }))
    }

    fn check_queue_spellings(&self, mapping: &QueueMapping) -> Result<(), RuleError> {
        if mapping.fair_by.is_some() && self.queue_fair_by.is_some() {
            let why = "the queue has fair_by; keep one of the two";
            return Err(RuleError::invalid("queue_fair_by", why));
        }
        if mapping.timeout.is_some() && self.queue_timeout.is_some() {
            let why = "the queue has a timeout; keep one of the two";
            return Err(RuleError::invalid("queue_timeout", why));
        }
        Ok(())
    }

    /// The queue's `fair_by`, in either of its spellings.
    pub(super) fn fair_by(&self) -> Option<&String> {
        match &self.queue {
            Some(QueueConfig::Mapping(QueueMapping {
                fair_by: Some(name),
                ..
            })) => Some(name),
            _ => self.queue_fair_by.as_ref(),
        }
    }

    /// Combines `status`, `raw_body`, `raw_body_type` and `raw_headers`. Headers need no body.
    pub(super) fn denial(&self) -> Result<Option<Denial>, RuleError> {
        let mut denial = match (&self.raw_body, &self.raw_body_type) {
            (Some(body), content_type) => Denial::new(body, content_type.as_deref())?,
            (None, None) => Denial::default(),
            (None, Some(_)) => {
                let why = "it requires raw_body; add one or leave it out";
                return Err(RuleError::invalid("raw_body_type", why));
            }
        };
        denial.status = self.status;
        for (name, value) in self.raw_headers.iter().flat_map(|headers| &headers.0) {
            denial.add_header(name, value)?;
        }
        Ok((denial != Denial::default()).then_some(denial))
    }
}
