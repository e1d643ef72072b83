//! Inspects a table's words, for tests and the traces of the interleaving explorer.

use crate::layout::{
    Pool, AT_DRAIN, AT_STATS, HEAD, HEADER_WORDS, KEY_A, KEY_B, REFS_A_WORD, RING, TAG_LINE,
};
use crate::mem::Mem;
use crate::word::{tagged_count, tagged_epoch, tagged_is_of, State, TAT_MASK};
use crate::Table;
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
            (0..pool.slots()).for_each(|slot| f(self.row_view(pool, slot)));
        }
    }

    fn row_view(&self, pool: &Pool, slot: usize) -> RowView {
        let (base, spot) = (pool.row(slot), self.spot(pool, slot));
        let (head, row) = (spot.head, self.identify(pool, spot));
        let unowned = &self.layout.subs[usize::from(pool.owner.unwrap_or(0))];
        let sub = row.map_or(unowned, |row| row.sub);
        let (rule, whole) = (sub.rule, row.is_some());
        let generation = sub.format.generation(head);
        let key = Key::new(self.mem.load(base + KEY_A), self.mem.load(base + KEY_B));
        let words = |from: usize, n: usize| -> Vec<(u64, u32)> {
            (from..from + n)
                .filter(|_| whole)
                .map(|i| self.mem.load(base + sub.offset(i)))
                .filter(|&w| tagged_is_of(w, generation))
                .map(|w| (tagged_epoch(w), tagged_count(w)))
                .collect()
        };
        RowView {
            rule,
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
            ring: words(RING, sub.ring),
            remote: words(sub.remote_at, sub.remote),
            dirty: self.is_dirty(sub, slot),
        }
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

fn within(pool: &Pool, i: usize) -> Option<String> {
    let sets = pool.sets;
    let at = |start: usize, n: usize| (start..start + n).contains(&i).then(|| i - start);
    if let Some(k) = at(pool.tags, sets * TAG_LINE) {
        return Some(format!("set{}.tag[{}]", k / TAG_LINE, k % TAG_LINE));
    }
    if let Some(k) = at(pool.refs, pool.slots().div_ceil(REFS_A_WORD)) {
        return Some(format!("refs[{k}]"));
    }
    if let Some(k) = at(pool.recent, sets) {
        return Some(format!("set{k}.recent"));
    }
    let k = at(pool.rows, pool.slots() * pool.slot_words)?;
    let (row, word) = (k / pool.slot_words, k % pool.slot_words);
    let name = match word {
        KEY_A => "key_a".into(),
        KEY_B => "key_b".into(),
        HEAD => "head".into(),
        w => format!("word[{w}]"),
    };
    Some(format!("row{row}.{name}"))
}
