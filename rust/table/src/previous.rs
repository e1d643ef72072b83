//! Reads the previous period from the row of a fixed window, for usage exports. The row needs no
//! extra word for that, and is only kept for longer. spec: use-1

use gabion_rule::{ClusterTime, Key, RuleIdx};

use crate::Table;
use crate::layout::{AT_COMPLETE_SINCE, RING, Sub};
use crate::mem::Mem;
use crate::row::{remote_index, ring_index};
use crate::types::Forget;
use crate::word::{Spot, epoch_ahead, tagged_count, tagged_epoch, tagged_is_of};

impl<M: Mem> Table<M> {
    /// A key's local and remote count in the period before that of `now`. It is 0 unless the
    /// rule has periods, which only fixed windows of at least 2 s do.
    pub fn read_previous(&self, rule: RuleIdx, key: Key, now: ClusterTime) -> u64 {
        let Some(sub) = self.sub(rule) else {
            return 0;
        };
        let Some(spot) = self.live(sub, key, now) else {
            return 0;
        };
        let count = self.previous_of(sub, spot, sub.plan.epoch_of(now));
        // If the row was freed or reused while it was read, the key has no counts here any more.
        if self.still_alive(sub, sub.format, spot) {
            count
        } else {
            0
        }
    }

    /// A row's count in the period before `current`.
    pub(crate) fn previous_of(&self, sub: &Sub, spot: Spot, current: u64) -> u64 {
        if !sub.has_periods {
            return 0;
        }
        let epoch = current.saturating_sub(1);
        // The head is still in that period, has moved past it, or never reached it.
        let local = match epoch_ahead(&self.mem, sub.format.epoch(spot.head), epoch) {
            0 => sub.format.count(spot.head),
            1.. => self.count_in(sub, spot, RING + ring_index(sub, epoch), epoch),
            _ => 0,
        };
        local + self.count_in(sub, spot, sub.remote_at + remote_index(sub, epoch), epoch)
    }

    /// The count in word `i` of a row, if it is of that row and of `epoch`.
    fn count_in(&self, sub: &Sub, spot: Spot, i: usize, epoch: u64) -> u64 {
        let word = self.mem.load(sub.row(spot.line_index) + sub.offset(i));
        let is_of_row = tagged_is_of(word, sub.format.generation(spot.head));
        if is_of_row && epoch_ahead(&self.mem, tagged_epoch(word), epoch) == 0 {
            tagged_count(word).into()
        } else {
            0
        }
    }

    /// As [`Table::forget`], but the key keeps its previous period. This is for a member that has
    /// no driver (gossip thread) to rebuild the row from replicated counts.
    pub fn forget_current(&self, rule: RuleIdx, key: Key, now: ClusterTime) -> Forget {
        let previous = self.read_previous(rule, key, now);
        let result = self.forget(rule, key);
        if result == Forget::Forgotten {
            self.restore_previous(rule, key, previous, now);
        }
        result
    }

    /// Gives a key whose row was freed its previous period again, stored as a remote total. That
    /// serves for the local part too, because exports read only the sum.
    pub(crate) fn restore_previous(&self, rule: RuleIdx, key: Key, count: u64, now: ClusterTime) {
        if let Some(plan) = self.plan(rule)
            && count > 0
        {
            let epoch = plan.epoch_of(now).saturating_sub(1);
            self.publish_remote_or_claim(rule, key, epoch, count, now);
        }
    }

    /// When this table, or the first that it has inherited from, began to count; 0 if it has not.
    pub fn counting_since(&self) -> ClusterTime {
        ClusterTime::from_nanos(self.mem.load(AT_COMPLETE_SINCE))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::tests::{S, T0, fixed, key, one};

    const MINUTE: u64 = 60 * S;

    fn scrub_all(table: &Table<impl Mem>, now: ClusterTime) {
        table.scrub(&mut 0, usize::MAX, now, &mut |_| {});
    }

    #[test]
    fn a_period_is_kept_until_the_next_one_ends() {
        let rules = [fixed(1, 100, MINUTE)];
        let table = Arc::new(Table::private(1 << 20, &rules).unwrap());
        let epoch = T0.as_nanos() / MINUTE;
        let later = T0 + MINUTE;
        // Key 1 returns in the next period, 2 does not, and 3 was last here two periods before.
        one(&table, 0, 3, 1, T0 - MINUTE);
        for (of, hits) in [(1, 7), (2, 8)] {
            one(&table, 0, of, hits, T0);
        }
        for of in [1, 3] {
            table.publish_remote(0, key(of), epoch, 20, T0);
        }
        one(&table, 0, 1, 5, later);
        // Key 4 is only heard of afterwards, as at a member that starts.
        table.publish_remote_or_claim(0, key(4), epoch, 9, later);
        scrub_all(&table, later);
        let mut heir = Table::private(1 << 21, &rules).unwrap();
        crate::carry(&table, &rules, &mut heir, &rules, later);
        for table in [&*table, &heir] {
            let previous = |at| [1, 2, 3, 4, 5].map(|of| table.read_previous(0, key(of), at));
            assert_eq!(previous(later), [27, 8, 20, 9, 0]);
            assert_eq!(table.read(0, key(1), later).used, 5);
            assert_eq!(previous(later + MINUTE), [5, 0, 0, 0, 0]);
            assert_eq!(table.forget_current(0, key(1), later), Forget::Forgotten);
            assert_eq!(table.read(0, key(1), later).used, 0);
            assert_eq!(previous(later), [27, 8, 20, 9, 0]);
            scrub_all(table, later + 2 * MINUTE);
            assert_eq!(table.stats().live, 0);
        }
    }
}
