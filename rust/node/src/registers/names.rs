//! The part of the register log that replicates customers' names, for usage exports. spec: use-8
//!
//! A member can have a name for each of its customers, so the node keeps no copy of them. The log
//! only says which indexes in the adapter's store have changed, and a frame gets what is there when
//! it is sent. The adapter *seals* (encrypts) the names, so they are opaque bytes here.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use super::Registers;

/// The most bytes of received names that are kept, in case the adapter never takes them.
const RECEIVED_BYTES_MAX: usize = 1 << 24;

/// The adapter's store of names, with which a usage export labels the hashed counter keys.
pub trait NameSource: Debug + Send + Sync + RefUnwindSafe {
    /// Seals the names at the first few `indexes` into at most `room` bytes. Returns the sealed
    /// bytes, and how many indexes it has used, which is at least one.
    fn for_peers(&self, indexes: &mut dyn Iterator<Item = u32>, room: usize) -> (Vec<u8>, usize);

    /// Seals all names, with the texts that peers must not get.
    fn for_state_file(&self) -> Vec<u8>;
}

#[derive(Clone, Copy, Debug)]
struct Change {
    /// The position in the register log. Names and other registers draw from one sequence, so a
    /// link needs only one cursor for both.
    position: u64,
    index: u32,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct NameLog {
    /// The adapter's store. No names are sent until the adapter has set it.
    pub(crate) source: Option<Arc<dyn NameSource>>,
    /// In the order of their positions.
    changes: Vec<Change>,
    /// The length of `changes` after the last `compact`.
    distinct: usize,
    /// Sealed names from peers and from the state file.
    pub(crate) waiting: Vec<Vec<u8>>,
    /// The bytes of `waiting` that came from peers.
    received_bytes: usize,
}

impl NameLog {
    /// The position of the latest change; 0 before the first.
    pub(crate) fn head(&self) -> u64 {
        self.changes.last().map_or(0, |change| change.position)
    }

    fn after(&self, cursor: u64) -> &[Change] {
        let first = self
            .changes
            .partition_point(|change| change.position <= cursor);
        &self.changes[first..]
    }

    /// The position of the first change after `cursor`, which is where a link has got to.
    pub(super) fn next_position(&self, cursor: u64) -> Option<u64> {
        Some(self.after(cursor).first()?.position)
    }

    /// Seals as many of the names after position `cursor` and before position `before` as fit in
    /// `room` bytes. Returns the bytes, and the position of the last name in them. The caller
    /// passes the position of the next other register as `before`, so that the link's cursor skips
    /// none.
    pub(super) fn section(&self, cursor: u64, before: u64, room: usize) -> Option<(Vec<u8>, u64)> {
        let changes = self.after(cursor);
        let due = changes.iter().take_while(|change| change.position < before);
        let mut indexes = due.map(|change| change.index).peekable();
        indexes.peek()?;
        let (sealed, used) = self.source.as_ref()?.for_peers(&mut indexes, room);
        Some((sealed, changes.get(used.checked_sub(1)?)?.position))
    }

    /// Keeps sealed names from a peer for the adapter, or drops them if too many are waiting.
    pub(crate) fn receive(&mut self, sealed: Vec<u8>) {
        if self.received_bytes < RECEIVED_BYTES_MAX {
            self.received_bytes += sealed.len();
            self.waiting.push(sealed);
        }
    }

    pub(crate) fn take(&mut self) -> Vec<Vec<u8>> {
        self.received_bytes = 0;
        std::mem::take(&mut self.waiting)
    }

    /// Keeps only the latest change of each index, once half of the log may be outdated. A log of
    /// up to 16,384 changes is left as it is.
    fn compact(&mut self) {
        if self.changes.len() > 2 * self.distinct.max(1 << 13) {
            let mut seen = BTreeSet::new();
            self.changes.reverse();
            self.changes.retain(|change| seen.insert(change.index));
            self.changes.reverse();
            self.distinct = self.changes.len();
        }
    }
}

impl Registers {
    /// Records that the names at these indexes have changed.
    pub(crate) fn log_names(&mut self, indexes: &[u32]) {
        for &index in indexes {
            self.head += 1;
            let position = self.head;
            self.names.changes.push(Change { position, index });
        }
        self.names.compact();
    }
}
