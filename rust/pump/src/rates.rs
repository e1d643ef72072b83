//! Records when a token bucket's rate changed, as hits on reserved keys, so that its history can
//! be replayed with the refill of each period. spec: bkt-10, bkt-12

use std::collections::BTreeMap;

use gabion_node::{Now, Record, Slot};
use gabion_rule::{Key, RuleIdx};

use crate::buckets::Member;
use crate::replay::{order, speed, Entry};

/// A hit marks when the rate of its slot was replaced by a higher one.
const REPLACED: Key = Key {
    a: 0,
    b: 0x7261_6973_6564,
};
/// A hit marks when the rate of its slot began.
const BEGAN: Key = Key {
    a: 0,
    b: 0x0062_6567_616e,
};

#[derive(Debug, Default)]
pub(crate) struct Rates {
    /// Monotonic time of the first turn under these rules.
    started_ns: u64,
    /// For each rule, its [`BEGAN`] markers in order, and the monotonic time when they were read.
    began: BTreeMap<RuleIdx, (u64, Vec<Entry>)>,
}

impl Rates {
    pub(crate) fn start(&mut self, now: Now) {
        self.started_ns = now.mono_ns;
    }

    /// Whether `key` is reserved. If so, the markers are read again.
    pub(crate) fn is_marker(&mut self, key: Key) -> bool {
        if key == BEGAN {
            self.began.clear();
        }
        key == BEGAN || key == REPLACED
    }

    /// When the slower rates in `history` ended. The first member to see them dates that at its own
    /// start, and leaves markers for those that start later.
    pub(crate) fn raised_ns<T: ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        series: Slot,
        history: &[Entry],
    ) -> u64 {
        let slots = history.iter().map(|entry| entry.0);
        let slower = slots.filter(|slot| slot.rate < series.rate);
        let Some(widest) = slower.clone().max_by_key(|slot| slot.width_ns) else {
            return 0;
        };
        let mut marked_ns = u64::MAX;
        m.node.each_record(rule, REPLACED, &mut |slot, record| {
            if slower.clone().any(|old| old.rate == slot.rate) {
                marked_ns = marked_ns.min(order(&(slot, record)));
            }
        });
        if marked_ns == u64::MAX {
            self.mark(m, (rule, REPLACED), widest);
        }
        if self.read(m, rule, series).is_empty() {
            let rate = series.rate;
            self.mark(m, (rule, BEGAN), Slot { rate, ..widest });
            self.began.remove(&rule);
        }
        marked_ns.min(self.cluster_start_ns(m.now))
    }

    /// Moves the entries that precede a period of a higher rate back in time, by as long as this
    /// member's rate takes to refill what that period added.
    pub(crate) fn credit<T: ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        series: Slot,
        history: &mut [Entry],
    ) {
        let periods = self.read(m, rule, series).windows(2);
        for period in periods.filter(|period| period[0].0.rate > series.rate) {
            let (from_ns, until_ns) = (order(&period[0]), order(&period[1]));
            // Codes round up, so the one below this member's errs towards more refill.
            let ratio = speed(period[0].0.rate) / speed(series.rate - 1);
            #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // it saturates
            let credit_ns = ((until_ns - from_ns) as f64 * (ratio - 1.0)) as u64;
            for (slot, record) in history.iter_mut().filter(|e| e.0.rate <= series.rate) {
                let at_ns = match record {
                    Record::Hits { first_ns, .. } => first_ns,
                    // It may have been written after the period.
                    Record::Checkpoint(_) if slot.after_ns(1) > until_ns => continue,
                    Record::Checkpoint(_) => &mut slot.start_ns,
                };
                if *at_ns <= from_ns {
                    *at_ns = at_ns.saturating_sub(credit_ns);
                }
            }
        }
    }

    /// The rule's [`BEGAN`] markers, with one for this member's rate if it followed another.
    fn read<T: ?Sized>(&mut self, m: &mut Member<'_, T>, rule: RuleIdx, series: Slot) -> &[Entry] {
        if self.began.get(&rule).map(|known| known.0) != Some(m.now.mono_ns) {
            let mut markers = Vec::new();
            m.node.each_record(rule, BEGAN, &mut |slot, record| {
                markers.push((slot, record))
            });
            markers.sort_unstable_by_key(order);
            let start_ns = self.cluster_start_ns(m.now);
            let has_ended = |last: &Entry| last.0.rate != series.rate && order(last) < start_ns;
            if let Some((last, _)) = markers.last().copied().filter(has_ended) {
                let rate = series.rate;
                markers.push(self.mark(m, (rule, BEGAN), Slot { rate, ..last }));
            }
            self.began.insert(rule, (m.now.mono_ns, markers));
        }
        &self.began[&rule].1
    }

    /// Records a hit at this member's start, unless its slot has expired.
    fn mark<T: ?Sized>(&self, m: &mut Member<'_, T>, key: (RuleIdx, Key), series: Slot) -> Entry {
        let first_ns = self.cluster_start_ns(m.now);
        let (slot, record) = (series.at(first_ns), Record::Hits { hits: 1, first_ns });
        if slot.after_ns(Slot::LIVE) > m.now.cluster_ns {
            m.node.record(key.0, key.1, slot, record, m.now);
        }
        (slot, record)
    }

    fn cluster_start_ns(&self, now: Now) -> u64 {
        let uptime_ns = now.mono_ns.saturating_sub(self.started_ns);
        now.cluster_ns.saturating_sub(uptime_ns)
    }
}
