//! Remembers in which epochs a rule has lost counts, through eviction, a full table or a reset, so
//! that a usage export can say that it is incomplete. spec: use-6
//!
//! The header has one word for each rule and kind of loss: `rule16 | kind2 | before1 | epoch45`.
//! `epoch` is the latest with such a loss, and `before` is set if the epoch before had one too.

use std::ops::RangeInclusive;

use gabion_admit::period::{self, Periods};
use gabion_rule::{ClusterTime, RuleIdx};

use crate::Table;
use crate::layout::{AT_LOSSES, HEADER_WORDS, Sub};
use crate::mem::Mem;

/// The time of the latest loss among the rules that find no record free.
const AT_OTHERS: usize = HEADER_WORDS - 1;
const BEFORE: u64 = 1 << 45;
const EPOCH_MASK: u64 = BEFORE - 1;
const NAME_SHIFT: u32 = 46;

/// Why a table lacks counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// This table had no space for them. Peers may have them.
    Here = 1,
    /// Some member had no space for its own hits, so that no other has them either.
    Everywhere = 2,
    /// The whole rule was reset.
    Reset = 3,
}

impl Loss {
    const ALL: [Loss; 3] = [Loss::Here, Loss::Everywhere, Loss::Reset];
}

/// Identifies a record by its rule and kind, as in the bits from [`NAME_SHIFT`] up. Kinds start at
/// 1, so a word of 0 is always a free record.
fn name_of(rule: RuleIdx, loss: Loss) -> u64 {
    u64::from(rule) << 2 | loss as u64
}

/// The one or two epochs in which a record shows a loss.
fn epochs_in(word: u64) -> impl Iterator<Item = u64> {
    let latest = word & EPOCH_MASK;
    let first = latest.saturating_sub(u64::from(word & BEFORE != 0));
    first..=latest
}

/// The word after a loss in `epoch`. Losses in epochs 7 and 8 give 8 with `BEFORE`. A further one
/// in epoch 10 gives 10 alone, since an export reads only this period and the last.
fn with_epoch(word: u64, name: u64, epoch: u64) -> u64 {
    let latest = word & EPOCH_MASK;
    let new = name << NAME_SHIFT | epoch;
    if word == 0 || epoch > latest + 1 {
        new
    } else if epoch == latest + 1 {
        new | BEFORE
    } else if epoch + 1 == latest {
        word | BEFORE
    } else {
        word
    }
}

impl<M: Mem> Table<M> {
    /// Records that a rule lacks counts of an epoch.
    pub fn note_loss(&self, rule: RuleIdx, loss: Loss, epoch: u64, now: ClusterTime) {
        if let Some(sub) = self.sub(rule) {
            self.note_loss_in(sub, loss, epoch, now);
        }
    }

    /// Records a loss in the epoch of `now`.
    #[cold]
    pub(crate) fn note_loss_now(&self, sub: &Sub, loss: Loss, now: ClusterTime) {
        self.note_loss_in(sub, loss, sub.plan.epoch_of(now), now);
    }

    /// Updates the record of this rule and kind, or takes the first free one. Records are never
    /// freed, so they have no gaps, and two workers cannot create the same record twice.
    pub(crate) fn note_loss_in(&self, sub: &Sub, loss: Loss, epoch: u64, now: ClusterTime) {
        // Very short windows are gone too soon to be exported.
        if period::length_ns(&sub.plan) < period::SHORTEST_NS {
            return;
        }
        let name = name_of(sub.rule, loss);
        for at in AT_LOSSES..AT_OTHERS {
            let mut word = self.mem.load(at);
            while word == 0 || word >> NAME_SHIFT == name {
                let new = with_epoch(word, name, epoch & EPOCH_MASK);
                if new == word {
                    return;
                }
                match self.mem.cas(at, word, new) {
                    Ok(_) => return,
                    Err(changed) => word = changed,
                }
            }
        }
        // All records are taken. The time is written at most every 2 s, and readers allow for that.
        if now > self.latest_other_loss().saturating_add(period::SHORTEST_NS) {
            self.mem.swap(AT_OTHERS, now.as_nanos());
        }
    }

    /// The time in [`AT_OTHERS`]; zero if every loss has found a record.
    fn latest_other_loss(&self) -> ClusterTime {
        ClusterTime::from_nanos(self.mem.load(AT_OTHERS))
    }

