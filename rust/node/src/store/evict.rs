//! Makes space for a new count when the store's pool of cells or of chunks is full.
//!
//! Space is taken in this order:
//!
//! 1. From epoch groups that have expired but are not freed yet.
//! 2. From epochs that no longer count, and are only kept for a while longer (their grace period).
//! 3. From the donor, the rule that [`Usage`] names. Among rules of equal priority that is the
//!    largest, so a flood of keys under one rule never stops a smaller rule's replication. The
//!    donor loses the cell with the lowest total among 16 sampled cells.
//!
//! If the new count belongs to the donor itself, it displaces that cell only if it is at least the
//! cell's total, or, unless the rule is a quota, at least half the limit. The store thus keeps the
//! keys that are closest to being denied. A count from a remote origin that holds half of all cells
//! must be strictly higher, since that origin is probably being flooded with keys.
//!
//! A long quota that has hardly used cells is its own donor, rather than take a customer's count
//! from another long quota.
//!
//! Eviction can cause an undercount, but never a double count.
// defines: rep-13

use gabion_admit::period::{FEW_HITS, Priority};

use super::usage::Usage;
use super::{CHAIN_END, CHAIN_MASK, Cells, EpochGroup, Refused};
use crate::node::exports::LOSS_MARK;
use crate::store::origins::OriginIdx;

/// Cells compared to choose one victim.
const SAMPLE_CELLS: usize = 16;
/// Cells visited at most to fill that sample.
const SEARCH_CELLS: usize = 2_048;
/// The total that a loss mark ranks as, so that it is evicted last. Only a member that holds the
/// mark passes it on.
pub(super) const MARK_WORTH: u32 = u32::MAX;

/// One of the two pools that rules share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resource {
    Cell,
    Chunk,
}

/// A count that needs a new cell or chunk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    pub(super) group: u32,
    /// The cell that the count belongs to, if it exists; it is never the victim.
    pub(super) cell: Option<u32>,
    /// `None` for this member's own count.
    pub(super) origin: Option<OriginIdx>,
    pub(super) count: u32,
}

impl EpochGroup {
    fn records(&self, resource: Resource) -> u32 {
        match resource {
            Resource::Cell => self.cell_count,
            Resource::Chunk => self.chunk_count,
        }
    }
}

impl Cells {
    /// Whether repairing an epoch group is pointless: it has dropped counts and would drop them
    /// again.
    pub(crate) fn is_saturated(&self, group: u32) -> bool {
        self.group(group).is_some_and(|s| {
            // A rule can grow if the pool has space, or if another rule would be the donor.
            let can_take = |usage: &Usage| !s.has_spared && usage.is_small(s.limiter);
            let cells = self.cells.has_headroom() || can_take(&self.cell_usage);
            let chunks = self.chunks.has_headroom() || can_take(&self.chunk_usage);
            s.lossy && !(cells && chunks)
        })
    }

    pub(crate) fn set_priority(&mut self, limiter: u16, priority: Priority) {
        if usize::from(limiter) < self.limiters.len() {
            self.cell_usage.set_priority(limiter, priority);
            self.chunk_usage.set_priority(limiter, priority);
        }
    }

    /// Live cells evicted since the last call.
    pub(crate) fn take_evicted(&mut self) -> u64 {
        std::mem::take(&mut self.evicted)
    }

    /// Ensures that the pool of `resource` has a free record.
    pub(super) fn ensure_capacity(
        &mut self,
        resource: Resource,
        claim: Claim,
    ) -> Result<(), Refused> {
        while self.is_full(resource) {
            let group = self.group(claim.group).ok_or(Refused::EpochGroups)?;
            let EpochGroup { limiter, epoch, .. } = *group;
            let is_donor = self.usage(resource).donor_for(limiter) == limiter;
            if !self.dropped.is_empty() {
                self.reclaim(1);
            } else if self.is_expendable(limiter, epoch) {
                // The count is for a fixed window's period that has ended, under a rule of the
                // lowest priority. It must displace nothing, so the period is no longer repaired.
                self.give_up(limiter, epoch);
                return Err(Refused::Full);
            } else if !self.drop_ended_group(limiter, epoch, is_donor) {
                let victim = self.choose_victim(resource, claim);
                // Either the victim's epoch group or the new count's epoch group loses a count,
                // which is recorded for the reported bound on over-admission. A refusal then
                // returns at the `?`.
                if victim.is_err()
                    && let Some(group) = self.group_mut(claim.group)
                {
                    group.lossy = true;
                }
                let loser = victim.map_or(claim.group, |id| self.cell(id).group);
                self.note_loss_on(loser);
                self.evict(victim?);
            }
        }
        Ok(())
    }

    fn is_full(&self, resource: Resource) -> bool {
        match resource {
            Resource::Cell => self.cells.is_full(),
            Resource::Chunk => self.chunks.is_full(),
        }
    }

    fn usage(&self, resource: Resource) -> &Usage {
        match resource {
            Resource::Cell => &self.cell_usage,
            Resource::Chunk => &self.chunk_usage,
        }
    }

