//! What an adapter and its driver exchange about a request that may wait for a slot. See
//! `docs/spec/queues.md`.

use gabion_rule::internal::queue::Queue;
use gabion_rule::Key;

use crate::exact::{Claim, Ruling};
use crate::limits::SECOND_NS;
use crate::{Reading, Verdict};

/// The queue in which a claim waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Place {
    /// Its size and timeout.
    pub queue: Queue,
    /// Whether every request asks the key's owner. Otherwise they must be told of waiters.
    pub is_exact: bool,
}

/// How a request waits.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Queueing {
    /// One for each claim. At least one claim has a place.
    pub places: Vec<Option<Place>>,
    /// When the request arrived, in monotonic time. It sets the order, and the deadlines.
    pub arrived_ns: u64,
}

impl Queueing {
    /// How much longer the request can wait in any of its queues.
    pub fn time_left_ns(&self, mono_ns: u64) -> u64 {
        let places = self.places.iter().flatten();
        let longest_ns = places.map(|place| place.queue.timeout_ns).max();
        (self.arrived_ns + longest_ns.unwrap_or(0)).saturating_sub(mono_ns)
    }
}

/// How a claim leaves its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// A slot was free.
    AtOnce,
    /// It has a slot after a wait.
    Served,
    /// Its time ran out.
    TimedOut,
    /// There was no room for it.
    Full,
}

impl Exit {
    /// The ruling that carries it. The reading has the key's requests that were ahead of this one,
    /// as far as they are known: none, those that hold the slots, or also a waiter.
    pub fn ruling(self, claim: &Claim) -> Ruling {
        let limit = claim.limit;
        match self {
            Exit::AtOnce => Ruling::Granted(Reading::unused(limit)),
            Exit::Served => Ruling::Granted(all_taken(limit, 0)),
            Exit::TimedOut => Ruling::Denied(Verdict::denied(all_taken(limit, 0), SECOND_NS)),
            Exit::Full => Ruling::Denied(Verdict::denied(all_taken(limit, 1), SECOND_NS)),
        }
    }

    /// The reverse of [`Exit::ruling`].
    pub fn of(ruling: Ruling, claim: &Claim) -> Option<Exit> {
        let all = [Exit::AtOnce, Exit::Served, Exit::TimedOut, Exit::Full];
        all.into_iter().find(|exit| exit.ruling(claim) == ruling)
    }
}

/// The reading of a key whose slots are all taken, with `waiters` in its queue.
fn all_taken(limit: u32, waiters: u64) -> Reading {
    Reading {
        limit,
        remaining: 0,
        reset_ns: SECOND_NS,
        used: u64::from(limit) + waiters,
    }
}

/// The id in the slot table that has a weight while any member has waiters for a key. spec: que-3
#[inline]
pub fn mark_id(key: Key) -> u64 {
    key.slot_id() ^ u64::from_be_bytes(*b"waiters!")
}

/// The key whose [`Key::slot_id`] is the complement of this one's. A rule that counts alone keeps
/// its slots there.
pub fn complement(key: Key) -> Key {
    // The id is `a ^ (b << 16)`, of halves with 48 bits: `b` covers all but its lowest 16. So the
    // zero key becomes 0xffff ^ 0xffff_ffff_ffff_0000, which is all ones.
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
                assert_eq!(Exit::of(exit.ruling(&claim), &claim), Some(exit));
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
