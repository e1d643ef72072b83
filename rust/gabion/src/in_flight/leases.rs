//! Gives an id and an expiry to what a request holds, for callers in other processes. spec: slt-9

use std::fmt;
use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::Weak;

use dashmap::DashMap;
use gabion_driver::monotonic_ns;

use super::{Held, LEASE_RESULTS};
use crate::runtime::{Engine, Policy, Throttle};
use crate::stats::Cause;

/// The most open leases of a member. Further requests are admitted, and hold nothing.
const LEASES_MAX: u64 = 1 << 20;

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
        let half = |digits| u64::from_str_radix(text.get(digits)?, 16).ok();
        let (member, lease) = (half(0..16)?, half(16..32)?);
        (text.len() == 32).then_some(Self { member, lease })
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}", self.member, self.lease)
    }
}

/// The open leases of a member.
#[derive(Default)]
pub(crate) struct Leases {
    /// Each with its monotonic expiry.
    open: DashMap<u64, (Held, u64)>,
    /// `DashMap::len` would lock every shard.
    count: AtomicU64,
    serial: AtomicU64,
    /// No lease expires before this.
    expiry_ns: AtomicU64,
    /// By [`LEASE_RESULTS`].
    ended: [(AtomicU64, Throttle); LEASE_RESULTS.len()],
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
                "a release changed nothing: its slot is unknown, already released or expired, or \
                 its member did not answer"
            ),
            _ => {}
        }
    }
}

impl<P: Policy> Engine<P> {
    /// Keeps what a request holds for at most `life_ns`.
    pub fn lease(&self, held: Held, life_ns: u64) -> Option<LeaseId> {
        let leases = &self.leases;
        if leases.count.fetch_add(1, Relaxed) >= LEASES_MAX {
            leases.count.fetch_sub(1, Relaxed);
            self.warnings.fail_open(Cause::TableFull, 1);
            self.release(held, None);
            return None;
        }
        // Keyed at random, so that one id does not reveal the next.
        let lease = (leases.open.hasher()).hash_one(leases.serial.fetch_add(1, Relaxed));
        let (member, expiry_ns) = (self.owners.member(), monotonic_ns() + life_ns);
        leases.open.insert(lease, (held, expiry_ns));
        leases.expiry_ns.fetch_min(expiry_ns, SeqCst);
        Some(LeaseId { member, lease })
    }

    /// Ends a lease of this member as [`Engine::release`] does, and returns whether it was open.
    pub fn end_own_lease(&self, id: LeaseId, cost: Option<u64>) -> bool {
        self.end(id.lease, cost, End::Released)
    }

    /// Ends a lease at whichever member gave it out. Reports one that is not open.
    pub async fn end_lease(&self, id: Option<LeaseId>, cost: Option<u64>) -> bool {
        let was_open = match id {
            Some(id) if self.end_own_lease(id, cost) => true,
            Some(id) => self.owners.settle((id.member, id.lease), cost).await,
            None => false,
        };
        if !was_open {
            self.leases.count(End::Unknown);
        }
        was_open
    }

    fn end(&self, lease: u64, cost: Option<u64>, end: End) -> bool {
        let Some((_, (held, _))) = self.leases.open.remove(&lease) else {
            return false;
        };
        self.release(held, cost);
        self.leases.count(end);
        self.leases.count.fetch_sub(1, Relaxed);
        true
    }
}

/// The driver's access to an engine's leases.
pub(crate) struct Lessor<P>(pub(crate) Weak<Engine<P>>);

impl<P: Policy> gabion_pump::Leases for Lessor<P> {
    fn settle(&self, lease: u64, cost: Option<u64>) -> bool {
        (self.0.upgrade()).is_some_and(|engine| engine.end(lease, cost, End::Released))
    }

    fn expire(&self, mono_ns: u64) {
        let engine = self.0.upgrade();
        let Some(engine) = engine.filter(|e| e.leases.expiry_ns.load(SeqCst) <= mono_ns) else {
            return;
        };
        let (leases, mut due, mut next_ns) = (&engine.leases, Vec::new(), u64::MAX);
        leases.expiry_ns.store(u64::MAX, SeqCst);
        for lease in &leases.open {
            match lease.value().1 {
                expiry_ns if expiry_ns <= mono_ns => due.push(*lease.key()),
                expiry_ns => next_ns = next_ns.min(expiry_ns),
            }
        }
        leases.expiry_ns.fetch_min(next_ns, SeqCst);
        due.into_iter()
            .for_each(|lease| _ = engine.end(lease, Some(0), End::Expired));
    }

    fn is_empty(&self) -> bool {
        (self.0.upgrade()).is_none_or(|engine| engine.leases.count.load(Relaxed) == 0)
    }
}
