//! Keeps the requests in flight that callers in other processes will end.
//!
//! gabiond answers a proxy's call, and does not see the request's response. Yet an admitted request
//! can hold slots and reservations until it ends. gabiond keeps both under a *lease*, and returns
//! its id to the caller. The id is that of the member (the lease's *issuer*) and 64 random bits. A
//! lease ends in one of three ways:
//!
//! - The caller sends a *release*. That ends the lease once, however often it is repeated.
//! - The caller cancels the call that the lease came from, so it never learns the id. The lease
//!   then ends uncharged, if it is among the last 1,024 of its connection. A `/json` caller cancels
//!   by closing its connection or resetting its stream before the answer is written. A call that is
//!   decided within 100 ms of that is still answered, since the caller may only have stopped
//!   sending.
//! - It expires, after the longest `expiry` of its rules. It then frees its slots and pays its
//!   estimates. A lease with a reservation stays as a *record* for 24 hours, so that a late cost
//!   can correct what it has paid.
//!
//! A member has at most 1,048,576 leases, and further requests hold nothing. Beyond 131,072 records
//! it drops the oldest.
// defines: slt-9

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::ops::Sub;

use gabion_admit::exact::Claim;
use gabion_rule::ClusterTime;
use gabion_rule::in_flight::{Part, Report, Transfer};

use super::lifecycle::{Catalog as _, Charging, Host, Lifecycle};
use super::standing_of;
use crate::Check;

/// How long a record is kept after its expiry.
const RECORD_NS: u64 = 24 * 3_600 * 1_000_000_000;

/// When a record has paid its estimates. It is never 0, so that an `Option` does not enlarge each
/// of a million leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PaidAt(NonZeroU64);

impl PaidAt {
    fn new(time: ClusterTime) -> Option<Self> {
        NonZeroU64::new(time.as_nanos()).map(Self)
    }

    /// The time of the payment.
    #[inline]
    pub fn get(self) -> ClusterTime {
        ClusterTime::from_nanos(self.0.get())
    }
}

/// One lease, which expires by the clock of `Time`.
#[derive(Debug)]
pub struct Lease<T, Time> {
    /// The request.
    pub request: T,
    /// When it expires.
    pub expiry: Time,
    /// Whether it only waits for a cost, so that its expiry has nothing to free or to charge.
    pub is_record: bool,
    /// Set once it has paid its estimates.
    pub paid_at: Option<PaidAt>,
}

/// Whether the expiry of a request's lease would free or charge anything.
#[inline]
pub fn awaits_expiry(request: &Lifecycle) -> bool {
    request.holds_any() || request.owes_estimate()
}

/// Frees what the request of an expired lease holds, and charges its estimates. Returns the time of
/// that charge, if it had any to pay.
pub fn expire(
    request: &mut Lifecycle,
    host: &impl Host,
    charging: &mut Charging<'_>,
) -> Option<PaidAt> {
    if !request.owes_estimate() {
        request.expire(host.slots());
        return None;
    }
    request.pay_estimates(host, charging);
    PaidAt::new(charging.now)
}

/// Ends the request of a lease by its caller's report. `paid_at` is [`Lease::paid_at`].
#[inline]
pub fn release(
    request: &mut Lifecycle,
    paid_at: Option<PaidAt>,
    host: &impl Host,
    report: &Report,
    charging: &mut Charging<'_>,
) {
    match paid_at {
        Some(paid_at) => request.correct(host, report, paid_at.get(), charging),
        None => request.settle(host, report, charging),
    }
}

/// Ends a request that another member has taken over. The `moved` parts cost nothing here, since
/// that member will charge them. Any other reservation is charged its estimate.
pub fn charge_unmoved(
    request: &mut Lifecycle,
    moved: &[Part],
    host: &impl Host,
    charging: &mut Charging<'_>,
) {
    // The items of a batch can share a key, and only some of them may have moved.
    let moved = RefCell::new(moved.to_vec());
    let cost_if_moved = |check: &Check| {
        let name = host.catalog().counter_name(check.rule)?;
        let mut moved = moved.borrow_mut();
        let position = moved
            .iter()
            .position(|part| part.name == name && part.key == check.key)?;
        moved.swap_remove(position);
        Some(0)
    };
    // `false` says that an upstream has served the request, so a part without a cost pays its
    // estimate.
    request.finish(host, cost_if_moved, false, charging);
}

impl Lease<Lifecycle, ClusterTime> {
    /// Whether none of a lease's rules counts here, so that its costs would vanish. The member then
    /// refuses to take the lease over.
    pub fn is_foreign(transfer: &Transfer, host: &impl Host) -> bool {
        let counts = |part: &Part| {
            let check = host.catalog().check_of(part, 0);
            // A rule that only spares this key, as by an unlimited tier, is still a rule that
            // counts.
            check.is_some_and(|check| check.mode.counts() || standing_of(&check).is_some())
        };
        !transfer.parts.is_empty() && !transfer.parts.iter().any(counts)
    }

