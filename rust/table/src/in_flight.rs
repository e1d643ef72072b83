//! A lock-free table of the slots that running requests hold. It is independent of the rules, so it
//! outlives reloads.
//!
//! A row has the id of a key, the name of its rule, and a head with flags, a generation and a
//! weight, which is either this member's or the sum of its peers'. An id can have several rows,
//! which are added up. A row without weight keeps its id until another id takes it. The generation
//! then rises, so that a compare-and-swap (CAS) from a head that was read earlier fails.
//!
//! An id's first set is one of a few *front* sets, which stay in the cache. Its two *back* sets are
//! used when the front set is full, and are read only while some back set may be in use.
//!
//! ```text
//! header    8 words: the number of members, whether any set is urgent, whether the back is used
//! occupied  a bit per set that may have rows in use
//! urgent    a bit per set with a change that peers need at once
//! sets      8 ids, 8 heads, 8 names
//! ```

pub(crate) mod export;
pub(crate) mod overflow;

use std::ops::Range;

use crate::RawMem;
use crate::limits::CLAIM_ATTEMPTS_MAX;
use crate::mem::Mem;
use crate::word::index;

/// The position in the header of the cluster's size, which the driver writes.
const AT_MEMBERS: usize = 0;
/// Not 0 if the urgent bitmap may have a bit set, so that an idle driver reads only one word.
const AT_ANY_URGENT: usize = 1;
/// 0 while no back set is in use. Writers set it to [`BACK_USED`].
const AT_BACK: usize = 2;
const BACK_USED: u64 = 1;
/// The driver is checking whether the back is empty.
const BACK_CHECKED: u64 = 2;
/// The number of front sets. It is a multiple of 64, so the back sets start at a new bitmap word.
const FRONT_SETS: usize = 128;
const HEADER_WORDS: usize = 8;
/// Rows in a set. Their ids fill one cache line.
const WAYS: usize = 8;
/// The distances from a row's id to its head and to its name.
const HEAD: usize = WAYS;
const NAME: usize = 2 * WAYS;
const SET_WORDS: usize = 3 * WAYS;

// The fields of a head. 0x0800_0002_0000_0003 is a weight of 3 in generation 2, with `CHANGED`.
const WEIGHT: u64 = u32::MAX as u64;
const GENERATION: u64 = 0xff_ffff << 32;
/// Its id is being written.
const PENDING: u64 = 1 << 63;
/// It holds the peers' weight.
const REMOTE: u64 = 1 << 62;
/// It is never sent to peers.
const PRIVATE: u64 = 1 << 61;
/// Peers have a weight for it, so it must stay until they have been sent 0.
const PUBLISHED: u64 = 1 << 60;
/// Its weight changed after it was last sent.
const CHANGED: u64 = 1 << 59;
/// It has had weight without a break since the driver's previous *round*, its periodic scan for
/// weights to send.
const SEEN: u64 = 1 << 58;
/// The latest request found it near the limit, so that changes are urgent.
const NEAR: u64 = 1 << 57;
/// Requests wait for it, so the driver must learn of its next change.
const WATCHED: u64 = 1 << 56;

/// The weight of a key's slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InUse {
    /// Those of this member.
    pub own: u64,
    /// Those of its peers, which may have been released since.
    pub remote: u64,
}

/// A request for a slot.
#[derive(Clone, Copy, Debug)]
pub struct Want {
    /// A 64-bit hash of the key; see [`gabion_rule::Key::slot_id`].
    pub id: u64,
    /// A hash that names the rule. It serves only to report weights by rule.
    pub name: u64,
    /// The slot's *weight*: 1 under a concurrency limit, or the estimated cost of a reservation.
    pub weight: u32,
    /// The most weight that the key may have in the whole cluster.
    pub room: u64,
    /// Whether the slot is refused if this member's weight would exceed `room`.
    pub is_enforced: bool,
    /// Whether peers learn of it.
    pub is_shared: bool,
}

impl Want {
    /// Whether it is refused if this member's weight would be `own` with it.
    #[inline(always)]
    fn is_over(&self, own: u64) -> bool {
        self.is_enforced && own > self.room
    }
}

