//! A *shelf*: the part of the store for one limiter and epoch, whose cells expire together.
//!
//! A shelf has the index from keys to cells, and a running digest for each origin (one run of a
//! member) that has counts on it. A digest is a row count and a sum of row hashes, so it can be
//! updated with each count and compared with a peer's without reading any cell.

use super::archive::Role;
use super::index::Index;
use crate::store::origins::OriginIdx;

/// When a digest may be repaired again.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backoff {
    pub(crate) next_ns: u64,
    /// How often the wait has doubled.
    pub(crate) doublings: u8,
    /// Low half of the digest that the last repair was for.
    pub(crate) hash: u32,
}

/// One origin's digest and repair state on one shelf.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OriginSum {
    pub(crate) origin: OriginIdx,
    pub(super) role: Role,
    pub(crate) rows: u32,
    pub(crate) sum: u64,
    pub(crate) backoff: Backoff,
    /// A peer with a lower node id that announced the same digest, and when. While it does, this
    /// member need not. spec: rep-10
    pub(crate) served_by: u64,
    pub(crate) served_at_ns: u64,
}

/// All cells of one (limiter, epoch).
#[derive(Debug, Default)]
pub(crate) struct Shelf {
    pub(crate) limiter: u16,
    pub(crate) epoch: u64,
    /// With `own_sum`, the digest of this member's published counts.
    pub(crate) own_rows: u32,
    pub(crate) own_sum: u64,
    pub(crate) own_backoff: Backoff,
    /// The digests of remote origins, sorted by origin index.
    pub(crate) origins: Vec<OriginSum>,
    /// Counts were refused or evicted, which explains why digests differ. spec: rep-9
    pub(super) lossy: bool,
    pub(super) index: Index,
    /// Identifies the set of retired origins; 0 for none.
    pub(super) archive: u64,
    pub(super) own_role: Role,
    /// Counts of a retired origin have arrived since the last compaction.
    pub(super) has_late_counts: bool,
    pub(super) cell_count: u32,
    pub(super) chunk_count: u32,
}

impl Shelf {
    /// Whether some counts may be in the archive as well, so that they cannot just be added up.
    pub(super) fn overlaps_archive(&self) -> bool {
        self.has_late_counts || self.own_role == Role::Retired
    }

    pub(crate) fn origin(&self, origin: OriginIdx) -> Option<&OriginSum> {
        self.origins
            .binary_search_by_key(&origin, |s| s.origin)
            .ok()
            .map(|i| &self.origins[i])
    }

    pub(crate) fn origin_mut(&mut self, origin: OriginIdx) -> Option<&mut OriginSum> {
        let i = self
            .origins
            .binary_search_by_key(&origin, |s| s.origin)
            .ok()?;
        Some(&mut self.origins[i])
    }
}
