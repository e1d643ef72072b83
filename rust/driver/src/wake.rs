//! Lets requests wake the driver, so that it need not poll the counter table often.
//!
//! A request wakes the driver if it ends a rest, or if its key's hits need haste. spec: pmp-8

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::Poll;

use gabion_pipeline::Finding;
use gabion_pipeline::idle::Traffic;
use tokio::sync::Notify;

use crate::clock::monotonic_now;

/// Wakes a driver when hits should not wait for its next poll.
#[derive(Debug, Default)]
pub struct HitWaker {
    /// The requests and hits of this process.
    pub(crate) own: Traffic,
    /// Replaces `own` in nginx, where other processes serve requests. It is in shared memory.
    pub(crate) shared: OnceLock<&'static Traffic>,
    /// Keeps a signal that comes while the driver is awake, so that none is lost.
    roused: Notify,
}

impl HitWaker {
    /// Reports a finding, given whether its request was `denied`. Only a call that wakes the driver
    /// makes a system call.
    #[inline(always)]
    pub fn note(&self, finding: Finding<'_>, denied: bool) {
        if self.own.allowance.note(finding, denied, monotonic_now) {
            self.rouse();
        }
    }

    /// Reports a request after its findings, or the end of one.
    #[inline]
    pub fn note_request(&self) {
        if self.own.idle.note_request(monotonic_now) {
            self.rouse();
        }
    }

    /// What the adapter reports. Unless its allowance is attached, the adapter reports nothing, and
    /// the driver must keep polling.
    pub(crate) fn traffic(&self) -> &Traffic {
        self.shared.get().copied().unwrap_or(&self.own)
    }

    /// Ends the driver's sleep, or its next one.
    #[cold]
    pub(crate) fn rouse(&self) {
        self.roused.notify_one();
    }

    pub(crate) async fn roused(&self) {
        self.roused.notified().await;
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
