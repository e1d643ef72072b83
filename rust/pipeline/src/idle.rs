//! Lets the driver sleep while its member has no requests, or none that peers need soon.
//!
//! A *rest* is a sleep without the driver's usual polls of the table. The next request ends the
//! rest by waking the driver, after its decision. In nginx that goes through a pipe which all
//! workers inherit. The hits of rare requests are thus sent at once. But a wake-up costs the
//! request a system call.
//!
//! So the driver rests only while requests come less often than every 40 ms on average, and it can
//! save up eight wake-ups. A resting driver still polls 250 ms after the last request and then
//! every second, or every 50 ms with exact rules or concurrency slots. It also polls when a
//! datagram arrives or a timer is due.
//!
//! Under more traffic the driver *dozes*: it sleeps for up to 100 ms, and only a key whose hits
//! need [haste](Haste) wakes it. It neither rests nor dozes while a count that peers need urgently
//! is unsent, and does not doze after a poll that has found such a key, or with concurrency slots.
//!
//! A member reports a bound on over-admission, which grows when its driver stalls. Neither a rest
//! nor a doze counts as a stall. Any time from the request that ends one to the driver's next poll
//! does.
// defines: pmp-18

use std::sync::atomic::{AtomicU64, Ordering::SeqCst, fence};

use gabion_rule::Monotonic;

use crate::allowance::{Allowance, Haste};
use crate::wake::{POLL_MIN_NS, Sleep};

/// On average, requests end a rest at most this often.
const WAKE_EVERY_NS: u64 = 40_000_000;
/// Random arrivals come in small clusters, so a driver saves up eight wake-ups.
const WAKE_CREDIT_NS: u64 = 8 * WAKE_EVERY_NS;
/// The driver polls once more this long after the last request, for periodic work that the request
/// may have left, such as sending the denied keys. tokio wakes up to 64 ms before any timer, so a
/// shorter time would add wake-ups between the requests of light traffic.
const LAST_POLL_AFTER_NS: u64 = 250_000_000;
/// The longest rest. A wake-up that is lost delays hits by no more than this.
pub const REST_MAX_NS: u64 = 1_000_000_000;

/// There has been a request since the start of the last poll.
const ACTIVE: u64 = 0;
/// There has been none, and the driver polls as usual.
const QUIET: u64 = 1;
/// There has been none, and the driver must be woken for the next.
const RESTING: u64 = 2;

/// What an adapter tells its driver. Zeroed memory is a valid value, so processes can share it.
#[derive(Debug, Default)]
#[repr(C)]
pub struct Traffic {
    /// Its requests.
    pub idle: Idle,
    /// Its hits.
    pub allowance: Allowance,
}

/// Whether there have been requests since the last poll.
#[derive(Debug, Default)]
#[repr(C)]
pub struct Idle {
    /// [`ACTIVE`], [`QUIET`] or [`RESTING`]. Under load it is nearly always `ACTIVE`, so most
    /// requests only read it.
    state: AtomicU64,
    /// When a request last ended a rest.
    woken_ns: AtomicU64,
}

impl Idle {
    /// Notes a request, or the end of one. Returns whether the caller must wake the driver, which
    /// is true at most once per rest.
    #[inline(always)]
    pub fn note_request(&self, now: impl FnOnce() -> Monotonic) -> bool {
        if self.state.load(SeqCst) == ACTIVE {
            return false;
        }
        self.activate(now)
    }

    #[cold]
    #[inline(never)]
    fn activate(&self, now: impl FnOnce() -> Monotonic) -> bool {
        // The time is stored before the state changes, so `Rest::end` finds it once it sees
        // `ACTIVE`.
        if self.state.load(SeqCst) == RESTING {
            self.woken_ns.store(now().as_nanos(), SeqCst);
        }
        self.state.swap(ACTIVE, SeqCst) == RESTING
    }
}

/// The driver's side: decides whether a sleep becomes a rest.
#[derive(Debug, Default)]
pub struct Rest {
    /// The last poll that followed a request.
    request_at: Monotonic,
    /// A token bucket of wake-ups, kept as the time at which it is full again. Each wake-up moves
    /// that time [`WAKE_EVERY_NS`] further.
    refilled_at: Monotonic,
    /// The planned end of the current rest or doze.
    until: Option<Monotonic>,
    /// Whether the last sleep was a doze.
    is_doze: bool,
    /// When the last poll began.
    polled_at: Monotonic,
}

