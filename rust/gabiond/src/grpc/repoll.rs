//! Keeps a task's wake-ups of itself away from the scheduler.
//!
//! h2 wakes the connection's task whenever a response is queued. When a running task is woken,
//! tokio requeues it and unparks another worker, which costs more than the decision did.
//!
//! `repoll_fn` therefore polls with a waker of its own. During a poll that waker only sets a flag,
//! and the poll is repeated if the flag is set. Between polls it wakes the real task as usual.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

/// Polls in a row before other tasks get a turn.
const MAX_POLLS: usize = 4;

#[derive(Default)]
struct Signal {
    woken: AtomicBool,
    /// The task's real waker. It is empty during a poll, so that a wake-up then only sets `woken`.
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.woken.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

/// Like [`poll_fn`], but a wake-up during a poll leads straight to another poll.
pub(super) async fn repoll_fn<T>(mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    let signal = Arc::new(Signal::default());
    let waker = Waker::from(Arc::clone(&signal));
    poll_fn(|cx| {
        for _ in 0..MAX_POLLS {
            signal.task.take();
            signal.woken.swap(false, Ordering::SeqCst);
            let result = poll(&mut Context::from_waker(&waker));
            // Registering before the check means that no wake-up falls between the two.
            signal.task.register(cx.waker());
            if result.is_ready() || !signal.woken.load(Ordering::SeqCst) {
                return result;
            }
        }
        // There is still work to do, but other tasks get their turn first.
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}
