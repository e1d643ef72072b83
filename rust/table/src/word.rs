//! The bit layout of each kind of word, and comparisons of numbers that wrap.
//!
//! A key's row consists of two key words, a *head* that each charge changes by compare-and-swap,
//! and *tagged* words with the counts of other epochs. Each reuse of a row has a new *generation*,
//! which is stored in all its words. A word whose generation differs from the head's reads as
//! empty, so a row needs no clearing and a late writer cannot affect the row's next key.
//! spec: adm-24
//!
//! Fields are listed from the highest bit, each with its width. `gen` is the row's generation,
//! `tat` the time at which a token bucket is full again, and `fp` a fingerprint of the key.
//!
//! ```text
//! key     rule8  | gen8 | key48                   two of them; each has half the rule index
//! head    gen16         | state2 | epoch22 | count24   limit < 2^23
//! head    count8 | gen8 | state2 | epoch22 | count24   any limit; the count's high byte first
//! head    gen16         | state2 | tat46               token bucket
//! head    gen           | pending | stamp46            claim under way
//! head    gen           | tail    | distance           a later line of a long row
//! tagged  gen10 | epoch22 | count32               closed bucket, remote total, local count
//! tag     gen8  | fp24                            two to a word, low half first
//! ```
//!
//! A live row (state 2) of generation 5, with 7 hits in epoch 3, has the head
//! `5 << 48 | 2 << 46 | 3 << 24 | 7`, or 0x0005_8000_0300_0007. In the second form, a count of
//! 0x0100_0007 gives 0x0105_8000_0300_0007. As a tagged word, the 7 hits are 0x0140_0003_0000_0007.

use crate::mem::{Fault, Mem};

/// The width of the count at the low end of a head.
const COUNT_BITS: u32 = 24;
pub(crate) const EPOCH_BITS: u32 = 22;
pub(crate) const EPOCH_MASK: u64 = (1 << EPOCH_BITS) - 1;
pub(crate) const KEY_MASK: u64 = (1 << 48) - 1;
pub(crate) const TAT_BITS: u32 = 46;
pub(crate) const TAT_MASK: u64 = (1 << TAT_BITS) - 1;
/// The bits of a generation that a tagged word keeps. A tag is a different thing, and keeps 8.
pub(crate) const TAG_GEN_MASK: u64 = 0x3ff;
pub(crate) const FP_MASK: u64 = 0x00ff_ffff;

/// Converts a row or word number, which is known to fit, into an index.
#[inline(always)]
#[allow(clippy::cast_possible_truncation)] // memory that is addressed by usize has no more words
pub(crate) const fn index(n: u64) -> usize {
    n as usize
}

/// The state in a head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u64)]
pub(crate) enum State {
    /// Free.
    Empty = 0,
    /// Being claimed; complete once both key words carry its generation.
    Pending = 1,
    /// Counting for its key.
    Live = 2,
    /// A later line of a long row; free once the row's first line has left its generation.
    Tail = 3,
}

/// A row's line, and its head when it was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Spot {
    pub(crate) line_index: usize,
    pub(crate) head: u64,
}

/// The positions of a head's fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HeadFormat {
    /// Mask of the bits above the generation that extend the count.
    count_high: u64,
}

/// Limits below 2^23, and token buckets.
pub(crate) const NARROW: HeadFormat = HeadFormat { count_high: 0 };
/// Any limit; generations of 8 bits. State and generation are where [`NARROW`] has them, so both
/// can be read before the row's rule is known.
pub(crate) const WIDE: HeadFormat = HeadFormat {
    count_high: 0xff << 56,
};

/// The bits of a generation that every format has.
pub(crate) const COMMON_GEN_MASK: u64 = 0xff;