/// The times that a rest is planned from.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The present.
    pub now: Monotonic,
    /// How long the driver's own work lets it go without a poll.
    pub longest_ns: u64,
    /// How long hits may wait for a poll if they need no haste.
    pub doze_ns: u64,
    /// Its next timer.
    pub deadline: Option<Monotonic>,
}

impl Rest {
    /// Notes that a poll begins. Call it before the table is read.
    pub fn start_poll(&mut self, idle: &Idle, now: Monotonic) {
        if idle.state.swap(QUIET, SeqCst) == ACTIVE {
            self.request_at = now;
            // A poll that follows a request takes one wake-up from the token bucket. The upper
            // bound limits the debt, so that rests resume soon after heavy traffic ends.
            self.refilled_at = self.refilled_at.clamp(now, now + WAKE_CREDIT_NS) + WAKE_EVERY_NS;
            // A doze that has had requests earns no wake-ups, or steady traffic would spend them.
            if self.is_doze {
                self.refilled_at += now.nanos_since(self.polled_at);
                self.refilled_at = self.refilled_at.min(now + WAKE_CREDIT_NS + WAKE_EVERY_NS);
            }
        }
        self.polled_at = now;
        // A request writes its row and then reads the state. Either that request sees the swap
        // above, and prevents or ends the next rest, or this poll sees its row.
        fence(SeqCst);
    }

    /// Lengthens a sleep to a rest or a doze, if the traffic allows either.
    pub fn begin(&mut self, traffic: &Traffic, sleep: Sleep, plan: Plan) -> Sleep {
        let now = plan.now;
        let mut rest_until = now.saturating_add(plan.longest_ns.min(REST_MAX_NS));
        let last_poll_at = self.request_at + LAST_POLL_AFTER_NS;
        if now < last_poll_at {
            rest_until = rest_until.min(last_poll_at);
        }
        let doze_until = (self.polled_at + plan.doze_ns).min(now.saturating_add(plan.longest_ns));
        // `refilled_at` is a token bucket of wake-ups, and this says that it is empty.
        let is_busy = self.refilled_at > now + WAKE_CREDIT_NS;
        // A sleep that ends no later than the ordinary one would save nothing. If a request has
        // come since the poll began, the poll may have missed its hits.
        let state = &traffic.idle.state;
        let rests = !is_busy
            && rest_until > sleep.poll_at
            && state.compare_exchange(QUIET, RESTING, SeqCst, SeqCst) != Err(ACTIVE);
        let allowance = &traffic.allowance;
        let is_calm = sleep.is_calm && allowance.is_attached() && allowance.haste() == Haste::None;
        self.is_doze = !rests && is_calm && doze_until > sleep.poll_at;
        let (poll_at, wakes_at) = match (rests, self.is_doze) {
            (true, _) => (rest_until, Haste::None),
            (_, true) => (doze_until, Haste::Due),
            _ => return sleep,
        };
        // A timer ends the sleep early, but even an overdue timer leaves the shortest sleep.
        let timer_at = plan.deadline.unwrap_or(Monotonic::MAX);
        let until = poll_at.min(timer_at.max(now + POLL_MIN_NS));
        self.until = Some(until);
        Sleep {
            poll_at,
            until,
            wakes_at,
            ..sleep
        }
    }

    /// Whether the current sleep is a rest or a doze.
    pub fn is_resting(&self) -> bool {
        self.until.is_some()
    }

    /// Whether the current sleep, or else the last, is a doze.
    pub fn is_doze(&self) -> bool {
        self.is_doze
    }

