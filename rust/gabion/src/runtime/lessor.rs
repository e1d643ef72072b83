//! Gives the gossip thread, which lives in a lower crate, access to an engine's leases.
//!
//! That thread ends a lease when a peer forwards its release. It also moves the leases of a member
//! that stops, so that their requests stay counted: `pack` turns them into transfers, the thread
//! offers those to peers, which `adopt` them, and `unpack` frees them here. Leases that no peer
//! takes are saved beside the state file, or else charged their estimates. spec: slt-12
//!
//! Expiries are monotonic times within a member. Monotonic clocks differ between hosts, so a
//! transfer has its expiry in cluster time.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use gabion_driver::monotonic_now;
use gabion_pipeline::leases::{Lease, charge_unmoved};
use gabion_pump::Fate;
use gabion_rule::Monotonic;
use gabion_rule::in_flight::{Report, Transfer};
use gabion_wire::{Parcel, Release};

use super::engine::Engine;
use super::policy::Policy;
use crate::in_flight::flight::Flight;
use crate::in_flight::leases::Leased;
use crate::in_flight::saved;
use gabion_pipeline::Store as _;

/// The least time between two searches for files of saved leases. A release for an unknown lease
/// causes such a search, because the process that this process replaces may save its leases late.
const LOOK_NS: u64 = 250_000_000;

pub(super) struct Lessor<P> {
    /// Weak, so that the driver does not keep the engine alive.
    engine: Weak<Engine<P>>,
    state_file: Option<PathBuf>,
    /// The time of the last search for saved leases.
    looked_at: Monotonic,
    /// The leases that are on offer to peers, by number.
    packed: HashMap<u64, Lease<Leased, Monotonic>>,
    /// Read from a file, and not yet given to the driver to deliver.
    releases: Vec<Release>,
}

impl<P: Policy> Lessor<P> {
    pub(super) fn new(engine: &Arc<Engine<P>>, state_file: Option<PathBuf>) -> Self {
        Lessor {
            engine: Arc::downgrade(engine),
            state_file,
            looked_at: Monotonic::ZERO,
            packed: HashMap::new(),
            releases: Vec::new(),
        }
    }

    /// Takes over what earlier processes have saved beside the state file.
    pub(super) fn adopt_saved(&mut self) {
        self.looked_at = monotonic_now();
        let Some(state_file) = &self.state_file else {
            return;
        };
        for parcel in saved::take(state_file) {
            match parcel {
                // A file has two kinds of parcel: `Offer` is a lease, and `Entrust` is a release
                // that was not delivered. A lease for which there is no room is dropped.
                Parcel::Offer(transfer) => {
                    self.take_over(&transfer);
                }
                Parcel::Entrust(release) => self.releases.push(release),
                _ => {}
            }
        }
    }

    /// Adds a transferred lease to this member's leases. Returns whether there was room for it.
    fn take_over(&self, transfer: &Transfer) -> bool {
        let Some(engine) = self.engine.upgrade() else {
            return false;
        };
        let mut shard = engine.leases.shard(transfer.lease);
        if !shard.has_room(transfer.lease) {
            return false;
        }
        let now = engine.clock.now();
        let (adopted, claims) = Lease::adopt(transfer, engine.policy().ruleset(), now);
        let mut flight = Flight::of(adopted.request);
        // Under `pace: exact`, one member owns each key and grants its quota. The claims are the
        // request's grants, which this member now holds for it.
        if !claims.is_empty() {
            flight.permit = Some(engine.owners.hold(claims).into());
        }
        let entry = Lease {
            request: flight.into(),
            // `adopt` never gives an expiry before `now`, so the difference is not negative.
            expiry: monotonic_now().saturating_add(adopted.expiry - now),
            is_record: adopted.is_record,
            paid_at: adopted.paid_at,
        };
        shard.insert(transfer.lease, entry);
        true
    }

    /// Saves what no peer has taken, and returns whether that worked.
    fn save(&self, parcels: impl Iterator<Item = Parcel>) -> bool {
        match &self.state_file {
            Some(path) => saved::write(path, &Vec::from_iter(parcels)),
            None => false,
        }
    }
}

/// The trait through which the driver delivers releases and moves leases.
impl<P: Policy> gabion_pump::Lessor for Lessor<P> {
    /// Ends a lease, and returns whether this member had it, perhaps in a file that it had not
    /// read.
    fn release(&mut self, lease: u64, report: &Report) -> bool {
        let Some(engine) = self.engine.upgrade() else {
            return false;
        };
        if engine.end_here(lease, report) {
            return true;
        }
        if monotonic_now() >= self.looked_at + LOOK_NS {
            self.adopt_saved();
        }
        engine.end_here(lease, report)
    }

