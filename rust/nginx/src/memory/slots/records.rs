//! Records in shared memory which worker holds each slot. spec: slt-10
//!
//! The table of slots has only totals, so a crashed worker's slots would stay taken for ever.
//! Records come in *chunks*, which a worker claims under its process id.
//!
//! ```text
//! owners   a bound on the chunks ever used, then a process id for each chunk; 0 if it is free
//! records  a key's id and a weight; 0 if the record is free
//! ```

use std::cell::RefCell;

use gabion_table::in_flight::{Slot, Want};
use gabion_table::{Mem as _, RawMem};

/// Records in a chunk. Within its own chunks, a worker finds a free record without contention.
const CHUNK: u32 = 32;
const RECORD_WORDS: usize = 2;
/// The records take one third of the memory, and the table of slots has the rest.
const RECORDS_FRACTION: usize = 3;
/// The word of `owners` that bounds the chunks ever used, so that `reap` need not scan all of them.
const AT_USED: usize = 0;

/// One process's access to the records of a *part*, which is one piece of the shared memory for
/// slots. A reload can add parts.
pub(super) struct Records {
    owners: RawMem,
    records: RawMem,
    /// This process's unused records.
    free: RefCell<Vec<u32>>,
}

impl Records {
    /// Opens the start of a part of `words` words, and returns how many of them that takes.
    pub(super) fn open(
        words: usize,
        slice: impl Fn(usize, usize) -> Result<RawMem, String>,
    ) -> Result<(Self, usize), String> {
        let chunks = words / RECORDS_FRACTION / RECORD_WORDS / CHUNK as usize;
        // The records start on a cache line of 8 words.
        let owner_words = (chunks + 1).next_multiple_of(8);
        let record_words = chunks * CHUNK as usize * RECORD_WORDS;
        let records = Records {
            owners: slice(0, chunks + 1)?,
            records: slice(owner_words, record_words)?,
            free: RefCell::default(),
        };
        Ok((records, owner_words + record_words))
    }

    fn owner_at(chunk: u32) -> usize {
        chunk as usize + 1
    }

    /// Makes this process the owner of the first chunk that has none.
    fn own_free_chunk(&self) -> Option<u32> {
        let pid = std::process::id().into();
        let chunks = u32::try_from(self.owners.len() - 1).ok()?;
        for chunk in 0..chunks {
            let at = Self::owner_at(chunk);
            if self.owners.load(at) != 0 {
                continue;
            }
            if self.owners.cas(at, 0, pid).is_ok() {
                return Some(chunk);
            }
        }
        None
    }

    /// Claims a chunk, adds its records to `free`, and returns one of them.
    #[cold]
    fn claim_chunk(&self, free: &mut Vec<u32>) -> Option<u32> {
        let chunk = self.own_free_chunk()?;
        // Raises the bound past this chunk. Racing workers may overshoot, which `reap` tolerates.
        while self.owners.load(AT_USED) <= chunk.into() {
            self.owners.fetch_add(AT_USED, 1);
        }
        free.extend(chunk * CHUNK..(chunk + 1) * CHUNK);
        free.pop()
    }

    /// Frees the records of processes that have ended, and passes their slots to `release`.
    pub(super) fn reap(&self, has_ended: impl Fn(u32) -> bool, mut release: impl FnMut(Slot)) {
        let me = std::process::id().into();
        // The processes already found alive, so that each is probed only once.
        let mut alive = Vec::new();
        let used = self.owners.load(AT_USED).min(self.owners.len() as u64 - 1);
        for chunk in (0..).take_while(|chunk| u64::from(*chunk) < used) {
            let at = Self::owner_at(chunk);
            let pid = self.owners.load(at);
            if pid == 0 || alive.contains(&pid) {
                continue;
            }
            if !u32::try_from(pid).is_ok_and(&has_ended) {
                alive.push(pid);
            } else if self.owners.cas(at, pid, me).is_ok() {
                // Taking the chunk over has kept other workers from releasing the same slots.
                let slots = (chunk * CHUNK..(chunk + 1) * CHUNK).filter_map(|r| self.recorded(r));
                for slot in slots {
                    release(slot);
                    self.set_weight(slot.record, 0);
                }
                self.owners.swap(at, 0);
            }
        }
    }

    /// Gives this process's unused chunks to the others, once it has four chunks' worth of free
    /// records.
    pub(super) fn shrink(&self) {
        let mut free = self.free.borrow_mut();
        if free.len() < 4 * CHUNK as usize {
            return;
        }
        let mut all = std::mem::take(&mut *free);
        all.sort_unstable();
        // A chunk can be given up only if all its records are free.
        for records in all.chunk_by(|a, b| a / CHUNK == b / CHUNK) {
            if records.len() == CHUNK as usize {
                self.owners.swap(Self::owner_at(records[0] / CHUNK), 0);
            } else {
                free.extend(records);
            }
        }
    }

    /// The slot in a record; `None` if the record is free.
    fn recorded(&self, record: u32) -> Option<Slot> {
        let at = record as usize * RECORD_WORDS;
        let weight = u32::try_from(self.records.load(at + 1))
            .ok()
            .filter(|weight| *weight > 0)?;
        let id = self.records.load(at);
        Some(Slot { id, weight, record })
    }

    fn set_weight(&self, record: u32, weight: u32) {
        self.records
            .swap(record as usize * RECORD_WORDS + 1, weight.into());
    }

    /// The number of records.
    pub(super) fn capacity(&self) -> u32 {
        u32::try_from(self.records.len() / RECORD_WORDS).unwrap_or(u32::MAX)
    }

    /// Records a slot that is about to be taken. `None` if all records are in use.
    pub(super) fn add(&self, want: &Want) -> Option<u32> {
        let mut free = self.free.borrow_mut();
        let record = free.pop().or_else(|| self.claim_chunk(&mut free))?;
        // The weight marks the record as in use, so it is written after the id.
        self.records.swap(record as usize * RECORD_WORDS, want.id);
        self.set_weight(record, want.weight);
        Some(record)
    }

    /// Frees a record of this process.
    pub(super) fn remove(&self, record: u32) {
        self.set_weight(record, 0);
        self.free.borrow_mut().push(record);
    }
}
