//! An epoch group: the part of the store for one limiter and epoch, whose cells expire together.

use gabion_rule::Monotonic;

use super::archive::Role;
use super::index::Index;
use crate::store::origins::OriginIdx;

/// When a digest may be repaired again. Some differences last, so the wait grows while repairs
/// change nothing.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backoff {
    pub(crate) next_at: Monotonic,
    /// How often the wait has doubled.
    pub(crate) doublings: u8,
    /// Low half of the digest that the last repair was for.
    pub(crate) hash: u32,
}

/// One origin's digest and repair state in one epoch group. A digest is a row count and a sum of
/// row hashes, so it can be updated with each count and compared with a peer's without reading any
/// cell.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OriginSum {
    pub(crate) origin: OriginIdx,
    /// Whether the origin is active, retired, or the archive itself.
    pub(super) role: Role,
    pub(crate) rows: u32,
    pub(crate) sum: u64,
    pub(crate) backoff: Backoff,
    /// For a departed origin: a peer with a lower node id that announced the same digest, and when.
    /// While that peer announces the digest, this member need not. spec: rep-10
    pub(crate) served_by: u64,
    pub(crate) served_at: Monotonic,
}

/// All cells of one (limiter, epoch).
#[derive(Debug, Default)]
pub(crate) struct EpochGroup {
    pub(crate) limiter: u16,
    pub(crate) epoch: u64,
    /// With `own_sum`, the digest of this member's published counts.
    pub(crate) own_rows: u32,
    pub(crate) own_sum: u64,
    /// For repairs of this member's own counts, which a peer may hold after this member lost them.
    pub(crate) own_backoff: Backoff,
    /// The digests of remote origins, sorted by origin index.
    pub(crate) origins: Vec<OriginSum>,
    /// Counts were refused or evicted, which explains why digests differ. spec: rep-9
    pub(super) lossy: bool,
    /// Its rule has lost counts in order to spare another quota's, so it cannot grow by taking.
    pub(super) has_spared: bool,
    pub(super) index: Index,
    /// A hash of the set of origins that the archive covers; 0 for none.
    pub(super) archive: u64,
    /// Whether this member itself is retired here, because its peers took it for departed.
    pub(super) own_role: Role,
    /// Counts of a retired origin have arrived since its counts were merged into the archive. They
    /// may be in the archive already.
    pub(super) has_late_counts: bool,
    /// The records that it takes from the store's two pools.
    pub(super) cell_count: u32,
    pub(super) chunk_count: u32,
}

impl EpochGroup {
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