    /// Call it after any sleep. If that was a rest or a doze, returns how long ago it should have
    /// ended, by its plan or by a request. That delay counts as a stall.
    pub fn end(&mut self, traffic: &Traffic, now: Monotonic) -> Option<u64> {
        let Traffic { idle, allowance } = traffic;
        let woken_at = allowance.unwatch().unwrap_or(Monotonic::MAX);
        let mut due_at = self.until.take()?.min(woken_at);
        if !self.is_doze && idle.state.load(SeqCst) == ACTIVE {
            due_at = due_at.min(Monotonic::from_nanos(idle.woken_ns.load(SeqCst)));
        }
        Some(now.nanos_since(due_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::allowance::tests::{hit, terms};

    const MS: u64 = 1_000_000;

    fn at_ms(ms: u64) -> Monotonic {
        Monotonic::from_nanos(ms * MS)
    }

    /// Polls at `now_ms`, in a driver that polls every 10 ms. Returns the length of the next sleep.
    fn poll(rest: &mut Rest, traffic: &Traffic, now_ms: u64) -> u64 {
        rest.end(traffic, at_ms(now_ms));
        rest.start_poll(&traffic.idle, at_ms(now_ms));
        sleep_ms(rest, traffic, now_ms)
    }

    fn sleep_ms(rest: &mut Rest, traffic: &Traffic, now_ms: u64) -> u64 {
        let now = at_ms(now_ms);
        let sleep = Sleep {
            poll_at: now + 10 * MS,
            until: now + 10 * MS,
            wakes_at: Haste::Urgent,
            is_calm: true,
        };
        let plan = Plan {
            now,
            longest_ns: u64::MAX,
            doze_ns: 100 * MS,
            deadline: None,
        };
        (rest.begin(traffic, sleep, plan).until - now) / MS
    }

    #[test]
    fn only_the_first_request_of_a_rest_wakes_the_driver() {
        let traffic = Traffic::default();
        let mut rest = Rest::default();
        assert_eq!(poll(&mut rest, &traffic, 0), 250);
        assert_eq!(poll(&mut rest, &traffic, 250), 1_000);
        assert!(traffic.idle.note_request(|| at_ms(330)));
        assert!(!traffic.idle.note_request(|| at_ms(331)));
        assert_eq!(rest.end(&traffic, at_ms(335)), Some(5 * MS));
        assert_eq!(poll(&mut rest, &traffic, 335), 250);
    }

    #[test]
    fn a_request_during_a_poll_prevents_a_rest() {
        let traffic = Traffic::default();
        let mut rest = Rest::default();
        rest.start_poll(&traffic.idle, at_ms(0));
        assert!(!traffic.idle.note_request(|| at_ms(0)));
        assert_eq!(sleep_ms(&mut rest, &traffic, 0), 10);
        assert_eq!(rest.end(&traffic, at_ms(10)), None);
    }

    #[test]
    fn rare_requests_each_wake_the_driver_and_frequent_ones_do_not() {
        for (every_ms, woken) in [(200, 50..=50), (40, 250..=250), (20, 0..=20), (1, 0..=9)] {
            let traffic = Traffic::default();
            traffic.allowance.attach();
            let mut rest = Rest::default();
            let mut due_ms = poll(&mut rest, &traffic, 0);
            let mut wakes = 0;
            for now_ms in 1_000..11_000 {
                if now_ms >= due_ms {
                    due_ms = now_ms + poll(&mut rest, &traffic, now_ms);
                }
                if (now_ms - 1_000) % every_ms == 0 && traffic.idle.note_request(|| at_ms(now_ms)) {
                    wakes += 1;
                    due_ms = now_ms + poll(&mut rest, &traffic, now_ms);
                }
            }
            assert!(woken.contains(&wakes), "{wakes} at {every_ms} ms");
        }
    }

    #[test]
    fn a_busy_driver_dozes_until_a_key_needs_haste() {
        let traffic = Traffic::default();
        traffic.allowance.attach();
        traffic.allowance.renew(terms(2));
        let mut rest = Rest::default();
        rest.start_poll(&traffic.idle, at_ms(0));
        traffic.idle.note_request(|| at_ms(0));
        assert_eq!(sleep_ms(&mut rest, &traffic, 0), 100);
        traffic.allowance.watch(Haste::Due);
        assert!(!hit(&traffic.allowance, 1, 99, 100));
        assert!(hit(&traffic.allowance, 2, 50, 100));
        assert_eq!(rest.end(&traffic, Monotonic::from_nanos(10)), Some(3));
        assert_eq!(sleep_ms(&mut rest, &traffic, 1), 10);
    }

    #[test]
    fn only_the_time_beyond_a_rest_is_a_stall() {
        let traffic = Traffic::default();
        let mut rest = Rest::default();
        poll(&mut rest, &traffic, 0);
        assert_eq!(rest.end(&traffic, at_ms(50)), Some(0));
        poll(&mut rest, &traffic, 250);
        assert_eq!(rest.end(&traffic, at_ms(1_400)), Some(150 * MS));
    }
}
