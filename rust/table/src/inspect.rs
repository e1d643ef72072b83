//! Decodes a table's words for tests, and for the traces of the model checker that explores
//! interleavings of workers. Production code does not call it.
//!
//! [`Table::inspect`] shows each slot as a [`RowView`], and [`Table::describe`] names a word by its
//! position, so that a trace can say which word a step touched. The fields are explained in `word`.

use std::ops::Range;

use crate::Table;
use crate::layout::{
    AT_DRAIN, AT_STATS, HEAD, HEADER_WORDS, KEY_A, KEY_B, Pool, REFS_A_WORD, RING, Sub, TAG_LINE,
};
use crate::mem::Mem;
use crate::word::{Spot, State, TAT_MASK, tagged_count, tagged_epoch, tagged_is_of};
use gabion_rule::{Key, RuleIdx};

/// The state of a row.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RowState {
    /// No row starts here.
    Free,
    /// Being claimed; its key is not complete.
    Claiming,
    /// Being claimed; its key is complete.
    Pending,
    /// Live.
    Live,
}

/// A row, word by word. Epochs are the stored 22 bits.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowView {
    /// Rule.
    pub rule: RuleIdx,
    /// Slot in the pool.
    pub row: u32,
    /// Generation of the head.
    pub generation: u64,
    /// State.
    pub state: RowState,
    /// The key in the key words, whatever their generation.
    pub key: Key,
    /// Head epoch (windows).
    pub epoch: u64,
    /// Head count (windows).
    pub count: u64,
    /// TAT (token buckets).
    pub tat: u64,
    /// Closed buckets, or a token bucket's local counts, of this generation: (epoch, count).
    pub ring: Vec<(u64, u32)>,
    /// Remote totals of this generation.
    pub remote: Vec<(u64, u32)>,
    /// Marked for the driver.
    pub dirty: bool,
}

impl<M: Mem> Table<M> {
    /// Calls `f` with every slot.
    #[doc(hidden)]
    pub fn inspect(&self, f: &mut dyn FnMut(RowView)) {
        for pool in &self.layout.pools {
            for slot in 0..pool.slots() {
                f(self.row_view(pool, slot));
            }
        }
    }

    fn row_view(&self, pool: &Pool, slot: usize) -> RowView {
        let base = pool.row(slot);
        let spot = self.spot(pool, slot);
        let head = spot.head;
        let row = self.identify(pool, spot);
        let unowned = &self.layout.subs[usize::from(pool.owner.unwrap_or(0))];
        let sub = row.map_or(unowned, |row| row.sub);
        let whole = row.is_some();
        let generation = sub.format.generation(head);
        let key = Key::new(self.mem.load(base + KEY_A), self.mem.load(base + KEY_B));
        let mut ring = Vec::new();
        let mut remote = Vec::new();
        if whole {
            ring = self.counts_in(sub, spot, RING..RING + sub.ring);
            remote = self.counts_in(sub, spot, sub.remote_at..sub.remote_at + sub.remote);
        }
        RowView {
            rule: sub.rule,
            row: u32::try_from(slot).unwrap_or(u32::MAX),
            generation,
            state: match sub.format.state(head) {
                State::Empty | State::Tail => RowState::Free,
                State::Pending if whole => RowState::Pending,
                State::Pending => RowState::Claiming,
                State::Live => RowState::Live,
            },
            key,
            epoch: sub.format.epoch(head),
            count: sub.format.count(head),
            tat: head & TAT_MASK,
            ring,
            remote,
            dirty: self.is_dirty(sub, slot),
        }
    }

    /// The (epoch, count) of each of a row's `words` that is of its generation.
    fn counts_in(&self, sub: &Sub, spot: Spot, words: Range<usize>) -> Vec<(u64, u32)> {
        let generation = sub.format.generation(spot.head);
        words
            .map(|i| self.mem.load(sub.row(spot.slot) + sub.offset(i)))
            .filter(|&word| tagged_is_of(word, generation))
            .map(|word| (tagged_epoch(word), tagged_count(word)))
            .collect()
    }

    /// A name for word `i`, such as `row1.head`.
    #[doc(hidden)]
    pub fn describe(&self, i: usize) -> String {
        let layout = &self.layout;
        if i < HEADER_WORDS {
            return match i {
                AT_DRAIN => "header.drain".into(),
                _ if i >= AT_STATS => format!("stats[{}]", i - AT_STATS),
                _ => format!("header[{i}]"),
            };
        }
        for (level, at, n) in [
            (0, layout.dirty0, layout.dirty0_words),
            (1, layout.dirty1, layout.dirty1_words),
        ] {
            if (at..at + n).contains(&i) {
                return format!("dirty.l{level}[{}]", i - at);
            }
        }
        if let Some(sub) = layout.subs.iter().find(|sub| sub.held_at() == Some(i)) {
            return format!("rule{}.held", sub.rule);
        }
        let found = layout.pools.iter().find_map(|pool| within(pool, i));
        found.unwrap_or_else(|| format!("padding[{i}]"))
    }

    /// Sets a free row's generation, for tests near the wrap. The table must not be in use.
    #[doc(hidden)]
    pub fn set_generation(&self, rule: RuleIdx, row: u32, generation: u64) {
        if let Some(sub) = self.sub(rule) {
            let fmt = sub.format;
            let head = fmt.make(generation & fmt.generation_mask(), State::Empty, 0);
            self.mem.swap(sub.row(row as usize) + HEAD, head);
        }
    }

    /// (generation, state bits, epoch22, count) of a head word; token buckets: epoch and count
    /// together are the TAT.
    #[doc(hidden)]
    pub fn decode_head(&self, rule: RuleIdx, word: u64) -> Option<(u64, u64, u64, u64)> {
        let fmt = self.sub(rule)?.format;
        let state = fmt.state(word) as u64;
        Some((
            fmt.generation(word),
            state,
            fmt.epoch(word),
            fmt.count(word),
        ))
    }
}

/// The offset of word `i` in the area of `len` words at `start`, if it lies there.
fn offset_in(i: usize, start: usize, len: usize) -> Option<usize> {
    i.checked_sub(start).filter(|offset| *offset < len)
}

/// The name of word `i`, if it lies in one of the areas of `pool`.
fn within(pool: &Pool, i: usize) -> Option<String> {
    if let Some(k) = offset_in(i, pool.tags, pool.sets * TAG_LINE) {
        return Some(format!("set{}.tag[{}]", k / TAG_LINE, k % TAG_LINE));
    }
    if let Some(k) = offset_in(i, pool.refs, pool.slots().div_ceil(REFS_A_WORD)) {
        return Some(format!("refs[{k}]"));
    }
    if let Some(k) = offset_in(i, pool.recent, pool.sets) {
        return Some(format!("set{k}.recent"));
    }
    let k = offset_in(i, pool.rows, pool.slots() * pool.slot_words)?;
    let row = k / pool.slot_words;
    let name = match k % pool.slot_words {
        KEY_A => "key_a".into(),
        KEY_B => "key_b".into(),
        HEAD => "head".into(),
        w => format!("word[{w}]"),
    };
    Some(format!("row{row}.{name}"))
}
