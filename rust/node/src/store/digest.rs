//! Digests by key partition, and operations on the counts of all origins at once.
//!
//! Repair finds the rows that differ between two members by splitting an epoch group into 2^`bits`
//! partitions of keys, and comparing a sum of row hashes for each partition. Only the partitions
//! that differ are sent. spec: rep-7
//!
//! Those sums cover one origin, where `None` is this member, or with forwarding all origins. Such a
//! *whole* digest adds up each origin's digest times a hash of the origin's name, its *weight*, so
//! two members match only if they hold the same counts from the same origins. spec: wire-82

use gabion_wire::{Origin, origin_weight, partition_of, row_digest};

use super::{Backoff, CHAIN_END, CHAIN_MASK, Cells, Gap, OriginSum, Refused};
use crate::store::origins::{NO_ORIGIN, OriginIdx};

/// One origin's count before and after a merge.
struct Change {
    origin: OriginIdx,
    /// 0 if the origin is not in the cell's chain yet.
    old: u32,
    new: u32,
}

impl Cells {
    /// An origin's digest in an epoch group, if the epoch group has one.
    pub(crate) fn held_sum(&mut self, group: u32, origin: OriginIdx) -> Option<&mut OriginSum> {
        self.group_mut(group)?.origin_mut(origin)
    }

    /// When this member may next fetch its own counts in an epoch group from a peer.
    pub(crate) fn own_backoff(&mut self, group: u32) -> Option<&mut Backoff> {
        Some(&mut self.group_mut(group)?.own_backoff)
    }

    /// Sums of the partitions `first..first + n` of a split into 2^`bits`. spec: rep-7
    pub(crate) fn partition_sums(
        &self,
        group: u32,
        origin: Option<OriginIdx>,
        bits: u8,
        first: u32,
        n: usize,
    ) -> Vec<u64> {
        let mut sums = vec![0u64; n];
        let Some(s) = self.group(group) else {
            return sums;
        };
        s.index.visit(bits, first as usize, n, &mut |id| {
            let key = self.cells.get(id).key();
            // For this member, that is the published count (`emitted`), which is all that peers can
            // have. `visit` may also yield keys of neighbouring partitions, which are skipped.
            let count = self.announced(id, origin);
            if count > 0
                && let Some(offset) = partition_of(key, bits).checked_sub(first)
                && let Some(sum) = sums.get_mut(offset as usize)
            {
                *sum = sum.wrapping_add(row_digest(key, count));
            }
        });
        sums
    }

    /// Ids in one partition that hold a count of `origin`.
    pub(crate) fn partition_ids(
        &self,
        group: u32,
        origin: Option<OriginIdx>,
        bits: u8,
        partition: u32,
    ) -> Vec<u32> {
        let mut ids = self.whole_ids(group, bits, partition);
        ids.retain(|id| self.announced(*id, origin) > 0);
        ids
    }

    /// Fills `out` with a cell's remote counts, sorted by origin.
    pub(crate) fn counts_of(&self, id: u32, out: &mut Vec<(OriginIdx, u32)>) {
        out.clear();
        self.each_origin(id, &mut |origin, count| out.push((origin, count)));
        out.sort_unstable();
    }

    /// Merges the counts of several origins by maximum. `counts` must be sorted by origin, without
    /// duplicates. On return it holds the origins whose counts rose, each with its increase.
    ///
    /// # Errors
    /// The store is full. Existing counts were raised, but some new ones were not added.
    pub(crate) fn raise_many(
        &mut self,
        group: u32,
        id: u32,
        counts: &mut Vec<(OriginIdx, u32)>,
    ) -> Result<(), Refused> {
        let cell = self.cell(id);
        let mut changes: Vec<Change> = counts
            .iter()
            .map(|&(origin, new)| Change {
                origin,
                old: 0,
                new,
            })
            .collect();
        let mut next = cell.chain & CHAIN_MASK;
        let mut gap = None;
        let mut found = 0;
        // One pass raises the counts that exist, and finds a free place for a new origin.
        while next != CHAIN_END && (found < changes.len() || gap.is_none()) {
            let Some(chunk) = self.chunks.get_mut(next) else {
                break;
            };
            for offset in 0..2 {
                let origin = chunk.origin[offset];
                if origin == NO_ORIGIN {
                    gap.get_or_insert(Gap {
                        chunk: next,
                        offset,
                    });
                } else if let Ok(i) = changes.binary_search_by_key(&origin, |change| change.origin)
                {
                    found += 1;
                    changes[i].old = chunk.count[offset];
                    chunk.count[offset] = chunk.count[offset].max(changes[i].new);
                }
            }
            next = chunk.next;
        }
        counts.clear();
        let mut refused = None;
        for Change { origin, old, new } in changes {
            if new <= old {
                continue;
            }
            if old == 0 {
                let free_gap = gap.take();
                if let Err(why) = self.add_origin(group, id, free_gap, origin, new) {
                    refused = Some(why);
                    continue;
                }
                if free_gap.is_none() {
                    // The new chunk heads the chain, and is half empty.
                    let chunk = self.cell(id).chain & CHAIN_MASK;
                    gap = Some(Gap { chunk, offset: 1 });
                }
            }
            // Updates the origin's digest.
            self.account(group, origin, cell.key(), old, new);
            counts.push((origin, new - old));
        }
        refused.map_or(Ok(()), Err)
    }

