//! Issues, ends and expires the leases of an engine.
//!
//! A caller may send its release to any member of the cluster, so a release that finds no lease
//! here is passed on through the gossip thread. If no release comes, the lease expires, frees its
//! slots and pays its estimates. Its record can then still take a cost. spec: slt-9

use std::time::Duration;

use gabion_driver::monotonic_now;
use gabion_pipeline::leases::{self, Lease};
use gabion_rule::Monotonic;
use gabion_rule::in_flight::Report;
use gabion_wire::Release;

use super::engine::Engine;
use super::policy::Policy;
use crate::in_flight::Held;
use crate::in_flight::leases::{End, LeaseId};
use gabion_pipeline::stats::Cause;

impl<P: Policy> Engine<P> {
    /// Keeps what a request holds for at most `life_ns`. Its cost is accepted after that too. If
    /// there is no room for the lease, the request ends at once, is charged its estimates, and this
    /// returns `None`.
    pub fn lease(&self, held: Held, life_ns: u64) -> Option<LeaseId> {
        let Held(mut flight) = held;
        let lease = self.leases.next_number();
        let mut shard = self.leases.shard(lease);
        if !shard.has_room(lease) {
            drop(shard);
            self.warnings.fail_open(Cause::TableFull, 1);
            self.settle(&mut flight, &Report::default());
            return None;
        }
        let entry = Lease {
            is_record: !leases::awaits_expiry(&flight.life),
            paid_at: None,
            request: flight.into(),
            expiry: monotonic_now().saturating_add(life_ns),
        };
        shard.insert(lease, entry);
        let member = self.owners.member();
        Some(LeaseId { member, lease })
    }

    /// Ends a lease of this member as [`Engine::release`] does, and returns whether it had it.
    pub fn end_own_lease(&self, id: LeaseId, cost: Option<u64>) -> bool {
        self.end_here(id.lease, &Report::costing(cost))
    }

    /// Ends a lease at whichever member has it, and returns whether any member had it. Returns
    /// `None` if that is not known within `patience` or the exact timeout. The release is then
    /// still delivered. spec: slt-11
    pub async fn release_lease(
        &self,
        id: Option<LeaseId>,
        report: Report,
        patience: Option<Duration>,
    ) -> Option<bool> {
        if let Some(id) = id {
            if self.end_here(id.lease, &report) {
                return Some(true);
            }
            // Only gabiond's policy has leases, and so a gossip thread that can pass a release on.
            if P::HAS_LEASES {
                let release = Release {
                    issuer: id.member,
                    lease: id.lease,
                    // The token tells a retransmission of this release from a second release.
                    token: self.leases.next_number(),
                    report: report.clone(),
                };
                // `None` means that no gossip thread took the release, which then counts as missed.
                if let Some(result) = self.owners.deliver(release, patience).await {
                    return result;
                }
            }
        }
        self.leases.miss(&report);
        Some(false)
    }

    /// Ends a lease if this member has it, and returns whether it had.
    pub(super) fn end_here(&self, lease: u64, report: &Report) -> bool {
        let Some(entry) = self.leases.shard(lease).remove(lease) else {
            return false;
        };
        let mut flight = entry.request.into_flight();
        self.step(&mut flight, |life, policy, charging| {
            leases::release(life, entry.paid_at, policy.ruleset(), report, charging);
        });
        self.leases.count(End::Released);
        true
    }

    /// Frees the slots of the leases that have expired, and charges their estimates. The gossip
    /// thread calls it.
    pub(super) fn expire_leases(&self, mono: Monotonic) {
        for mut shard in self.leases.shards() {
            shard.expire(mono, |_, entry| {
                let mut flight = entry.request.into_flight();
                let mut paid_at = None;
                self.step(&mut flight, |life, policy, charging| {
                    paid_at = leases::expire(life, policy.ruleset(), charging);
                });
                self.leases.count(End::Expired);
                // A reservation stays as a record, since its cost may yet come.
                flight.life.awaits_cost().then(|| Lease {
                    request: flight.into(),
                    paid_at,
                    ..entry
                })
            });
        }
    }
}
