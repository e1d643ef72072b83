//! Sums the counts of retired origins into one count per key, the archive. spec: rep-19, rep-20
//!
//! An archive count never exceeds what its retired origins admitted. The archive's name is a hash
//! of those origins, so only members that agree on them merge their archives.

use std::collections::{BTreeMap, BTreeSet};

use gabion_wire::{origin_weight, Origin, Retirement};

use super::origins::{is_archive, OriginIdx, ARCHIVE_NODE};
use super::{free_chain, Cells, Shelf, CHAIN_END, CHAIN_MASK};
use crate::limits::MS;
use crate::slot::Slot;

/// Epochs that end sooner than this after a retirement are left to expire. Part of the protocol.
const MIN_REMAINING_MS: u64 = 600_000;

/// When an epoch starts and stops counting; `None` for a token bucket's slot, which has no sum.
type Span = Option<(u64, u64)>;

/// How an origin's counts enter the totals of a shelf.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Role {
    #[default]
    Active,
    /// Retired by the compaction that is running: not yet in the archive.
    Retiring,
    /// Its counts may be in the archive already.
    Retired,
    Archive,
}

/// The counts of one key, summed by [`Role`].
type Sums = [u64; 4];

/// A lower bound on what all retired origins admitted.
fn archived([_, retiring, retired, archive]: Sums) -> u64 {
    archive.max(retired) + retiring
}

fn applies(span: Span, at_ms: u64, until_ms: u64) -> bool {
    span.is_some_and(|(start, end)| {
        start <= at_ms && end.saturating_sub(at_ms) > MIN_REMAINING_MS && end <= until_ms
    })
}

#[derive(Debug, Default)]
pub(super) struct Retired {
    entries: BTreeSet<Retirement>,
    me: Option<Origin>,
}

impl Retired {
    fn role(&self, origin: Origin, span: Span) -> Role {
        let first = Retirement {
            origin,
            at_ms: 0,
            until_ms: 0,
        };
        let mut own = self
            .entries
            .range(first..)
            .take_while(|r| r.origin == origin);
        match own.any(|r| applies(span, r.at_ms, r.until_ms)) {
            _ if is_archive(origin) => Role::Archive,
            true => Role::Retired,
            false => Role::Active,
        }
    }

    /// For a new shelf: the hash of its retired origins, and this member's role.
    pub(super) fn summary(&self, span: Span) -> (u64, Role) {
        if span.is_none_or(|(start, end)| end - start <= MIN_REMAINING_MS) {
            return (0, Role::Active);
        }
        let hash = hash_of(&origins_on(span, &self.entries));
        (hash, self.me.map_or(Role::Active, |me| self.role(me, span)))
    }
}

fn origins_on<'r>(span: Span, all: impl IntoIterator<Item = &'r Retirement>) -> Vec<Origin> {
    let applying = all
        .into_iter()
        .filter(|r| applies(span, r.at_ms, r.until_ms));
    let mut origins: Vec<_> = applying.map(|r| r.origin).collect();
    origins.dedup();
    origins
}

fn hash_of(origins: &[Origin]) -> u64 {
    origins
        .iter()
        .fold(0, |sum, origin| sum.wrapping_add(origin_weight(*origin)))
}

impl Cells {
    pub(super) fn span_ms(&self, limiter: u16, epoch: u64) -> Span {
        let start_ns = epoch.saturating_mul(self.limiters[usize::from(limiter)].epoch_ns);
        Slot::of(epoch)
            .is_none()
            .then(|| (start_ns / MS, self.deadlines_ns(limiter, epoch).0 / MS))
    }

    pub(super) fn role_on(&self, shelf: &Shelf, origin: OriginIdx) -> Role {
        let span = self.span_ms(shelf.limiter, shelf.epoch);
        self.origins
            .name(origin)
            .map_or(Role::Active, |name| self.retired.role(name, span))
    }

    /// False for an archive of other origins than those that are retired here.
    pub(crate) fn accepts(&self, shelf: u32, origin: Origin) -> bool {
        !is_archive(origin)
            || self
                .shelf(shelf)
                .is_some_and(|s| s.archive == origin.incarnation)
    }

    /// Whether peers took this member for departed.
    pub(crate) fn is_self_retired(&self) -> bool {
        self.retired
            .entries
            .iter()
            .any(|r| Some(r.origin) == self.retired.me)
    }

    /// [`Cells::remote_total`] on a shelf with retired origins.
    pub(super) fn compacted_total(&self, shelf: &Shelf, id: u32) -> u64 {
        let (mut sums, own) = (Sums::default(), u64::from(self.cell(id).own));
        sums[shelf.own_role as usize] = own;
        self.each_origin(id, &mut |origin, count| {
            sums[shelf.origin(origin).map_or(Role::Active, |sum| sum.role) as usize] +=
                u64::from(count);
        });
        if shelf.own_role == Role::Retired && own == 0 {
            // The table may hold own hits that are in the archive and have not been read yet.
            sums[Role::Archive as usize] = 0;
        }
        sums[Role::Active as usize] + archived(sums) - own
    }

