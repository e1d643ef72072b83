//! Gives an id and an expiry to what a request holds, for callers in other processes. spec: slt-9

use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use gabion_driver::monotonic_ns;
use gabion_pipeline::internal::leases::{Custody, Lease, LeaseBook};
use gabion_rule::internal::in_flight::Report;
use gabion_wire::internal::Release;

use super::leased::Leased;
use super::{Held, LEASE_RESULTS};
use crate::pipeline::Store as _;
use crate::runtime::{lock, Engine, Policy, Throttle};
use crate::stats::Cause;

/// The most open leases of a member. Further requests are admitted, and hold nothing.
const LEASES_MAX: usize = 1 << 20;
/// The most leases that hold nothing but still take a cost.
const RECORDS_MAX: usize = 1 << 17;
const SHARDS: usize = 16;

/// Names a lease in the whole cluster. It is written as 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseId {
    member: u64,
    lease: u64,
}

impl LeaseId {
    /// `None` unless the text has the form of an id.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?.trim();
        if text.len() != 32 {
            return None;
        }
        let (member, lease) = text.split_at_checked(16)?;
        Some(Self {
            member: u64::from_str_radix(member, 16).ok()?,
            lease: u64::from_str_radix(lease, 16).ok()?,
        })
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}", self.member, self.lease)
    }
}

/// The leases of a member. Their times are monotonic.
pub(crate) struct Leases {
    shards: [Mutex<LeaseBook<Leased>>; SHARDS],
    /// Keyed at random, so that one id does not reveal the next.
    numbers: RandomState,
    serial: AtomicU64,
    /// By [`LEASE_RESULTS`].
    ended: [(AtomicU64, Throttle); LEASE_RESULTS.len()],
    /// The sum of the costs in releases that found no lease.
    missed_cost: AtomicU64,
}

impl Default for Leases {
    fn default() -> Self {
        Leases {
            shards: std::array::from_fn(|_| {
                LeaseBook::new(LEASES_MAX / SHARDS, RECORDS_MAX / SHARDS).into()
            }),
            numbers: RandomState::new(),
            serial: 0.into(),
            ended: Default::default(),
            missed_cost: 0.into(),
        }
    }
}

impl fmt::Debug for Leases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leases").finish_non_exhaustive()
    }
}

#[derive(Clone, Copy)]
enum End {
    Released,
    Expired,
    Unknown,
}

impl Leases {
    pub(crate) fn ended(&self) -> [u64; LEASE_RESULTS.len()] {
        self.ended.each_ref().map(|(count, _)| count.load(Relaxed))
    }

    pub(super) fn shard(&self, lease: u64) -> MutexGuard<'_, LeaseBook<Leased>> {
        lock(&self.shards[usize::from(lease.to_le_bytes()[0]) % SHARDS])
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = MutexGuard<'_, LeaseBook<Leased>>> {
        self.shards.iter().map(lock)
    }

    fn next_number(&self) -> u64 {
        self.numbers.hash_one(self.serial.fetch_add(1, Relaxed))
    }

    /// Counts and logs a release that found no lease.
    pub(super) fn miss(&self, report: Report) {
        let cost = report.cost.unwrap_or(0);
        let _ = self
            .missed_cost
            .fetch_update(Relaxed, Relaxed, |sum| Some(sum.saturating_add(cost)));
        self.count(End::Unknown);
    }

    fn count(&self, end: End) {
        let (count, throttle) = &self.ended[end as usize];
        let total = count.fetch_add(1, Relaxed) + 1;
        match end {
            End::Expired if throttle.pass(monotonic_ns()) => tracing::warn!(
                event = "slot_expired",
                total,
                "a slot was not released before its expiry; check that the caller releases it, or \
                 raise the rule's expiry"
            ),
            End::Unknown if throttle.pass(monotonic_ns()) => tracing::warn!(
                event = "slot_unknown",
                total,
                total_cost = self.missed_cost.load(Relaxed),
                "a release changed nothing: its slot is unknown, already released or expired, or \
                 its member has crashed"
            ),
            _ => {}
        }
    }
}

impl<P: Policy> Engine<P> {
    /// Keeps what a request holds for at most `life_ns`. Its cost is taken after that too.
    pub fn lease(&self, held: Held, life_ns: u64) -> Option<LeaseId> {
        let Held(mut flight) = held;
        let lease = self.leases.next_number();
        let mut shard = self.leases.shard(lease);
        if !shard.has_room(lease) {
            drop(shard);
            self.warnings.fail_open(Cause::TableFull, 1);
            self.settle(&mut flight, Report::default());
            return None;
        }
        let entry = Lease {
            is_record: !flight.life.holds_any(),
            request: flight.into(),
            expiry_ns: monotonic_ns().saturating_add(life_ns),
            custody: Custody::Issued,
        };
        shard.insert(lease, entry);
        let member = self.owners.member();
        Some(LeaseId { member, lease })
    }

    /// Ends a lease of this member as [`Engine::release`] does, and returns whether it had it.
    pub fn end_own_lease(&self, id: LeaseId, cost: Option<u64>) -> bool {
        self.end_here(id.lease, Report::costing(cost))
    }

    /// Ends a lease at whichever member has it, and returns whether one has confirmed that in time.
    /// Reports a lease that none has.
    pub async fn end_lease(&self, id: Option<LeaseId>, cost: Option<u64>) -> bool {
        release_lease(self, id, Report::costing(cost), None).await == Some(true)
    }

    pub(super) fn end_here(&self, lease: u64, report: Report) -> bool {
        let Some(entry) = self.leases.shard(lease).remove(lease) else {
            return false;
        };
        self.settle(&mut entry.request.into_flight(), report);
        self.leases.count(End::Released);
        true
    }

    pub(super) fn expire_leases(&self, mono_ns: u64) {
        let policy = self.policy();
        let slots = policy.ruleset().slots();
        for mut shard in self.leases.shards() {
            shard.expire(mono_ns, |_, entry| {
                let mut flight = entry.request.into_flight();
                if entry.custody == Custody::Unreachable {
                    self.settle(&mut flight, Report::default());
                    return None;
                }
                flight.life.expire(slots);
                flight.send_endings(slots);
                self.leases.count(End::Expired);
                flight.life.awaits_cost().then(|| flight.into())
            });
        }
    }
}

/// Ends a lease at whichever member has it, and returns whether one had. `None` if that is not
/// known within `patience` or the exact timeout; the release is still delivered. spec: slt-11
pub async fn release_lease<P: Policy>(
    engine: &Engine<P>,
    id: Option<LeaseId>,
    report: Report,
    patience: Option<Duration>,
) -> Option<bool> {
    if let Some(id) = id {
        if engine.end_here(id.lease, report) {
            return Some(true);
        }
        if P::HAS_LEASES {
            let release = Release {
                issuer: id.member,
                lease: id.lease,
                token: engine.leases.next_number(),
                report,
            };
            if let Some(result) = engine.owners.deliver(release, patience).await {
                return result;
            }
        }
    }
    engine.leases.miss(report);
    Some(false)
}
