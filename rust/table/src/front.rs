//! The *front* of a private table: a sixteenth of its sets, which keys fill first.
//!
//! Keys that are hashed over a whole table each make two pages resident, so a few thousand keys
//! would take several megabytes. Each key therefore has a third set, in the front. Lookups and
//! claims search all three sets, so the claim protocol is the same with or without a front. The
//! other two sets are outside the front, so a crowded front takes no choice from any key.
//!
//! A shared table has no front. Even a read makes a shared page resident, so the search of the
//! other two sets would spend what the front saves.
//! spec: adm-34
//!
//! A key uses its front set if that set is under three quarters full and the table has fewer rows
//! than the front has lines. Otherwise one key in four has it as a last choice. A table has no
//! front if a capped rule uses those sets.

use crate::Table;
use crate::layout::{Layout, Sub, VERSION_WITH_FRONT};
use crate::mem::Mem;
use crate::probe::Lookup;
use crate::stats::Stat;

/// One in this many sets is in the front. A larger front would overflow later, but a table with few
/// keys would then touch more pages. The front is a fixed share of the sets, so estimates that
/// sample evenly spread sets give it its due weight.
const FRONT_SHARE: u64 = 16;

/// The range of a rule's sets that is its front.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Front {
    /// The pool's number for the first set.
    pub(crate) first_set: usize,
    /// The number of sets in the front.
    pub(crate) sets: u64,
    /// A key's first and second set are among this many of the rule's sets, from the start.
    pub(crate) other_sets: u64,
}

impl Front {
    /// The range of a rule without a front. It covers all the rule's sets, so that a key's front
    /// set is simply its first set.
    pub(crate) fn all_of(sub: &Sub) -> Front {
        Front {
            first_set: sub.first_set,
            sets: sub.sets,
            other_sets: sub.sets,
        }
    }

    /// The front is at the end of the pool, because capped rules take their sets from the start.
    fn last_of(sub: &Sub) -> Front {
        let sets = sub.sets.div_ceil(FRONT_SHARE);
        let other_sets = sub.sets - sets;
        Front {
            first_set: sub.set(other_sets),
            sets,
            other_sets,
        }
    }
}

impl Sub {
    pub(crate) fn has_front(&self) -> bool {
        self.front.sets < self.sets
    }
}

impl Layout {
    /// Gives a front to the rules without a cardinality, unless a capped rule uses those sets. The
    /// capped rule would find its sets crowded while the table is nearly empty.
    pub(crate) fn with_front(mut self) -> Layout {
        let capped = self.subs.iter().filter(|sub| sub.cap.is_some());
        let capped_end = capped.map(|sub| sub.set(sub.sets)).max().unwrap_or(0);
        for sub in &mut self.subs {
            let front = Front::last_of(sub);
            if sub.cap.is_none() && front.other_sets > 0 && front.first_set >= capped_end {
                sub.front = front;
            }
        }
        self.version = VERSION_WITH_FRONT;
        self
    }
}

impl Lookup {
    /// The front set as a third choice for a new key, once `fills_front` no longer holds. Only one
    /// key in four gets that choice. That is enough to keep the front full, and it spares most keys
    /// of a flood the reading of three sets instead of two.
    pub(crate) fn front_as_last_choice(&self, sub: &Sub) -> Option<usize> {
        // The lowest bit of a fingerprint is always 1, so the next two bits pick one key in four.
        let is_drawn = (self.fp() >> 1) % 4 == 0;
        (sub.has_front() && is_drawn).then_some(self.front())
    }
}

impl<M: Mem> Table<M> {
    /// Whether a new key should try the front. Once the table has more rows than the front has
    /// lines, the other sets are resident anyway, and a flood of keys need not read the front.
    pub(crate) fn fills_front(&self, sub: &Sub) -> bool {
        sub.has_front() && self.stat(Stat::Live) < sub.front.sets * sub.pool.ways as u64
    }
}
