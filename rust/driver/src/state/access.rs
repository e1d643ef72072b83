//! Lets the state thread use the node, which the gossip loop owns.
//!
//! The loop must not wait for a disk. So the state thread sends it short closures, called *jobs*,
//! and blocks for each result. The loop runs at most one job in each turn. When the loop ends, it
//! gives the node to the state thread, which runs the jobs of the last save itself.

use std::io;
use std::sync::mpsc;
use std::time::Duration;

use gabion_node::{Node, Now};
use gabion_pump::{Counters, Pump};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::Persistence;
use crate::clock::wall_clock_ns;

/// Changes when counts, resets or flags change or expire. A save is skipped if the revision is
/// already on disk.
///
/// Its parts are the number of polls of the table that found work, the position in the log of
/// resets and flags, and the number of stored counters.
pub(super) type Revision = [u64; 3];

/// The loop's state when it runs a job.
#[derive(Clone, Copy)]
pub(super) struct Moment {
    pub(super) now: Now,
    pub(super) revision: Revision,
    pub(super) pump: PumpState,
    /// The host's clock, in nanoseconds since 1970.
    pub(super) wall_ns: u64,
}

/// The state of the pump. A save reads the node, so this says whether the save has the table's
/// latest hits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PumpState {
    /// The pump is in its first pass over the table, so the node lacks the rows that it has yet to
    /// read.
    Starting,
    /// There is more to move between the node and the table.
    Busy,
    /// There is nothing to move.
    Idle,
    /// Another gossip thread has taken over the table, as after a reload of nginx, so this node
    /// lacks the latest hits.
    Superseded,
}

impl PumpState {
    pub(crate) fn of(table: &impl Counters, pump: &Pump, is_busy: bool) -> Self {
        if table.is_superseded() {
            Self::Superseded
        } else if !pump.has_read_table() {
            Self::Starting
        } else if is_busy {
            Self::Busy
        } else {
            Self::Idle
        }
    }
}

type Job = Box<dyn FnOnce(&mut Node, Moment) + Send>;
/// The node of a loop that has ended, and the loop's last state.
type Ended = Box<(Node, Moment)>;

/// Connects each run of the driver's loop to the state thread, which ends after this is dropped.
pub(crate) struct StateLink {
    /// Sends the state thread an `Access` for each new node.
    pub(super) runs: mpsc::Sender<Access>,
    pub(crate) persistence: Persistence,
}

impl StateLink {
    /// Announces a new node. The file is merged into it before it is saved.
    ///
    /// Until then the node is marked as restoring, so that it compacts no counts of departed
    /// members. A standalone member has no cluster, so its node need not wait for peers to do that.
    pub(crate) fn connect(&self, node: &mut Node) -> Jobs {
        node.set_restoring(true);
        if self.persistence.standalone {
            node.set_standalone();
        }
        let (jobs, queue) = unbounded_channel();
        let (end, ending) = mpsc::channel();
        let _ = self.runs.send(Access {
            jobs,
            ending,
            ended: None,
        });
        Jobs {
            queue,
            next: None,
            end,
            changes: 0,
        }
    }

    /// Whether the member has no cluster, and its counts are loaded.
    pub(crate) fn is_alone(&self) -> bool {
        self.persistence.standalone && !self.persistence.status.is_loading()
    }

    /// Whether the socket must stay unbound: always for a standalone member, and otherwise until
    /// the first load is done, so that peers are offered the restored counts.
    pub(crate) fn holds_gossip(&self) -> bool {
        self.persistence.standalone || self.persistence.status.is_loading()
    }
}

/// The loop's side of the connection, which runs the jobs. At most one job waits at a time.
pub(crate) struct Jobs {
    queue: UnboundedReceiver<Job>,
    /// A job that has left the queue, and has yet to run.
    next: Option<Job>,
    /// Gives the node away when the loop ends.
    end: mpsc::Sender<Ended>,
    /// The polls of the table that found work; the first part of a `Revision`.
    changes: u64,
}

impl Jobs {
    /// Records that the pump has moved counts, so that the next save is not skipped.
    pub(crate) fn note_change(&mut self) {
        self.changes += 1;
    }

    /// Whether a job waits. Call it before `run`, which takes only the job that this has received.
    pub(crate) fn has_job(&mut self) -> bool {
        self.next = self.next.take().or_else(|| self.queue.try_recv().ok());
        self.next.is_some()
    }

    /// Resolves when a job waits; never if there is no state thread.
    pub(crate) async fn wait(jobs: Option<&mut Self>) {
        if let Some(jobs) = jobs {
            if jobs.next.is_none() {
                jobs.next = jobs.queue.recv().await;
            }
            if jobs.next.is_some() {
                return;
            }
        }
        std::future::pending().await
    }

    pub(crate) fn run(&mut self, node: &mut Node, now: Now, pump: PumpState) {
        if let Some(job) = self.next.take() {
            job(node, self.moment(node, now, pump));
        }
    }

    /// Gives the node to the state thread for a last save.
    pub(crate) fn finish(self, node: Node, now: Now, pump: PumpState) {
        let moment = self.moment(&node, now, pump);
        let _ = self.end.send(Box::new((node, moment)));
    }

    fn moment(&self, node: &Node, now: Now, pump: PumpState) -> Moment {
        Moment {
            now,
            revision: [self.changes, node.control_head(), node.stats().cells],
            pump,
            wall_ns: wall_clock_ns(),
        }
    }
}

/// The state thread's side of the connection, which submits jobs and waits for their results.
pub(super) struct Access {
    jobs: UnboundedSender<Job>,
    ending: mpsc::Receiver<Ended>,
    /// The node, once it has arrived through `ending`. Jobs then run on this thread.
    ended: Option<Ended>,
}

impl Access {
    /// Runs `job` on the node. Fails with [`io::ErrorKind::Interrupted`] if the loop ends first.
    pub(super) fn call<R: Send + 'static>(
        &mut self,
        job: impl FnOnce(&mut Node, Moment) -> R + Send + 'static,
    ) -> io::Result<R> {
        if let Some((node, moment)) = self.ended.as_deref_mut() {
            return Ok(job(node, *moment));
        }
        let (reply, result) = mpsc::sync_channel(1);
        let _ = self.jobs.send(Box::new(move |node, moment| {
            let _ = reply.send(job(node, moment));
        }));
        loop {
            // A job that is sent while the queue closes may be neither run nor dropped. Its result
            // would never come, so the wait checks every 100 ms whether the queue has closed.
            match result.recv_timeout(Duration::from_millis(100)) {
                Err(mpsc::RecvTimeoutError::Timeout) if !self.jobs.is_closed() => {}
                result => return result.map_err(|_| io::ErrorKind::Interrupted.into()),
            }
        }
    }

    /// Waits up to `pause`; true once the loop has ended. Unless the loop panicked, this takes over
    /// its node, and later calls run on that directly.
    pub(super) fn ends_within(&mut self, pause: Duration) -> bool {
        match self.ending.recv_timeout(pause) {
            Ok(ended) => self.ended = Some(ended),
            Err(mpsc::RecvTimeoutError::Timeout) => return false,
            Err(mpsc::RecvTimeoutError::Disconnected) => {}
        }
        true
    }
}
