//! Schedules the node's periodic tasks, so that they rarely wake an idle thread.
//!
//! A task runs in the first call of the node after it is due, but its deadline is an eighth of a
//! period later. Each run at the deadline shifts the task, until a keepalive falls between the two
//! times. From then on it runs in the keepalive's call, and needs no wake-up of its own.

use gabion_rule::Monotonic;

/// A chore may be late by its period divided by this.
const SLACK_PART: u64 = 8;

/// When a chore runs next; by default at once.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Chore {
    due_at: Monotonic,
    deadline: Monotonic,
}

impl Chore {
    /// A run that may not be late.
    pub(crate) fn at(due_at: Monotonic) -> Chore {
        Chore {
            due_at,
            deadline: due_at,
        }
    }

    /// The run that follows one at `now`.
    pub(crate) fn after(now: Monotonic, period_ns: u64) -> Chore {
        Chore {
            due_at: now + period_ns,
            deadline: now + period_ns + period_ns / SLACK_PART,
        }
    }

    pub(crate) fn is_due(self, now: Monotonic) -> bool {
        now >= self.due_at
    }

    /// When the node must be called for it at the latest.
    pub(crate) fn deadline(self) -> Monotonic {
        self.deadline
    }
}
