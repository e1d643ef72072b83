//! Stops all workers between two requests, for the moment in which a reload moves them from an old
//! zone to a new one. spec: slt-14
//!
//! Each hit must be either in the master's copy of the old zone or [relayed](crate::reload::relay),
//! and never both. A flag in the zone cannot draw that line, because a worker can be preempted
//! between reading the flag and charging its row. A lock around each decision could, but would slow
//! every request. So the master asks the workers through their event loops, where they decide
//! nothing:
//!
//! 1. The master takes [`Role::Pausing`], and makes a pipe readable that all workers watch.
//! 2. Each worker gives up [`Role::Counting`], and waits for the master.
//! 3. Once no worker is counting, the master finishes its copy and retires the zone.
//!
//! Roles are file locks, so a process that crashes holds nobody up. Both sides also stop waiting
//! for a process that stands still.

use std::io::{self, PipeReader, PipeWriter, Read as _, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::{Mutex, OnceLock};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::io::ioctl_fionbio;

use crate::limits::{PAUSE_MAX_MS, PAUSE_PATIENCE_MS};
use crate::lock;
use crate::reload::presence::Role;

/// How often each side looks at the other's role.
const POLL: Duration = Duration::from_micros(250);

/// Readable while the master wants a pause.
static PIPE: OnceLock<(PipeReader, PipeWriter)> = OnceLock::new();

/// Whether this worker's event loop runs, and so keeps [`Role::Counting`] between pauses. A file
/// lock belongs to the whole process, so the mutex keeps one thread from giving the role up while
/// another thread counts.
static HAS_JOINED: Mutex<bool> = Mutex::new(false);

/// Opens the pipe, once. For the master.
pub(crate) fn open() -> io::Result<()> {
    if PIPE.get().is_none() {
        let (reader, writer) = io::pipe()?;
        ioctl_fionbio(&reader, true)?;
        PIPE.get_or_init(|| (reader, writer));
    }
    Ok(())
}

/// Runs `work` while no worker counts. For the master.
///
/// A worker that does not react in time is left out. That can only affect the hits of the one
/// request that it was deciding when it stalled.
pub(crate) fn with_workers_paused(work: impl FnOnce()) {
    let _pause = Pause::begin();
    let deadline = Instant::now() + Duration::from_millis(PAUSE_PATIENCE_MS);
    while Role::Counting.has_other() == Some(true) && Instant::now() < deadline {
        sleep(POLL);
    }
    work();
}

/// The master's request for a pause, which ends when this is dropped.
struct Pause;

impl Pause {
    fn begin() -> Self {
        Role::Pausing.take();
        if let Some((_, writer)) = PIPE.get() {
            let mut writer: &PipeWriter = writer;
            // The pipe is empty and has a reader, so this cannot fail.
            let _ = writer.write(&[0]);
        }
        Pause
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        if let Some((reader, _)) = PIPE.get() {
            let mut reader: &PipeReader = reader;
            let _ = reader.read(&mut [0]);
        }
        Role::Pausing.give_up();
    }
}

/// What a worker's event loop must watch. It calls [`join`] whenever that becomes readable.
pub(crate) fn signal() -> Option<BorrowedFd<'static>> {
    PIPE.get().map(|(reader, _)| reader.as_fd())
}

/// Waits out a pause, if there is one. The worker's event loop may then decide requests until it
/// calls this again, or [`leave`].
pub(crate) fn join() {
    let mut has_joined = lock(&HAS_JOINED);
    start_counting();
    *has_joined = true;
}

/// Says that this worker decides and ends no more requests, so that no pause waits for it.
pub(crate) fn leave() {
    let mut has_joined = lock(&HAS_JOINED);
    Role::Counting.give_up();
    *has_joined = false;
}

/// Runs `count`, which charges zones without a request, between two pauses. Any thread may call it.
pub(crate) fn between_pauses<T>(count: impl FnOnce() -> T) -> T {
    let has_joined = lock(&HAS_JOINED);
    if *has_joined {
        return count();
    }
    start_counting();
    let result = count();
    Role::Counting.give_up();
    result
}

/// Takes [`Role::Counting`] at a time when the master wants no pause.
///
/// Each side takes its own role before it looks at the other's, so at least one sees the other.
fn start_counting() {
    let deadline = Instant::now() + Duration::from_millis(PAUSE_MAX_MS);
    let must_wait = || Role::Pausing.has_other() == Some(true) && Instant::now() < deadline;
    Role::Counting.take();
    while must_wait() {
        Role::Counting.give_up();
        while must_wait() {
            sleep(POLL);
        }
        Role::Counting.take();
    }
}