    /// An epoch group's whole digest: the row count and sum over all origins, including this member
    /// (`me`).
    pub(crate) fn whole_of(&self, group: u32, me: Origin) -> (u32, u64) {
        let Some(s) = self.group(group) else {
            return (0, 0);
        };
        let mut rows = s.own_rows;
        let mut sum = s.own_sum.wrapping_mul(origin_weight(me));
        for held in s.origins.iter().filter(|held| held.rows > 0) {
            if let Some(name) = self.origins.name(held.origin) {
                rows = rows.saturating_add(held.rows);
                sum = sum.wrapping_add(held.sum.wrapping_mul(origin_weight(name)));
            }
        }
        (rows, sum)
    }

    /// [`Cells::whole_of`] by partition: `first..first + n` of 2^`bits`.
    pub(crate) fn whole_sums(
        &self,
        group: u32,
        me: Origin,
        bits: u8,
        first: u32,
        n: usize,
    ) -> Vec<u64> {
        let mut sums = vec![0u64; n];
        let Some(s) = self.group(group) else {
            return sums;
        };
        // A weight is a SipHash, so it is computed once per origin rather than once per count.
        let most = s.origins.last().map_or(0, |o| usize::from(o.origin) + 1);
        let mut weights = vec![0u64; most];
        for held in &s.origins {
            let weight = self.origins.name(held.origin).map_or(0, origin_weight);
            weights[usize::from(held.origin)] = weight;
        }
        let mine = origin_weight(me);
        s.index.visit(bits, first as usize, n, &mut |id| {
            let cell = self.cell(id);
            let key = cell.key();
            let offset = partition_of(key, bits).checked_sub(first);
            let Some(sum) = offset.and_then(|i| sums.get_mut(i as usize)) else {
                return;
            };
            if cell.emitted > 0 {
                *sum = sum.wrapping_add(row_digest(key, cell.emitted).wrapping_mul(mine));
            }
            self.each_origin(id, &mut |origin, count| {
                let weight = weights.get(usize::from(origin)).copied().unwrap_or(0);
                *sum = sum.wrapping_add(row_digest(key, count).wrapping_mul(weight));
            });
        });
        sums
    }

    /// The ids of all cells in one partition.
    pub(crate) fn whole_ids(&self, group: u32, bits: u8, partition: u32) -> Vec<u32> {
        let mut ids = Vec::new();
        if let Some(s) = self.group(group) {
            s.index.visit(bits, partition as usize, 1, &mut |id| {
                if partition_of(self.cell(id).key(), bits) == partition {
                    ids.push(id);
                }
            });
        }
        ids
    }
}

#[cfg(test)]
#[allow(clippy::cast_possible_truncation)]
mod tests {
    use super::*;
    use crate::limits::Tunables;
    use gabion_rule::{ClusterTime, Key};

    const LIMITER: crate::LimiterSpec = crate::LimiterSpec {
        short: 1,
        digest: 1,
        epoch_ns: 1,
        live_epochs: 1,
        limit: 100,
        error_budget_ppm: 0,
    };

    fn name(n: u64) -> Origin {
        Origin {
            node: n,
            incarnation: n ^ 99,
        }
    }

