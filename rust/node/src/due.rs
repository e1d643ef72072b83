//! Caches each link's next deadline.
//!
//! Links are grouped into blocks, each with its minimum. Finding the earliest deadline or the next
//! due link scans blocks rather than links, so idle links cost little in a large cluster.

/// Links per block.
const BLOCK: usize = 16;

/// The deadlines of links, in monotonic nanoseconds; `u64::MAX` means never.
#[derive(Debug, Default)]
pub(crate) struct Due {
    each: Vec<u64>,
    blocks: Vec<u64>,
    stale: bool,
}

impl Due {
    /// Marks all deadlines as stale until the next [`Due::set_all`].
    pub(crate) fn invalidate(&mut self) {
        self.stale = true;
    }

    pub(crate) fn is_stale(&self) -> bool {
        self.stale
    }

    /// Replaces all deadlines.
    pub(crate) fn set_all(&mut self, times: impl Iterator<Item = u64>) {
        self.stale = false;
        self.each.clear();
        self.each.extend(times);
        self.blocks.clear();
        self.blocks.extend(self.each.chunks(BLOCK).map(soonest));
    }

    pub(crate) fn len(&self) -> usize {
        self.each.len()
    }

    /// The deadline of a link.
    pub(crate) fn at(&self, at: usize) -> u64 {
        self.each[at]
    }

    /// Updates one link's deadline.
    pub(crate) fn set(&mut self, at: usize, ns: u64) {
        self.each[at] = ns;
        let block = at / BLOCK;
        let links = self.each[block * BLOCK..].chunks(BLOCK).next();
        self.blocks[block] = links.map_or(u64::MAX, soonest);
    }

    /// The earliest deadline.
    pub(crate) fn soonest(&self) -> Option<u64> {
        self.blocks.iter().copied().min()
    }

    /// The first link in `from..end` that is due at `now_ns`.
    pub(crate) fn next(&self, from: usize, end: usize, now_ns: u64) -> Option<usize> {
        let end = end.min(self.each.len());
        let mut at = from;
        while at < end {
            let block = at / BLOCK;
            let last = ((block + 1) * BLOCK).min(end);
            if self.blocks[block] <= now_ns
                && let Some(found) = (at..last).find(|at| self.each[*at] <= now_ns)
            {
                return Some(found);
            }
            at = last;
        }
        None
    }
}

fn soonest(times: &[u64]) -> u64 {
    times.iter().copied().min().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn queries_agree_with_a_full_scan(
            times in proptest::collection::vec(0u64..20, 0..70),
            changes in proptest::collection::vec((0usize..70, 0u64..20), 0..40),
            asked in (0usize..80, 0usize..80, 0u64..20),
        ) {
            let (mut due, mut plain) = (Due::default(), times.clone());
            due.set_all(times.iter().copied());
            for (at, ns) in changes.into_iter().filter(|(at, _)| *at < times.len()) {
                due.set(at, ns);
                plain[at] = ns;
            }
            let (from, end, now_ns) = asked;
            let first = (from..end.min(plain.len())).find(|at| plain[*at] <= now_ns);
            prop_assert_eq!(due.next(from, end, now_ns), first);
            prop_assert_eq!(due.soonest(), plain.iter().copied().min());
            prop_assert!((0..plain.len()).all(|at| due.at(at) == plain[at]));
        }
    }
}
