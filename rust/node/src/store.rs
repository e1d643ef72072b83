//! The cell store, which holds every count that this member knows, its own and its peers'.
//!
//! A count is an absolute value for one limiter, epoch, key and origin. Merging takes the maximum
//! per origin, and a key's total is the sum over its origins. Lost, duplicated or reordered frames
//! therefore only delay convergence. spec: rep-1
//!
//! A count only rises, until its cell expires or is evicted, or until compaction moves the count to
//! another origin (see `archive`). A [`Cell`] takes 29 bytes, and each [`Chunk`] of two remote
//! counts takes 16.
//!
//! The cell budget caps the cells, the chunks, the origins and the epoch groups. All rules draw
//! cells and chunks from two shared pools, so an idle rule holds none. When a pool is full, `evict`
//! decides which count is lost. Rejections and evictions are logged and counted by cause, and they
//! widen the over-admission bound that the rule reports.
// defines: rep-2

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gabion_rule::{ClusterTime, Key};
use gabion_wire::{Origin, row_digest};
use thiserror::Error;

mod archive;
mod digest;
mod evict;
mod expiry;
mod group;
mod index;
mod losses;
pub(crate) mod origins;
mod pool;
mod prefetch;
mod records;
mod reload;
mod retained;
mod usage;

use crate::api::LimiterSpec;
use crate::interval::Interval;
use crate::limits::Tunables;
use crate::node::exports::LOSS_MARK;
use crate::store::origins::{NO_ORIGIN, OriginIdx, Origins};
use archive::{Retired, Role};
use evict::{Claim, Resource};
pub(crate) use group::{Backoff, EpochGroup, OriginSum};
use index::DroppedPages;
use pool::Pool;
use records::{CHAIN_END, CHAIN_MASK, Chunk};
pub(crate) use records::{COLD, Cell, TOTAL_QUEUED, URGENT};
use usage::Usage;

/// Why a count was not stored. It stays with its origin, and repair offers it again later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Refused {
    /// The store holds `max_cells` or `max_chunks`: raise them, or shorten windows.
    #[error("cell store is full: the count was dropped; raise max_cells or max_chunks")]
    Full,
    /// The store is full and the origin holds its share of it; check that member for a key flood.
    #[error("one member has used its share of the cell store: the count was dropped")]
    OriginShare,
    /// More origins than `max_origins` within the live epochs, or too many per-origin digests.
    #[error(
        "too many current and past members have counts: the count was dropped; raise max_origins"
    )]
    Origins,
    /// More (limiter, epoch) pairs than `max_epoch_groups`.
    #[error("too many time buckets are in use: the count was dropped; raise max_shelves")]
    EpochGroups,
}

/// An unused place for one origin's count in a cell's chain of chunks.
#[derive(Clone, Copy)]
struct Gap {
    chunk: u32,
    offset: usize,
}

/// The store. Epoch groups and cells are addressed by ids, which are reused after they are freed.
#[derive(Debug, Default)]
pub(crate) struct Cells {
    /// Indexed by epoch group id.
    groups: Vec<Option<Box<EpochGroup>>>,
    free_groups: Vec<u32>,
    /// The epoch group id of each (limiter, epoch).
    by_epoch: BTreeMap<(u16, u64), u32>,
    /// Dropped epoch groups whose cells are still being freed. Their ids are not reused until that
    /// is done, so a stale cell id never resolves to a new epoch group.
    dropped: VecDeque<(u32, DroppedPages)>,
    /// Epoch groups that still count, ordered by the time at which they stop.
    live: BTreeSet<(ClusterTime, u32)>,
    /// Epoch groups that no longer count but are still kept (their grace period), by the time at
    /// which it ends.
    ended: BTreeSet<(ClusterTime, u32)>,
    /// Indexed by limiter. After the configured limiters come the *retained* ones: removed rules
    /// whose counts are kept in case they return.
    limiters: Vec<LimiterSpec>,
    /// How many cells and chunks each rule holds, which decides whose counts are evicted.
    cell_usage: Usage,
    chunk_usage: Usage,
    /// Where the next eviction takes its sample.
    sample_seed: u64,
    /// Cells evicted since [`Cells::take_evicted`] was last called.
    evicted: u64,
    /// Published own counts and remote counts on all epoch groups that have not been dropped.
    counts: u64,
    cells: Pool<Cell>,
    chunks: Pool<Chunk>,
    origins: Origins,
    /// The departed origins whose counts are merged into one count per key, the archive.
    retired: Retired,
    /// For limiters that have lost counts, the time until which the lost hits would have counted.
    losses: BTreeMap<u16, ClusterTime>,
    /// The (limiter, epoch) of the losses that the node's caller has yet to learn of.
    lost_epochs: BTreeSet<(u16, u64)>,
    /// The (limiter, epoch) whose *loss mark*, a reserved key which says that the epoch lacks
    /// counts, is saved whether or not it has a cell.
    loss_marks: BTreeSet<(u16, u64)>,
    /// For each fixed window, the latest ended epoch that was dropped for lack of capacity. Such an
    /// epoch is otherwise kept for usage exports, and is no longer repaired once it is listed here.
    given_up: BTreeMap<u16, u64>,
    /// The time of the last expiry.
    expired_at: ClusterTime,
    /// The number of cells on epoch groups that have not been dropped.
    count: u32,
    /// How many more per-origin digests may be created.
    sums_left: u64,
    max_epoch_groups: u32,
    /// How many more epoch groups retained limiters may add to `max_epoch_groups`.
    spare_groups: u32,
    /// The number of rows in an epoch group from which a remote origin is taken to be flooding the
    /// store.
    share: u32,
}

