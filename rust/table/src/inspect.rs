//! Decodes a table's words for tests and for the model checker's traces. Production does not use
//! it.

use std::ops::Range;

use crate::Table;
use crate::layout::{
    AT_DRAIN, AT_STATS, HEAD, HEADER_WORDS, KEY_A, KEY_B, LINE, Pool, REFS_A_WORD, RING, Sub,
    TAG_LINE,
};
use crate::mem::Mem;
use crate::word::{Spot, State, TAT_MASK, tagged_count, tagged_epoch, tagged_is_of};
use gabion_rule::{Key, RuleIdx};

/// The state of a row.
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowView {
    /// Rule.
    pub rule: RuleIdx,
    /// Line in the pool.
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
    /// The theoretical arrival time, at which a token bucket is full again.
    pub tat: u64,
    /// Closed buckets, or a token bucket's local counts, of this generation: (epoch, count).
    pub ring: Vec<(u64, u32)>,
    /// Remote totals of this generation.
    pub remote: Vec<(u64, u32)>,
    /// It has local hits that the gossip thread has not collected yet.
    pub dirty: bool,
}

impl<M: Mem> Table<M> {
    /// Calls `f` with every line.
    pub fn inspect(&self, f: &mut dyn FnMut(RowView)) {
        let pool = &self.layout.pool;
        for line_index in 0..pool.line_count() {
            f(self.row_view(pool, line_index));
        }
    }

    fn row_view(&self, pool: &Pool, line_index: usize) -> RowView {
        let base = pool.row(line_index);
        let spot = self.spot(pool, line_index);
        let head = spot.head;
        let row = self.identify(pool, spot);
        // `identify` fails if the key words are not of the head's generation, as in an unused or
        // half-claimed line. Decoding the head still needs some rule's format. Rule 0 serves, since
        // all formats keep the state in the same bits, and the view's `rule` then means nothing.
        let sub = row.map_or(&self.layout.subs[0], |row| row.sub);
        // Whether both key words are written. Only then is the shape of the row known.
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
            row: u32::try_from(line_index).unwrap_or(u32::MAX),
            generation,
            state: match sub.format.state(head) {
                // A tail is a later line of a row that takes several.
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
            dirty: self.is_dirty(line_index),
        }
    }

    /// The (epoch, count) of each of a row's `words` that is of its generation.
    fn counts_in(&self, sub: &Sub, spot: Spot, words: Range<usize>) -> Vec<(u64, u32)> {
        let generation = sub.format.generation(spot.head);
        words
            .map(|i| self.mem.load(sub.row(spot.line_index) + sub.offset(i)))
            .filter(|&word| tagged_is_of(word, generation))
            .map(|word| (tagged_epoch(word), tagged_count(word)))
            .collect()
    }

    /// A name for word `i`, such as `row1.head`. The less obvious names are:
    ///
    /// - `dirty`: the two levels of the bitmap that flags changed rows for the gossip thread;
    /// - `header.drain`: the position at which that thread resumes its scan of the bitmap;
    /// - `held`: the number of rows that a rule has;
    /// - `tag`: the fingerprints of the keys in a *set* of lines, which a lookup searches first;
    /// - `refs`: when each row last denied a request, which protects it from eviction;
    /// - `recent`: the new keys that a set has seen lately, which may evict a row if they return.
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
        if let Some(sub) = layout.subs.iter().find(|sub| sub.held_at() == i) {
            return format!("rule{}.held", sub.rule);
        }
        within(&layout.pool, i).unwrap_or_else(|| format!("padding[{i}]"))
    }

    /// Sets a free row's generation, for tests of what happens when generations wrap around. The
    /// table must not be in use.
    pub fn set_generation(&self, rule: RuleIdx, row: u32, generation: u64) {
        if let Some(sub) = self.sub(rule) {
            let fmt = sub.format;
            let head = fmt.make(generation & fmt.generation_mask(), State::Empty, 0);
            self.mem.swap(sub.row(row as usize) + HEAD, head);
        }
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
    if let Some(k) = offset_in(i, pool.refs, pool.line_count().div_ceil(REFS_A_WORD)) {
        return Some(format!("refs[{k}]"));
    }
    if let Some(k) = offset_in(i, pool.recent, pool.sets) {
        return Some(format!("set{k}.recent"));
    }
    let k = offset_in(i, pool.rows, pool.line_count() * LINE)?;
    let row = k / LINE;
    let name = match k % LINE {
        KEY_A => "key_a".into(),
        KEY_B => "key_b".into(),
        HEAD => "head".into(),
        w => format!("word[{w}]"),
    };
    Some(format!("row{row}.{name}"))
}
