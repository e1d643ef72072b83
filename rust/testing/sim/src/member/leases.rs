//! The leases of a simulated gabiond.

use std::collections::BTreeMap;

use gabion_node::Now;
use gabion_pipeline::leases::{Lease, LeaseBook, PaidAt, expire, release};
use gabion_pipeline::lifecycle::{Charging, Lifecycle};
use gabion_pipeline::{Finding, Store as _};
use gabion_pump::{Command, Fate, Lessor};
use gabion_rule::in_flight::{Report, Transfer};
use gabion_rule::{ClusterTime, Key};
use gabion_wire::Release;

use super::Member;
use super::asking::{Adapter, command};

/// A lease's number is also the ticket of its grants.
#[derive(Debug)]
pub(crate) struct Leases {
    pub(crate) book: LeaseBook<Lifecycle, ClusterTime>,
    packed: BTreeMap<u64, Lease<Lifecycle, ClusterTime>>,
    /// What no peer took, as a state file would keep it.
    pub(crate) saved: Vec<Transfer>,
    pub(crate) saved_releases: Vec<Release>,
    /// Those of the process before.
    pub(crate) loaded_releases: Vec<Release>,
    /// The leases that were offered to a peer which never answered.
    pub(crate) unanswered: Vec<u64>,
    /// Every late charge, until the campaign takes it. A refund is negative.
    pub(crate) charges: Vec<(Key, i64)>,
    /// The releases that found no lease.
    pub(crate) misses: u64,
    pub(crate) adopted: u64,
    commands: Vec<Command>,
}

impl Default for Leases {
    fn default() -> Self {
        Leases {
            book: LeaseBook::new(usize::MAX, usize::MAX),
            packed: BTreeMap::new(),
            unanswered: Vec::new(),
            saved: Vec::new(),
            saved_releases: Vec::new(),
            loaded_releases: Vec::new(),
            charges: Vec::new(),
            misses: 0,
            adopted: 0,
            commands: Vec::new(),
        }
    }
}

/// The leases during one turn of the driver.
struct Desk<'d> {
    leases: &'d mut Leases,
    adapter: Adapter<'d>,
    now: ClusterTime,
}

impl Member {
    /// Expires leases, and lets the courier run. `saved` has leases from a state file.
    pub(crate) fn deliver(&mut self, now: Now, saved: &[Transfer]) {
        let Some(leases) = &mut self.leases else {
            self.grants.deliver(&mut self.node, None, now.mono);
            return;
        };
        let adapter = Adapter(&self.table, &self.asking);
        let commands = &mut leases.commands;
        let charges = &mut leases.charges;
        let charging = &mut Charging {
            now: now.cluster,
            record: &mut |found: Finding<'_>| charges.push(charge_of(found)),
        };
        leases.book.expire(now.cluster, |lease, mut entry| {
            let life = &mut entry.request;
            entry.paid_at = expire(life, &adapter, charging);
            commands.extend(life.endings().map(|ended| command(lease, ended)));
            life.awaits_cost().then_some(entry)
        });
        let mut desk = Desk {
            leases,
            adapter,
            now: now.cluster,
        };
        saved.iter().for_each(|transfer| _ = desk.adopt(transfer));
        (self.grants).deliver(&mut self.node, Some(&mut desk), now.mono);
        for command in leases.commands.drain(..) {
            self.grants.submit(command);
        }
    }
}

fn charge_of(found: Finding<'_>) -> (Key, i64) {
    let hits = found.check.hits.cast_signed();
    (
        found.check.key,
        if found.check.refund { -hits } else { hits },
    )
}

impl Desk<'_> {
    fn tell(&mut self, lease: u64, life: &mut Lifecycle) {
        let endings = life.endings().map(|ended| command(lease, ended));
        self.leases.commands.extend(endings);
    }
}

impl Lessor for Desk<'_> {
    fn release(&mut self, lease: u64, report: &Report) -> bool {
        let Some(mut entry) = self.leases.book.remove(lease) else {
            return false;
        };
        let charges = &mut self.leases.charges;
        let charging = &mut Charging {
            now: self.now,
            record: &mut |found: Finding<'_>| charges.push(charge_of(found)),
        };
        release(
            &mut entry.request,
            entry.paid_at,
            &self.adapter,
            report,
            charging,
        );
        self.tell(lease, &mut entry.request);
        true
    }

    fn miss(&mut self, _report: &Report) {
        self.leases.misses += 1;
    }

    fn adopt(&mut self, transfer: &Transfer) -> bool {
        let (entry, claims) = Lease::adopt(transfer, &self.adapter, self.now);
        let hold = Command::Hold(transfer.lease, claims);
        self.leases.commands.push(hold);
        self.leases.book.insert(transfer.lease, entry);
        self.leases.adopted += 1;
        true
    }

    fn pack(&mut self) -> Vec<Transfer> {
        self.leases.packed.extend(self.leases.book.drain());
        let transfer = |(lease, entry): (&u64, &Lease<Lifecycle, ClusterTime>)| Transfer {
            lease: *lease,
            expiry_ns: entry.paid_at.map_or(entry.expiry, PaidAt::get).as_nanos(),
            is_paid: entry.paid_at.is_some(),
            parts: entry.request.parts(),
        };
        self.leases.packed.iter().map(transfer).collect()
    }

    fn unpack(&mut self, transfers: &[Transfer], fate: Fate) {
        for transfer in transfers {
            if let Some(mut entry) = self.leases.packed.remove(&transfer.lease) {
                entry.request.abandon(self.adapter.slots());
                self.tell(transfer.lease, &mut entry.request);
            }
            (self.leases.unanswered).extend((fate == Fate::Uncertain).then_some(transfer.lease));
            (self.leases.saved).extend((fate == Fate::Stranded).then(|| transfer.clone()));
        }
    }

    fn save_releases(&mut self, releases: &[Release]) {
        self.leases.saved_releases.extend_from_slice(releases);
    }

    fn take_saved_releases(&mut self) -> Vec<Release> {
        std::mem::take(&mut self.leases.loaded_releases)
    }
}