impl Cells {
    pub(crate) fn new(t: &Tunables, limiters: &[LimiterSpec]) -> Cells {
        let mut cells = Cells {
            limiters: limiters.to_vec(),
            cell_usage: Usage::new(limiters.len()),
            chunk_usage: Usage::new(limiters.len()),
            ..Cells::default()
        };
        cells.set_capacity(t);
        cells
    }

    pub(crate) fn origins(&self) -> &Origins {
        &self.origins
    }

    /// The 16-bit index that stands for an origin in the store; `None` if no index is free.
    pub(crate) fn intern(&mut self, origin: Origin) -> Option<OriginIdx> {
        self.origins.intern(origin)
    }

    /// Frees the indexes of the origins that have no counts left.
    pub(crate) fn collect_origins(&mut self) {
        self.origins.collect();
    }

    /// The number of cells.
    pub(crate) fn len(&self) -> u32 {
        self.count
    }

    /// The number of rows: remote counts and published own counts. A cell can have several.
    pub(crate) fn counts(&self) -> u64 {
        self.counts
    }

    /// Every cell's id is below this.
    pub(crate) fn id_limit(&self) -> u32 {
        self.cells.id_limit()
    }

    pub(crate) fn group_at(&self, limiter: u16, epoch: u64) -> Option<u32> {
        self.by_epoch.get(&(limiter, epoch)).copied()
    }

    pub(crate) fn group(&self, group_id: u32) -> Option<&EpochGroup> {
        self.groups.get(group_id as usize)?.as_deref()
    }

    fn group_mut(&mut self, group_id: u32) -> Option<&mut EpochGroup> {
        self.groups.get_mut(group_id as usize)?.as_deref_mut()
    }