    /// Calls `f` with the rule, the kind and the epoch of each recorded loss.
    pub fn each_loss(&self, f: &mut dyn FnMut(RuleIdx, Loss, u64)) {
        let words = (AT_LOSSES..AT_OTHERS).map(|at| self.mem.load(at));
        for word in words.take_while(|word| *word != 0) {
            let name = word >> NAME_SHIFT;
            let rule = RuleIdx::try_from(name >> 2).unwrap_or(RuleIdx::MAX);
            let loss = Loss::ALL.into_iter().find(|loss| *loss as u64 == name & 3);
            for epoch in epochs_in(word) {
                f(rule, loss.unwrap_or(Loss::Here), epoch);
            }
        }
    }

    /// Why a rule may lack counts that apply at `at`, which is now or in the previous period.
    pub fn losses_at(&self, rule: RuleIdx, at: ClusterTime) -> Vec<Loss> {
        let Some(Sub { plan, .. }) = self.sub(rule) else {
            return Vec::new();
        };
        let last = plan.epoch_of(at);
        // A fixed window counts from the start of its period. A sliding window or a token bucket is
        // affected by losses up to its whole length before `at`.
        let since = match Periods::of(plan) {
            Some(periods) => periods.span(last).start,
            None => at.saturating_sub(period::length_ns(plan)),
        };
        self.losses_in(rule, since..=at)
    }

    /// Why a rule may lack counts of the epochs that overlap this time.
    pub fn losses_in(&self, rule: RuleIdx, time: RangeInclusive<ClusterTime>) -> Vec<Loss> {
        let Some(Sub { plan, .. }) = self.sub(rule) else {
            return Vec::new();
        };
        let since = *time.start();
        let epochs = plan.epoch_of(since)..=plan.epoch_of(*time.end());
        let mut found = Vec::new();
        self.each_loss(&mut |loss_rule, loss, epoch| {
            if loss_rule == rule && epochs.contains(&epoch) && !found.contains(&loss) {
                found.push(loss);
            }
        });
        // The last word names neither rule nor kind, so its loss may be any rule's. Its time can be
        // up to 2 s earlier than the latest loss.
        let other_at = self.latest_other_loss();
        if found.is_empty()
            && other_at > ClusterTime::ZERO
            && other_at + period::SHORTEST_NS >= since
        {
            found.push(Loss::Here);
        }
        found
    }

    /// Copies the records from `old`, the table that this one replaces at a reload, for the rules
    /// that it inherits. Their indexes may differ in the two tables.
    pub(crate) fn inherit_losses(&self, old: &Table<M>) {
        let other_at = old.latest_other_loss();
        old.each_loss(&mut |rule, loss, epoch| {
            let mut subs = self.layout.subs.iter();
            if let Some(sub) = subs.find(|sub| sub.inherits_from == Some(rule)) {
                self.note_loss_in(sub, loss, epoch, other_at);
            }
        });
        if other_at > ClusterTime::ZERO {
            self.mem.swap(AT_OTHERS, other_at.as_nanos());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{S, T0, fixed};

    #[test]
    fn a_loss_is_known_for_its_own_rule_and_period() {
        let rules = Vec::from_iter((1..=40).map(|id| fixed(id, 10, 60 * S)));
        let table = Table::private(1 << 20, &rules).unwrap();
        let epoch = T0.as_nanos() / (60 * S);
        table.note_loss(0, Loss::Here, epoch, T0);
        table.note_loss(1, Loss::Reset, epoch - 1, T0);
        table.note_loss(2, Loss::Everywhere, epoch, T0);
        table.note_loss(2, Loss::Everywhere, epoch - 1, T0);
        let at = |time| [0, 1, 2, 3].map(|rule| table.losses_at(rule, time));
        let none = Vec::new;
        let everywhere = || vec![Loss::Everywhere];
        assert_eq!(at(T0), [vec![Loss::Here], none(), everywhere(), none()]);
        let before = at(T0 - 60 * S);
        assert_eq!(before, [none(), vec![Loss::Reset], everywhere(), none()]);
        assert_eq!(at(T0 + 60 * S), [none(), none(), none(), none()]);
        for rule in 4..40 {
            table.note_loss(rule, Loss::Here, epoch, T0);
        }
        assert_eq!(table.losses_at(39, T0), [Loss::Here], "beyond the words");
        assert_eq!(table.losses_at(39, T0 + 120 * S), []);
    }
}