/// A slot that has been taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot {
    /// See [`Want::id`].
    pub id: u64,
    /// Its weight.
    pub weight: u32,
    /// The table sets this to 0. A wrapper that keeps a record of each slot can store the record's
    /// number here.
    pub record: u32,
}

/// Why a slot was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The key has too much weight.
    NoRoom(InUse),
    /// The id's sets have no free row. Rarely, it means that every attempt lost a race, or that the
    /// weight would not fit in 32 bits.
    Full,
}

/// Slots in use: a [`SlotTable`], or a wrapper that keeps records.
pub trait Slots {
    /// The weight of a key.
    fn read(&self, id: u64) -> InUse;

    /// Takes a slot, and returns it with the key's weight before it.
    ///
    /// # Errors
    /// Nothing was taken.
    fn take(&self, want: &Want) -> Result<(Slot, InUse), Refusal>;

    /// Releases a slot. A key's weight never falls below 0.
    fn release(&self, slot: Slot);
}

/// The table, in memory that threads or processes can share.
#[derive(Debug)]
pub struct SlotTable<M: Mem = RawMem> {
    mem: M,
    /// The number of sets, front and back together.
    sets: usize,
    /// The length of each bitmap.
    bitmap_words: usize,
    /// A further table, or *part*, that a reload appended for more capacity. A key's weight is the
    /// sum over all parts. See [`overflow`].
    overflow: Option<Box<Self>>,
}

/// A row as it was found.
#[derive(Clone, Copy)]
struct Row {
    /// The position of its id in memory.
    at: usize,
    head: u64,
}

/// `flag` or 0.
#[inline(always)]
fn flag_if(is_set: bool, flag: u64) -> u64 {
    flag * u64::from(is_set)
}

/// Whether another id may take the row with this head. A row without weight is still needed while
/// the driver has to report that to peers or to waiting requests.
fn is_free(head: u64) -> bool {
    head & (WEIGHT | PENDING | PUBLISHED | WATCHED) == 0
}

/// Maps the low half of `bits` to `0..end`, as a fraction of 2^32: 0x4000_0000 gives `end / 4`.
#[inline]
fn scale(bits: u64, end: usize) -> usize {
    index(((bits & u64::from(u32::MAX)) * end as u64) >> 32)
}

impl<M: Mem> SlotTable<M> {
    /// Opens zeroed memory, or that of another table. `None` if it is too small.
    pub fn open(mem: M) -> Option<Self> {
        let words = mem.len().checked_sub(HEADER_WORDS)?;
        // Each bitmap is rounded up to a cache line, so that the sets start at one.
        let bitmap_words = (words / SET_WORDS).div_ceil(64).next_multiple_of(WAYS);
        let sets = words.checked_sub(2 * bitmap_words)? / SET_WORDS;
        // An id needs two different back sets.
        (sets >= FRONT_SETS + 2).then_some(SlotTable {
            mem,
            sets,
            bitmap_words,
            overflow: None,
        })
    }

    /// The number of rows.
    pub fn capacity(&self) -> u64 {
        self.parts().map(|part| (part.sets * WAYS) as u64).sum()
    }

    /// The positions of the words of the `occupied` bitmap.
    fn occupied(&self) -> Range<usize> {
        HEADER_WORDS..HEADER_WORDS + self.bitmap_words
    }

    /// The positions of the words of the `urgent` bitmap.
    fn urgent(&self) -> Range<usize> {
        self.occupied().end..self.occupied().end + self.bitmap_words
    }

    /// The positions of a set's rows.
    #[inline]
    fn rows(&self, set: usize) -> Range<usize> {
        let first = self.urgent().end + set * SET_WORDS;
        first..first + WAYS
    }

    /// The position of the first row of an id's front set.
    #[inline(always)]
    fn front(&self, id: u64) -> usize {
        self.rows(index(id % FRONT_SETS as u64)).start
    }

    /// The same for its two back sets, which differ.
    #[inline]
    fn back(&self, id: u64) -> [usize; 2] {
        let sets = self.sets - FRONT_SETS;
        let first = scale(id, sets);
        // The second is chosen among the others, so it skips the first.
        let second = scale(id >> 32, sets - 1);
        let second = second + usize::from(second >= first);
        [first, second].map(|set| self.rows(FRONT_SETS + set).start)
    }