    /// The epochs of a limiter with their epoch groups.
    pub(crate) fn groups_of(
        &self,
        limiter: u16,
    ) -> impl DoubleEndedIterator<Item = (u64, u32)> + '_ {
        let groups = self.by_epoch.range((limiter, 0)..=(limiter, u64::MAX));
        groups.map(|(&(_, epoch), &group_id)| (epoch, group_id))
    }

    /// The ids of an epoch group's cells.
    pub(crate) fn ids_on(&self, group: u32) -> Vec<u32> {
        // A split of the keys into 2^0 partitions has them all in partition 0.
        self.whole_ids(group, 0, 0)
    }

    pub(crate) fn group_count(&self) -> usize {
        self.by_epoch.len()
    }

    /// The first epoch group after a (limiter, epoch), for resumable scans.
    pub(crate) fn group_after(&self, after: Option<(u16, u64)>) -> Option<(u32, &EpochGroup)> {
        use std::ops::Bound::{Excluded, Unbounded};
        let low = after.map_or(Unbounded, Excluded);
        let (_, group_id) = self.by_epoch.range((low, Unbounded)).next()?;
        Some((*group_id, self.group(*group_id)?))
    }

    /// The epoch group of a limiter and epoch, which is created if necessary.
    ///
    /// When all epoch groups are in use, an epoch that has ended is dropped first, and then an
    /// epoch of a limiter that is no longer configured.
    pub(crate) fn group_or_new(&mut self, limiter: u16, epoch: u64) -> Result<u32, Refused> {
        if let Some(group_id) = self.group_at(limiter, epoch) {
            return Ok(group_id);
        }
        let is_full = self.by_epoch.len() >= self.max_epoch_groups as usize;
        // The epoch has ended and only usage exports would read it, so it must displace nothing.
        if is_full && self.is_expendable(limiter, epoch) {
            self.give_up(limiter, epoch);
            return Err(Refused::EpochGroups);
        }
        if is_full
            // `true` allows the limiter's own previous period to go, if it is shorter than a day.
            && !self.drop_ended_group(limiter, epoch, true)
            && !self.drop_retained_group_for(limiter)
        {
            self.note_loss(limiter, epoch);
            return Err(Refused::EpochGroups);
        }
        // Retirements that are known already apply to the new epoch group: they decide which
        // archive it accepts, and whether this member's own counts are part of that.
        let (archive, own_role) = self.retired.summary(self.span_ms(limiter, epoch));
        let group = EpochGroup {
            limiter,
            archive,
            own_role,
            epoch,
            ..EpochGroup::default()
        };
        let group_id = match self.free_groups.pop() {
            Some(group_id) => group_id,
            None => {
                self.groups.push(None);
                u32::try_from(self.groups.len() - 1).map_err(|_| Refused::EpochGroups)?
            }
        };
        self.groups[group_id as usize] = Some(Box::new(group));
        let (end, _) = self.deadlines(limiter, epoch);
        self.live.insert((end, group_id));
        self.by_epoch.insert((limiter, epoch), group_id);
        Ok(group_id)
    }

    pub(crate) fn find(&self, group: u32, key: Key) -> Option<u32> {
        self.group(group)?
            .index
            .find(key, &|id| self.cells.get(id).key())
    }

    /// The cell of a key, created if need be for a `count` of `origin` (`None` = this member).
    /// Those two only decide what a full store evicts. The caller stores the count.
    pub(crate) fn find_or_insert(
        &mut self,
        group: u32,
        key: Key,
        origin: Option<OriginIdx>,
        count: u32,
    ) -> Result<u32, Refused> {
        if let Some(id) = self.find(group, key) {
            return Ok(id);
        }
        // The loss mark is a reserved key which tells peers that this epoch lacks counts. It is
        // needed most when the store is full, so it outranks every real count.
        let count = if key == LOSS_MARK {
            evict::MARK_WORTH
        } else {
            count
        };
        self.ensure_capacity(
            Resource::Cell,
            Claim {
                group,
                cell: None,
                origin,
                count,
            },
        )?;
        let Some(Some(s)) = self.groups.get_mut(group as usize) else {
            return Err(Refused::EpochGroups);
        };
        let cell = Cell {
            key: key.to_bytes(),
            group,
            ..Cell::default()
        };
        let id = self.cells.insert(cell).ok_or(Refused::Full)?;
        let cells = &self.cells;
        s.index.insert(key, id, &|id| cells.get(id).key());
        s.cell_count += 1;
        self.count += 1;
        self.cell_usage.add(s.limiter);
        Ok(id)
    }

    /// The epoch group of a cell; `None` when the cell is gone. Ids are reused, so code that keeps
    /// one across calls must look up its epoch group again.
    pub(crate) fn group_of(&self, id: u32) -> Option<u32> {
        Some(self.cell(id).group).filter(|group_id| self.group(*group_id).is_some())
    }

    pub(crate) fn cell(&self, id: u32) -> Cell {
        self.cells.get(id)
    }

    /// Sets one of the flags that say in which queues a cell waits. They share a word with the id
    /// of its first chunk.
    pub(crate) fn set_flag(&mut self, id: u32, flag: u32) {
        if let Some(c) = self.cells.get_mut(id) {
            c.chain |= flag;
        }
    }

    pub(crate) fn clear_flag(&mut self, id: u32, flag: u32) {
        if let Some(c) = self.cells.get_mut(id) {
            c.chain &= !flag;
        }
    }

    /// Raises this member's own count, and returns whether the count changed.
    pub(crate) fn raise_own(&mut self, id: u32, count: u32) -> bool {
        match self.cells.get_mut(id) {
            Some(c) if c.own < count => {
                c.own = count;
                true
            }
            _ => false,
        }
    }

    /// Publishes a cell: copies its local count to its published count, and updates the digest.
    ///
    /// The caller appends the cell at position `pos` to the dirty log, from which links send. Links
    /// and digests use only published counts, so a digest describes exactly what peers are sent,
    /// even while a hot key's local count keeps rising.
    // defines: rep-4
    pub(crate) fn publish(&mut self, group: u32, id: u32, pos: u64) {
        let Some(c) = self.cells.get_mut(id) else {
            return;
        };
        let key = c.key();
        let old = c.emitted;
        let new = c.own;
        c.emitted = new;
        c.pos = low_byte(pos);
        if let Some(s) = self.group_mut(group) {
            s.own_sum = move_sum(s.own_sum, key, old, new);
            if old == 0 && new > 0 {
                s.own_rows += 1;
                self.counts += 1;
            }
        }
    }

    /// Merges one origin's count by maximum, and returns the increase. spec: rep-1
    pub(crate) fn raise_remote(
        &mut self,
        group: u32,
        id: u32,
        origin: OriginIdx,
        count: u32,
    ) -> Result<u32, Refused> {
        let cell = self.cells.get(id);
        let mut next = cell.chain & CHAIN_MASK;
        let mut gap = None;
        while next != CHAIN_END {
            let Some(chunk) = self.chunks.get_mut(next) else {
                break;
            };
            for offset in 0..2 {
                if chunk.origin[offset] == origin {
                    let old = chunk.count[offset];
                    if count <= old {
                        return Ok(0);
                    }
                    chunk.count[offset] = count;
                    self.account(group, origin, cell.key(), old, count);
                    return Ok(count - old);
                }
                if chunk.origin[offset] == NO_ORIGIN && gap.is_none() {
                    gap = Some(Gap {
                        chunk: next,
                        offset,
                    });
                }
            }
            next = chunk.next;
        }
        self.add_origin(group, id, gap, origin, count)?;
        self.account(group, origin, cell.key(), 0, count);
        Ok(count)
    }

    /// Adds an origin's first count to a cell, in the free offset `gap` or else in a new chunk.
    fn add_origin(
        &mut self,
        group: u32,
        id: u32,
        gap: Option<Gap>,
        origin: OriginIdx,
        count: u32,
    ) -> Result<(), Refused> {
        // A count that no digest covers could not be repaired, so the digest is created first.
        if self.sum_of(group, origin).is_none() {
            self.note_loss_on(group);
            return Err(Refused::Origins);
        }
        let Gap { chunk, offset } = match gap {
            Some(free_gap) => free_gap,
            None => {
                let claim = Claim {
                    group,
                    cell: Some(id),
                    origin: Some(origin),
                    count,
                };
                self.ensure_capacity(Resource::Chunk, claim)?;
                let Some(Some(s)) = self.groups.get_mut(group as usize) else {
                    return Err(Refused::EpochGroups);
                };
                let cell = self.cells.get_mut(id).ok_or(Refused::Full)?;
                let chunk = Chunk {
                    next: cell.chain & CHAIN_MASK,
                    ..Chunk::default()
                };
                let new = self.chunks.insert(chunk).ok_or(Refused::Full)?;
                cell.chain = (cell.chain & !CHAIN_MASK) | new;
                s.chunk_count += 1;
                self.chunk_usage.add(s.limiter);
                Gap {
                    chunk: new,
                    offset: 0,
                }
            }
        };
        if let Some(chunk) = self.chunks.get_mut(chunk) {
            chunk.origin[offset] = origin;
            chunk.count[offset] = count;
        }
        Ok(())
    }

    /// Updates an origin's digest for a changed count.
    fn account(&mut self, group: u32, origin: OriginIdx, key: Key, old: u32, new: u32) {
        if let Some(s) = self.sum_of(group, origin) {
            s.sum = move_sum(s.sum, key, old, new);
            if old == 0 {
                s.rows += 1;
                self.counts += 1;
            }
        }
    }

    /// An origin's digest in an epoch group, created if necessary.
    pub(crate) fn sum_of(&mut self, group: u32, origin: OriginIdx) -> Option<&mut OriginSum> {
        let s = self.group(group)?;
        let i = match s.origins.binary_search_by_key(&origin, |o| o.origin) {
            Ok(i) => i,
            Err(i) => {
                let role = self.role_on(s, origin);
                self.sums_left = self.sums_left.checked_sub(1)?;
                let s = self.groups[group as usize].as_mut()?;
                // Every epoch group has such a list, so it grows by a quarter instead of doubling.
                if s.origins.len() == s.origins.capacity() {
                    s.origins.reserve_exact(s.origins.len() / 4 + 1);
                }
                // The origin's index must not be reused while this epoch group refers to it.
                self.origins.hold(origin);
                // A retired origin's counts may be in the archive already. See `remote_total`.
                s.has_late_counts |= role == Role::Retired;
                s.origins.insert(
                    i,
                    OriginSum {
                        origin,
                        role,
                        ..OriginSum::default()
                    },
                );
                i
            }
        };
        self.group_mut(group)?.origins.get_mut(i)
    }

    /// Calls `f` with one origin's digest in every epoch group.
    pub(crate) fn each_sum(&mut self, origin: OriginIdx, f: &mut dyn FnMut(&mut OriginSum)) {
        for s in self.groups.iter_mut().flatten() {
            if let Some(sum) = s.origin_mut(origin) {
                f(sum);
            }
        }
    }

    /// Sum of all origins.
    pub(crate) fn total(&self, id: u32) -> u64 {
        u64::from(self.cell(id).own) + self.remote_total(id)
    }

    /// Sum of all origins but this incarnation.
    pub(crate) fn remote_total(&self, id: u32) -> u64 {
        // Some of these counts may be in the archive as well, and must not be added twice. The
        // counts of a token bucket's interval (`Interval`) also encode a time, and are read through
        // `each_value` instead.
        if let Some(group) = self.group(self.cell(id).group)
            && group.overlaps_archive()
            && Interval::of(group.epoch).is_none()
        {
            return self.compacted_total(group, id);
        }
        let mut total = 0u64;
        self.each_origin(id, &mut |_, count| total += u64::from(count));
        total
    }

    /// A remote origin's count in a cell; 0 if it has none.
    pub(crate) fn count_of(&self, id: u32, origin: OriginIdx) -> u32 {
        let mut found = 0;
        self.each_origin(id, &mut |o, count| {
            if o == origin {
                found = count;
            }
        });
        found
    }

    /// Calls `f` with each remote origin of a cell and its count.
    pub(crate) fn each_origin(&self, id: u32, f: &mut dyn FnMut(OriginIdx, u32)) {
        let mut next = self.cells.get(id).chain & CHAIN_MASK;
        while next != CHAIN_END {
            let chunk = self.chunks.get(next);
            for offset in 0..2 {
                if chunk.origin[offset] != NO_ORIGIN {
                    f(chunk.origin[offset], chunk.count[offset]);
                }
            }
            next = chunk.next;
        }
    }

    /// The count that is announced for `origin` (`None` = this incarnation's published one).
    pub(crate) fn announced(&self, id: u32, origin: Option<OriginIdx>) -> u32 {
        match origin {
            None => self.cells.get(id).emitted,
            Some(o) => self.count_of(id, o),
        }
    }

    /// Bytes held by cells, chunks and indexes.
    pub(crate) fn bytes(&self) -> usize {
        let indexes: usize = self.groups.iter().flatten().map(|s| s.index.bytes()).sum();
        indexes + self.cells.bytes() + self.chunks.bytes()
    }
}

