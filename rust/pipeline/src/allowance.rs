//! Judges, key by key, whether new hits can wait for the driver's next poll. spec: pmp-8
//!
//! A poll costs far more than the few rows that it finds, but peers may spend the quota of hits
//! that wait for one. So each adapter reports its hits, and wakes the driver only for a key that
//! needs it. Among n members, the hits that a key has had since the last poll are:
//!
//! - *Urgent* if the key has at most half of its limit left, or if they are 1 / (2 n) of what it
//!   had left. All members together thus take at most half of that between two polls.
//! - *Due* if they are this member's share of the error budget, and at least three. Peers would be
//!   sent them at once, but a few milliseconds do no harm.
//!
//! Keys are counted in a fixed number of cells. Keys that share one only wake the driver early.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64};

use gabion_admit::Reading;
use gabion_rule::Monotonic;

use crate::Finding;
use crate::bans::BanState;
use crate::stats::Said;

const CELLS: usize = 4_096;
/// A cell has the number of a poll in its high bits, and the hits since that poll in these.
const HITS_MASK: u32 = (1 << 20) - 1;
/// Among many keys, some key has two hits in any interval, so two show no busy key.
const DUE_HITS_MIN: u64 = 3;

/// How soon hits need a poll.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Haste {
    /// They can wait for the end of a doze.
    #[default]
    None,
    /// They need the driver's usual polls.
    Due,
    /// They need a poll at once.
    Urgent,
}

/// The numbers by which hits are judged.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
    /// The member's peers. Without any, no hits need haste.
    pub peers: usize,
    /// The smallest error budget of any rule.
    pub error_budget_ppm: u32,
}

/// The hits that wait for the next poll. Zeroed memory is a valid value, so processes can share it.
#[derive(Debug)]
#[repr(C)]
pub struct Allowance {
    /// Whether an adapter reports all its hits and requests.
    is_attached: AtomicBool,
    /// The greatest [`Haste`] since the last poll.
    haste: AtomicU8,
    /// The haste that ends the driver's sleep; `Haste::None` if none does.
    wakes_at: AtomicU8,
    /// The number of members, or 0 without peers.
    members: AtomicU32,
    error_budget_ppm: AtomicU32,
    /// The number of the last poll, in the bits that a cell has it in.
    poll: AtomicU32,
    /// When hits ended the current sleep, or 0.
    woken_ns: AtomicU64,
    cells: [AtomicU32; CELLS],
}

impl Default for Allowance {
    fn default() -> Self {
        Allowance {
            is_attached: false.into(),
            haste: 0.into(),
            wakes_at: 0.into(),
            members: 0.into(),
            error_budget_ppm: 0.into(),
            poll: 0.into(),
            woken_ns: 0.into(),
            cells: [const { AtomicU32::new(0) }; CELLS],
        }
    }
}

impl Allowance {
    /// Lets polls slow down. The adapter must pass every finding to [`Allowance::note`].
    pub fn attach(&self) {
        self.is_attached.store(true, SeqCst);
    }

    /// Whether [`Allowance::attach`] has been called.
    pub fn is_attached(&self) -> bool {
        self.is_attached.load(SeqCst)
    }

    /// Notes a finding, given whether its request was `denied`. Returns whether the caller must
    /// wake the driver, which is true at most once per sleep.
    #[inline(always)]
    pub fn note(&self, finding: Finding<'_>, denied: bool, now: impl Fn() -> Monotonic) -> bool {
        if self.members.load(Relaxed) == 0 {
            return false;
        }
        let check = finding.check;
        let reading = &finding.charge.verdict.reading;
        let mut haste = self.add(check.key.a, finding.weight(denied), reading);
        // A refund or a strike adds no hits to this row, but can change a peer's verdict.
        if check.refund || check.ban == BanState::Clear && finding.said() != Said::Allowed {
            haste = haste.max(Haste::Due);
        }
        self.raise(haste, now)
    }

    /// As [`Allowance::note`], for a slot of the key with this id.
    #[inline(always)]
    pub fn note_slot(&self, id: u64, reading: &Reading, now: impl Fn() -> Monotonic) -> bool {
        self.members.load(Relaxed) > 0 && self.raise(self.add(id, 1, reading), now)
    }

    /// Adds hits that have left a key at `reading`.
    #[inline(always)]
    fn add(&self, hash: u64, hits: u32, reading: &Reading) -> Haste {
        if hits == 0 {
            return Haste::None;
        }
        if reading.remaining <= reading.limit / 2 {
            return Haste::Urgent;
        }
        // Two threads can lose one's hits here, which only puts the wake-up off to the next hit.
        let cell = &self.cells[usize::try_from(hash % CELLS as u64).unwrap_or(0)];
        let poll = self.poll.load(SeqCst);
        let before = Some(cell.load(Relaxed) ^ poll).filter(|hits| *hits <= HITS_MASK);
        let waiting = before.unwrap_or(0).saturating_add(hits);
        cell.store(poll | waiting.min(HITS_MASK), Relaxed);
        let of_all = u64::from(waiting) * u64::from(self.members.load(Relaxed));
        let had_left = u64::from(reading.remaining) + u64::from(waiting);
        if 2 * of_all >= had_left || waiting >= HITS_MASK {
            return Haste::Urgent;
        }
        let budget_ppm = u64::from(self.error_budget_ppm.load(Relaxed));
        let is_busy = u64::from(waiting) >= DUE_HITS_MIN || budget_ppm == 0;
        if is_busy && of_all * 1_000_000 >= budget_ppm * u64::from(reading.remaining) {
            return Haste::Due;
        }
        Haste::None
    }

