//! The requests that wait at this member for one key and limit. spec: que-2, que-4
//!
//! A line has a [`Lane`] for each tenant, in order of arrival. It chooses which waiters ask the
//! owner, and which waiter leaves a full queue: the newest of the longest lane, so that a tenant
//! with many requests does not crowd out a tenant with few.

use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::Monotonic;
use gabion_rule::queue::Tenant;

use super::marks::MarkId;

/// Where a waiter is in its line. Those of one tenant are in order of arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Position {
    pub(super) tenant: Tenant,
    pub(super) arrived_at: Monotonic,
    pub(super) ticket: u64,
}

impl Position {
    pub(super) fn arrival(&self) -> Arrival {
        (self.arrived_at, self.ticket)
    }
}

/// A time and a ticket, which order the waiters of all tenants.
type Arrival = (Monotonic, u64);

/// What a waiter must do so that exactly the front of its lane asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Move {
    /// Send an ask, which the owner puts at the end of the lane.
    Ask,
    /// Send an ask that the owner puts first, since the waiter is older than all that ask already.
    AskFirst,
    /// Take the ask back, and go on waiting behind the front.
    Withdraw,
}

/// The waiters of one tenant: those that have an ask at the owner, and those behind them.
#[derive(Clone, Debug, Default, Hash)]
struct Lane {
    asking: BTreeSet<Position>,
    behind: BTreeSet<Position>,
}

impl Lane {
    fn len(&self) -> usize {
        self.asking.len() + self.behind.len()
    }

    fn first(&self) -> Option<&Position> {
        self.asking
            .first()
            .into_iter()
            .chain(self.behind.first())
            .min()
    }

    /// Its entry in [`Line::unbalanced`], unless it is empty.
    fn seniority(&self) -> Option<(Arrival, Tenant)> {
        self.first().map(|first| (first.arrival(), first.tenant))
    }

    /// Its entry in [`Line::lengths`], unless it is empty.
    fn entry(&self) -> Option<(usize, Arrival, Tenant)> {
        let newest = self.asking.last().max(self.behind.last())?;
        Some((self.len(), newest.arrival(), newest.tenant))
    }

    /// Moves one waiter to or from those that ask. `None` once exactly the first `front` ask.
    fn next_move(&mut self, front: usize) -> Option<(u64, Move)> {
        if self.asking.len() < front {
            let next = self.behind.pop_first()?;
            let is_first = self.asking.first().is_some_and(|first| next < *first);
            self.asking.insert(next);
            return Some((
                next.ticket,
                if is_first { Move::AskFirst } else { Move::Ask },
            ));
        }
        let last = *self.asking.last()?;
        // The newest ask is withdrawn if the front has shrunk, or if an older waiter is behind it.
        let is_overtaken = self.behind.first().is_some_and(|first| *first < last);
        if !is_overtaken && self.asking.len() <= front {
            return None;
        }
        self.asking.remove(&last);
        self.behind.insert(last);
        Some((last.ticket, Move::Withdraw))
    }
}

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Line {
    lanes: BTreeMap<Tenant, Lane>,
    /// The lanes by their length, and then by their newest waiter. Waiters that were recalled
    /// return in any order, so the last to join need not be the newest.
    lengths: BTreeSet<(usize, Arrival, Tenant)>,
    len: usize,
    /// The lanes whose front may have changed, by their oldest waiter. After a recall they thus ask
    /// in their old order.
    unbalanced: BTreeSet<(Arrival, Tenant)>,
    /// The waiters that came beyond the size, and do not count towards it yet, because they may get
    /// a slot at once. They displace another only if they still wait after a grace period.
    tentative: BTreeSet<Position>,
    /// How many may wait.
    pub(super) size: usize,
    /// Whether the key is known to be full, so that the requests wait for their turn, and not only
    /// for the owner's answer.
    pub(super) is_contended: bool,
    /// While the line is contended, it holds this mark. `None` if new requests ask the owner
    /// anyway.
    pub(super) mark: Option<MarkId>,
    /// Whether only a few waiters of each lane ask while the line is contended, rather than all.
    /// That is so for slots, and for quota after a pause.
    pub(super) asks_with_front: bool,
    /// The line sends no asks until this time, because no grant could be had or used before.
    pub(super) paused_until: Monotonic,
    /// The owner's latest estimate of the earliest time at which a waiter will be served.
    pub(super) expected_at: Option<Monotonic>,
}

impl Line {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    fn len_of(&self, tenant: Tenant) -> usize {
        self.lanes.get(&tenant).map_or(0, Lane::len)
    }

    /// Adds a waiter, and returns whether it is beyond the size.
    pub(super) fn push(&mut self, position: Position) -> bool {
        self.change(position.tenant, |lane| {
            lane.behind.insert(position);
        });
        let is_beyond = self.len > self.size;
        if is_beyond {
            self.tentative.insert(position);
        }
        is_beyond
    }

    pub(super) fn remove(&mut self, position: Position) {
        self.tentative.remove(&position);
        self.change(position.tenant, |lane| {
            lane.asking.remove(&position);
            lane.behind.remove(&position);
        });
    }

    /// Changes a lane, and keeps the line's length and its two indexes of lanes up to date.
    fn change(&mut self, tenant: Tenant, change: impl FnOnce(&mut Lane)) {
        let lane = self.lanes.entry(tenant).or_default();
        if let Some(entry) = lane.entry() {
            self.lengths.remove(&entry);
        }
        if let Some(entry) = lane.seniority() {
            self.unbalanced.remove(&entry);
        }
        self.len -= lane.len();
        change(lane);
        self.len += lane.len();
        if let Some(entry) = lane.entry() {
            self.lengths.insert(entry);
            self.unbalanced.extend(lane.seniority());
        } else {
            self.lanes.remove(&tenant);
        }
    }

