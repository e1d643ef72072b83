//! Compaction: sums the counts of departed members into one count per key, the *archive*.
//!
//! Every restart creates a new origin, so a window of a month would otherwise collect counts of
//! ever more origins. One member therefore *retires* departed origins, singly or as a range of
//! incarnations, by replicating a tombstone. Every member that learns of it moves those origins'
//! counts into the archive, which replicates like any other origin. spec: rep-19, rep-20, rep-24
//!
//! No hit may count twice, which takes two precautions:
//!
//! - The archive's incarnation is a hash of the retired origins, so only members that agree on
//!   those origins merge their archives.
//! - A count that arrives late from a retired origin may be in the archive already, so the larger
//!   of the two is used instead of their sum. With an archive of 30, late counts of 12 and 8 leave
//!   the total at 30. Late counts of 25 and 10 raise it to 35.
//!
//! Epochs that count for ten minutes or less are never compacted, since they soon expire anyway.
//!
//! Using the larger count can undercount by at most the archive, until the window ends. That
//! happens if both sides of a partition compact after dropping each other from discovery, or if a
//! member admits hits while it is cut off and retired. A member ignores an archive of other
//! retirements, so a snapshot waits until the tombstones are acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::ClusterTime;
use gabion_wire::{Origin, Retirement, origin_weight};

use super::origins::{ARCHIVE_NODE, OriginIdx, is_archive};
use super::{CHAIN_END, CHAIN_MASK, Cells, EpochGroup, free_chain};
use crate::incarnation::{DATED, Ranges};
use crate::interval::{Interval, combine};
use crate::retirement::Subject;

/// Epochs that end sooner than this after a retirement are left to expire. Part of the protocol.
const MIN_REMAINING_MS: u64 = 600_000;

/// When an epoch starts and stops counting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Span {
    start_ms: u64,
    end_ms: u64,
    is_interval: bool,
}

impl Span {
    /// Whether the epoch counts for long enough that retired ranges apply to it. spec: rep-24
    fn is_long(self) -> bool {
        self.end_ms - self.start_ms > MIN_REMAINING_MS
    }

    /// Whether the epoch had begun at `at_ms`, and had over ten minutes left.
    fn outlasts(self, at_ms: u64) -> bool {
        self.start_ms <= at_ms && self.end_ms.saturating_sub(at_ms) > MIN_REMAINING_MS
    }

    /// Whether the retirement of a single origin applies. It covers the windows that had begun at
    /// its time and had over ten minutes left, provided that they end before it expires.
    /// spec: rep-19
    fn is_under(self, retirement: &Retirement) -> bool {
        !self.is_interval && self.outlasts(retirement.at_ms) && self.end_ms <= retirement.until_ms
    }
}

/// How an origin's counts enter the totals of an epoch group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Role {
    /// Not retired, so its counts are simply added.
    #[default]
    Active,
    /// Retired by the compaction that is running: not yet in the archive.
    Retiring,
    /// Its counts may be in the archive already.
    Retired,
    /// The archive itself.
    Archive,
}

impl Role {
    /// The role during a compaction, after which the origin `is_retired` or not.
    fn during_compaction(self, is_retired: bool) -> Role {
        if self == Role::Active && is_retired {
            Role::Retiring
        } else {
            self
        }
    }
}

/// The counts of one key, combined by [`Role`].
#[derive(Default)]
struct Sums {
    /// Tells `combine` how to add: a window's counts are summed, while an interval's also encode a
    /// time.
    epoch: u64,
    active: u64,
    retiring: u64,
    retired: u64,
    archive: u64,
}

impl Sums {
    fn new(epoch: u64) -> Self {
        Sums {
            epoch,
            ..Sums::default()
        }
    }

    fn add(&mut self, role: Role, count: u32) {
        let sum = match role {
            Role::Active => &mut self.active,
            Role::Retiring => &mut self.retiring,
            Role::Retired => &mut self.retired,
            Role::Archive => &mut self.archive,
        };
        *sum = combine(self.epoch, *sum, count.into());
    }

    /// A lower bound on what all retired origins admitted. Counts of origins that were retired
    /// earlier may be in the archive, so only the larger of the two is taken. Counts that are being
    /// retired now cannot be in it, and are added.
    fn archived(&self) -> u64 {
        combine(self.epoch, self.archive.max(self.retired), self.retiring)
    }
}

