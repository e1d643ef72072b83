//! Stores leases and their statistics. `runtime::leases` issues and ends them.
//!
//! The store is sharded by lease number, so that requests seldom share a lock. spec: slt-9

use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard};

use gabion_admin::slots::LEASE_RESULTS;
use gabion_driver::monotonic_now;
use gabion_pipeline::leases::LeaseBook;
use gabion_pipeline::lifecycle::{Lifecycle, Single};
use gabion_rule::Monotonic;
use gabion_rule::in_flight::{Part, Report};
use gabion_support::sync::lock;
use gabion_support::throttle::Throttle;

use super::flight::Flight;

/// The most open leases of a member. Further requests are admitted, and hold nothing.
const LEASES_MAX: usize = 1 << 20;
/// The most *records*: leases that hold nothing any more, but whose cost can still be reported.
const RECORDS_MAX: usize = 1 << 17;
const SHARDS: usize = 16;

/// Names a lease in the whole cluster. It is written as 32 hexadecimal digits.
///
/// A lease keeps what a running request holds, for a caller in another process, which cannot keep
/// a guard. The caller passes the id back in a release, which frees the request's slots and reports
/// its cost. An expiry ends the lease if the caller never does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseId {
    /// The member that issued it.
    pub(crate) member: u64,
    /// Its random number, by which a member stores it.
    pub(crate) lease: u64,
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

/// The state of a request ([`Flight`]) between its decision and its release. A member can have a
/// million, so the common case is stored compactly. That is a [`Single`], which waits for its
/// release under only one rule, and has no `permit`: no quota from the member that owns an exact
/// key.
pub(crate) enum Leased {
    Single(Single),
    Whole(Box<Flight>),
}

impl From<Flight> for Leased {
    fn from(flight: Flight) -> Self {
        match Single::of(&flight.life) {
            Some(single) if flight.permit.is_none() => Leased::Single(single),
            _ => Leased::Whole(flight.into()),
        }
    }
}

impl Leased {
    pub(crate) fn into_flight(self) -> Flight {
        match self {
            Leased::Single(single) => Flight::of(single.into()),
            Leased::Whole(flight) => *flight,
        }
    }

    /// One part for each slot or reservation, from which another member can take the request over.
    /// See [`Lifecycle::parts`].
    pub(crate) fn parts(&self) -> Vec<Part> {
        match self {
            Leased::Single(single) => Lifecycle::from(*single).parts(),
            Leased::Whole(flight) => flight.life.parts(),
        }
    }
}

/// The leases of a member.
pub(crate) struct Leases {
    shards: [Mutex<LeaseBook<Leased, Monotonic>>; SHARDS],
    /// Hashes `serial` into lease numbers. It is keyed at random, so that one id does not reveal
    /// the next.
    numbers: RandomState,
    serial: AtomicU64,
    /// The count and the log throttle of each way to end, in the order of [`LEASE_RESULTS`].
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

/// How a lease ended, in the order of [`LEASE_RESULTS`].
#[derive(Clone, Copy)]
pub(crate) enum End {
    Released,
    Expired,
    /// A release has found no lease.
    Unknown,
}

impl Leases {
    pub(crate) fn ended(&self) -> [u64; LEASE_RESULTS.len()] {
        self.ended.each_ref().map(|(count, _)| count.load(Relaxed))
    }

    /// Locks the shard of a lease. Lease numbers are random, so their lowest byte spreads them
    /// evenly.
    pub(crate) fn shard(&self, lease: u64) -> MutexGuard<'_, LeaseBook<Leased, Monotonic>> {
        lock(&self.shards[usize::from(lease.to_le_bytes()[0]) % SHARDS])
    }

    pub(crate) fn shards(
        &self,
    ) -> impl Iterator<Item = MutexGuard<'_, LeaseBook<Leased, Monotonic>>> {
        self.shards.iter().map(lock)
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.numbers.hash_one(self.serial.fetch_add(1, Relaxed))
    }

    /// Counts and logs a release that found no lease.
    pub(crate) fn miss(&self, report: &Report) {
        let cost = report.cost.unwrap_or(0);
        let _ = self
            .missed_cost
            .try_update(Relaxed, Relaxed, |sum| Some(sum.saturating_add(cost)));
        self.count(End::Unknown);
    }

    pub(crate) fn count(&self, end: End) {
        let (count, throttle) = &self.ended[end as usize];
        let total = count.fetch_add(1, Relaxed) + 1;
        match end {
            End::Expired if throttle.pass(monotonic_now()) => tracing::warn!(
                event = "slot_expired",
                total,
                "a slot was not released before its expiry, so its request pays any estimate; \
                 check that the caller releases it, or raise the rule's expiry"
            ),
            End::Unknown if throttle.pass(monotonic_now()) => tracing::warn!(
                event = "slot_unknown",
                total,
                total_cost = self.missed_cost.load(Relaxed),
                "a release changed nothing: its slot is unknown, already released or expired, or \
                 its member has crashed. If that is only out of reach, the release may yet arrive"
            ),
            _ => {}
        }
    }
}
