//! Closes connections that are silent, unless their client waits for an answer.
//!
//! A call can wait for a long time in a queue, while its client has nothing to send. The servers
//! therefore register such calls in [`OpenCalls`], which [`ReadTimeout`] treats as activity.

use std::future::Future as _;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep};

/// Counts the calls of a connection that have been read and not answered.
#[derive(Clone, Default)]
pub(crate) struct OpenCalls(Arc<AtomicUsize>);

/// One of the [`OpenCalls`], until it is dropped.
pub(crate) struct OpenCall<'c>(&'c AtomicUsize);

impl OpenCalls {
    pub(crate) fn open(&self) -> OpenCall<'_> {
        // The count guards no other data.
        self.0.fetch_add(1, Relaxed);
        OpenCall(&self.0)
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// The read timeout of one connection, which is checked whenever a read is pending.
///
/// The first period is the handshake timeout (`first_word`), and each later one is the idle limit.
/// The timer is only renewed at the end of a period, so a connection is closed after between one
/// and two idle limits of silence.
pub(super) struct ReadTimeout {
    limit: Option<Duration>,
    /// Whether data arrived since the timer was set. The flag saves resetting the timer on each
    /// read.
    pub(super) received: bool,
    pub(super) calls: OpenCalls,
    /// `None` if the connection may stay idle indefinitely.
    sleep: Option<Pin<Box<Sleep>>>,
}

impl ReadTimeout {
    pub(super) fn new(bounds: &super::Bounds) -> Self {
        Self {
            limit: bounds.idle,
            received: false,
            calls: OpenCalls::default(),
            sleep: Some(Box::pin(tokio::time::sleep(bounds.first_word))),
        }
    }

    /// Whether a whole period has passed without input or open calls. Otherwise the task is woken
    /// at the period's end.
    pub(super) fn has_expired(&mut self, cx: &mut Context<'_>) -> bool {
        while let Some(sleep) = &mut self.sleep {
            if sleep.as_mut().poll(cx).is_pending() {
                return false;
            }
            let has_calls = self.calls.0.load(Relaxed) > 0;
            if !self.received && !has_calls {
                return true;
            }
            // The answer to an open call comes in the next period, and counts as its activity.
            self.received = has_calls;
            match self.limit {
                Some(limit) => sleep.as_mut().reset(Instant::now() + limit),
                None => self.sleep = None,
            }
        }
        false
    }
}
