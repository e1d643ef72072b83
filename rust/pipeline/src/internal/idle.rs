//! Lets a driver rest while its member has no requests. spec: pmp-18
//!
//! The adapter notes each request in an [`Idle`], after its decision. Once there has been none for
//! a while, the driver stops polling the table, and the next request wakes it.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use crate::wake::{Allowance, Sleep, POLL_MIN_NS};

/// How long a driver keeps polling after the last request.
const QUIET_NS: u64 = 100_000_000;
/// The longest rest. A wake-up that is lost delays hits by no more than this.
pub const REST_MAX_NS: u64 = 100_000_000;

/// There has been a request since the driver last looked.
const ACTIVE: u64 = 0;
const QUIET: u64 = 1;
const RESTING: u64 = 2;

impl Allowance {
    /// Whether an adapter in this process reports all its requests.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn is_attached(&self) -> bool {
        self.attached.load(SeqCst)
    }
}

/// What an adapter and its driver share. Zeroed memory is a valid value, so processes can share it.
#[derive(Debug, Default)]
#[repr(C)]
pub struct Idle {
    state: AtomicU64,
    /// When a request last ended a rest.
    woken_ns: AtomicU64,
}

impl Idle {
    /// Notes a request, or the end of one. Returns whether the caller must wake the driver, which
    /// is true at most once per rest.
    #[inline(always)]
    pub fn note_request(&self, now_ns: impl FnOnce() -> u64) -> bool {
        if self.state.load(SeqCst) == ACTIVE {
            return false;
        }
        self.activate(now_ns)
    }

    #[cold]
    #[inline(never)]
    fn activate(&self, now_ns: impl FnOnce() -> u64) -> bool {
        if self.state.load(SeqCst) == RESTING {
            self.woken_ns.store(now_ns(), SeqCst);
        }
        self.state.swap(ACTIVE, SeqCst) == RESTING
    }

    /// Changes the state if it is `from`. `Err` has the state that was found.
    fn change(&self, from: u64, to: u64) -> Result<u64, u64> {
        self.state.compare_exchange(from, to, SeqCst, SeqCst)
    }
}

/// The driver's side.
#[derive(Debug, Default)]
pub struct Rest {
    quiet_since_ns: u64,
    /// The planned end of the current rest.
    until_ns: Option<u64>,
}

/// The times that a rest is planned from.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The present.
    pub now_ns: u64,
    /// How long the driver's own work lets it go without a poll.
    pub longest_ns: u64,
    /// Its next timer.
    pub deadline_ns: Option<u64>,
}

impl Rest {
    /// Lengthens a sleep if the member is idle.
    pub fn begin(&mut self, idle: &Idle, sleep: Sleep, plan: Plan) -> Sleep {
        let now_ns = plan.now_ns;
        if idle.change(ACTIVE, QUIET).is_ok() {
            self.quiet_since_ns = now_ns;
        }
        let poll_ns = now_ns.saturating_add(plan.longest_ns.min(REST_MAX_NS));
        let is_quiet = now_ns.saturating_sub(self.quiet_since_ns) >= QUIET_NS;
        if !is_quiet || poll_ns <= sleep.poll_ns {
            return sleep;
        }
        if idle.change(QUIET, RESTING) == Err(ACTIVE) {
            return sleep;
        }
        let timer_ns = plan.deadline_ns.unwrap_or(u64::MAX);
        let until_ns = poll_ns.min(timer_ns.max(now_ns + POLL_MIN_NS));
        self.until_ns = Some(until_ns);
        Sleep {
            poll_ns,
            until_ns,
            wakeable: true,
        }
    }

    /// Whether the current sleep is a rest.
    pub fn is_resting(&self) -> bool {
        self.until_ns.is_some()
    }

    /// Call it after any sleep. If that was a rest, returns how long ago it should have ended.
    pub fn end(&mut self, idle: &Idle, now_ns: u64) -> Option<u64> {
        let mut due_ns = self.until_ns.take()?;
        if idle.state.load(SeqCst) == ACTIVE {
            due_ns = due_ns.min(idle.woken_ns.load(SeqCst));
        }
        Some(now_ns.saturating_sub(due_ns))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// The length of the sleep that begins at `now_ms`, in a driver that polls every 10 ms.
    fn sleep_ms(rest: &mut Rest, idle: &Idle, now_ms: u64) -> u64 {
        let now_ns = now_ms * MS;
        let sleep = Sleep {
            poll_ns: now_ns + 10 * MS,
            until_ns: now_ns + 10 * MS,
            wakeable: true,
        };
        let plan = Plan {
            now_ns,
            longest_ns: u64::MAX,
            deadline_ns: None,
        };
        (rest.begin(idle, sleep, plan).until_ns - now_ns) / MS
    }

    #[test]
    fn only_the_first_request_of_a_rest_wakes_the_driver() {
        let idle = Idle::default();
        let mut rest = Rest::default();
        assert_eq!(sleep_ms(&mut rest, &idle, 0), 10);
        assert!(!idle.note_request(|| 50 * MS));
        assert_eq!(sleep_ms(&mut rest, &idle, 100), 10);
        assert_eq!(rest.end(&idle, 110 * MS), None);
        assert_eq!(sleep_ms(&mut rest, &idle, 200), 100);
        assert!(idle.note_request(|| 230 * MS));
        assert!(!idle.note_request(|| 231 * MS));
        assert_eq!(rest.end(&idle, 235 * MS), Some(5 * MS));
        assert_eq!(sleep_ms(&mut rest, &idle, 235), 10);
    }

    #[test]
    fn only_the_time_beyond_a_rest_is_a_stall() {
        let idle = Idle::default();
        let mut rest = Rest::default();
        sleep_ms(&mut rest, &idle, 0);
        sleep_ms(&mut rest, &idle, 100);
        assert_eq!(rest.end(&idle, 150 * MS), Some(0));
        sleep_ms(&mut rest, &idle, 150);
        assert_eq!(rest.end(&idle, 400 * MS), Some(150 * MS));
    }
}