    /// The cell to evict for a claim, or the reason to reject the claim instead.
    fn choose_victim(&mut self, resource: Resource, claim: Claim) -> Result<u32, Refused> {
        // Steps of 2^64 over the golden ratio spread the samples evenly without randomness.
        self.sample_seed = self.sample_seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let rule = self.group(claim.group).ok_or(Refused::EpochGroups)?.limiter;
        let usage = self.usage(resource);
        let mut donor = usage.donor_for(rule);
        let priority = usage.priority(rule);
        let victim = self.lowest_of(donor, resource, claim.cell);
        let mut victim = victim.ok_or(Refused::Full)?;
        if donor != rule
            && priority.spares(usage.priority(donor))
            && !self.has_few_hits(victim)
            && let Some(own) = self.lowest_of(rule, resource, claim.cell)
            && self.has_few_hits(own)
        {
            donor = rule;
            victim = own;
            if let Some(group) = self.group_mut(claim.group) {
                group.has_spared = true;
            }
        }
        let group = self.group(claim.group).ok_or(Refused::EpochGroups)?;
        let total = u64::from(claim.count) + claim.cell.map_or(0, |id| self.worth(id));
        let limit = self.limiters[usize::from(group.limiter)].limit;
        // A token bucket's count also encodes a time, so its hits must be decoded.
        let hits =
            crate::interval::hits_between(group.epoch, 0, total.try_into().unwrap_or(u32::MAX));
        // With tiers, `limit` is only the smallest limit, so it says nothing about a quota's key.
        let is_near_limit = !priority.is_quota() && 2 * u64::from(hits) >= u64::from(limit);
        if donor != rule || is_near_limit {
            return Ok(victim);
        }
        let held = claim.origin.and_then(|origin| group.origin(origin));
        // `share` is half of the store's cells by default.
        let floods = held.is_some_and(|sum| sum.rows >= self.share);
        match total.cmp(&self.worth(victim)) {
            std::cmp::Ordering::Less => Err(Refused::Full),
            std::cmp::Ordering::Equal if floods => Err(Refused::OriginShare),
            _ => Ok(victim),
        }
    }

    /// What a cell is compared by in an eviction: its total, or the maximum for a loss mark.
    fn worth(&self, id: u32) -> u64 {
        if self.cell(id).key() == LOSS_MARK {
            MARK_WORTH.into()
        } else {
            self.total(id)
        }
    }

    /// Whether the whole cluster has hardly used a cell's key in its epoch.
    fn has_few_hits(&self, id: u32) -> bool {
        let total = u32::try_from(self.worth(id)).unwrap_or(u32::MAX);
        self.group(self.cell(id).group).is_some_and(|group| {
            u64::from(crate::interval::hits_between(group.epoch, 0, total)) <= FEW_HITS
        })
    }

    /// One of a rule's epoch groups, chosen in proportion to how much of `resource` each holds.
    fn sample_group(&self, rule: u16, resource: Resource) -> Option<&EpochGroup> {
        // The seed's upper half is a fraction: 0x4000_0000 skips 25 of 100 records.
        let mut skip = ((self.sample_seed >> 32) * u64::from(self.usage(resource).of(rule))) >> 32;
        for group in self
            .groups_of(rule)
            .filter_map(|(_, group_id)| self.group(group_id))
        {
            let records = u64::from(group.records(resource));
            if skip < records {
                return Some(group);
            }
            skip -= records;
        }
        None
    }

    /// Whether evicting a cell frees a record of `resource`.
    fn holds(&self, id: u32, resource: Resource) -> bool {
        resource == Resource::Cell || self.cell(id).chain & CHAIN_MASK != CHAIN_END
    }

    /// The least valuable of a sample of a rule's cells that hold `resource`, other than `spare`.
    fn lowest_of(&self, rule: u16, resource: Resource, spare: Option<u32>) -> Option<u32> {
        let group = self.sample_group(rule, resource)?;
        let ids = group.index.ids_from(self.sample_seed).take(SEARCH_CELLS);
        let sample = ids.filter(|id| Some(*id) != spare && self.holds(*id, resource));
        // Among equal totals, prefer to keep cells that wait in a queue (the flags above
        // `CHAIN_MASK`). Then keep cells with an own count, since the counter table, which decides
        // requests, would only insert those again.
        sample.take(SAMPLE_CELLS).min_by_key(|id| {
            let cell = self.cell(*id);
            (self.worth(*id), cell.has(!CHAIN_MASK), cell.own > 0)
        })
    }

    /// Removes a cell from its epoch group, from the epoch group's digests and from the pools.
    fn evict(&mut self, id: u32) {
        let cell = self.cell(id);
        let key = cell.key();
        let mut counts = Vec::new();
        self.counts_of(id, &mut counts);
        let Some(Some(group)) = self.groups.get_mut(cell.group as usize) else {
            return;
        };
        group.lossy = true;
        // `emitted` is the published part of the own count, which is what the digest covers.
        group.own_sum = super::move_sum(group.own_sum, key, cell.emitted, 0);
        group.own_rows -= u32::from(cell.emitted > 0);
        for &(origin, count) in &counts {
            if let Some(sum) = group.origin_mut(origin) {
                sum.sum = super::move_sum(sum.sum, key, count, 0);
                sum.rows -= 1;
            }
        }
        let cells = &self.cells;
        group.index.remove(key, &|id| cells.get(id).key());
        let chunks = super::free_cell(&mut self.cells, &mut self.chunks, id);
        group.cell_count -= 1;
        group.chunk_count -= chunks;
        self.cell_usage.subtract(group.limiter, 1);
        self.chunk_usage.subtract(group.limiter, chunks);
        self.count -= 1;
        self.counts -= counts.len() as u64 + u64::from(cell.emitted > 0);
        self.evicted += 1;
    }
}