    /// The origins that could be retired at `at_ms`, with a digest of their counts; and when the
    /// last of their epochs ends.
    pub(crate) fn compactable(&self, at_ms: u64) -> (BTreeMap<Origin, u64>, u64) {
        let (mut digests, mut until_ms) = (BTreeMap::new(), 0);
        for shelf in self.shelves.iter().flatten() {
            let span = self.span_ms(shelf.limiter, shelf.epoch);
            let Some((_, end_ms)) = span.filter(|_| applies(span, at_ms, u64::MAX)) else {
                continue;
            };
            let active = shelf
                .origins
                .iter()
                .filter(|sum| sum.role == Role::Active && sum.rows > 0);
            for (name, hash) in
                active.filter_map(|sum| Some((self.origins.name(sum.origin)?, sum.sum)))
            {
                let digest: &mut u64 = digests.entry(name).or_default();
                (*digest, until_ms) = (digest.wrapping_add(hash), until_ms.max(end_ms));
            }
        }
        (digests, until_ms)
    }

    /// Moves the counts of newly retired origins into the archive. No total changes.
    pub(crate) fn retire(&mut self, new: BTreeSet<Retirement>, me: Origin) {
        self.retired.me = Some(me);
        for ((limiter, epoch), at) in self.by_epoch.clone() {
            let span = self.span_ms(limiter, epoch);
            let mut origins = origins_on(span, &new);
            origins.retain(|origin| self.retired.role(*origin, span) == Role::Active);
            if !origins.is_empty() {
                self.compact_shelf(at, &origins, me);
            }
        }
        self.retired.entries.extend(new);
    }

    pub(crate) fn forget_retirement(&mut self, expired: &Retirement) {
        self.retired.entries.remove(expired);
    }

    fn compact_shelf(&mut self, at: u32, retiring: &[Origin], me: Origin) {
        let Some(shelf) = self.shelves[at as usize].as_deref_mut() else {
            return;
        };
        shelf.archive = shelf.archive.wrapping_add(hash_of(retiring));
        let mut own_role = shelf.own_role;
        if retiring.contains(&me) {
            (own_role, shelf.own_role) = (Role::Retiring, Role::Retired);
        }
        let archive = self.origins.intern(Origin {
            node: ARCHIVE_NODE,
            incarnation: shelf.archive,
        });
        let mut roles = BTreeMap::new();
        shelf.origins.retain(|sum| {
            let retires = self
                .origins
                .name(sum.origin)
                .is_some_and(|name| retiring.binary_search(&name).is_ok());
            let role = if retires { Role::Retiring } else { sum.role };
            if role != Role::Active {
                roles.insert(sum.origin, role);
                self.origins.release(sum.origin);
                self.counts -= u64::from(sum.rows);
                self.sums_left += 1;
            }
            role == Role::Active
        });
        if roles.is_empty() && own_role == Role::Active {
            return;
        }
        let (mut ids, mut kept) = (shelf.index.ids_from(0).collect::<Vec<_>>(), Vec::new());
        ids.sort_unstable();
        for id in ids {
            let mut sums = Sums::default();
            sums[own_role as usize] = self.cell(id).own.into();
            kept.clear();
            self.each_origin(id, &mut |origin, count| match roles.get(&origin) {
                Some(role) => sums[*role as usize] += u64::from(count),
                None => kept.push((origin, count)),
            });
            let count = u32::try_from(archived(sums)).unwrap_or(u32::MAX);
            if count > 0 {
                self.replace_chain(at, id, &kept);
                // With a full pool this would evict a cell that has not been rewritten yet.
                if let Some(archive) =
                    archive.filter(|_| kept.len() % 2 == 1 || !self.chunks.is_full())
                {
                    self.evicted += u64::from(self.raise_remote(at, id, archive, count).is_err());
                }
            }
        }
    }

    /// Leaves a cell with only the `kept` ones of its remote counts. Digests are not updated.
    fn replace_chain(&mut self, at: u32, id: u32, kept: &[(OriginIdx, u32)]) {
        let (Some(cell), Some(shelf)) = (self.cells.get_mut(id), &mut self.shelves[at as usize])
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
            for (slot, count) in pair.iter().enumerate() {
                (chunk.origin[slot], chunk.count[slot]) = *count;
            }
            next = self.chunks.insert(chunk).unwrap_or(next);
            freed -= 1;
        }
        cell.chain = cell.chain & !CHAIN_MASK | next;
        shelf.chunk_count -= freed;
        self.chunk_usage.subtract(shelf.limiter, freed);
    }
}