    /// Counts a release for which no member had a lease.
    fn miss(&mut self, report: &Report) {
        if let Some(engine) = self.engine.upgrade() {
            engine.leases.miss(report);
        }
    }

    fn adopt(&mut self, transfer: &Transfer) -> bool {
        let Some(engine) = self.engine.upgrade() else {
            return false;
        };
        // A lease is refused if none of its rules counts at this member, since its cost would
        // vanish.
        !Lease::is_foreign(transfer, engine.policy().ruleset()) && self.take_over(transfer)
    }

    /// Sets all leases aside in `packed`, and describes each for a peer. They keep their slots
    /// until `unpack`.
    fn pack(&mut self) -> Vec<Transfer> {
        let Some(engine) = self.engine.upgrade() else {
            return Vec::new();
        };
        for mut shard in engine.leases.shards() {
            self.packed.extend(shard.drain());
        }
        let mono = monotonic_now();
        let now = engine.clock.now();
        let transfers = self.packed.iter().map(|(lease, entry)| Transfer {
            lease: *lease,
            expiry_ns: match entry.paid_at {
                Some(paid_at) => paid_at.get().as_nanos(),
                None if entry.is_record && entry.expiry <= mono => 0,
                None => now
                    .saturating_add(entry.expiry.nanos_since(mono))
                    .as_nanos(),
            },
            is_paid: entry.paid_at.is_some(),
            parts: entry.request.parts(),
        });
        transfers.collect()
    }

    /// Disposes of packed leases by their `fate`, and frees their slots here.
    ///
    /// `Moved` means that a peer has them. `Stranded` means that no peer took them, so they are
    /// saved. `Uncertain` means that a peer may have them, but has not answered.
    fn unpack(&mut self, transfers: &[Transfer], fate: Fate) {
        if transfers.is_empty() {
            return;
        }
        let Some(engine) = self.engine.upgrade() else {
            return;
        };
        // Whether a peer or a file has the leases now, and so will take their costs.
        let is_kept = match fate {
            Fate::Moved => true,
            Fate::Stranded => self.save(transfers.iter().cloned().map(Parcel::Offer)),
            _ => false,
        };
        let policy = engine.policy();
        let slots = policy.ruleset().slots();
        let mut requests = 0_u64;
        let mut too_large = 0;
        for transfer in transfers {
            let Some(entry) = self.packed.remove(&transfer.lease) else {
                continue;
            };
            let mut flight = entry.request.into_flight();
            let held = flight.life.held();
            // A record is a lease that holds nothing, and only waits for a late cost.
            if !entry.is_record {
                requests += 1;
                // Nobody will take its cost, so it is charged its estimates. That is skipped if a
                // peer may have the lease, because the request could then count twice.
                if !is_kept && fate != Fate::Uncertain {
                    engine.settle(&mut flight, &Report::default());
                } else if transfer.parts.len() < held {
                    // A transfer has one part for each slot or reservation, up to `PARTS_MAX`. Only
                    // some parts have moved, so the other reservations are charged their estimates.
                    too_large += u64::from(held > Transfer::PARTS_MAX);
                    engine.step(&mut flight, |life, policy, charging| {
                        charge_unmoved(life, &transfer.parts, policy.ruleset(), charging);
                    });
                }
            }
            flight.life.abandon(slots);
            flight.send_endings(slots);
        }
        if too_large > 0 {
            tracing::warn!(
                event = "slots_abandoned",
                requests = too_large,
                "{too_large} requests held more than {} slots and reservations at the stop; the \
                 further slots were freed, and the reservations charged their estimates",
                Transfer::PARTS_MAX
            );
        }
        if is_kept || requests == 0 {
            return;
        }
        let consequence = match fate {
            Fate::Stranded => "no peer or state file took them, so their estimates were charged",
            _ => "the peer that was to take them did not answer, so their costs may be lost",
        };
        tracing::warn!(
            event = "slots_abandoned",
            requests,
            "{requests} requests were still in flight at the stop; {consequence}"
        );
    }

    fn save_releases(&mut self, releases: &[Release]) {
        if !releases.is_empty() {
            self.save(releases.iter().cloned().map(Parcel::Entrust));
        }
    }

    fn take_saved_releases(&mut self) -> Vec<Release> {
        std::mem::take(&mut self.releases)
    }
}

/// The trait through which the driver expires leases.
impl<P: Policy> gabion_pump::Leases for Lessor<P> {
    fn expire(&self, mono: Monotonic) {
        if let Some(engine) = self.engine.upgrade() {
            engine.expire_leases(mono);
        }
    }

    fn is_empty(&self) -> bool {
        let engine = self.engine.upgrade();
        engine.is_none_or(|engine| engine.leases.shards().all(|shard| shard.is_idle()))
    }
}
