//! The store's two kinds of record, which are small because there can be millions. They refer to
//! each other by id, which takes half the space of a pointer.

use gabion_rule::Key;

use super::origins::{NO_ORIGIN, OriginIdx};
use super::pool::Record;

/// Chunk ids take 29 bits of a cell's chain word; three bits are flags.
///
/// The word `0x4000_0005` thus belongs to an [`URGENT`] cell whose first chunk has the id 5.
const CHAIN_BITS: u32 = 29;
pub(super) const CHAIN_MASK: u32 = (1 << CHAIN_BITS) - 1;
/// The chunk id that ends a chain.
pub(super) const CHAIN_END: u32 = CHAIN_MASK;

/// Cell flag: its unpublished hits are not urgent, and wait for the next periodic flush.
pub(crate) const COLD: u32 = 1 << 29;
/// Cell flag: its unpublished hits must reach peers soon, and wait for the next send round.
pub(crate) const URGENT: u32 = 1 << 30;
/// Cell flag: the sum of its remote counts has risen, and waits for the node's caller to poll it.
pub(crate) const TOTAL_QUEUED: u32 = 1 << 31;

/// One key's counts in one epoch. Packed into 29 bytes, since there may be ten million.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed)]
pub(crate) struct Cell {
    pub(super) key: [u8; 12],
    /// The hits that this run of the member has admitted.
    pub(crate) own: u32,
    /// The published part of `own`, which links send and the digest covers.
    pub(crate) emitted: u32,
    /// The low byte of its latest position in the dirty log, the list of published cells. Links
    /// skip a cell's entries at other positions. One superseded entry in 256 is mistaken for the
    /// latest, which only costs a duplicate row.
    pub(crate) pos: u8,
    /// The id of its first chunk, and the flags.
    pub(super) chain: u32,
    /// The id of its epoch group, which gives its limiter and epoch.
    pub(super) group: u32,
}

/// The value that a free id reads as: no counts and no epoch group.
impl Default for Cell {
    fn default() -> Self {
        Cell {
            key: [0; 12],
            own: 0,
            emitted: 0,
            pos: 0,
            chain: CHAIN_END,
            group: u32::MAX,
        }
    }
}

impl Cell {
    pub(crate) fn key(&self) -> Key {
        Key::from_bytes(self.key)
    }

    pub(crate) fn has(&self, flag: u32) -> bool {
        self.chain & flag != 0
    }
}

/// Two remote origins' counts. A cell's chunks form a linked list, its *chain*.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(super) struct Chunk {
    /// `NO_ORIGIN` marks an unused place.
    pub(super) origin: [OriginIdx; 2],
    pub(super) count: [u32; 2],
    /// The id of the next chunk, or `CHAIN_END`.
    pub(super) next: u32,
}

impl Default for Chunk {
    fn default() -> Self {
        Chunk {
            origin: [NO_ORIGIN; 2],
            count: [0; 2],
            next: CHAIN_END,
        }
    }
}

impl Record for Cell {
    fn is_blank(&self) -> bool {
        self.group == u32::MAX
    }
}

impl Record for Chunk {
    fn is_blank(&self) -> bool {
        self.origin == [NO_ORIGIN; 2]
    }
}
