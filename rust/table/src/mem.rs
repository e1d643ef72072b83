//! The table's memory as a trait, so that a model checker can see each access of the production
//! code, and try the interleavings of several workers.

use crate::word::tag_hits;

/// 64-bit words shared by threads or processes. Word `i` of a table is a 64-bit atomic.
///
/// Every implementation gives at least the orderings named on each method; the comments in the code
/// that calls them name the partner. An index past [`Mem::len`] is a bug of the table; the
/// implementation may panic on it, and must not touch other memory.
pub trait Mem: Sync {
    /// Acquire load.
    fn load(&self, i: usize) -> u64;

    /// Sequentially consistent load: ordered after this thread's earlier `cas`, `swap`, `fetch_or`
    /// and `fence`. (A model checker without SeqCst loads does `fence` and `load`.)
    fn load_seq(&self, i: usize) -> u64;

    /// SeqCst compare-and-exchange, with an Acquire load on failure. Never fails spuriously.
    ///
    /// # Errors
    /// The value found, when it was not `old`; nothing was written.
    fn cas(&self, i: usize, old: u64, new: u64) -> Result<u64, u64>;

    /// SeqCst; returns the earlier value.
    fn fetch_or(&self, i: usize, bits: u64) -> u64;

    /// SeqCst; returns the earlier value.
    fn swap(&self, i: usize, v: u64) -> u64;

    /// Relaxed, wrapping: statistics, and the row counts that guide eviction.
    fn fetch_add(&self, i: usize, v: u64) -> u64;

    /// SeqCst fence.
    fn fence(&self);

    /// Hints that a word will soon be read. Does nothing by default.
    #[inline(always)]
    fn prefetch(&self, _i: usize) {}

    /// Number of words.
    fn len(&self) -> usize;

    /// Whether it has no words.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Three Acquire loads of words `i..i + 3`, the *last first* (a row's head before its key).
    #[inline(always)]
    fn load3(&self, i: usize) -> [u64; 3] {
        let last = self.load(i + 2);
        [self.load(i), self.load(i + 1), last]
    }

    /// Visits the words `i..i + count` in order, by Acquire loads.
    #[inline(always)]
    fn each_word(&self, i: usize, count: usize, mut visit: impl FnMut(u64)) {
        for at in i..i + count {
            visit(self.load(at));
        }
    }

    /// A bit for each of the words `i..i + 8` that equals `value`, by Acquire loads.
    #[inline(always)]
    fn match8(&self, i: usize, value: u64) -> u32 {
        (0..8).fold(0, |bits, at| {
            bits | u32::from(self.load(i + at) == value) << at
        })
    }

    /// The position of the first of the 16 tags at word `i` that has a fingerprint, which
    /// `fp_twice` holds in both halves. Only the first `words` words are in use, and the others are
    /// 0.
    #[inline(always)]
    fn first_tag(&self, i: usize, words: usize, fp_twice: u64) -> Option<usize> {
        first_tag_by_word(self, i, words, fp_twice)
    }

    /// A bit for each of those tags that has the fingerprint. The fingerprint 0 may also match tags
    /// that are not in use.
    #[inline(always)]
    fn tag_matches(&self, i: usize, words: usize, fp_twice: u64) -> u32 {
        let mut matches = 0;
        for at in 0..words {
            // Bits 31 and 63 flag the two tags of a word.
            let hits = tag_hits(self.load(i + at), fp_twice);
            matches |= ((hits >> 31 | hits >> 62) & 0b11) << (2 * at);
        }
        u32::try_from(matches).unwrap_or(u32::MAX)
    }

    /// Whether a bug is injected. Always false in production, so the branch is compiled away. The
    /// model checker injects one at a time, and must then find a counter-example.
    #[inline(always)]
    fn planted(&self, _fault: Fault) -> bool {
        false
    }
}

/// Some ways of a set, with a bit for each. It yields them in ascending order.
#[derive(Clone, Debug)]
pub(crate) struct Ways(pub(crate) u32);

impl Ways {
    /// Removes a way, and returns whether it was among them.
    #[inline(always)]
    pub(crate) fn remove(&mut self, way: usize) -> bool {
        let had = self.0 >> way & 1 == 1;
        self.0 &= !(1 << way);
        had
    }

    #[inline(always)]
    pub(crate) fn is_empty(&self) -> bool {
        self.0 == 0
    }
}

impl Iterator for Ways {
    type Item = usize;

