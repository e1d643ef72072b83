//! Layout 1, the table layout of release 0.1. Each rule has a pool of its own, stored set by set,
//! with a whole row in each slot.
//!
//! Tables are no longer formatted this way. An existing one is used in place with all its counts,
//! and can be migrated from. Its header stores only a digest, so this arithmetic must give exactly
//! the layout that release 0.1 computed. spec: adm-37
//!
//! `Layout::of` calls `plan_v1` when it finds version 1 in the header of existing memory. A *pool*
//! is divided into *sets* of 16 slots, and a `Sub` describes one rule's rows. A rule's `cap` is the
//! number of rows for its declared `cardinality`, and `first_bit` is its pool's start in the dirty
//! bitmap.

use crate::layout::{HEADER_WORDS, LINE, Layout, Pool, Sub, VERSION_1, set_cost_64ths, subs_of};
use crate::limits::{SETS_MAX, WAYS};
use crate::types::{SubSpec, TableError};
use crate::word::{WIDE, WIDE_V1, index};

impl Layout {
    pub(crate) fn plan_v1(words: usize, rules: &[SubSpec]) -> Result<Layout, TableError> {
        let mut subs = subs_of(rules)?;
        divide(words, &mut subs);
        let mut end = HEADER_WORDS;
        let mut first_bit = 0;
        for sub in &mut subs {
            sub.pool = Pool {
                owner: Some(sub.rule),
                set_stride: WAYS,
                way_stride: 1,
                first_bit,
                ..Pool::new(
                    index(sub.sets),
                    WAYS,
                    sub.words.next_multiple_of(LINE),
                    &mut end,
                )
            };
            first_bit += sub.pool.slots();
            // A row takes one slot, however long, and the size of the pool already enforces the
            // cap. The fast path cannot read this layout. The pool identifies the rule, so the key
            // words hold no rule index (`key_marks`), and have space for the whole generation (the
            // count of a row's reuses).
            sub.lines = 1;
            sub.cap = None;
            sub.fast = None;
            sub.key_marks = [0; 2];
            sub.key_gen_mask = u64::MAX;
            // Release 0.1 kept a 32-bit count in one piece, whereas `WIDE` splits it in two.
            if sub.format == WIDE {
                sub.format = WIDE_V1;
            }
        }
        let pools = subs.iter().map(|sub| sub.pool).collect();
        Layout::finish(VERSION_1, subs, pools, rules, end, words)
    }
}

/// Divides the memory between the rules, by setting the number of sets of each. Rules with a
/// declared cardinality get what they need first. The others share the rest in equal bytes, and
/// those with the longest rows come first, so that the shorter rows can use what rounding leaves.
fn divide(words: usize, subs: &mut [Sub]) {
    // In 64ths of a word, after the header and an allowance for rounding areas up to lines.
    let mut left = words.saturating_sub(HEADER_WORDS + 24 * subs.len() + 32) as u64 * 64;
    let mut order: Vec<&mut Sub> = subs.iter_mut().collect();
    order.sort_by_key(|sub| {
        (
            sub.cap.is_none(),
            std::cmp::Reverse(set_cost_64ths(sub.words)),
        )
    });
    // `waiting` counts the rules that have no sets yet, this one included.
    for (waiting, sub) in (1..=order.len() as u64).rev().zip(order) {
        let cost = set_cost_64ths(sub.words);
        let sets = sub
            .cap
            .map_or(left / waiting / cost, |rows| rows / WAYS as u64);
        sub.sets = sets.clamp(1, SETS_MAX);
        left = left.saturating_sub(sub.sets * cost);
    }
}
