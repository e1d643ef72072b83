//! The values that an adapter and the gossip thread exchange about a request that waits in a queue.
//!
//! Queues reuse the protocol of `pace: exact`. The adapter adds a [`Queueing`] to its claims, and
//! the reading of the [`Ruling`] encodes the [`Exit`]. A request's *turn* is the owner's grant.

use gabion_rule::queue::{Queue, Tenant};
use gabion_rule::{ClusterTime, Key, Monotonic};

use crate::exact::{Claim, Ruling};
use crate::{Plan, Reading, Verdict};

/// The queue in which a claim waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Place {
    /// Its size and timeout.
    pub queue: Queue,
    /// Whether every request in a cluster asks the key's owner. Otherwise requests ask only while a
    /// mark ([`mark_id`]) shows that the key has waiters.
    pub is_exact: bool,
    /// The tenant on whose behalf the request waits: a hash of its value of the rule's `fair_by`.
    /// Tenants are served in turn.
    pub tenant: Tenant,
    /// The position of this queue in the order in which a request passes several queues. It depends
    /// only on the rule, so that no two requests wait for each other.
    pub rank: u64,
}

/// How a request waits.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Queueing {
    /// The queue of each claim, or `None` for a claim without one. At least one claim has a queue.
    pub places: Vec<Option<Place>>,
    /// When the request arrived. It sets the order, and the deadlines.
    pub arrived_at: Monotonic,
    /// Whether it has waited in these queues before, and was given back to its adapter, for example
    /// after a reload. It then joins as a waiter at once, so that requests that return together
    /// keep their order.
    pub is_returning: bool,
    /// Whether the owner granted its last turn, but this member's own counter then had no room. The
    /// owner lacks some of this member's hits and would grant again at once, so the queue pauses
    /// first.
    pub has_lacked_quota: bool,
}

impl Queueing {
    /// How much longer the request can wait in any of its queues.
    pub fn time_left_ns(&self, now: Monotonic) -> u64 {
        let places = self.places.iter().flatten();
        let longest_ns = places.map(|place| place.queue.timeout_ns).max();
        (self.arrived_at + longest_ns.unwrap_or(0)).nanos_since(now)
    }
}

/// How a claim leaves its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// It did not have to wait.
    AtOnce,
    /// It has had its turn after a wait.
    Served,
    /// Its time ran out.
    TimedOut,
    /// There was no room for it, or it would not have been served in time.
    Full,
}

impl Exit {
    /// Encodes the exit as a ruling. A denied request is told to wait for `wait_ns`.
    ///
    /// A ruling has no field for the exit, so the reading's `used` tells the exits apart. It is 0
    /// for `AtOnce`, the limit for `Served` and `TimedOut`, and one more than the limit for `Full`.
    pub fn ruling(self, claim: &Claim, wait_ns: u64) -> Ruling {
        let limit = claim.limit;
        let taken = |waiters: u64| Reading {
            limit,
            remaining: 0,
            reset_ns: wait_ns,
            used: u64::from(limit) + waiters,
        };
        match self {
            Exit::AtOnce => Ruling::Granted(Reading::unused(limit)),
            Exit::Served => Ruling::Granted(taken(0)),
            Exit::TimedOut => Ruling::Denied(Verdict::denied(taken(0), wait_ns)),
            Exit::Full => Ruling::Denied(Verdict::denied(taken(1), wait_ns)),
        }
    }

    /// The reverse of [`Exit::ruling`]. An ordinary grant, which has not passed through a queue,
    /// has quota remaining for its hits, and so reads as [`Exit::AtOnce`].
    pub fn of(ruling: Ruling, claim: &Claim) -> Option<Exit> {
        match ruling {
            Ruling::Granted(reading) if reading.remaining > 0 => Some(Exit::AtOnce),
            Ruling::Granted(_) => Some(Exit::Served),
            Ruling::Denied(verdict) if verdict.reading.used > claim.limit.into() => {
                Some(Exit::Full)
            }
            Ruling::Denied(_) => Some(Exit::TimedOut),
            // No owner has decided the claim: none answered, or another claim was denied first.
            Ruling::Local(_) | Ruling::Unasked => None,
        }
    }
}

