//! Identifies the row that occupies a line of the pool, and counts each rule's rows. A long row
//! continues in *tail* lines, whose heads hold the row's generation, so freeing the first line
//! frees the tails too. Another worker can reuse a row while it is read, so the key words are
//! trusted only if they carry the generation of the head. spec: adm-34

use crate::Table;
use crate::layout::{HEAD, KEY_A, KEY_B, Pool, Sub, TAG_LINE};
use crate::mem::{Fault, Mem, Ways};
use crate::stats::Stat;
use crate::word::{COMMON_GEN_MASK, NARROW, Spot, State, TAT_MASK, index, tag_half};
use gabion_rule::Key;

/// A row with its rule and key, as `identify` found them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Row<'t> {
    pub(crate) sub: &'t Sub,
    pub(crate) key: Key,
    pub(crate) spot: Spot,
}

/// What a line belongs to. For a tail line, the spot is that of the row's first line.
pub(crate) enum Occupant<'t> {
    /// The line is free.
    Nobody,
    /// A worker is taking the row for a key, and has not finished.
    Claim(Spot),
    /// A row that counts for a key.
    Live(Row<'t>),
    /// The row was reused while it was read.
    Changed,
}

impl<M: Mem> Table<M> {
    /// Loads a line's head.
    pub(crate) fn spot(&self, pool: &Pool, line_index: usize) -> Spot {
        let head = self.mem.load(pool.row(line_index) + HEAD);
        Spot { line_index, head }
    }

    /// The row that starts at `spot`; `None` when its key words are of another generation.
    pub(crate) fn identify(&self, pool: &Pool, spot: Spot) -> Option<Row<'_>> {
        let [a, b] = [KEY_A, KEY_B].map(|i| self.mem.load(pool.row(spot.line_index) + i));
        // The top byte of each key word is one byte of the rule index.
        let marked = u16::from_le_bytes([a, b].map(|word| word.to_be_bytes()[0]));
        let sub = self.sub(marked)?;
        let key = Key::new(a, b);
        // The key words are whole if encoding this rule, key and generation gives them again.
        let whole = sub.key_words(sub.format.generation(spot.head), key) == [a, b];
        // Key words of two generations could name a rule whose rows do not fit here.
        (whole && spot.line_index + sub.lines <= pool.line_count()).then_some(Row {
            sub,
            key,
            spot,
        })
    }

    /// The live row that starts at `line_index`.
    pub(crate) fn live_row(&self, pool: &Pool, line_index: usize) -> Option<Row<'_>> {
        let spot = self.spot(pool, line_index);
        if !NARROW.is_live(spot.head) {
            return None;
        }
        self.identify(pool, spot)
    }

    /// The live rows that start in `set`. Lines that were never used are not touched.
    pub(crate) fn rows_in<'t>(
        &'t self,
        pool: &'t Pool,
        set: usize,
    ) -> impl Iterator<Item = Row<'t>> {
        self.used_ways(pool, set)
            .filter_map(move |way| self.live_row(pool, pool.line_index(set, way)))
    }

    /// Whether a key has ever claimed the line. That shows in its tag, which is stored apart from
    /// the lines. Skipping unused lines keeps their pages from becoming resident.
    pub(crate) fn was_used(&self, pool: &Pool, set: usize, way: usize) -> bool {
        tag_half(self.mem.load(pool.tags + set * TAG_LINE + way / 2), way) != 0
    }

    /// The ways of a set for which [`Table::was_used`] holds.
    #[inline(always)]
    pub(crate) fn used_ways(&self, pool: &Pool, set: usize) -> Ways {
        let Ways(unused) = self.tagged_ways(pool, set, 0);
        Ways(!unused & ((1 << pool.ways) - 1))
    }

    /// What a line belongs to. A tail line is followed back to the first line of its row.
    pub(crate) fn occupant(&self, pool: &Pool, line: Spot) -> Occupant<'_> {
        // Every format has the state in the same bits.
        let fmt = NARROW;
        let mut first = line;
        if fmt.state(line.head) == State::Tail {
            // A tail's head has its distance from the first line in the bits of `TAT_MASK`. A first
            // line is claimed before its tail, so another generation there means that the row has
            // ended. Only the 8 bits of a generation that all head formats have are compared.
            first = self.spot(
                pool,
                line.line_index.saturating_sub(index(line.head & TAT_MASK)),
            );
            let differs = fmt.generation(first.head ^ line.head) & COMMON_GEN_MASK != 0;
            if differs || self.mem.planted(Fault::TailLooksFree) {
                return Occupant::Nobody;
            }
        }
        match fmt.state(first.head) {
            State::Empty | State::Tail => Occupant::Nobody,
            State::Pending => Occupant::Claim(first),
            State::Live => match self.identify(pool, first) {
                // The generation has wrapped, and now belongs to a shorter row.
                Some(row) if first.line_index + row.sub.lines <= line.line_index => {
                    Occupant::Nobody
                }
                Some(row) => Occupant::Live(row),
                None => Occupant::Changed,
            },
        }
    }

    /// Frees a live row, tail lines included. False when its head has changed.
    pub(crate) fn release(&self, sub: &Sub, spot: Spot) -> bool {
        let at = sub.row(spot.line_index) + HEAD;
        let empty = sub.format.emptied(spot.head);
        let released = self.mem.cas(at, spot.head, empty).is_ok();
        if released {
            self.count_rows(sub, -1);
        }
        released
    }

    /// Records that a rule gained or lost a row. A worker killed just before leaves it off by one.
    pub(crate) fn count_rows(&self, sub: &Sub, change: i64) {
        self.note(Stat::Live, change as u64);
        self.mem.fetch_add(sub.held_at(), change as u64);
    }

    /// Rows of a rule, including expired ones that are not freed yet.
    #[inline(always)]
    pub(crate) fn held(&self, sub: &Sub) -> u64 {
        let count = self.mem.load(sub.held_at());
        // The count can wrap below 0 if a row is freed before its claim was counted.
        u64::try_from(count as i64).unwrap_or(0)
    }
}
