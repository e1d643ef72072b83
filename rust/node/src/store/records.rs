//! The store's two kinds of record.
//!
//! A *cell* holds one key's local count in one epoch. The counts of remote origins (runs of other
//! members) hang off it in a linked list of *chunks*, its *chain*. Both kinds live in pools and
//! refer to each other by id, which takes half the space of a pointer.

use gabion_rule::Key;

use super::origins::{NO_ORIGIN, OriginIdx};
use super::pool::Record;

/// Chunk ids take 29 bits of a cell's chain word; three bits are flags.
///
/// The word `0x4000_0005` thus belongs to an [`URGENT`] cell whose first chunk has the id 5.
const CHAIN_BITS: u32 = 29;
pub(super) const CHAIN_MASK: u32 = (1 << CHAIN_BITS) - 1;
pub(super) const CHAIN_END: u32 = CHAIN_MASK;

/// Cell flag: queued for the next flush.
pub(crate) const COLD: u32 = 1 << 29;
/// Cell flag: queued for the next send round.
pub(crate) const URGENT: u32 = 1 << 30;
/// Cell flag: its new total is waiting to be polled.
pub(crate) const TOTAL_QUEUED: u32 = 1 << 31;

/// One key's counts in one epoch. Packed into 29 bytes, since there may be ten million.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed)]
pub(crate) struct Cell {
    pub(super) key: [u8; 12],
    /// Own count of this incarnation.
    pub(crate) own: u32,
    /// The published part of `own`, which links send and the digest covers.
    pub(crate) emitted: u32,
    /// The low byte of its latest dirty log position. One superseded entry in 256 is mistaken for
    /// the latest, which only costs a duplicate row.
    pub(crate) pos: u8,
    /// The id of its first chunk, and the flags.
    pub(super) chain: u32,
    pub(super) shelf: u32,
}

/// The value that a free id reads as: no counts and no shelf.
impl Default for Cell {
    fn default() -> Self {
        Cell {
            key: [0; 12],
            own: 0,
            emitted: 0,
            pos: 0,
            chain: CHAIN_END,
            shelf: u32::MAX,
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

/// Two remote origins' counts.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(super) struct Chunk {
    pub(super) origin: [OriginIdx; 2],
    pub(super) count: [u32; 2],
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
        self.shelf == u32::MAX
    }
}

impl Record for Chunk {
    fn is_blank(&self) -> bool {
        self.origin == [NO_ORIGIN; 2]
    }
}
