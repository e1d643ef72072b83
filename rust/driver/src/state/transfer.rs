//! Loads a state file into the node, and saves the node to a file.
//!
//! Counts move in batches, so gossip goes on during a large load or save. A tombstone keeps deleted
//! counts from coming back, so its position among the counts matters.

use std::fs::File;
use std::io::{self, BufReader, Seek as _, SeekFrom};
use std::time::Duration;

use gabion_node::STOPS;
use gabion_wire::Tombstone;

use super::access::Access;
use super::format::{Batch, Encoder, Header, Rejection, Trailer, verify};
use crate::commands::Registers;

/// Counts per job, which bounds how long the driver's loop is occupied.
pub(super) const BATCH: usize = 2_048;
/// The shortest pause between two checks for a save by another process.
pub(super) const POLL: Duration = Duration::from_millis(100);

/// The pause before the next such check. In nginx the previous leader may still be writing when a
/// new leader starts. That becomes less likely with time, so the pause grows to 1 s.
pub(super) fn pause_after(elapsed: Duration) -> Duration {
    (elapsed / 10).clamp(POLL, POLL * 10)
}

/// Verifies a file and merges it into the node. Returns its header, its number of counts, and how
/// many of those the node has accepted.
///
/// `ours` is the header that this member would write. `is_start` is true only for the load at a
/// member's start, and false for a reload or a later merge. The node accepts a count, which is then
/// *live*, if it knows the count's rule and the count has not expired.
pub(super) fn read(
    file: &File,
    ours: &Header,
    is_start: bool,
    node: &mut Access,
) -> Result<(Header, usize, usize), Rejection> {
    let length = file.metadata()?.len();
    let mut input = BufReader::with_capacity(1 << 16, file);
    let header = verify(&mut input, length)?;
    header.check_owner(ours)?;
    let last = last_tombstones(&mut input)?;
    node.call(move |node, moment| node.load_file_tombstones(&last, moment.now))?;
    let mut counts = 0;
    let mut live = 0;
    let mut done = false;
    while !done {
        let batch = Batch::read(&mut input, BATCH)?;
        counts += batch.counts.len();
        done = batch.is_last;
        live += node.call(move |node, moment| {
            // These are the reset generations of whole rules, and the flags that operators have
            // set.
            node.remember(&batch.resets, &batch.flags);
            // The writer may still be running, so its counts must not be compacted as those of a
            // departed member.
            node.note_alive(header.writer, moment.now);
            let live = node.restore(&batch.counts, moment.now);
            node.merge_tombstones(&batch.tombstones);
            live
        })?;
    }
    let mut trailer = Trailer::read(&mut input)?;
    if is_start {
        // `former` also has the announcements that peers have stopped for good, under the name
        // `STOPS`. Drop those, since such a peer may have served again while this member was down.
        // spec: use-15
        trailer.former.retain(|register| register.lookup != STOPS);
    }
    node.call(move |node, _| {
        // An operator's bans and exemptions, and then what usage exports need: the keys that have
        // left a list of customers, and the customers' encrypted names.
        node.merge_manual(trailer.manual);
        node.merge_former_keys(trailer.former);
        node.load_names(trailer.names);
    })?;
    Ok((header, counts, live))
}

/// Reads ahead to the file's last tombstone record, then seeks back.
///
/// That record holds the output of `Node::file_tombstones`, if there was any. It describes the
/// rules that have counts, so that a member without one of those rules can keep its counts. It must
/// therefore be loaded before the counts.
pub(super) fn last_tombstones(input: &mut BufReader<&File>) -> Result<Vec<Tombstone>, Rejection> {
    let start = input.stream_position()?;
    let mut last = Vec::new();
    loop {
        let batch = Batch::read(input, BATCH)?;
        if batch.is_last {
            input.seek(SeekFrom::Start(start))?;
            return Ok(last);
        } else if !batch.tombstones.is_empty() {
            last = batch.tombstones;
        }
    }
}

/// Writes the node's state in batches. The loop runs between them, so each batch is preceded by the
/// tombstones that have appeared since the last.
///
/// `control_head` is the position of the latest entry in the node's log, which has the tombstones.
/// `export` returns a batch of counts, and the cursor of the next unless it was the last. The
/// file does not expire before `least_until_s`.
pub(super) fn write(
    file: &File,
    header: &Header,
    least_until_s: u64,
    node: &mut Access,
) -> io::Result<()> {
    let mut encoder = Encoder::new(file, header);
    let mut cursor = Some(0);
    // The position in the node's log up to which tombstones have been written.
    let mut saved = 0;
    while let Some(from) = cursor {
        let (tombstones, head, (mut counts, next)) = node.call(move |node, _| {
            (
                node.tombstones_since(saved),
                node.control_head(),
                node.export(from, BATCH),
            )
        })?;
        encoder.tombstones(&tombstones);
        encoder.counts(&mut counts)?;
        cursor = next;
        saved = head;
    }
    encoder.tombstones(&node.call(|node, _| node.file_tombstones())?);
    encoder.manual(&node.call(|node, _| Vec::from_iter(node.manual_since(0).cloned()))?);
    encoder.former(&node.call(|node, _| Vec::from_iter(node.former_keys().cloned()))?);
    // Customers' names are kept by a store outside the node (`source`). `waiting` has those that
    // the node has received, and that store has yet to take.
    let (waiting, source) = node.call(|node, _| node.names_to_save())?;
    encoder.names = waiting;
    encoder
        .names
        .extend(source.map(|source| source.for_state_file()));
    let needed_until_s = node.call(|node, _| node.needed_until_s())?;
    encoder.needed_until_s = Some(needed_until_s.max(least_until_s));
    encoder.finish(&node.call(|node, _| Registers::new(node.generations(), node.flags()))?)
}