    #[inline(always)]
    fn next(&mut self) -> Option<usize> {
        if self.is_empty() {
            return None;
        }
        let way = self.0.trailing_zeros() as usize;
        self.0 &= self.0 - 1;
        Some(way)
    }
}

/// [`Mem::first_tag`] by Acquire loads.
#[inline(always)]
pub(crate) fn first_tag_by_word<M: Mem + ?Sized>(
    mem: &M,
    line: usize,
    words: usize,
    fp_twice: u64,
) -> Option<usize> {
    for i in 0..words {
        let hits = tag_hits(mem.load(line + i), fp_twice);
        if hits != 0 {
            // A word has two tags. Bits 31 and 63 flag a match in each; `>> 5` makes them 0 and 1.
            return Some(i * 2 + (hits.trailing_zeros() >> 5) as usize);
        }
    }
    None
}

impl<M: Mem + Send> Mem for std::sync::Arc<M> {
    #[inline(always)]
    fn load(&self, i: usize) -> u64 {
        (**self).load(i)
    }
    #[inline(always)]
    fn load_seq(&self, i: usize) -> u64 {
        (**self).load_seq(i)
    }
    #[inline(always)]
    fn cas(&self, i: usize, old: u64, new: u64) -> Result<u64, u64> {
        (**self).cas(i, old, new)
    }
    #[inline(always)]
    fn fetch_or(&self, i: usize, bits: u64) -> u64 {
        (**self).fetch_or(i, bits)
    }
    #[inline(always)]
    fn swap(&self, i: usize, v: u64) -> u64 {
        (**self).swap(i, v)
    }
    #[inline(always)]
    fn fetch_add(&self, i: usize, v: u64) -> u64 {
        (**self).fetch_add(i, v)
    }
    #[inline(always)]
    fn fence(&self) {
        (**self).fence();
    }
    #[inline(always)]
    fn prefetch(&self, i: usize) {
        (**self).prefetch(i);
    }
    #[inline(always)]
    fn len(&self) -> usize {
        (**self).len()
    }
    #[inline(always)]
    fn load3(&self, i: usize) -> [u64; 3] {
        (**self).load3(i)
    }
    #[inline(always)]
    fn first_tag(&self, i: usize, words: usize, fp_twice: u64) -> Option<usize> {
        (**self).first_tag(i, words, fp_twice)
    }
    #[inline(always)]
    fn tag_matches(&self, i: usize, words: usize, fp_twice: u64) -> u32 {
        (**self).tag_matches(i, words, fp_twice)
    }
    #[inline(always)]
    fn planted(&self, fault: Fault) -> bool {
        (**self).planted(fault)
    }
}

/// A bug that tests can inject. Each must break one of the table's guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Fault {
    /// A claim goes live without checking whether the key is claimed elsewhere.
    SkipRescan,
    /// No fence between publishing a claim and the rescan (weak memory only).
    SkipClaimFence,
    /// The rescan continues with the next line after failing to cancel a rival claim.
    IgnoreFailedKill,
    /// The tag is set after the row went live, so that a rescan may not see the row.
    TagAfterLive,
    /// A claim (eviction, reuse) keeps the row's generation.
    ClaimKeepsGeneration,
    /// Taking over a stale claim keeps its generation.
    TakeoverKeepsGeneration,
    /// A stale claim is never taken over nor completed by others.
    LostTakeover,
    /// A remote total is published without checking the row's generation between load and CAS.
    RemoteSkipsGeneration,
    /// A closing bucket is published without checking the head between load and CAS.
    RingSkipsGeneration,
    /// A denial is not rechecked against reuse of the row, and ignores the generations of the words
    /// that it sums.
    RejectSkipsRecheck,
    /// Epochs are compared as plain numbers, although they wrap.
    PlainEpochCompare,
    /// A closing bucket is dropped instead of published.
    RingNotPublished,
    /// A remote total is stored even when it is lower.
    RemoteLowers,
    /// A reserve does not mark its row dirty.
    SkipDirtyMark,
    /// A reserve marks its row dirty before the count is there.
    MarkBeforeReserve,
    /// The driver reads the row before it clears the bit.
    DrainClearsAfterRead,
    /// Several rules are reserved in the order given, instead of least remaining quota first.
    FixedOrderReserve,
    /// A tail line is taken without ending its row.
    TailLooksFree,
    /// A long row's generation follows only that of its first line.
    GenerationIgnoresTails,
    /// Rows of other rules are evicted like the rule's own.
    EvictsAnyRule,
}