    /// Takes over another member's lease. Also returns the quota that it holds
    /// under exact rules, which must be registered with the members that own those keys.
    pub fn adopt(transfer: &Transfer, host: &impl Host, now: ClusterTime) -> (Self, Vec<Claim>) {
        let (mut request, mut claims) = Lifecycle::adopt(&transfer.parts, host);
        let expiry = ClusterTime::from_nanos(transfer.expiry_ns);
        // It has expired on the way. Its grants were never registered, so no owner is told.
        if transfer.is_paid || expiry <= now {
            request.expire(host.slots());
            request.endings().for_each(drop);
            claims.clear();
        }
        let paid_at = if transfer.is_paid {
            PaidAt::new(expiry)
        } else {
            None
        };
        // An expiry of 0 marks a record. Release 0.5 charged those nothing, and up to a day of
        // their estimates must not fall into the present window.
        let has_expired = transfer.is_paid || expiry == ClusterTime::ZERO;
        let lease = Lease {
            is_record: has_expired || !awaits_expiry(&request),
            paid_at,
            request,
            expiry: expiry.max(now),
        };
        (lease, claims)
    }
}

/// Leases and records.
#[derive(Debug)]
pub struct LeaseBook<T, Time> {
    /// By the lease's number.
    all: BTreeMap<u64, Lease<T, Time>>,
    /// The leases that have not expired, as (expiry, number).
    open: BTreeSet<(Time, u64)>,
    /// The records, in the same form.
    records: BTreeSet<(Time, u64)>,
    /// The most leases that have not expired. `has_room` refuses further ones.
    open_max: usize,
    /// The most records that `expire` keeps.
    records_max: usize,
}

impl<T, Time: Copy + Ord + Sub<Output = u64>> LeaseBook<T, Time> {
    /// A book of this size. The oldest records make room for new ones.
    pub fn new(open_max: usize, records_max: usize) -> Self {
        LeaseBook {
            all: BTreeMap::new(),
            open: BTreeSet::new(),
            records: BTreeSet::new(),
            open_max,
            records_max,
        }
    }

    /// Whether it can take another lease with this number.
    pub fn has_room(&self, lease: u64) -> bool {
        self.open.len() < self.open_max && !self.all.contains_key(&lease)
    }

    /// Adds a lease that it [has room](LeaseBook::has_room) for.
    pub fn insert(&mut self, lease: u64, entry: Lease<T, Time>) {
        if entry.is_record {
            self.records.insert((entry.expiry, lease));
        } else {
            self.open.insert((entry.expiry, lease));
        }
        self.all.insert(lease, entry);
    }

    /// Takes a lease or its record out.
    pub fn remove(&mut self, lease: u64) -> Option<Lease<T, Time>> {
        let entry = self.all.remove(&lease)?;
        if entry.is_record {
            self.records.remove(&(entry.expiry, lease));
        } else {
            self.open.remove(&(entry.expiry, lease));
        }
        Some(entry)
    }

    /// Takes everything out.
    pub fn drain(&mut self) -> impl Iterator<Item = (u64, Lease<T, Time>)> + use<T, Time> {
        self.open.clear();
        self.records.clear();
        std::mem::take(&mut self.all).into_iter()
    }

    /// Calls `expire` for each lease that is due, and drops the records that are too old or too
    /// many. If `expire` returns the lease, that still takes a cost, and stays as a record.
    pub fn expire(
        &mut self,
        now: Time,
        mut expire: impl FnMut(u64, Lease<T, Time>) -> Option<Lease<T, Time>>,
    ) {
        while let Some(&(expiry, lease)) = self.open.first() {
            if expiry > now {
                break;
            }
            let Some(entry) = self.remove(lease) else {
                break;
            };
            if let Some(mut record) = expire(lease, entry) {
                record.is_record = true;
                self.insert(lease, record);
            }
        }
        while let Some(&(expiry, lease)) = self.records.first() {
            let is_recent = now < expiry || now - expiry < RECORD_NS;
            if self.records.len() <= self.records_max && is_recent {
                break;
            }
            self.remove(lease);
        }
    }

    /// Whether every lease has ended or expired.
    pub fn is_idle(&self) -> bool {
        self.open.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_outlast_their_expiry_until_they_are_old_or_too_many() {
        let at = ClusterTime::from_nanos;
        let mut book = LeaseBook::new(4, 2);
        for lease in 1..=4 {
            let entry = Lease {
                request: lease != 4,
                expiry: at(lease),
                is_record: false,
                paid_at: None,
            };
            book.insert(lease, entry);
        }
        assert!(!book.has_room(5));
        book.expire(at(4), |_, entry| entry.request.then_some(entry));
        assert!(book.is_idle() && book.has_room(5) && !book.has_room(3));
        assert!(book.remove(1).is_none(), "the oldest made room");
        assert!(book.remove(4).is_none(), "it takes no cost");
        book.expire(at(2) + RECORD_NS, |_, _| unreachable!());
        assert!(book.remove(2).is_none());
        assert!(book.remove(3).is_some_and(|lease| lease.is_record));
        assert!(book.remove(3).is_none(), "a lease ends once");
    }
}
