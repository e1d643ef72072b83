//! Lets the driver poll its table rarely while all keys are far from their limits. spec: pmp-8
//!
//! A poll costs far more than the few rows that it finds. An adapter that shares a process with
//! the driver reports its hits through a [`HitWaker`], and so needs fast polling only in a burst.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::Arc;

use gabion_admit::Reading;
use tokio::sync::Notify;

use crate::limits::{POLL_MAX_NS, POLL_MIN_NS};

/// The weight of hits that use up all that a key had left.
const WHOLE: i64 = 1 << 30;
/// The allowance of a member without peers.
const UNLIMITED: i64 = i64::MAX;

/// How much one request took of what its keys had left.
#[derive(Clone, Copy, Debug, Default)]
pub struct HitWeight(i64);

impl HitWeight {
    /// Includes `hits` that were charged to a key and left it at `reading`.
    #[inline]
    pub fn include(&mut self, hits: u32, reading: &Reading) {
        let (hits, left) = (i64::from(hits), i64::from(reading.remaining));
        self.0 = self.0.max(match hits {
            0 => 0,
            _ if reading.remaining <= reading.limit / 2 => WHOLE,
            _ => hits * WHOLE / (left + hits),
        });
    }
}

/// Wakes a driver when hits should not wait for its next poll.
#[derive(Debug, Default)]
pub struct HitWaker {
    attached: AtomicBool,
    /// The weight that may still gather before the next poll.
    allowance: AtomicI64,
    spent: Notify,
}

impl HitWaker {
    /// Reports a request after its decision. At most one call per poll makes a system call.
    #[inline]
    pub fn report(&self, HitWeight(weight): HitWeight) {
        if weight > 0
            && (1..UNLIMITED).contains(&self.allowance.load(Ordering::Relaxed))
            && (1..=weight).contains(&self.allowance.fetch_sub(weight, Ordering::AcqRel))
        {
            self.spent.notify_waiters();
        }
    }

    pub(crate) fn attach(self: &Arc<Self>) -> Arc<Self> {
        self.attached.store(true, Ordering::Relaxed);
        Arc::clone(self)
    }

    /// Resolves once the allowance is spent.
    pub(crate) async fn woken(&self) {
        let spent = self.spent.notified(); // before the check, so that no report is missed
        if self.allowance.load(Ordering::Acquire) > 0 {
            spent.await;
        }
    }

    /// Grants an allowance with which all members together take at most half of what a key has
    /// left. Returns whether the previous one was spent.
    fn renew(&self, peers: usize) -> bool {
        let allowance = match i64::try_from(peers) {
            Ok(peers @ 1..) => WHOLE / 2 / (peers + 1),
            _ => UNLIMITED,
        };
        self.allowance.swap(allowance, Ordering::AcqRel) <= 0
    }
}

/// Doubles the time between polls since the last wake-up or urgent update.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    polled_ns: u64,
    urgent_ns: u64,
    rounds: u64,
    woken: bool,
}

impl Backoff {
    /// Call before the table is read.
    pub(crate) fn start_poll(&mut self, waker: &HitWaker, peers: usize, now_ns: u64) {
        self.polled_ns = now_ns;
        self.woken = waker.renew(peers);
        if self.woken || !waker.attached.load(Ordering::Relaxed) {
            self.urgent_ns = now_ns;
        }
    }

    /// When to poll next, given the pump's proposal and the node's count of urgent rounds.
    pub(crate) fn next_poll_ns(&mut self, proposed_ns: u64, rounds: u64) -> u64 {
        if std::mem::replace(&mut self.rounds, rounds) != rounds {
            self.urgent_ns = self.polled_ns;
        }
        match self.woken {
            true => proposed_ns.min(self.polled_ns + POLL_MIN_NS),
            false => {
                let calm_ns = self.polled_ns.saturating_sub(self.urgent_ns);
                proposed_ns.max(self.polled_ns + calm_ns.min(POLL_MAX_NS))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_waiting_driver_is_woken_by_the_request_that_spends_the_allowance() {
        for (peers, hits, remaining, limit, request) in [
            (7, 1, 999, 1_000, Some(63)),
            (1, 100, 900, 1_000, Some(3)),
            (7, 1, 500, 1_000, Some(1)),
            (7, u32::MAX, u32::MAX, u32::MAX, Some(1)),
            (7, 0, 0, 1_000, None),
            (0, 1, 0, 1_000, None),
        ] {
            let (waker, mut weight) = (HitWaker::default(), HitWeight::default());
            weight.include(
                hits,
                &Reading {
                    remaining,
                    ..Reading::unused(limit)
                },
            );
            waker.renew(peers);
            let mut woken = std::pin::pin!(waker.woken());
            let found = (1..100).find(|_| {
                waker.report(weight);
                woken.as_mut().now_or_never().is_some()
            });
            assert_eq!((found, waker.renew(peers)), (request, request.is_some()));
        }
    }

    #[test]
    fn polls_slow_down_only_while_an_adapter_reports_and_nothing_is_urgent() {
        let (waker, mut backoff, mut now_ns) = (Arc::<HitWaker>::default(), Backoff::default(), 0);
        let mut pauses_ms = |rounds| {
            [(); 6].map(|()| {
                backoff.start_poll(&waker, 7, now_ns);
                let next_ns = backoff.next_poll_ns(now_ns + POLL_MIN_NS, rounds);
                (next_ns - std::mem::replace(&mut now_ns, next_ns)) / 1_000_000
            })
        };
        assert_eq!(pauses_ms(0), [1; 6]);
        waker.attach();
        assert_eq!(pauses_ms(0), [1, 2, 4, 8, 10, 10]);
        assert_eq!(pauses_ms(1), [1, 1, 2, 4, 8, 10]);
        waker.report(HitWeight(WHOLE));
        assert_eq!(pauses_ms(1), [1, 1, 2, 4, 8, 10]);
    }
}
