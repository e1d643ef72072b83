//! Carries out a reload of the rules on the gossip thread, between two turns.
//!
//! A reload gives rules new indexes. The pump carries its state and the node's over to them.
//! Whatever else names a rule by its index, such as a queued key reset, is renumbered here.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use gabion_pump::{Counters, Reload};
use gabion_rule::Monotonic;
use tokio::runtime::Handle;

use super::Loop;
use crate::discovery::Discovery;
use crate::replace::{Next, Request};
use crate::socket::Binder;
use crate::wake::first_of;

impl<T: Counters, B: Binder> Loop<'_, T, B> {
    /// Carries out the requests of the [`crate::Replacer`].
    pub(super) async fn follow_reloads(&mut self) {
        loop {
            // After a reload the pump reads the whole table again, a little at a time. A switch
            // waits for the end of that pass, or the pump would give the node all remaining rows at
            // once. It cannot wait if the caller has timed out and has moved the requests to the
            // new table by itself.
            let is_rereading = self.pump.is_rereading();
            let request = self.kept.reloads.take(|request| match request {
                Request::Switch(_, switch) => is_rereading && !switch.has_run(),
                _ => false,
            });
            match request {
                None => return,
                Some(Request::Pause(paused)) => {
                    // Send the pending counts first, since nothing is sent during the pause.
                    self.flush(None).await;
                    let _ = paused.send(()); // the caller may have stopped waiting, but resumes
                    self.rest().await;
                }
                Some(Request::Resume(None)) => {}
                Some(Request::Resume(Some(next))) => self.adopt(*next, false),
                Some(Request::Switch(next, switch)) => {
                    let started = Instant::now();
                    // This runs the caller's function, which makes requests use the new table.
                    switch.run();
                    self.adopt(*next, true);
                    let _ = switch.done.send(started.elapsed());
                }
                Some(Request::EndCopy) => {
                    self.pump.end_copy();
                    self.schedule.wake();
                }
            }
        }
    }

    /// Waits for the next request, or for a shutdown.
    async fn rest(&mut self) {
        let stop = async { _ = self.stopped.wait_for(|stop| *stop).await };
        let request = async { _ = self.kept.reloads.arrival().await };
        first_of([(true, pin!(stop)), (true, pin!(request))]).await;
    }

    /// Moves to the new table, rules and source of peers. `is_copying` says that the new table has
    /// yet to receive the rows of the old one.
    fn adopt(&mut self, mut next: Next<T>, is_copying: bool) {
        // Resets that are still in the channel name their rules by the old indexes. Take them now,
        // so that they are renumbered below.
        self.run_commands();
        if let Some(source) = next.discovery.take() {
            // The known peers stay until the new source has answered.
            let known = self.kept.discovery.peers.borrow().clone();
            self.kept.discovery = Discovery::start(source, known, &Handle::current());
        }
        let old_table = std::mem::replace(self.table, Arc::clone(&next.table));
        self.blueprint.replace(next);
        let config = self.blueprint.node_config();
        let reload = Reload {
            old_table: &*old_table,
            table: &**self.table,
            is_copying,
            rules: &self.blueprint.rules,
            members_hint: self.blueprint.members_hint,
            tunables: self.blueprint.pump_tunables(),
            limiters: config.limiters,
            keys: config.keys,
            node_tunables: config.tunables,
        };
        let now = self.now();
        // `grants` has the requests that wait or hold quota under exact limits and queues.
        let grants = &mut self.kept.exact.grants;
        let renumbering = self.pump.reload(reload, &mut self.node, grants, now);
        self.kept.commands.renumber(&renumbering);
        self.kept.reloads.count_reload(&self.node);
        self.schedule.wake();
        // Readers of the status use the new indexes from now on, so publish a snapshot at once.
        self.snapshot_due_at = Monotonic::ZERO;
        self.review_if_due(now.mono);
    }
}
