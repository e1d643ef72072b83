//! How a leader gives up the lease, and leaves its last hits with its peers or in the state file.
//! spec: slt-14
//!
//! In a graceful shutdown, workers can count requests after the leader's last save. So a leader
//! records each zone's number of requests when it resigns. Each exiting worker that finds a
//! different number, and finds the lease free, takes the lease and saves again. With gossip, it
//! first waits up to 2 s to meet its peers, so that they get those hits too.
// defines: state-8

use std::thread::sleep;
use std::time::{Duration, Instant};

use gabion_table::Mem;

use super::renewal::keeping_lease;
use super::{Duty, Leader, Logger, Part, Running, stop_driver};
use crate::config::settings::Settings;
use crate::limits::{LEASE_LOOK_MS, LEAVE_PATIENCE_MS};
use crate::memory::zone::{AT_SAVED_REQUESTS, Stat, Zone};

const CATCH_UP_POLL: Duration = Duration::from_millis(5);

impl<M: Mem + Send + Sync + 'static> Leader<M> {
    /// Stops the driver and frees the lease, and only then waits for the last save.
    pub(super) fn resign(&self, lead: &Zone<M>, mut running: Option<Running<M>>) {
        if running.is_some() {
            mark_saved(&self.parts);
        }
        let driver = stop_driver(&mut running);
        lead.give_lease_up(self.me);
        if let Some(driver) = driver {
            driver.wait_until_saved();
        }
    }

    /// Resigns as the worker exits. If there are unsaved hits and the driver has only just started,
    /// this first waits up to 2 s for it to meet its peers. `Duty::Resign` skips the wait, since a
    /// successor will pass the hits on, or nginx is stopping at once.
    pub(super) fn hand_over(&self, lead: &Zone<M>, running: Option<Running<M>>, duty: Duty) {
        if let Some(running) = &running {
            let deadline = Instant::now() + Duration::from_millis(2 * LEAVE_PATIENCE_MS);
            let is_early = || !running.driver.is_caught_up() && Instant::now() < deadline;
            if duty != Duty::Resign && has_unsaved(&self.parts) {
                keeping_lease(lead, self.me, || {
                    while is_early() {
                        sleep(CATCH_UP_POLL);
                    }
                });
            }
            // In a graceful stop the leader has waited for the other workers. If none is left, the
            // member's counts are final, and usage exports need to know that. spec: use-15
            #[cfg(feature = "ngx-module")]
            if duty == Duty::Serve
                && crate::reload::presence::Role::Running.has_other() == Some(false)
            {
                running.driver.stop_counting();
            }
        }
        self.resign(lead, running);
    }

    /// Runs a driver once more if requests have ended after the leader resigned.
    pub(super) fn pass_on_late_requests(
        &self,
        lead: &Zone<M>,
        duty: Duty,
        settings: &Settings,
        say: &Logger<'_>,
    ) {
        let tells_peers = settings.gossip_bind().is_some() && duty != Duty::Resign;
        if !(tells_peers || settings.state_file().is_some()) || !has_unsaved(&self.parts) {
            return;
        }
        // After a reload, a new worker takes the lease within this time, and saves those requests
        // itself.
        sleep(Duration::from_millis(2 * LEASE_LOOK_MS));
        if has_unsaved(&self.parts) {
            let mut running = None;
            // Even a worker that has resigned needs a driver now, to save the state file.
            let role = match duty {
                Duty::Drain => Duty::Drain,
                Duty::Serve | Duty::Resign => Duty::Serve,
            };
            self.poll_lease(lead, &mut running, role, settings, say);
            self.hand_over(lead, running, duty);
        }
    }
}

/// A number that rises with every request that may have been charged in a zone. It is only compared
/// for equality.
///
/// `Charged` counts the charges that are made after a response.
fn requests<M: Mem>(part: &Part<M>) -> u64 {
    let stats = [
        Stat::Passed,
        Stat::Rejected,
        Stat::RejectedDryRun,
        Stat::Charged,
    ];
    (0..part.subs.len())
        .flat_map(|rule| stats.map(|stat| part.zone.count(rule, stat)))
        .sum()
}

/// Records that the save which is about to start covers all requests so far.
fn mark_saved<M: Mem>(parts: &[Part<M>]) {
    for part in parts {
        part.zone.head().swap(AT_SAVED_REQUESTS, requests(part));
    }
}

/// Whether requests arrived after [`mark_saved`]. Always false once a reload has replaced a zone,
/// since only newer workers may run a driver then.
fn has_unsaved<M: Mem>(parts: &[Part<M>]) -> bool {
    if parts.iter().any(|part| part.zone.is_retired()) {
        return false;
    }
    parts
        .iter()
        .any(|part| part.zone.head().load(AT_SAVED_REQUESTS) != requests(part))
}