    /// The row at a position, if it belongs to an id.
    #[inline(always)]
    fn row_of(&self, id: u64, at: usize) -> Option<Row> {
        if self.mem.load_seq(at) != id {
            return None;
        }
        // An id changes only after the head has, so a CAS of this head is for this id.
        let head = self.mem.load_seq(at + HEAD);
        (head & PENDING == 0 && self.mem.load(at) == id).then_some(Row { at, head })
    }

    /// Calls `f` with each row of an id, in a fixed order.
    ///
    /// A release takes from the first row that has weight, which may be before the row that its
    /// slot added to. Weight thus only moves to later rows, and a scan cannot miss it, as long as
    /// it reads each row after it is done with the previous one.
    #[inline(always)]
    fn each_row(&self, id: u64, mut f: impl FnMut(Row)) {
        self.each_row_in(self.front(id), id, &mut f);
        if self.mem.load_seq(AT_BACK) != 0 {
            for first in self.back(id) {
                self.each_row_in(first, id, &mut f);
            }
        }
    }

    /// [`Self::each_row`] for one set. A closure in its place is not always inlined, which costs
    /// 400 instructions a request.
    #[inline(always)]
    fn each_row_in(&self, first: usize, id: u64, f: &mut impl FnMut(Row)) {
        for at in first..first + WAYS {
            if let Some(row) = self.row_of(id, at) {
                f(row);
            }
        }
    }

    /// The weight of an id in this part, and its first row of a `kind`: 0 for this member's own
    /// weight, or [`REMOTE`].
    #[inline(always)]
    fn find(&self, id: u64, kind: u64) -> (InUse, Option<Row>) {
        let mut in_use = InUse::default();
        let mut first = None;
        self.each_row(id, |Row { at, head }| {
            if head & REMOTE == 0 {
                in_use.own += head & WEIGHT;
            } else {
                in_use.remote += head & WEIGHT;
            }
            first = first.or((head & REMOTE == kind).then_some(Row { at, head }));
        });
        (in_use, first)
    }

