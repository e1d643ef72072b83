//! The waiters of one key in order of arrival, and which of them ask the owner. spec: que-2

use std::collections::BTreeSet;

/// One ask for this many slots keeps them in use, if requests last that many round trips.
const SLOTS_PER_ASK: u32 = 8;
const ASKS_MAX: u32 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Position {
    arrived_ns: u64,
    ticket: u64,
}

impl Position {
    pub(super) fn new(arrived_ns: u64, ticket: u64) -> Self {
        Position { arrived_ns, ticket }
    }
}

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Line {
    asking: BTreeSet<Position>,
    behind: BTreeSet<Position>,
    /// How many may wait.
    pub(super) size: usize,
    /// Whether the owner has said that the key is full. Until then, all ask at once.
    pub(super) is_contended: bool,
}

impl Line {
    pub(super) fn len(&self) -> usize {
        self.asking.len() + self.behind.len()
    }

    pub(super) fn push(&mut self, position: Position) {
        self.behind.insert(position);
    }

    pub(super) fn remove(&mut self, position: Position) {
        self.asking.remove(&position);
        self.behind.remove(&position);
    }

    pub(super) fn is_asking(&self, position: Position) -> bool {
        self.asking.contains(&position)
    }

    /// The tickets that ask.
    pub(super) fn asking(&self) -> impl Iterator<Item = u64> + '_ {
        self.asking.iter().map(|position| position.ticket)
    }

    pub(super) fn tickets(&self) -> Vec<u64> {
        let all = self.asking.iter().chain(&self.behind);
        all.map(|position| position.ticket).collect()
    }

    /// The tickets for which the queue has no room, the latest first.
    pub(super) fn beyond_size(&self) -> Vec<u64> {
        let latest = self.asking.iter().chain(&self.behind).rev();
        let excess = latest.take(self.len().saturating_sub(self.size));
        excess.map(|position| position.ticket).collect()
    }

    /// Moves one ticket to or from those that ask, and returns it with whether it now does. `None`
    /// once exactly the front of the line asks.
    pub(super) fn next_change(&mut self, limit: u32) -> Option<(u64, bool)> {
        let front = if self.is_contended {
            (limit / SLOTS_PER_ASK).clamp(1, ASKS_MAX) as usize
        } else {
            usize::MAX
        };
        if self.asking.len() < front {
            let first = self.behind.pop_first()?;
            self.asking.insert(first);
            return Some((first.ticket, true));
        }
        let last = *self.asking.last()?;
        let is_overtaken = self.behind.first().is_some_and(|first| *first < last);
        if !is_overtaken && self.asking.len() <= front {
            return None;
        }
        self.asking.remove(&last);
        self.behind.insert(last);
        Some((last.ticket, false))
    }
}
