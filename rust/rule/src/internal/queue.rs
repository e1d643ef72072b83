//! The option `queue` of a concurrency rule. See `docs/spec/queues.md`.

use crate::duration::{parse_duration_ns, shorten};
use crate::error::RuleError;
use crate::extensions::Extensions;
use crate::rule::{Mode, Rule};
use crate::table::{RuleIdx, RuleTable};

/// The largest `size`. It leaves room for other keys among all the waiters of a member.
pub const SIZE_MAX: u32 = 10_000;
const TIMEOUT_DEFAULT_NS: u64 = 60_000_000_000;
const TIMEOUT_RANGE_NS: std::ops::RangeInclusive<u64> = 1_000_000..=3_600_000_000_000;

/// How requests wait for a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Queue {
    /// The most requests that wait for one key at one member.
    pub size: u32,
    /// The longest wait.
    pub timeout_ns: u64,
}

impl Queue {
    /// The queue among a rule's options. A size of 0 is none.
    #[inline]
    pub fn of(extensions: &Extensions) -> Option<Queue> {
        Some(Queue {
            size: extensions.queue_size.filter(|size| *size > 0)?,
            timeout_ns: extensions.queue_timeout_ns.unwrap_or(TIMEOUT_DEFAULT_NS),
        })
    }

    /// Makes it one of a rule's options.
    pub fn add_to(self, extensions: &mut Extensions) {
        extensions.queue_size = Some(self.size);
        extensions.queue_timeout_ns = Some(self.timeout_ns);
    }
}

/// The wire name of a rule's counters, if its requests can wait in a queue.
pub fn name(table: &RuleTable, rule: RuleIdx) -> Option<u64> {
    if table.rule(rule)?.mode != Mode::Enforce || Queue::of(table.extensions(rule)).is_none() {
        return None;
    }
    table.counter_name(rule)
}

/// The rules whose requests can wait in a queue, each with its [`name`].
pub fn rules(table: &RuleTable) -> impl Iterator<Item = (RuleIdx, u64)> + '_ {
    let all = (0..=RuleIdx::MAX).take(table.rules().len());
    all.filter_map(|rule| Some((rule, name(table, rule)?)))
}

pub(crate) fn parse_size(text: &str) -> Result<u32, RuleError> {
    let size = text.trim().parse().ok().filter(|size| *size <= SIZE_MAX);
    size.ok_or_else(|| RuleError::Malformed {
        setting: "queue",
        text: shorten(text),
        why: "it is not a number of waiting requests".to_owned(),
        hint: "a whole number up to 10000",
    })
}

pub(crate) fn parse_timeout(text: &str) -> Result<u64, RuleError> {
    let timeout_ns = parse_duration_ns("queue_timeout", text)?;
    if TIMEOUT_RANGE_NS.contains(&timeout_ns) {
        return Ok(timeout_ns);
    }
    Err(RuleError::OutOfRange {
        setting: "queue_timeout",
        text: shorten(text),
        why: "it is 1ms to 1h".to_owned(),
    })
}

/// Checks that a timeout has its queue.
///
/// # Errors
/// It has none.
pub fn check_timeout(extensions: &Extensions) -> Result<(), RuleError> {
    match (extensions.queue_size, extensions.queue_timeout_ns) {
        (None, Some(_)) => Err(RuleError::Missing {
            setting: "queue",
            hint: "the number of requests that may wait for queue_timeout, such as 20",
        }),
        _ => Ok(()),
    }
}

pub(crate) fn check(rule: &Rule, extensions: &Extensions) -> Result<(), RuleError> {
    if extensions.queue_size.is_some() && !rule.is_concurrency() {
        return Err(RuleError::Conflict {
            first: "rate",
            second: "queue",
            why: "requests queue for the slots of a rule with concurrency; to slow them down to \
                  a rate, use burst and delay",
        });
    }
    check_timeout(extensions)
}
