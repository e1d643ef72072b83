//! Prepares slow admin pages on short-lived threads, so that the worker goes on serving.
//!
//! A page that asks the peers blocks until they answer. The jobs are kept here rather than in the
//! request, because a client can leave while its thread still runs.

use std::cell::{Cell, RefCell};
use std::task::Poll;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use gabion_admin::api::Response;

use super::process::without_signals;

/// The most pages that a worker prepares at once. Other requests wait.
const THREADS_MAX: usize = 2;
/// A page that is not collected in this time belongs to a client that has left.
const ABANDONED_AFTER: Duration = Duration::from_secs(1);

/// A page that a thread is preparing for one request.
struct Job {
    /// Identifies the job to its request. It is never 0.
    number: u32,
    thread: JoinHandle<Response>,
    /// When the request last asked for the result.
    polled: Instant,
}

thread_local! {
    static JOBS: RefCell<Vec<Job>> = const { RefCell::new(Vec::new()) };
    static LAST_NUMBER: Cell<u32> = const { Cell::new(0) };
}

/// Starts `read` on a thread, or collects its result. `number` is where the request keeps its job's
/// number, and is 0 at first. Call this with the same cell until the result is ready.
pub(super) fn poll(
    number: &Cell<u32>,
    read: impl FnOnce() -> Response + Send + 'static,
) -> Poll<Response> {
    JOBS.with_borrow_mut(|jobs| {
        if let Some(at) = jobs.iter().position(|job| job.number == number.get()) {
            jobs[at].polled = Instant::now();
            if !jobs[at].thread.is_finished() {
                return Poll::Pending;
            }
            let result = jobs.swap_remove(at).thread.join();
            return Poll::Ready(result.unwrap_or_else(|_| failed()));
        }
        // This request has no job yet. Finished pages that nobody collects make room for one.
        jobs.retain(|job| !job.thread.is_finished() || job.polled.elapsed() < ABANDONED_AFTER);
        if jobs.len() >= THREADS_MAX {
            return Poll::Pending;
        }
        let builder = Builder::new().name("gabion-admin".to_owned());
        let Ok(thread) = without_signals(|| builder.spawn(read)) else {
            return Poll::Ready(failed());
        };
        // Numbers wrap to 1, since 0 means that the request has no job.
        number.set(LAST_NUMBER.get().checked_add(1).unwrap_or(1));
        LAST_NUMBER.set(number.get());
        jobs.push(Job {
            number: number.get(),
            thread,
            polled: Instant::now(),
        });
        Poll::Pending
    })
}

fn failed() -> Response {
    Response::error(500, "the page could not be prepared; try again")
}

/// Waits for the threads, which read memory that is about to be unmapped.
pub(super) fn finish() {
    for job in JOBS.take() {
        let _ = job.thread.join(); // nobody is left to answer
    }
}