    /// The free rows of the set that starts at `first`.
    #[inline]
    fn free_rows(&self, first: usize) -> impl Iterator<Item = Row> + '_ {
        let rows = (first..first + WAYS).map(|at| Row {
            at,
            head: self.mem.load(at + HEAD),
        });
        rows.filter(|row| is_free(row.head))
    }

    /// Gives a free row to an id: one of its front set, or else of the emptier back set.
    /// `Ok(None)` if another writer took the row first.
    #[inline(never)]
    fn claim(&self, id: u64, name: u64, flags: u64) -> Result<Option<Row>, Refusal> {
        let row = self.free_rows(self.front(id)).next().or_else(|| {
            let back = self.back(id).into_iter();
            let emptier = back.max_by_key(|set| self.free_rows(*set).count())?;
            self.free_rows(emptier).next()
        });
        let Row { at, head: old } = row.ok_or(Refusal::Full)?;
        // The next generation, which wraps within its bits, and no weight.
        let head = (old & GENERATION).wrapping_add(1 << 32) & GENERATION | flags;
        // `PENDING` hides the row from readers and other writers while its id and name change.
        if self.mem.cas(at + HEAD, old, head | PENDING).is_err() {
            return Ok(None);
        }
        self.mem.swap(at, id);
        self.mem.swap(at + NAME, name);
        self.mem.swap(at + HEAD, head);
        Ok(Some(Row { at, head }))
    }

    /// Sets a row's bit in a bitmap. The driver clears a bit before it reads the rows, and both
    /// sides use SeqCst, so one of them sees the other's write.
    #[inline]
    fn mark(&self, bitmap: Range<usize>, at: usize) {
        let set = (at - self.urgent().end) / SET_WORDS;
        self.raise(bitmap.start + set / 64, 1 << (set % 64));
    }

    /// Sets a bit, without a write if it is set already.
    #[inline]
    fn raise(&self, at: usize, bit: u64) {
        if self.mem.load_seq(at) & bit == 0 {
            self.mem.fetch_or(at, bit);
        }
    }

    /// Replaces a row's head after a change of weight, and flags its set for the driver unless the
    /// row has become free. False if another writer was first.
    #[inline]
    fn change(&self, Row { at, head: old }: Row, new: u64) -> bool {
        let is_done = self.mem.cas(at + HEAD, old, new | CHANGED).is_ok();
        if is_done && !is_free(new) {
            self.mark(self.occupied(), at);
            // Tell readers that the back is in use. This follows the mark, so a driver that is
            // checking the back sees either the mark or this write. Until then, other requests can
            // miss the row, which is why `take_from` reads all rows again at its end.
            if at >= self.rows(FRONT_SETS).start && self.mem.load_seq(AT_BACK) != BACK_USED {
                self.mem.swap(AT_BACK, BACK_USED);
            }
            if new & (NEAR | WATCHED) != 0 {
                self.mark(self.urgent(), at);
                self.raise(AT_ANY_URGENT, 1);
            }
        }
        is_done
    }

    /// Takes a slot in `part`, which is this table or one that was appended to it.
    ///
    /// It takes the slot with one compare-and-swap, or refuses if this member's own weight would
    /// exceed `room`. The peers' weight may be out of date, so it is only returned for the caller
    /// to judge. A request takes its slots before it charges its other rules, and releases them if
    /// it is denied. If there is no memory, the request is admitted without a slot.
    // defines: slt-3
    #[inline(always)]
    fn take_from(&self, part: &Self, want: &Want) -> Result<(Slot, InUse), Refusal> {
        let &Want { id, weight, .. } = want;
        let members = self.mem.load(AT_MEMBERS);
        for _ in 0..CLAIM_ATTEMPTS_MAX {
            let (mut before, row) = part.find(id, 0);
            if self.overflow.is_some() {
                before = self.read_parts(id);
            }
            let own = before.own + u64::from(weight);
            if want.is_over(own) {
                return Err(Refusal::NoRoom(before));
            }
            let row = match row {
                None => part.claim(id, want.name, flag_if(!want.is_shared, PRIVATE))?,
                found => found,
            };
            let Some(row @ Row { head, .. }) = row else {
                continue;
            };
            // The weight would overflow into the generation.
            if own > WEIGHT {
                continue;
            }
            // Near the limit, peers need every change at once. That is when all members at this
            // weight would take over half of what the peers leave: with 3 members and 60 left, from
            // a weight of 11. spec: slt-4
            let is_near = own * 2 * members > want.room.saturating_sub(before.remote);
            let near = flag_if(is_near && members > 1 && want.is_shared, NEAR);
            if !part.change(row, ((head & !NEAR) + u64::from(weight)) | near) {
                continue;
            }
            // Concurrent claims can give an id two rows, which one CAS does not protect.
            let slot = Slot {
                id,
                weight,
                record: 0,
            };
            // Read all rows again, and give the slot back if they exceed the limit together.
            if !want.is_over(self.read(id).own) {
                return Ok((slot, before));
            }
            part.release(slot);
        }
        Err(Refusal::Full)
    }
}

impl<M: Mem> Slots for SlotTable<M> {
    #[inline(always)]
    fn read(&self, id: u64) -> InUse {
        if self.overflow.is_some() {
            return self.read_parts(id);
        }
        let (in_use, _) = self.find(id, 0);
        in_use
    }

    fn take(&self, want: &Want) -> Result<(Slot, InUse), Refusal> {
        self.take_from(self, want)
    }

    fn release(&self, slot: Slot) {
        let mut left = u64::from(slot.weight);
        self.each_row(slot.id, |found| {
            // Passing a contended row would move weight to an earlier one. See `each_row`.
            let mut next = Some(found);
            while let Some(row @ Row { at, head }) = next {
                let taken = if head & REMOTE == 0 {
                    left.min(head & WEIGHT)
                } else {
                    0
                };
                // A row that falls to 0 loses `SEEN`, since it has not been in use without a break.
                let kept = if head & WEIGHT == taken { !SEEN } else { !0 };
                if taken == 0 || self.change(row, (head - taken) & kept) {
                    left -= taken;
                    return;
                }
                next = self.row_of(slot.id, at);
            }
        });
    }
}