/// All retirements that this member knows.
#[derive(Debug, Default)]
pub(super) struct Retired {
    /// The retirements of single origins.
    entries: BTreeSet<Retirement>,
    /// The retired ranges of incarnations.
    ranges: Ranges,
    /// The part of an archive's name that stands for the ranges.
    ranges_hash: u64,
    /// This member, once `set_me` has been called.
    me: Option<Origin>,
    /// Whether peers have retired this member, which they took for departed.
    includes_me: bool,
}

impl Retired {
    fn entries_of(&self, origin: Origin) -> impl Iterator<Item = &Retirement> {
        let first = Retirement {
            origin,
            at_ms: 0,
            until_ms: 0,
        };
        self.entries
            .range(first..)
            .take_while(move |r| r.origin == origin)
    }

    fn role(&self, origin: Origin, span: Span) -> Role {
        let in_range = span.is_long() && self.ranges.around(origin.incarnation).is_some();
        if is_archive(origin) {
            Role::Archive
        } else if in_range || self.entries_of(origin).any(|r| span.is_under(r)) {
            Role::Retired
        } else {
            Role::Active
        }
    }

    /// The hash of an epoch group's retired origins, and this member's role on it.
    pub(super) fn summary(&self, span: Span) -> (u64, Role) {
        if !span.is_long() {
            return (0, Role::Active);
        }
        let applying = self.entries.iter().filter(|r| span.is_under(r));
        let mut origins: Vec<_> = applying.map(|r| r.origin).collect();
        // One origin can have several retirements, which are adjacent.
        origins.dedup();
        let hash = self.ranges_hash.wrapping_add(hash_of(origins));
        (hash, self.me.map_or(Role::Active, |me| self.role(me, span)))
    }

    fn extend(&mut self, new: Vec<Retirement>) {
        for retirement in new {
            match Subject::of(&retirement) {
                Subject::Range(range) => {
                    self.ranges.insert(range);
                }
                _ => {
                    self.entries.insert(retirement);
                }
            }
        }
        // A range is hashed like an origin that is made of its two ends.
        self.ranges_hash = hash_of(self.ranges.iter().map(|range| Origin {
            node: range.start,
            incarnation: range.end,
        }));
    }

    pub(super) fn set_me(&mut self, me: Origin) {
        self.me = Some(me);
        self.includes_me =
            self.ranges.around(me.incarnation).is_some() || self.entries_of(me).next().is_some();
    }
}

/// Identifies a set of origins, whatever their order.
fn hash_of(origins: impl IntoIterator<Item = Origin>) -> u64 {
    origins
        .into_iter()
        .map(origin_weight)
        .fold(0, u64::wrapping_add)
}

impl Cells {
    pub(super) fn span_ms(&self, limiter: u16, epoch: u64) -> Span {
        let interval = Interval::of(epoch);
        let epoch_ns = self.limiters[usize::from(limiter)].epoch_ns;
        let start = ClusterTime::from_nanos(epoch.saturating_mul(epoch_ns));
        let (end, _) = self.deadlines(limiter, epoch);
        Span {
            start_ms: interval
                .map_or(start, |interval| interval.start)
                .as_millis(),
            end_ms: end.as_millis(),
            is_interval: interval.is_some(),
        }
    }

    pub(super) fn role_on(&self, group: &EpochGroup, origin: OriginIdx) -> Role {
        let span = self.span_ms(group.limiter, group.epoch);
        self.origins
            .name(origin)
            .map_or(Role::Active, |name| self.retired.role(name, span))
    }

    /// Whether to accept an origin's counts. False for an archive of a different retired set.
    pub(crate) fn accepts(&self, group: u32, origin: Origin) -> bool {
        !is_archive(origin)
            || self
                .group(group)
                .is_some_and(|s| s.archive == origin.incarnation)
    }

    /// Whether peers have retired this member as departed.
    pub(crate) fn is_self_retired(&self) -> bool {
        self.retired.includes_me
    }

    pub(crate) fn retired_ranges(&self) -> &Ranges {
        &self.retired.ranges
    }

    /// Calls `f` with the role and value of each count of a cell, this member's included.
    fn each_role(&self, group: &EpochGroup, id: u32, mut f: impl FnMut(Role, u32)) {
        if let own @ 1.. = self.cell(id).own {
            f(group.own_role, own);
        }
        self.each_origin(id, &mut |origin, count| {
            // Without an overlap, even the archive can be added like an active origin, which saves
            // a lookup for each count.
            let sum = if group.overlaps_archive() {
                group.origin(origin)
            } else {
                None
            };
            f(sum.map_or(Role::Active, |sum| sum.role), count);
        });
    }