impl HeadFormat {
    #[inline(always)]
    pub(crate) fn generation_mask(self) -> u64 {
        self.generation(u64::MAX)
    }
    #[inline(always)]
    pub(crate) fn generation(self, head: u64) -> u64 {
        // The 24 bits between the count and the generation are the epoch and the state.
        (head & !self.count_high) >> (COUNT_BITS + 24)
    }
    /// The head that frees a row and keeps its generation.
    #[inline(always)]
    pub(crate) fn emptied(self, head: u64) -> u64 {
        self.make(self.generation(head), State::Empty, 0)
    }
    #[inline(always)]
    pub(crate) fn next_generation(self, head: u64) -> u64 {
        (self.generation(head) + 1) & self.generation_mask()
    }
    #[inline(always)]
    pub(crate) fn state(self, head: u64) -> State {
        match head >> (COUNT_BITS + EPOCH_BITS) & 3 {
            1 => State::Pending,
            2 => State::Live,
            3 => State::Tail,
            _ => State::Empty,
        }
    }
    /// Pending or live.
    #[inline(always)]
    pub(crate) fn is_taken(self, head: u64) -> bool {
        matches!(self.state(head), State::Pending | State::Live)
    }
    /// Whether it is live and of `epoch`, in one comparison.
    #[inline(always)]
    pub(crate) fn is_live_in(self, head: u64, epoch: u64) -> bool {
        let fields = (1 << (EPOCH_BITS + 2)) - 1;
        let wanted = (State::Live as u64) << EPOCH_BITS | epoch & EPOCH_MASK;
        (head >> COUNT_BITS ^ wanted) & fields == 0
    }
    #[inline(always)]
    pub(crate) fn is_live(self, head: u64) -> bool {
        head >> (COUNT_BITS + EPOCH_BITS) & 3 == State::Live as u64
    }
    #[inline(always)]
    pub(crate) fn epoch(self, head: u64) -> u64 {
        head >> COUNT_BITS & EPOCH_MASK
    }
    /// The local count. In a wide head, bits 56 to 63 move down by 32 to become bits 24 to 31.
    #[inline(always)]
    pub(crate) fn count(self, head: u64) -> u64 {
        head & ((1 << COUNT_BITS) - 1) | (head & self.count_high) >> 32
    }
    /// The largest local count; counts saturate at it.
    #[inline(always)]
    pub(crate) fn count_max(self) -> u64 {
        self.count(u64::MAX)
    }
    /// A head of this generation and state, with `payload` in the 46 bits that all formats have.
    #[inline(always)]
    pub(crate) fn make(self, generation: u64, state: State, payload: u64) -> u64 {
        (generation << 2 | state as u64) << (COUNT_BITS + EPOCH_BITS) | payload
    }
    /// `head` with another epoch and count. Its generation and state stay.
    #[inline(always)]
    pub(crate) fn with(self, head: u64, epoch: u64, count: u64) -> u64 {
        let keep = !((1 << (COUNT_BITS + EPOCH_BITS)) - 1) & !self.count_high;
        let count = count & ((1 << COUNT_BITS) - 1) | count << 32 & self.count_high;
        head & keep | (epoch & EPOCH_MASK) << COUNT_BITS | count
    }
    /// Whether two heads have the same generation and state, and so serve the same key.
    #[inline(always)]
    pub(crate) fn same_owner(self, a: u64, b: u64) -> bool {
        ((a ^ b) & !self.count_high) >> (COUNT_BITS + EPOCH_BITS) == 0
    }
}

/// A token bucket's head with another `tat`. Its generation and state stay.
#[inline(always)]
pub(crate) fn with_tat(head: u64, tat: u64) -> u64 {
    head & !TAT_MASK | tat & TAT_MASK
}

/// `a - b` of two times in *ticks*, the unit of a token bucket's clock, which wraps at 46 bits.
/// Tick 1 is 2 ahead of tick 2^46 - 1.
#[inline(always)]
pub(crate) fn tat_ahead(a: u64, b: u64) -> i64 {
    sign_extend(a.wrapping_sub(b), TAT_BITS)
}

/// Reads the low `bits` of `value` as a signed number: with 8 bits, 0x1fe is -2 and 0x17f is 127.
#[inline(always)]
pub(crate) fn sign_extend(value: u64, bits: u32) -> i64 {
    ((value << (64 - bits)) as i64) >> (64 - bits)
}

/// `a - b` of 22-bit epochs in serial number arithmetic, correct while they are less than 2^21
/// apart. spec: adm-22
#[inline(always)]
pub(crate) fn epoch_ahead<M: Mem>(mem: &M, a: u64, b: u64) -> i64 {
    // True only when the model checker injects this bug.
    if mem.planted(Fault::PlainEpochCompare) {
        return (a & EPOCH_MASK) as i64 - (b & EPOCH_MASK) as i64;
    }
    sign_extend(a.wrapping_sub(b), EPOCH_BITS)
}