    #[test]
    fn a_batch_merge_equals_single_merges() {
        let t = Tunables::default();
        let mut many = Cells::new(&t, &[LIMITER]);
        let mut each = Cells::new(&t, &[LIMITER]);
        for cells in [&mut many, &mut each] {
            (1..60).for_each(|n| assert!(cells.origins.intern(name(n)).is_some()));
            cells.group_or_new(0, 1).unwrap();
        }
        let mut x = 5u64;
        let mut draw = |n: u64| {
            x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (x >> 33) % n
        };
        for _ in 0..300 {
            let key = Key::new(draw(5) << 45, 3);
            let mut counts: Vec<(OriginIdx, u32)> = (0..draw(50))
                .map(|_| (draw(59) as u16, draw(40) as u32 + 1))
                .collect();
            counts.sort_unstable();
            counts.dedup_by_key(|c| c.0);
            let a = many.find_or_insert(0, key, Some(0), 1).unwrap();
            let b = each.find_or_insert(0, key, Some(0), 1).unwrap();
            let mut rose = Vec::new();
            for (origin, count) in &counts {
                let rise = each.raise_remote(0, b, *origin, *count).unwrap();
                if rise > 0 {
                    rose.push((*origin, rise));
                }
            }
            many.raise_many(0, a, &mut counts).unwrap();
            assert_eq!(counts, rose);
            let mut held = Vec::new();
            let mut known = Vec::new();
            many.counts_of(a, &mut held);
            each.counts_of(b, &mut known);
            assert_eq!(held, known);
            assert_eq!(many.remote_total(a), each.remote_total(b));
        }
        let me = name(1_000);
        assert_eq!(many.whole_of(0, me), each.whole_of(0, me));
        let parts = many.whole_sums(0, me, 3, 0, 8);
        let sum = parts.iter().fold(0u64, |s, p| s.wrapping_add(*p));
        assert_eq!(sum, many.whole_of(0, me).1);
        let ids: usize = (0..8).map(|p| many.whole_ids(0, 3, p).len()).sum();
        assert_eq!(ids, 5);
    }

    #[test]
    fn digests_and_indexes_stay_consistent_under_eviction() {
        let t = Tunables {
            max_cells: 2_000,
            max_chunks: 2_100,
            ..Tunables::default()
        };
        let mut cells = Cells::new(&t, &[LIMITER; 3]);
        (1..9).for_each(|n| assert!(cells.origins.intern(name(n)).is_some()));
        let mut x = 5u64;
        let mut draw = |n: u64| {
            x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (x >> 33) % n
        };
        for step in 0..30_000 {
            let group = cells.group_or_new((step / 10_000) as u16, draw(2)).unwrap();
            let hash = draw(1_500).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let count = draw(90) as u32 + 1;
            if let Ok(id) = cells.find_or_insert(group, Key::new(hash >> 16, hash), None, count) {
                cells.raise_own(id, count);
                cells.publish(group, id, step);
                let _ = cells.raise_remote(group, id, draw(8) as u16, count);
            }
        }
        assert!(cells.take_evicted() > 5_000);
        let me = name(99);
        let mut found = 0;
        for group in 0..6 {
            assert_eq!(
                cells.whole_sums(group, me, 0, 0, 1),
                [cells.whole_of(group, me).1]
            );
            for id in cells.whole_ids(group, 0, 0) {
                assert_eq!(cells.find(group, cells.cell(id).key()), Some(id));
                found += 1;
            }
        }
        assert_eq!(found, cells.len());
        cells.expire(ClusterTime::MAX);
        assert_eq!(cells.counts(), 0);
        assert!(!cells.reclaim(usize::MAX));
        assert!(cells.bytes() < 1_000, "{} bytes leaked", cells.bytes());
    }

    #[test]
    fn a_count_under_another_origin_changes_the_whole_digest() {
        let t = Tunables::default();
        let whole = |origin: u64| {
            let mut cells = Cells::new(&t, &[LIMITER]);
            let idx = cells.origins.intern(name(origin)).unwrap();
            let group = cells.group_or_new(0, 1).unwrap();
            let id = cells
                .find_or_insert(group, Key::new(1, 2), None, 1)
                .unwrap();
            cells.raise_many(group, id, &mut vec![(idx, 4)]).unwrap();
            cells.whole_of(group, name(9))
        };
        assert_eq!(whole(3), whole(3));
        assert_ne!(whole(3), whole(4));
    }
}
