//! Chooses the line for a new key, evicting another row if need be. The key takes the line of least
//! [`Cost`] in its sets. Among equals the last row examined is evicted, so that a flood churns
//! through one row per set.
//!
//! To evict a row of its own rule, a key must have been seen before, unless it costs at least an
//! eighth of the limit. That filter is the *doorkeeper*: each set remembers two fingerprints for an
//! epoch, so a flood of keys that each come once evicts nothing. The statistics count the evicted
//! local hits, and the hits that were admitted without a row.
//!
//! `cardinality` caps a rule at 125% of that many rows, rounded up to a multiple of 16, and
//! reserves nothing. A token bucket with tiers may hold twice as many, although a table is refused
//! only if it has no space for half of those. At the cap, a new key first evicts the lowest-ranked
//! of up to 96 sampled rows of its rule, subject to the doorkeeper. Concurrent claims can exceed
//! the cap by one row each.
// defines: adm-28, adm-36

use std::cmp::Reverse;

use crate::Table;
use crate::layout::Sub;
use crate::limits::{
    CAPPED_ROWS_PER_SET, CAPPED_SAMPLE_ROWS, DOORKEEPER_SHARE, FIRST_SET_FILL_WAYS,
    FIRST_SET_FILL_WAYS_MIXED, WAYS,
};
use crate::mem::{Fault, Mem};
use crate::pool::{Occupant, Row};
use crate::probe::Lookup;
use crate::stats::Stat;
use crate::types::FailOpen;
use crate::word::{Spot, State, index};
use crate::worth::{RANK_EXHAUSTED, Worth};
use gabion_admit::period::DAY_NS;
use gabion_rule::{ClusterTime, Key};

/// On whose behalf a row is claimed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Claimant {
    /// A request of this many hits under this limit.
    Request { hits: u32, limit: u32 },
    /// A remote total or debt, or a migrated key; never at the cost of an exhausted row of its
    /// rule.
    Remote,
    /// A small remote total or debt; only if the set has capacity to spare.
    Spare,
}

/// What is lost by taking a line, least first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cost {
    /// A free line, or an expired row with nothing left to replicate or export.
    Nothing,
    /// A row that has just stopped counting, or an abandoned claim.
    Expired,
    /// A row of another rule that has to yield. The rule with the greatest weight loses a row
    /// first, and among its rows the one of lowest rank.
    Foreign(Reverse<u64>, u64),
    /// A row of the same rule that holds only the previous period of a quota, of less than a day.
    Previous,
    /// A hardly used row of the same rule, by rank.
    OwnUnused(u64),
    /// As `Foreign`, for a row of a long quota that is spared while there is an `OwnUnused`.
    Spared(Reverse<u64>, u64),
    /// Any other row of the same rule, by rank.
    Own(u64),
    /// May not be taken: a claim under way, or another rule's row that is protected.
    Forbidden,
}

/// What is evicted from a line.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Evictee<'t> {
    Nobody,
    Claim(Spot),
    Row(Row<'t>, Worth),
}

/// A line that may be taken, as it was seen.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Victim<'t> {
    /// The line itself. If it is a later line of a long row, the evictee starts elsewhere.
    pub(crate) line: Spot,
    pub(crate) evictee: Evictee<'t>,
    pub(crate) cost: Cost,
}

/// The result of choosing a line.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Choice<'t> {
    /// The row that starts here, if it is still as it was seen. The cost covers all its lines.
    Row(Victim<'t>),
    /// The key has gained a row meanwhile.
    Ours(Spot),
    /// Another worker changed the row that was to be evicted; try again.
    Again,
}

/// The result of reading one set: how many of its lines are in use, and the cheapest to take.
struct SetScan<'t> {
    occupied: usize,
    cheapest: Victim<'t>,
}

impl SetScan<'_> {
    /// A set without rows.
    #[inline]
    fn of_free(line: Spot) -> Self {
        let cheapest = Victim {
            line,
            evictee: Evictee::Nobody,
            cost: Cost::Nothing,
        };
        SetScan {
            occupied: 0,
            cheapest,
        }
    }

    /// Whether the set has fewer than this many rows per 16 ways.
    #[inline]
    fn has_fewer_than(&self, rows: usize, sub: &Sub) -> bool {
        self.occupied * WAYS < rows * sub.pool.ways
    }

    /// Whether this set is the emptier one, or if `other` is full, the one with the cheaper row.
    #[inline]
    fn is_better_than(&self, other: &SetScan<'_>, ways: usize) -> bool {
        if other.occupied == ways {
            self.cheapest.cost <= other.cheapest.cost
        } else {
            self.occupied < other.occupied
        }
    }
}