    /// Calls `f` with the counts of a cell, such that no hit is in two of them.
    pub(crate) fn each_value(&self, id: u32, mut f: impl FnMut(u32)) {
        let Some(group) = self.group(self.cell(id).group) else {
            return;
        };
        let mut sums = Sums::new(group.epoch);
        self.each_role(group, id, |role, count| match role {
            Role::Active => f(count),
            _ => sums.add(role, count),
        });
        if let archived @ 1.. = sums.archived() {
            f(u32::try_from(archived).unwrap_or(u32::MAX));
        }
    }

    /// [`Cells::remote_total`] in a window where counts overlap the archive: the key's total, with
    /// each hit counted once, less this member's own count.
    pub(super) fn compacted_total(&self, group: &EpochGroup, id: u32) -> u64 {
        let mut sums = Sums::new(group.epoch);
        let own = u64::from(self.cell(id).own);
        self.each_role(group, id, |role, count| sums.add(role, count));
        if group.own_role == Role::Retired && own == 0 {
            // The counter table, which decides requests, adds this total to its local hits. It may
            // hold hits that are in the archive but have not reached this cell yet, and those would
            // count twice.
            sums.archive = 0;
        }
        sums.active + sums.archived() - own
    }

    /// The origins that could be retired at `at_ms`, with a digest of their counts; and when the
    /// last of their windows ends. The caller watches the digests to see that the counts no longer
    /// change. Intervals are included only with `by_range`, which says that every member can apply
    /// ranges.
    pub(crate) fn compactable(&self, at_ms: u64, by_range: bool) -> (BTreeMap<Origin, u64>, u64) {
        let mut digests = BTreeMap::new();
        let mut until_ms = 0;
        for group in self.groups.iter().flatten() {
            let span = self.span_ms(group.limiter, group.epoch);
            if !span.outlasts(at_ms) {
                continue;
            }
            let active = group
                .origins
                .iter()
                .filter(|sum| sum.role == Role::Active && sum.rows > 0);
            let named = active.filter_map(|sum| Some((self.origins.name(sum.origin)?, sum.sum)));
            for (name, hash) in named {
                if !span.is_interval {
                    let needed_until = self.needed_until(group.limiter, group.epoch);
                    until_ms = until_ms.max(needed_until.as_millis());
                } else if !(by_range && DATED.contains(&name.incarnation)) {
                    continue;
                }
                let digest: &mut u64 = digests.entry(name).or_default();
                *digest = digest.wrapping_add(hash);
            }
        }
        (digests, until_ms)
    }

    /// Moves the counts of newly retired origins into the archive. No window's total changes,
    /// unless an archive count does not fit in the store, which is recorded as a loss.
    pub(crate) fn retire(&mut self, new: Vec<Retirement>, me: Origin) {
        self.retired.extend(new);
        self.retired.set_me(me);
        // A summary scans all retirements, and the epochs of many limiters have the same span.
        let mut summaries = BTreeMap::new();
        for ((limiter, epoch), group_id) in self.by_epoch.clone() {
            let span = self.span_ms(limiter, epoch);
            let (hash, own_role) = *summaries
                .entry(span)
                .or_insert_with(|| self.retired.summary(span));
            self.compact_group(group_id, span, hash, own_role);
        }
    }

    /// Drops an expired retirement. No epoch group is rewritten, since the epochs that it covered
    /// have ended.
    pub(crate) fn forget_retirement(&mut self, expired: &Retirement, me: Origin) {
        self.retired.entries.remove(expired);
        self.retired.set_me(me);
    }

