//! The slots in use of one nginx instance.
//!
//! A worker that crashes cannot release its slots. So each worker records a slot in shared memory
//! before it takes it (see [`records`]), and every 250 ms each worker releases the recorded slots
//! of processes that no longer exist. A crash between the two steps leaves a record without a slot,
//! which can free one slot of another request.
//!
//! Old workers keep their slots in the memory that they started with, so a reload never replaces or
//! drops it. A reload that needs more adds a *part*, which is used when the earlier parts are full,
//! and which older workers do not read. spec: slt-14
// defines: slt-10

mod records;

use std::sync::Arc;

use gabion_table::RawMem;
use gabion_table::in_flight::{InUse, Refusal, Slot, SlotTable, Slots, Want};

use records::Records;

/// The sizes of the parts for a configuration that needs this many bytes. `before` has the parts of
/// the previous configuration.
///
/// A part is added only if the need is more than twice the total, which keeps the parts few. After
/// a part of 2 MiB, a need of 3 MiB adds nothing, and a need of 5 MiB adds a part of 3 MiB.
pub(crate) fn part_sizes(before: &[u64], needed: u64) -> Vec<u64> {
    let mut sizes = before.to_vec();
    let total: u64 = before.iter().sum();
    if needed > 2 * total {
        sizes.push(needed - total);
    }
    sizes
}

/// The name of a part's zone. It changes with the layout.
pub(crate) fn zone_name(part: usize) -> String {
    match part {
        0 => "gabion-slots-1".to_owned(),
        _ => format!("gabion-slots-1.{part}"),
    }
}

/// The memory of one part.
pub(crate) struct Part {
    table: SlotTable,
    records: Records,
}

impl Part {
    /// Opens zeroed or existing memory. `slice` maps a first word and a count of words.
    pub(crate) fn open(
        words: usize,
        slice: impl Fn(usize, usize) -> Result<RawMem, String>,
    ) -> Result<Self, String> {
        let (records, used) = Records::open(words, &slice)?;
        let table = SlotTable::open(slice(used, words - used)?).ok_or("it is too small")?;
        Ok(Part { table, records })
    }
}

/// One process's access to the shared memory.
pub(crate) struct SlotZone {
    /// The tables of all parts, joined so that a key's weight is the sum over them.
    pub(crate) table: Arc<SlotTable>,
    /// The records of each part. A slot numbers its record through all parts: after a part with 64
    /// records, record 70 is record 6 of the second part. So `release` can find the part again.
    records: Vec<Records>,
}

impl SlotZone {
    /// `None` without parts.
    pub(crate) fn new(parts: Vec<Part>) -> Option<Self> {
        let mut parts = parts.into_iter();
        let Part { mut table, records } = parts.next()?;
        let mut records = vec![records];
        for part in parts {
            table.append(part.table);
            records.push(part.records);
        }
        let table = Arc::new(table);
        Some(SlotZone { table, records })
    }

    /// Releases the slots of processes that have ended, and returns their number and weight.
    pub(crate) fn reap(&self, has_ended: impl Fn(u32) -> bool) -> (usize, u64) {
        let mut released = 0;
        let mut weight = 0;
        for (part, records) in self.records.iter().enumerate() {
            records.reap(&has_ended, |slot| {
                self.end(part, slot);
                released += 1;
                weight += u64::from(slot.weight);
            });
        }
        (released, weight)
    }

    /// Gives this process's unused records to the others, if it has many.
    pub(crate) fn shrink(&self) {
        self.records.iter().for_each(Records::shrink);
    }

    /// Releases a slot, and wakes the gossip thread so that peers and queues learn of it.
    fn end(&self, part: usize, slot: Slot) {
        self.table.release_in(part, slot);
        crate::leader::gossip::note_request();
    }
}

impl Slots for SlotZone {
    fn read(&self, id: u64) -> InUse {
        self.table.read(id)
    }

    // Returns the slot, and what the key had in use before. A part whose records are all taken is
    // skipped like one whose table is full.
    fn take(&self, want: &Want) -> Result<(Slot, InUse), Refusal> {
        let mut first_record = 0;
        for (part, records) in self.records.iter().enumerate() {
            if let Some(in_part) = records.add(want) {
                match self.table.take_in(part, want) {
                    Ok((slot, before)) => {
                        let record = first_record + in_part;
                        return Ok((Slot { record, ..slot }, before));
                    }
                    // This part's memory is full, so the next part is tried. Any other refusal is
                    // final.
                    Err(Refusal::Full) => records.remove(in_part),
                    Err(no_room) => {
                        records.remove(in_part);
                        return Err(no_room);
                    }
                }
            }
            first_record += records.capacity();
        }
        Err(Refusal::Full)
    }

    fn release(&self, slot: Slot) {
        // Finds the part from the number of the record.
        let mut record = slot.record;
        for (part, records) in self.records.iter().enumerate() {
            if record < records.capacity() {
                self.end(part, slot);
                return records.remove(record);
            }
            record -= records.capacity();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reload_adds_a_part_only_if_the_memory_more_than_doubles() {
        assert_eq!(part_sizes(&[], 2), [2]);
        assert_eq!(part_sizes(&[2], 4), [2]);
        assert_eq!(part_sizes(&[2], 5), [2, 3]);
        assert_eq!(part_sizes(&[2, 3], 2), [2, 3]);
    }

    #[test]
    fn slots_overflow_into_the_next_part_and_all_come_back() {
        let memory = |_, words: usize| Ok(RawMem::private(words * 8).unwrap());
        let parts = [(); 2].map(|()| Part::open(1 << 13, memory).unwrap());
        let capacity: u32 = parts.iter().map(|part| part.records.capacity()).sum();
        let zone = SlotZone::new(parts.into()).unwrap();
        let want = Want {
            id: 7,
            name: 1,
            weight: 1,
            room: u64::MAX,
            is_enforced: true,
            is_shared: true,
        };
        let slots = Vec::from_iter((0..capacity).map(|_| zone.take(&want).unwrap().0));
        assert_eq!(zone.take(&want), Err(Refusal::Full));
        assert_eq!(zone.read(7).own, u64::from(capacity));
        for slot in slots.iter().step_by(2) {
            zone.release(*slot);
        }
        assert_eq!(zone.read(7).own, u64::from(capacity / 2));
        assert_eq!(zone.reap(|_| true).1, u64::from(capacity / 2));
        assert_eq!(zone.read(7).own, 0);
    }
}
