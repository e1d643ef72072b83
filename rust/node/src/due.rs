//! Caches each link's next deadline, because the node asks for the earliest after every event, and
//! computing one consults every component.
//!
//! Links are grouped into blocks, each with its minimum, so idle links cost little in a large
//! cluster.

use gabion_rule::Monotonic;

/// Links per block.
const BLOCK: usize = 16;

/// The deadlines of links; `Monotonic::MAX` means never.
#[derive(Debug, Default)]
pub(crate) struct Due {
    /// Indexed by link id.
    links: Vec<Monotonic>,
    /// The earliest deadline of each block.
    blocks: Vec<Monotonic>,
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
    pub(crate) fn set_all(&mut self, times: impl Iterator<Item = Monotonic>) {
        self.stale = false;
        self.links.clear();
        self.links.extend(times);
        self.blocks.clear();
        self.blocks.extend(self.links.chunks(BLOCK).map(soonest));
    }

    pub(crate) fn len(&self) -> usize {
        self.links.len()
    }

    /// The deadline of a link.
    pub(crate) fn at(&self, link_id: usize) -> Monotonic {
        self.links[link_id]
    }

    /// Updates one link's deadline.
    pub(crate) fn set(&mut self, link_id: usize, deadline: Monotonic) {
        self.links[link_id] = deadline;
        let block = link_id / BLOCK;
        let links = self.links[block * BLOCK..].chunks(BLOCK).next();
        self.blocks[block] = links.map_or(Monotonic::MAX, soonest);
    }

    /// The earliest deadline.
    pub(crate) fn soonest(&self) -> Option<Monotonic> {
        self.blocks.iter().copied().min()
    }

    /// The first link in `from..end` that is due at `now`.
    pub(crate) fn next(&self, from: usize, end: usize, now: Monotonic) -> Option<usize> {
        let end = end.min(self.links.len());
        let mut link_id = from;
        while link_id < end {
            let block = link_id / BLOCK;
            let last = ((block + 1) * BLOCK).min(end);
            if self.blocks[block] <= now
                && let Some(found) = (link_id..last).find(|link_id| self.links[*link_id] <= now)
            {
                return Some(found);
            }
            link_id = last;
        }
        None
    }
}

fn soonest(times: &[Monotonic]) -> Monotonic {
    times.iter().copied().min().unwrap_or(Monotonic::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn time() -> impl Strategy<Value = Monotonic> {
        (0u64..20).prop_map(Monotonic::from_nanos)
    }

    proptest! {
        #[test]
        fn queries_agree_with_a_full_scan(
            times in proptest::collection::vec(time(), 0..70),
            changes in proptest::collection::vec((0usize..70, time()), 0..40),
            asked in (0usize..80, 0usize..80, time()),
        ) {
            let mut due = Due::default();
            let mut plain = times.clone();
            due.set_all(times.iter().copied());
            let known = changes.into_iter().filter(|(link_id, _)| *link_id < times.len());
            for (link_id, deadline) in known {
                due.set(link_id, deadline);
                plain[link_id] = deadline;
            }
            let (from, end, now) = asked;
            let first = (from..end.min(plain.len())).find(|link_id| plain[*link_id] <= now);
            prop_assert_eq!(due.next(from, end, now), first);
            prop_assert_eq!(due.soonest(), plain.iter().copied().min());
            prop_assert!((0..plain.len()).all(|link_id| due.at(link_id) == plain[link_id]));
        }
    }
}
