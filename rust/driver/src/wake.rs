//! Lets requests wake the driver, so that it need not poll the counter table often.
//!
//! A request wakes the driver if it ends a rest, or if the hits since the last poll have spent the
//! [`Allowance`]. spec: pmp-8

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::Poll;

use gabion_pipeline::idle::Idle;
use gabion_pipeline::wake::{Allowance, HitWeight};
use tokio::sync::Notify;

use crate::clock::monotonic_now;

/// Wakes a driver when hits should not wait for its next poll.
#[derive(Debug, Default)]
pub struct HitWaker {
    pub(crate) allowance: Allowance,
    /// Signals that the allowance is spent.
    spent: Notify,
    /// Records whether the driver rests, for the requests of this process. In a *rest*, the driver
    /// polls far less often, and relies on the next request to wake it.
    idle: Idle,
    /// Replaces `idle` in nginx, where other processes serve requests. It is in shared memory.
    pub(crate) shared_idle: OnceLock<&'static Idle>,
    /// Keeps a signal that comes while the driver is awake, so that none is lost.
    roused: Notify,
}

impl HitWaker {
    /// Reports a request after its decision, or the end of one. Only a call that wakes the driver
    /// makes a system call. `weight` is the largest share of a key's remaining quota that the
    /// request took.
    #[inline]
    pub fn report(&self, weight: HitWeight) {
        if self.allowance.spend(weight) {
            self.spent.notify_waiters();
        }
        if self.idle.note_request(monotonic_now) {
            self.rouse();
        }
    }

    /// The record through which requests end a rest. `None` if requests are not reported, in which
    /// case the driver must not rest. The allowance is *attached* once the host has promised to
    /// call `report` for every request.
    pub(crate) fn idle(&self) -> Option<&Idle> {
        let shared = self.shared_idle.get().copied();
        shared.or(self.allowance.is_attached().then_some(&self.idle))
    }

    /// Ends the driver's rest, or its next sleep.
    #[cold]
    pub(crate) fn rouse(&self) {
        self.roused.notify_one();
    }

    pub(crate) async fn roused(&self) {
        self.roused.notified().await;
    }

    /// Resolves once the allowance is spent.
    pub(crate) async fn woken(&self) {
        let spent = self.spent.notified(); // before the check, so that no report is missed
        if !self.allowance.is_spent() {
            spent.await;
        }
    }
}

/// Waits for the first enabled future, polling in order. Avoids depending on tokio's macros.
pub(crate) async fn first_of<const N: usize>(
    mut events: [(bool, Pin<&mut dyn Future<Output = ()>>); N],
) {
    poll_fn(|cx| {
        for (is_enabled, event) in &mut events {
            if *is_enabled && event.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }
        }
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use gabion_admit::Reading;
    use gabion_pipeline::wake::PollSchedule;
    use gabion_rule::Monotonic;

    use super::*;

    #[test]
    fn a_waiting_driver_is_woken_by_the_request_that_spends_the_allowance() {
        let waker = HitWaker::default();
        let mut weight = HitWeight::default();
        weight.include(100, &Reading::unused(900));
        PollSchedule::default().start_poll(&waker.allowance, 1, Monotonic::ZERO);
        let mut woken = std::pin::pin!(waker.woken());
        let found = (1..100).find(|_| {
            waker.report(weight);
            woken.as_mut().now_or_never().is_some()
        });
        assert_eq!(found, Some(3));
        assert!(waker.woken().now_or_never().is_some(), "a later wait");
    }
}