    /// Rewrites an epoch group for the set of retired origins that `hash` identifies. `new_role` is
    /// this member's role under that set.
    ///
    /// The first pass removes the digests of the retired origins and of the previous archive. The
    /// second replaces their counts in each cell by one count of the new archive.
    fn compact_group(&mut self, group_id: u32, span: Span, hash: u64, new_role: Role) {
        let Some(group) = self.groups[group_id as usize]
            .as_deref_mut()
            .filter(|s| s.archive != hash)
        else {
            return;
        };
        let own_role = group.own_role.during_compaction(new_role == Role::Retired);
        if own_role == Role::Retiring {
            group.own_role = Role::Retired;
        }
        group.archive = hash;
        group.has_late_counts = false;
        let mut roles = BTreeMap::new();
        group.origins.retain(|sum| {
            let name = self.origins.name(sum.origin);
            let is_retired =
                name.is_some_and(|name| self.retired.role(name, span) == Role::Retired);
            let role = sum.role.during_compaction(is_retired);
            if role != Role::Active {
                roles.insert(sum.origin, role);
                self.counts -= u64::from(sum.rows);
                self.sums_left += 1;
            }
            role == Role::Active
        });
        // The epoch group has no counts to move.
        if roles.is_empty() && own_role == Role::Active {
            return;
        }
        let archive = self.origins.intern(Origin {
            node: ARCHIVE_NODE,
            incarnation: hash,
        });
        // The old indexes are released only now. Interning the archive could otherwise reuse an
        // index that cells still hold.
        for origin in roles.keys() {
            self.origins.release(*origin);
        }
        let epoch = group.epoch;
        let mut kept = Vec::new();
        let mut ids = group.index.ids_from(0).collect::<Vec<_>>();
        ids.sort_unstable();
        for id in ids {
            let mut sums = Sums::new(epoch);
            sums.add(own_role, self.cell(id).own);
            kept.clear();
            self.each_origin(id, &mut |origin, count| match roles.get(&origin) {
                Some(role) => sums.add(*role, count),
                None => kept.push((origin, count)),
            });
            if let count @ 1.. = u32::try_from(sums.archived()).unwrap_or(u32::MAX) {
                self.replace_chain(group_id, id, &kept);
                // An odd number of counts leaves a place in the last chunk. Otherwise a new chunk
                // is needed, and a full pool would evict a cell that has not been rewritten yet.
                let has_room = kept.len() % 2 == 1 || !self.chunks.is_full();
                let is_stored = match archive {
                    Some(archive) if has_room => {
                        self.raise_remote(group_id, id, archive, count).is_ok()
                    }
                    _ => false,
                };
                if !is_stored {
                    self.evicted += 1;
                    self.note_loss_on(group_id);
                }
            }
        }
    }

    /// Turns this member's counts into those of the departed origin `old`, so that it can continue
    /// as `new` after its peers have retired it by mistake. Returns how many counts did not fit.
    /// spec: rep-25
    pub(crate) fn disown(&mut self, old: Origin, new: Origin) -> u64 {
        self.retired.set_me(new);
        let mut lost = 0;
        for group_id in Vec::from_iter(self.by_epoch.values().copied()) {
            let Some(group) = self.groups[group_id as usize].as_deref_mut() else {
                continue;
            };
            self.counts -= u64::from(std::mem::take(&mut group.own_rows));
            group.own_sum = 0;
            group.own_role = Role::Active;
            let mut counts = Vec::new();
            for id in group.index.ids_from(0) {
                if let Some(cell) = self.cells.get_mut(id).filter(|cell| cell.own > 0) {
                    counts.push((id, cell.own));
                    cell.own = 0;
                    cell.emitted = 0;
                }
            }
            for (id, count) in counts {
                let is_stored = match self.intern_on(group_id, old) {
                    // An earlier count may have evicted this cell.
                    Some(origin) if self.group_of(id) == Some(group_id) => {
                        self.raise_remote(group_id, id, origin, count).is_ok()
                    }
                    _ => false,
                };
                if !is_stored {
                    lost += 1;
                }
            }
        }
        lost
    }

    /// Replaces a cell's remote counts with `kept`. Digests are not updated.
    fn replace_chain(&mut self, group_id: u32, id: u32, kept: &[(OriginIdx, u32)]) {
        let (Some(cell), Some(group)) =
            (self.cells.get_mut(id), &mut self.groups[group_id as usize])
        else {
            return;
        };
        let mut freed = free_chain(&mut self.chunks, cell.chain & CHAIN_MASK);
        let mut next = CHAIN_END;
        for pair in kept.chunks(2) {
            let mut chunk = super::Chunk {
                next,
                ..Default::default()
            };
            for (offset, &(origin, count)) in pair.iter().enumerate() {
                chunk.origin[offset] = origin;
                chunk.count[offset] = count;
            }
            next = self.chunks.insert(chunk).unwrap_or(next);
            freed -= 1;
        }
        // Replaces the chunk id in the low bits, and keeps the flags above it.
        cell.chain = (cell.chain & !CHAIN_MASK) | next;
        group.chunk_count -= freed;
        self.chunk_usage.subtract(group.limiter, freed);
    }
}