/// Packs a closed bucket, a remote total or a token bucket's local count.
#[inline(always)]
pub(crate) fn tagged(generation: u64, epoch: u64, count: u32) -> u64 {
    (generation & TAG_GEN_MASK) << 54 | (epoch & EPOCH_MASK) << 32 | u64::from(count)
}
/// Whether a tagged word belongs to this generation, of which it stores the low 10 bits.
#[inline(always)]
pub(crate) fn tagged_is_of(word: u64, generation: u64) -> bool {
    word >> 54 == generation & TAG_GEN_MASK
}
#[inline(always)]
pub(crate) fn tagged_epoch(word: u64) -> u64 {
    word >> 32 & EPOCH_MASK
}
#[inline(always)]
#[allow(clippy::cast_possible_truncation)] // the low half is the count
pub(crate) fn tagged_count(word: u64) -> u32 {
    word as u32
}

/// Half `way & 1` of a tag word. *Tags* are stored apart from the rows, so that a lookup finds a
/// key without reading each row.
#[inline(always)]
pub(crate) fn tag_half(word: u64, way: usize) -> u64 {
    word >> ((way & 1) * 32) & 0xffff_ffff
}
/// `word` with a new tag in half `way & 1`. Generation 5 and fingerprint 0xabcdef are 0x05abcdef.
#[inline(always)]
pub(crate) fn with_tag_half(word: u64, way: usize, generation: u64, fp: u64) -> u64 {
    let shift = (way & 1) * 32;
    let half = (generation & 0xff) << 24 | fp & FP_MASK;
    word & !(0xffff_ffff << shift) | half << shift
}

/// Bits 31 and 63: whether the low and the high half of `word` carry the fingerprint.
///
/// For the fingerprint 0xabcdef, the half 0x05abcdef differs by 0, and 0 + 0x7fff_ffff leaves the
/// top bit clear: a hit. The half 0x05abcdee differs by 1, and the sum 0x8000_0000 sets it.
#[inline(always)]
pub(crate) fn tag_hits(word: u64, fp_twice: u64) -> u64 {
    const FPS: u64 = FP_MASK << 32 | FP_MASK;
    const TOP: u64 = 1 << 63 | 1 << 31;
    let differs = (word ^ fp_twice) & FPS;
    // A half that is not 0 carries into its top bit; halves are below 2^24, so none spills over.
    !(differs + (!TOP)) & TOP
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn heads_keep_their_fields() {
        for f in [NARROW, WIDE] {
            let g = f.generation_mask();
            let h = f.with(f.make(g, State::Live, 0), EPOCH_MASK, f.count_max());
            assert_eq!(h, !(1 << (COUNT_BITS + EPOCH_BITS)));
            assert_eq!((f.generation(h), f.state(h)), (g, State::Live));
            assert_eq!((f.epoch(h), f.count(h)), (EPOCH_MASK, f.count_max()));
            assert_eq!(f.next_generation(h), 0);
            assert!(!f.is_live(f.make(g, State::Pending, TAT_MASK)));
        }
    }

    proptest! {
        #[test]
        fn tags_are_found_in_their_half(a in 0u64..1 << 24, b in 0u64..1 << 24, ga: u8, gb: u8,
                                        fp in 0u64..1 << 24) {
            let w = with_tag_half(with_tag_half(0, 0, ga.into(), a), 1, gb.into(), b);
            for (x, y) in [(fp, fp), (a, a), (b, b)] {
                let hits = tag_hits(w, x << 32 | y);
                prop_assert_eq!(hits >> 31 & 1 == 1, a == x);
                prop_assert_eq!(hits >> 63 & 1 == 1, b == x);
            }
            prop_assert_eq!(tag_half(w, 1) & FP_MASK, b);
        }

        #[test]
        fn serial_epochs_survive_a_wrap(a: u64, ahead in -(1i64 << 21)..1 << 21) {
            let b = a.wrapping_add_signed(ahead);
            prop_assert_eq!(sign_extend((b & EPOCH_MASK).wrapping_sub(a & EPOCH_MASK), 22), ahead);
        }
    }
}