/// Frees a cell and its chunks; returns how many chunks it had.
fn free_cell(cells: &mut Pool<Cell>, chunks: &mut Pool<Chunk>, id: u32) -> u32 {
    free_chain(
        chunks,
        cells.remove(id).unwrap_or_default().chain & CHAIN_MASK,
    )
}

fn free_chain(chunks: &mut Pool<Chunk>, mut next: u32) -> u32 {
    let mut freed = 0;
    while let Some(chunk) = chunks.remove(next) {
        next = chunk.next;
        freed += 1;
    }
    freed
}

/// The low byte of a dirty log position.
pub(crate) fn low_byte(pos: u64) -> u8 {
    u8::try_from(pos & 0xff).unwrap_or(0)
}

/// The low 32 bits.
pub(crate) fn low_half(pos: u64) -> u32 {
    u32::try_from(pos & u64::from(u32::MAX)).unwrap_or(0)
}

/// A digest in which a key's count `old` is replaced by `new`. A count of 0 has no part in it.
fn move_sum(mut sum: u64, key: Key, old: u32, new: u32) -> u64 {
    if old > 0 {
        sum = sum.wrapping_sub(row_digest(key, old));
    }
    if new > 0 {
        sum = sum.wrapping_add(row_digest(key, new));
    }
    sum
}