    #[inline(always)]
    fn raise(&self, haste: Haste, now: impl Fn() -> Monotonic) -> bool {
        haste != Haste::None && haste as u8 > self.haste.load(SeqCst) && self.wakes(haste, &now)
    }

    /// Either this sees what [`Allowance::watch`] has stored, or that sees this haste.
    #[inline(never)]
    fn wakes(&self, haste: Haste, now: &dyn Fn() -> Monotonic) -> bool {
        let before = self.haste.fetch_max(haste as u8, SeqCst);
        let wakes = (before + 1..=haste as u8).contains(&self.wakes_at.load(SeqCst));
        if wakes {
            self.woken_ns.store(now().as_nanos(), SeqCst);
        }
        wakes
    }

    /// Begins a sleep that hits of this haste end. With `Haste::None`, no hits do. Returns whether
    /// such hits are waiting already.
    pub fn watch(&self, wakes_at: Haste) -> bool {
        self.woken_ns.store(0, SeqCst);
        self.wakes_at.store(wakes_at as u8, SeqCst);
        wakes_at != Haste::None && self.haste() >= wakes_at
    }

    /// Ends a sleep. Returns when hits woke the driver, if any did.
    pub fn unwatch(&self) -> Option<Monotonic> {
        self.wakes_at.store(Haste::None as u8, SeqCst);
        let woken_ns = self.woken_ns.swap(0, SeqCst);
        (woken_ns != 0).then(|| Monotonic::from_nanos(woken_ns))
    }

    /// The greatest haste since the last poll.
    pub(crate) fn haste(&self) -> Haste {
        Haste::of(self.haste.load(SeqCst))
    }

    /// Starts all keys from zero, and returns the greatest haste since the last call.
    pub(crate) fn renew(&self, terms: Terms) -> Haste {
        let members = match terms.peers {
            0 => 0,
            peers => u32::try_from(peers + 1).unwrap_or(u32::MAX),
        };
        self.members.store(members, Relaxed);
        self.error_budget_ppm.store(terms.error_budget_ppm, Relaxed);
        self.poll.fetch_add(HITS_MASK + 1, SeqCst);
        Haste::of(self.haste.swap(Haste::None as u8, SeqCst))
    }
}

impl Haste {
    fn of(number: u8) -> Haste {
        match number {
            0 => Haste::None,
            1 => Haste::Due,
            _ => Haste::Urgent,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn terms(peers: usize) -> Terms {
        Terms {
            peers,
            error_budget_ppm: 10_000,
        }
    }

    /// Reports one hit that leaves a key `remaining` of `limit`.
    pub(crate) fn hit(allowance: &Allowance, key: u64, remaining: u32, limit: u32) -> bool {
        let reading = Reading {
            remaining,
            ..Reading::unused(limit)
        };
        allowance.note_slot(key, &reading, || Monotonic::from_nanos(7))
    }

    #[test]
    fn exactly_one_hit_of_a_key_wakes_the_driver() {
        for (peers, limit, used, wakes_at, expected) in [
            (7, 1_000, 0, Haste::Urgent, &[63][..]),
            (7, 1_000, 499, Haste::Urgent, &[1]),
            (2, 100, 0, Haste::Due, &[3]),
            (2, 3_000, 0, Haste::Due, &[10]),
            (2, 6, 0, Haste::Due, &[1]),
            (2, 1_000, 900, Haste::None, &[]),
            (0, 1_000, 900, Haste::Due, &[]),
        ] {
            let allowance = Allowance::default();
            allowance.renew(terms(peers));
            assert!(!allowance.watch(wakes_at));
            let left = |hits: u32| (limit - used as u32).saturating_sub(hits);
            let found = Vec::from_iter((1..100).filter(|n| hit(&allowance, 5, left(*n), limit)));
            assert_eq!(found, expected, "{peers} peers, {used} of {limit}");
            assert_eq!(allowance.unwatch().is_none(), expected.is_empty());
        }
    }

    #[test]
    fn hits_of_other_keys_and_of_earlier_polls_do_not_add_up() {
        let allowance = Allowance::default();
        for _ in 0..3 {
            assert_eq!(allowance.renew(terms(2)), Haste::None);
            allowance.watch(Haste::Due);
            for key in (0..1_000).chain(0..1_000) {
                assert!(!hit(&allowance, key, 90, 100));
            }
        }
    }

    #[test]
    fn hits_from_before_a_sleep_prevent_it() {
        let allowance = Allowance::default();
        allowance.renew(terms(2));
        assert!(!hit(&allowance, 1, 0, 100));
        assert!(allowance.watch(Haste::Urgent));
    }
}