/// Estimates the least time in which a key with this `reading` admits `hits` more, spread over
/// several requests. A queue uses it to deny at once a request that would time out. `wait_ns` gives
/// that time for a single request of up to the limit. spec: que-11
pub fn accrual_ns(
    plan: &Plan,
    reading: &Reading,
    hits: u64,
    now: ClusterTime,
    wait_ns: impl FnOnce(u32) -> u64,
) -> u64 {
    let short = hits.saturating_sub(reading.remaining.into());
    if short == 0 {
        return 0;
    }
    if let Some(bucket) = plan.as_bucket() {
        let refill_ns =
            |hits: u64| bucket.ticks_to_ns(hits.saturating_mul(1 << bucket.tick_shift()));
        // `short` is the hits that do not fit now. The first of them is partly refilled and arrives
        // in `reset_ns`, which is 0 for a full bucket.
        return match reading.reset_ns {
            0 => refill_ns(short),
            next_ns => refill_ns(short - 1).saturating_add(next_ns),
        };
    }
    let Some(window) = plan.as_window() else {
        return 0;
    };
    let limit = u64::from(reading.limit.max(1));
    if plan.is_fixed_window() {
        // Under a limit of 10, the first 10 hits that do not fit wait for this window's end, and
        // the next 10 for one more window.
        let later_ns = ((short - 1) / limit).saturating_mul(window.window_ns);
        return plan.epoch_rest_ns(now).saturating_add(later_ns);
    }
    // A sliding window. Under a limit of 10, hit 23 is admitted when hit 13 has left the window,
    // and hit 13 when hit 3 has. So the wait is that of 3 hits, plus twice the time for which a hit
    // stays in the window. That time is the window's length, less up to one bucket.
    let first = u32::try_from((hits - 1) % limit + 1).unwrap_or(u32::MAX);
    let later_ns = ((hits - 1) / limit).saturating_mul(window.window_ns - window.bucket_ns);
    wait_ns(first).saturating_add(later_ns)
}

/// The id of a key's *mark* in the slot table, which counts the held slots of each key under a
/// 64-bit id. A mark is a pseudo-slot that is held while any member has waiters for the key, and
/// that replicates like a real slot. New requests then ask the owner, so that none overtakes a
/// waiter. The XOR only gives the mark an id of its own. spec: que-3
#[inline]
pub fn mark_id(key: Key) -> u64 {
    key.slot_id() ^ u64::from_be_bytes(*b"waiters!")
}

/// The key whose [`Key::slot_id`] is the bitwise complement of this one's. A rule that is not
/// replicated keeps its slots there, apart from the slots that peers report for the same key.
pub fn complement(key: Key) -> Key {
    // A key has two halves of 48 bits, and its id is `a ^ (b << 16)`. Inverting `b` inverts the
    // upper 48 bits of the id, and inverting the lowest 16 bits of `a` inverts the rest.
    Key::new(key.a ^ 0xffff, key.b ^ 0xffff_ffff_ffff)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exact::Hold;

    #[test]
    fn an_exit_survives_its_ruling() {
        for limit in [1, 4, u32::MAX] {
            let claim = Claim {
                counter: (1, Key::new(2, 3)),
                hits: 1,
                limit,
                hold: Hold::Slot,
            };
            for exit in [Exit::AtOnce, Exit::Served, Exit::TimedOut, Exit::Full] {
                assert_eq!(Exit::of(exit.ruling(&claim, 7), &claim), Some(exit));
            }
            assert_eq!(Exit::of(Ruling::Unasked, &claim), None);
        }
    }

    #[test]
    fn a_complement_has_the_complement_of_the_id() {
        let key = Key::new(0x1234_5678_9abc, 0xfedc_ba98_7654);
        assert_eq!(complement(key).slot_id(), !key.slot_id());
        assert_eq!(complement(complement(key)), key);
    }
}