    /// Whether no waiter of its tenant is older.
    pub(super) fn is_first(&self, position: Position) -> bool {
        self.lanes.get(&position.tenant).and_then(Lane::first) == Some(&position)
    }

    /// The tickets that ask.
    pub(super) fn asking(&self) -> impl Iterator<Item = u64> + '_ {
        let asking = self.lanes.values().flat_map(|lane| &lane.asking);
        asking.map(|position| position.ticket)
    }

    pub(super) fn tickets(&self) -> Vec<u64> {
        let behind = self.lanes.values().flat_map(|lane| &lane.behind);
        let behind = behind.map(|position| position.ticket);
        self.asking().chain(behind).collect()
    }

    /// The newest waiter of a tenant for which `counts` is true.
    fn newest_of(&self, tenant: Tenant, counts: impl Fn(&&Position) -> bool) -> Option<Arrival> {
        let lane = self.lanes.get(&tenant)?;
        let asking = lane.asking.iter().rfind(&counts);
        let behind = lane.behind.iter().rfind(&counts);
        Some(asking.max(behind)?.arrival())
    }

    /// The ticket of the waiter that must leave a line that cannot grow, for a new waiter at
    /// `position`. That is the newest in the lane that would be the longest. `None` if it is the
    /// new waiter itself.
    pub(super) fn displaced_by(&self, position: Position) -> Option<u64> {
        let newer = self.newest_of(position.tenant, |other| **other > position);
        // Lanes compare by length and then by their newest waiter. The candidates are the new
        // waiter's lane as it would be, and the longest lane as it is.
        let joined = (
            self.len_of(position.tenant) + 1,
            newer.unwrap_or(position.arrival()),
        );
        let &(len, newest, _) = self.lengths.last()?;
        let (_, (_, ticket)) = joined.max((len, newest));
        (ticket != position.ticket).then_some(ticket)
    }

    /// Counts a tentative waiter towards the size, at the end of its grace period. Returns the
    /// ticket of the waiter that must leave if the line is then too long.
    pub(super) fn settle(&mut self, position: Position) -> Option<u64> {
        self.tentative.remove(&position);
        if self.len - self.tentative.len() <= self.size {
            return None;
        }
        // The loser is the newest waiter of the longest lane, but other tentative waiters keep
        // their grace period.
        let is_settled = |other: &&Position| !self.tentative.contains(other);
        let candidate = |tenant| Some((self.len_of(tenant), self.newest_of(tenant, is_settled)?));
        let longest = self
            .lengths
            .iter()
            .rev()
            .find_map(|(_, _, tenant)| candidate(*tenant));
        let (_, (_, ticket)) = longest.max(candidate(position.tenant))?;
        Some(ticket)
    }

    /// Has [`Line::next_move`] look at every lane, since the length of the front has changed.
    pub(super) fn unbalance(&mut self) {
        self.unbalanced
            .extend(self.lanes.values().filter_map(Lane::seniority));
    }

    /// The next move of any lane, with the ticket of its waiter.
    pub(super) fn next_move(&mut self, front: usize) -> Option<(u64, Move)> {
        while let Some((_, tenant)) = self.unbalanced.first() {
            let lane = self.lanes.get_mut(tenant);
            if let Some(next) = lane.and_then(|lane| lane.next_move(front)) {
                return Some(next);
            }
            self.unbalanced.pop_first();
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(tenant: u64, arrived_ns: u64) -> Position {
        Position {
            tenant: Tenant::from_bits(tenant),
            arrived_at: Monotonic::from_nanos(arrived_ns),
            ticket: arrived_ns,
        }
    }

    #[test]
    fn a_waiter_that_returns_to_a_full_line_displaces_only_a_newer_one() {
        let mut line = Line::default();
        for arrived_ns in [20, 40, 30] {
            line.push(position(1, arrived_ns));
        }
        assert_eq!(line.displaced_by(position(1, 10)), Some(40));
        assert_eq!(line.displaced_by(position(1, 50)), None);
        assert_eq!(line.displaced_by(position(2, 50)), Some(40));
    }

    #[test]
    fn lanes_that_return_together_ask_in_order_of_arrival() {
        let mut line = Line::default();
        for (tenant, arrived_ns) in [(1, 30), (3, 40), (2, 20), (3, 10)] {
            line.push(position(tenant, arrived_ns));
        }
        let asks = std::iter::from_fn(|| line.next_move(1)).map(|(ticket, _)| ticket);
        assert_eq!(Vec::from_iter(asks), [10, 20, 30]);
    }

    #[test]
    fn the_same_waiter_loses_whichever_returns_last() {
        // The tenants in order of arrival, and the loser.
        let cases: [(&[u64], u64); 4] = [
            (&[3, 2, 1], 2),
            (&[1, 1, 2], 1),
            (&[2, 1, 2, 1], 3),
            (&[1, 2, 2, 1, 3], 3),
        ];
        for (tenants, loser) in cases {
            let all = Vec::from_iter(tenants.iter().zip(0..).map(|(own, at)| position(*own, at)));
            for &last in &all {
                let mut line = Line {
                    size: all.len() - 1,
                    ..Line::default()
                };
                for &other in all.iter().filter(|other| **other != last) {
                    line.push(other);
                }
                assert_eq!(line.displaced_by(last).unwrap_or(last.ticket), loser);
                assert!(line.push(last));
                assert_eq!(line.settle(last), Some(loser), "{last:?} of {tenants:?}");
            }
        }
    }
}
