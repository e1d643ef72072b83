//! Agrees with the peers and the state file on the time since which each billed rule has been
//! counted, so that an export can say that it lacks the start of a period. spec: use-9

use std::collections::BTreeSet;

use gabion_rule::{Key, RuleTable, flag_name};

use super::pairs::{INTERRUPTED, LAPSES, Pairs, VERSIONS, pair_of};
use super::store::unix_ms;
use super::tracked::Tracked;
use crate::history::{Origin, RuleNotes};

/// Notes that the billed rules of a policy are counted from now on, unless they were before.
pub(crate) fn begin(rules: &RuleTable, notes: &RuleNotes) {
    for rule in Tracked::all(rules).flat_map(|tracked| tracked.rules) {
        notes.extend_coverage(rule, unix_ms() / 1_000);
    }
}

fn name_of(tracked: &Tracked) -> u64 {
    flag_name(&format!("counted by {}", tracked.from))
}

fn start_id(rule: u64) -> Key {
    Key::new(rule >> 32, rule)
}

fn interruption_id(start: Key) -> Key {
    Key::new(!start.a, start.b)
}

/// Names the last time at which a member still had a rule that others have replaced.
fn overlap_id(start: Key) -> Key {
    Key::new(start.a, !start.b)
}

/// One exchange of the registers of a policy's rules.
pub(super) struct Round<'a> {
    pub(super) lookups: &'a [Tracked],
    pub(super) notes: &'a RuleNotes,
    pub(super) pairs: Pairs<'a>,
    pub(super) has_lost_state: bool,
}

impl Round<'_> {
    pub(super) fn run(mut self) {
        for tracked in self.lookups {
            let gone = self.gone(tracked);
            for &rule in &tracked.rules {
                self.exchange_interruption(tracked, rule);
                let (since_s, mut origin) = self.exchange_start(tracked, rule);
                let mut overlap_s = 0;
                for (id, _) in gone.iter().filter(|(_, began_s)| *began_s < since_s) {
                    origin = Origin::RuleChanged;
                    let (last_s, _) = self.pairs.get(overlap_id(*id)).unwrap_or_default();
                    overlap_s = overlap_s.max(last_s);
                    self.pairs.raise(
                        tracked.kept_s,
                        INTERRUPTED,
                        interruption_id(*id),
                        (since_s, 0),
                    );
                }
                self.notes.set_overlap(rule, overlap_s);
                self.notes.set_origin(rule, origin);
            }
        }
    }

    /// The rules that have gone, and when each began. One whose attribute has gone too may have
    /// counted the keys of any lookup.
    fn gone(&self, tracked: &Tracked) -> Vec<(Key, u64)> {
        let rules = self.lookups.iter().flat_map(|own| &own.rules);
        let present = BTreeSet::from_iter(rules.copied().map(start_id));
        let others = self.lookups.iter().filter(|own| own.from != tracked.from);
        let unrelated = Vec::from_iter(others.map(name_of).chain([INTERRUPTED, LAPSES, VERSIONS]));
        self.pairs
            .node
            .former_keys()
            .filter(|own| {
                own.left_s == 0 && !unrelated.contains(&own.lookup) && !present.contains(&own.id)
            })
            .filter_map(|own| Some((own.id, !pair_of(own)?.0)))
            .collect()
    }

    fn exchange_start(&mut self, tracked: &Tracked, rule: u64) -> (u64, Origin) {
        let noted_s = self
            .notes
            .coverage(rule)
            .map_or(self.pairs.now_s, |own| own.since_s);
        let own = (!noted_s.min(self.pairs.now_s), self.has_lost_state.into());
        let (inverted_s, lost) =
            self.pairs
                .raise(tracked.kept_s, name_of(tracked), start_id(rule), own);
        self.notes.extend_coverage(rule, !inverted_s);
        let origin = if lost == 0 {
            Origin::FirstStart
        } else {
            Origin::StateLost
        };
        (!inverted_s, origin)
    }

    fn exchange_interruption(&mut self, tracked: &Tracked, rule: u64) {
        let id = interruption_id(start_id(rule));
        if let Some((replaced_s, _)) = self.pairs.get(id) {
            let (_, inverted_s) = self.pairs.raise(
                tracked.kept_s,
                INTERRUPTED,
                id,
                (replaced_s, !self.pairs.now_s),
            );
            self.notes.set_interruption(rule, replaced_s, !inverted_s);
            let id = overlap_id(start_id(rule));
            let now_s = self.pairs.now_s;
            let (known_s, _) = self.pairs.get(id).unwrap_or_default();
            if tracked.is_later(now_s, known_s) {
                self.pairs
                    .raise(tracked.kept_s, INTERRUPTED, id, (now_s, 0));
            }
        }
    }
}
