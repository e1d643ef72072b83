//! The requests in flight that callers in other processes will end, by number. spec: slt-9
//!
//! A lease that expires has freed its slots. It stays as a *record* if it still takes a cost.

use std::collections::{BTreeMap, BTreeSet};

use gabion_admit::exact::Claim;
use gabion_rule::internal::in_flight::Transfer;

use super::lifecycle::{Host, Lifecycle};

/// How long a record is kept after its expiry.
const RECORD_NS: u64 = 24 * 3_600 * 1_000_000_000;

/// One lease.
#[derive(Debug)]
pub struct Lease<T> {
    /// The request.
    pub request: T,
    /// When it expires.
    pub expiry_ns: u64,
    /// Whether it only waits for a cost, and holds nothing.
    pub is_record: bool,
}

impl Lease<Lifecycle> {
    /// Takes over another member's lease at this cluster time. Also returns the grants to register
    /// with their owners.
    pub fn adopt(transfer: &Transfer, host: &impl Host, now_ns: u64) -> (Self, Vec<Claim>) {
        let (mut request, mut claims) = Lifecycle::adopt(&transfer.parts, host);
        if transfer.expiry_ns <= now_ns {
            request.expire(host.slots());
            request.endings().for_each(drop);
            claims.clear();
        }
        let lease = Lease {
            is_record: !request.holds_any(),
            request,
            expiry_ns: transfer.expiry_ns.max(now_ns),
        };
        (lease, claims)
    }
}

/// Leases and records. Times are those of one clock.
#[derive(Debug)]
pub struct LeaseBook<T> {
    all: BTreeMap<u64, Lease<T>>,
    /// By expiry.
    open: BTreeSet<(u64, u64)>,
    records: BTreeSet<(u64, u64)>,
    open_max: usize,
    records_max: usize,
}

impl<T> LeaseBook<T> {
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
    pub fn insert(&mut self, lease: u64, entry: Lease<T>) {
        match entry.is_record {
            true => self.records.insert((entry.expiry_ns, lease)),
            false => self.open.insert((entry.expiry_ns, lease)),
        };
        self.all.insert(lease, entry);
    }

    /// Takes a lease or its record out.
    pub fn remove(&mut self, lease: u64) -> Option<Lease<T>> {
        let entry = self.all.remove(&lease)?;
        match entry.is_record {
            true => self.records.remove(&(entry.expiry_ns, lease)),
            false => self.open.remove(&(entry.expiry_ns, lease)),
        };
        Some(entry)
    }

    /// Takes everything out.
    pub fn drain(&mut self) -> impl Iterator<Item = (u64, Lease<T>)> {
        self.open.clear();
        self.records.clear();
        std::mem::take(&mut self.all).into_iter()
    }

    /// Calls `expire` for each lease that is due. It returns the request if it still takes a cost.
    pub fn expire(&mut self, now_ns: u64, mut expire: impl FnMut(u64, T) -> Option<T>) {
        while let Some(&(expiry_ns, lease)) = self.open.first().filter(|due| due.0 <= now_ns) {
            let kept = self.remove(lease).and_then(|entry| {
                Some(Lease {
                    request: expire(lease, entry.request)?,
                    expiry_ns,
                    is_record: true,
                })
            });
            kept.into_iter()
                .for_each(|record| self.insert(lease, record));
        }
        while let Some(&(expiry_ns, lease)) = self.records.first() {
            if self.records.len() <= self.records_max
                && now_ns.saturating_sub(expiry_ns) < RECORD_NS
            {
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
        let mut book = LeaseBook::new(4, 2);
        for lease in 1..=4 {
            let entry = Lease {
                request: lease != 4,
                expiry_ns: lease,
                is_record: false,
            };
            book.insert(lease, entry);
        }
        assert!(!book.has_room(5));
        book.expire(4, |_, takes_cost| takes_cost.then_some(takes_cost));
        assert!(book.is_idle() && book.has_room(5) && !book.has_room(3));
        assert!(book.remove(1).is_none(), "the oldest made room");
        assert!(book.remove(4).is_none(), "it takes no cost");
        book.expire(2 + RECORD_NS, |_, _| unreachable!());
        assert!(book.remove(2).is_none());
        assert!(book.remove(3).is_some_and(|lease| lease.is_record));
        assert!(book.remove(3).is_none(), "a lease ends once");
    }
}
