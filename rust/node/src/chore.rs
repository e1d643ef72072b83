//! Periodic work that shares its wake-up with other work.
//!
//! A chore runs in the first call of the node after it is due, but asks for a call of its own only
//! a little later. A chore of one second thus drifts until it meets a keepalive, which has the same
//! period, and from then on costs an idle driver no wake-up.

/// A chore may be late by its period divided by this.
const SLACK_PART: u64 = 8;

/// When a chore runs next; by default at once.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Chore {
    due_ns: u64,
    deadline_ns: u64,
}

impl Chore {
    /// A run that may not be late.
    pub(crate) fn at(due_ns: u64) -> Chore {
        Chore {
            due_ns,
            deadline_ns: due_ns,
        }
    }

    /// The run that follows one at `now_ns`.
    pub(crate) fn after(now_ns: u64, period_ns: u64) -> Chore {
        Chore {
            due_ns: now_ns + period_ns,
            deadline_ns: now_ns + period_ns + period_ns / SLACK_PART,
        }
    }

    pub(crate) fn is_due(self, now_ns: u64) -> bool {
        now_ns >= self.due_ns
    }

    /// When the node must be called for it at the latest.
    pub(crate) fn deadline_ns(self) -> u64 {
        self.deadline_ns
    }
}