impl<M: Mem> Table<M> {
    /// Chooses a line in the candidate sets of a key whose lookup missed.
    pub(crate) fn choose(
        &self,
        sub: &Sub,
        lookup: &Lookup,
        key: Key,
        now: ClusterTime,
        who: Claimant,
    ) -> Result<Choice<'_>, FailOpen> {
        // A rule at its cap gives up a row first, even if the sets have free lines.
        if sub.cap.is_some_and(|cap| self.held(sub) >= cap)
            && let Some(victim) = self.least_of_rule(sub, lookup, key, now)
        {
            self.permit(sub, lookup, victim.cost, who, now)?;
            if !self.evict(sub, victim.evictee, now) {
                return Ok(Choice::Again);
            }
        }
        if self.fills_front(sub) {
            match self.survey(sub, lookup.front(), lookup, key, now) {
                Ok(front) if front.has_fewer_than(FIRST_SET_FILL_WAYS, sub) => {
                    return Ok(Choice::Row(front.cheapest));
                }
                Ok(_) => {}
                Err(ours) => return Ok(Choice::Ours(ours)),
            }
        }
        // A set with fewer rows than this is taken at once, which saves reading the other set. The
        // bound is lower if rows differ in length (`mixed`) or the rule is capped, since both cases
        // need evenly filled sets.
        let fill_ways = if sub.pool.mixed || sub.cap.is_some() {
            FIRST_SET_FILL_WAYS_MIXED
        } else {
            FIRST_SET_FILL_WAYS
        };
        if matches!(who, Claimant::Spare) && self.looks_crowded(sub, lookup, now) {
            return Err(FailOpen::TableFull);
        }
        let mut best: Option<SetScan<'_>> = None;
        let sets = lookup.distinct().iter().copied();
        // One key in four also tries the front last, which is enough to fill the front.
        for set in sets.chain(lookup.front_as_last_choice(sub)) {
            let found = match self.survey(sub, set, lookup, key, now) {
                Ok(found) => found,
                Err(ours) => return Ok(Choice::Ours(ours)),
            };
            if found.has_fewer_than(fill_ways, sub) {
                return Ok(Choice::Row(found.cheapest));
            }
            match &best {
                Some(best) if !found.is_better_than(best, sub.pool.ways) => {}
                _ => best = Some(found),
            }
        }
        let best = best.ok_or(FailOpen::TableFull)?;
        let is_crowded = !best.has_fewer_than(FIRST_SET_FILL_WAYS, sub);
        if matches!(who, Claimant::Spare) && is_crowded {
            return Err(FailOpen::TableFull);
        }
        let victim = best.cheapest;
        self.permit(sub, lookup, victim.cost, who, now)?;
        Ok(Choice::Row(victim))
    }

    /// Whether a sample suggests that neither set has capacity to spare. In a large table that is
    /// mostly full, this saves reading all their rows for a total that does not need one.
    fn looks_crowded(&self, sub: &Sub, lookup: &Lookup, now: ClusterTime) -> bool {
        let pool = &sub.pool;
        // "Mostly full" means that over two thirds of the lines have a row.
        // The sample is used only for a pool that exceeds the CPU caches, with rows of one length.
        let is_full = sub.large
            && !pool.mixed
            && pool.ways == WAYS
            && self.stat(Stat::Live).saturating_mul(3) > 2 * pool.line_count() as u64;
        if !is_full {
            return false;
        }
        // A set fills in the order of its ways, so it probably has 12 rows if its 12th way is
        // taken. One earlier way, chosen by the fingerprint, is checked too, since rows expire.
        let last_way = FIRST_SET_FILL_WAYS - 1;
        for way in [last_way, index(lookup.fp() >> 1) % last_way] {
            for set in lookup.sets() {
                let is_taken = self.was_used(pool, set, way)
                    && self.appraise_row(sub, pool.line_index(set, way), now).cost > Cost::Expired;
                if !is_taken {
                    return false;
                }
            }
        }
        true
    }

    /// Checks that the claimant may evict at this cost.
    fn permit(
        &self,
        sub: &Sub,
        lookup: &Lookup,
        cost: Cost,
        who: Claimant,
        now: ClusterTime,
    ) -> Result<(), FailOpen> {
        match (cost, who) {
            (Cost::Forbidden, _)
            | (Cost::OwnUnused(_) | Cost::Own(_), Claimant::Spare)
            | (Cost::Own(RANK_EXHAUSTED..), Claimant::Remote) => Err(FailOpen::TableFull),
            (Cost::OwnUnused(_) | Cost::Own(_), Claimant::Request { hits, limit })
                if hits.saturating_mul(DOORKEEPER_SHARE) < limit =>
            {
                if self.seen_recently(sub, lookup, now) {
                    Ok(())
                } else {
                    Err(FailOpen::Doorkeeper)
                }
            }
            _ => Ok(()),
        }
    }

    /// Counts a set's occupied lines and finds its cheapest. Returns `Err` with the row of `key` if
    /// it has one by now, so that it is not evicted.
    ///
    /// Of the free lines the first is taken, so that no page becomes resident while a freed row
    /// could be reused. But a freed row keeps its tag, and each lookup of a key that returned to a
    /// later line would first read its former row. So that row comes before the other free lines.
    fn survey(
        &self,
        sub: &Sub,
        set: usize,
        lookup: &Lookup,
        key: Key,
        now: ClusterTime,
    ) -> Result<SetScan<'_>, Spot> {
        let pool = &sub.pool;
        let mut unread = self.used_ways(pool, set);
        if unread.is_empty() && sub.lines == 1 {
            let line = self.spot(pool, pool.line_index(set, sub.nth_way(0)));
            // A claim writes its tag last, so an unused tag does not prove that the line is free.
            if sub.format.state(line.head) == State::Empty {
                return Ok(SetScan::of_free(line));
            }
        }
        for way in unread.clone() {
            self.mem.prefetch(sub.row(pool.line_index(set, way)));
        }
        let former = self.tagged_ways(pool, set, lookup.fp_twice).next();
        unread.remove(sub.nth_way(0));
        let mut cheapest =
            self.appraise_for(sub, pool.line_index(set, sub.nth_way(0)), key, now)?;
        let mut occupied = usize::from(cheapest.cost > Cost::Expired);
        for n in 1..pool.ways {
            let way = sub.nth_way(n);
            // A free line is known already, and reading an unused one would make its page resident.
            if !unread.remove(way) && matches!(cheapest.cost, Cost::Nothing) {
                if unread.is_empty() {
                    break;
                }
                continue;
            }
            let line_index = pool.line_index(set, way);
            let victim = self.appraise_for(sub, line_index, key, now)?;
            let taken = victim.cost > Cost::Expired;
            occupied += usize::from(taken);
            // Among occupied lines of equal cost the last wins, and among free lines the first.
            let wins_tie = taken || former == Some(way);
            if victim.cost < cheapest.cost || wins_tie && victim.cost == cheapest.cost {
                cheapest = victim;
            }
        }
        Ok(SetScan { occupied, cheapest })
    }

    /// [`Table::appraise_row`], or `Err` with the row if it is that of `key`. A row that the key
    /// gains after this check is safe too: the eviction's CAS expects the head seen here.
    #[inline]
    fn appraise_for(
        &self,
        sub: &Sub,
        line_index: usize,
        key: Key,
        now: ClusterTime,
    ) -> Result<Victim<'_>, Spot> {
        let victim = self.appraise_row(sub, line_index, now);
        match victim.evictee {
            Evictee::Row(row, _) if row.sub.rule == sub.rule && row.key == key => Err(row.spot),
            _ => Ok(victim),
        }
    }

    /// The first line of a row of `sub` at `line_index`, with the cost of its most valuable line.
    fn appraise_row(&self, sub: &Sub, line_index: usize, now: ClusterTime) -> Victim<'_> {
        let mut first = self.appraise(sub, self.spot(&sub.pool, line_index), now);
        let mut last = first;
        // Visit each further occupant of the lines that the new row would cover.
        while first.cost != Cost::Forbidden {
            let next = match last.evictee {
                Evictee::Row(row, _) => row.spot.line_index + row.sub.lines,
                _ => last.line.line_index + 1,
            };
            if next >= line_index + sub.lines {
                break;
            }
            last = self.appraise(sub, self.spot(&sub.pool, next), now);
            first.cost = first.cost.max(last.cost);
        }
        first
    }

    /// The cost to `sub` of taking one line. The line is read again if it was reused meanwhile.
    pub(crate) fn appraise(&self, sub: &Sub, mut line: Spot, now: ClusterTime) -> Victim<'_> {
        let mut occupant = self.occupant(&sub.pool, line);
        if matches!(occupant, Occupant::Changed) {
            line = self.spot(&sub.pool, line.line_index);
            occupant = self.occupant(&sub.pool, line);
        }
        let (evictee, cost) = match occupant {
            Occupant::Nobody => (Evictee::Nobody, Cost::Nothing),
            Occupant::Claim(spot) if self.is_stale_claim(spot.head, now) => {
                (Evictee::Claim(spot), Cost::Expired)
            }
            Occupant::Claim(_) | Occupant::Changed => (Evictee::Nobody, Cost::Forbidden),
            Occupant::Live(row) => self.price(sub, row, now),
        };
        Victim {
            line,
            evictee,
            cost,
        }
    }

    /// The cost to `sub` of evicting a live row.
    fn price<'t>(&self, sub: &Sub, row: Row<'t>, now: ClusterTime) -> (Evictee<'t>, Cost) {
        let worth = self.worth(row.sub, row.sub.format, row.spot, now);
        let line_index = row.spot.line_index;
        let cost = if worth.dead && !has_previous_quota(row.sub, &worth) {
            if worth.is_spent() && self.can_free(row.sub, row.spot, now) {
                Cost::Nothing
            } else {
                Cost::Expired
            }
        } else if worth.dead && row.sub.rule == sub.rule && sub.plan.epoch_ns() < DAY_NS {
            Cost::Previous
        } else if row.sub.rule == sub.rule || self.mem.planted(Fault::EvictsAnyRule) {
            let rank = self.rank(row.sub, &worth, line_index, now);
            if worth.has_few_hits() {
                Cost::OwnUnused(rank)
            } else {
                Cost::Own(rank)
            }
        } else if let Some(weight) = self.weight(sub, row.sub, &worth) {
            let rank = self.rank(row.sub, &worth, line_index, now);
            if self.is_spared(sub, row.sub, &worth) {
                Cost::Spared(Reverse(weight), rank)
            } else {
                Cost::Foreign(Reverse(weight), rank)
            }
        } else {
            Cost::Forbidden
        };
        (Evictee::Row(row, worth), cost)
    }

    /// The least valuable row in a sample of the rule's rows, other than `key`'s.
    fn least_of_rule<'t>(
        &'t self,
        sub: &'t Sub,
        lookup: &Lookup,
        key: Key,
        now: ClusterTime,
    ) -> Option<Victim<'t>> {
        // A capped rule has about 3 rows in each of its sets, so 32 sets give a sample of 96.
        let looks = sub.sets.min(CAPPED_SAMPLE_ROWS / CAPPED_ROWS_PER_SET);
        // A stride that depends on the key keeps the sets without expired rows from forming runs.
        let stride = 1 + (lookup.fp() >> 1) % (sub.sets / looks);
        let start = (lookup.sets()[0] / sub.lines) as u64;
        let rows = (0..looks)
            .flat_map(|n| self.rows_in(&sub.pool, sub.set((start + n * stride) % sub.sets)))
            .filter(|row| row.sub.rule == sub.rule && row.key != key);
        let mut least: Option<Victim<'t>> = None;
        for (_, row) in (0..CAPPED_SAMPLE_ROWS).zip(rows) {
            let line = row.spot;
            let (evictee, cost) = self.price(sub, row, now);
            if least.is_none_or(|least| cost <= least.cost) {
                least = Some(Victim {
                    line,
                    evictee,
                    cost,
                });
            }
            if cost <= Cost::Expired {
                break;
            }
        }
        least
    }

    /// The doorkeeper: whether the key was seen in this epoch or the last. Records it if not. Each
    /// set has two entries of `fp24 | epoch8`, the newer in the low half.
    fn seen_recently(&self, sub: &Sub, lookup: &Lookup, now: ClusterTime) -> bool {
        let at = sub.pool.recent + lookup.sets()[0];
        let epoch = sub.plan.epoch_of(now) & 0xff;
        let old = self.mem.load(at);
        if is_recent_entry(old & 0xffff_ffff, lookup.fp(), epoch)
            || is_recent_entry(old >> 32, lookup.fp(), epoch)
        {
            return true;
        }
        // If another worker's CAS wins, the key is not recorded and needs one more request.
        let _ = self.mem.cas(at, old, old << 32 | lookup.fp() << 8 | epoch);
        false
    }
}

/// Whether a row of `owner` holds the previous period of a quota. A usage export still needs that
/// count, so the row is not treated as expired. spec: use-4
fn has_previous_quota(owner: &Sub, worth: &Worth) -> bool {
    worth.previous > 0 && owner.priority.is_quota()
}

/// Whether a doorkeeper entry has this fingerprint, and `epoch` or the one before, modulo 256. The
/// entry 0xabcdef_ff is recent for the fingerprint 0xabcdef in the epochs 0xff and 0x00.
#[inline]
fn is_recent_entry(entry: u64, fp: u64, epoch: u64) -> bool {
    entry >> 8 == fp && epoch.wrapping_sub(entry) & 0xff <= 1
}
