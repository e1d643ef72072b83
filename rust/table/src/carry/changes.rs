//! Completes the copy of a table that was still being charged. Copying a large table takes too long
//! for requests to wait, so the caller stops them only for [`carry_changes`].

use std::sync::Arc;

use super::Carried;
use crate::Table;
use crate::layout::{AT_REFUNDS, RING};
use crate::mem::Mem;
use crate::pool::Row;
use crate::types::SubSpec;
use gabion_rule::ClusterTime;

/// An odd multiplier, so that a change of any one word changes a fingerprint.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// A hash of each row of a table at one time.
#[derive(Debug)]
pub struct Fingerprints {
    /// The hashes, in the order of the table's sets.
    hashes: Vec<u64>,
    /// For each set, where its hashes end.
    ends: Vec<usize>,
}

impl Fingerprints {
    /// Reads every row. The table may be in use.
    pub fn of<M: Mem>(table: &Table<M>) -> Self {
        let mut hashes = Vec::new();
        let mut ends = Vec::new();
        for rows in table.sets() {
            hashes.extend(rows.map(|row| fingerprint(table, row)));
            ends.push(hashes.len());
        }
        Fingerprints { hashes, ends }
    }
}

/// A hash of all words of a row. The words before `RING` are its key and its head.
fn fingerprint<M: Mem>(table: &Table<M>, row: Row<'_>) -> u64 {
    let start = row.sub.row(row.spot.line_index);
    let offsets = (0..RING).chain((RING..row.sub.words).map(|word| row.sub.offset(word)));
    offsets.fold(0, |hash: u64, offset| {
        (hash.rotate_left(26) ^ table.mem.load(start + offset)).wrapping_mul(MULTIPLIER)
    })
}

/// Copies again the rows of `old` that have changed since it had the fingerprints `before`. `new`
/// must not be in use yet. If nothing charges `old` meanwhile, `new` then has all its hits.
pub fn carry_changes<M: Mem>(
    old: &Arc<Table<M>>,
    old_rules: &[SubSpec],
    new: &mut Table<M>,
    new_rules: &[SubSpec],
    before: &Fingerprints,
    now: ClusterTime,
) -> Carried {
    new.link_to(new_rules, old, old_rules);
    new.inherit_losses(old);
    new.mem.fetch_or(AT_REFUNDS, old.mem.load(AT_REFUNDS));
    let successors = new.successors();
    let mut carried = Carried::default();
    let mut start = 0;
    for (rows, &end) in old.sets().zip(&before.ends) {
        let unchanged = &before.hashes[start..end];
        start = end;
        for row in rows.filter(|row| !unchanged.contains(&fingerprint(old, *row))) {
            let Some(sub) = successors.get(&row.sub.rule) else {
                continue;
            };
            // A row is copied only when it is claimed, so the earlier copy has to go.
            new.forget_in(sub, row.key);
            let worth = old.worth(row.sub, row.sub.format, row.spot, now);
            new.take_over_row(sub, row.key, worth, now, &mut carried);
        }
    }
    new.predecessor = None;
    carried
}
