//! Tells the peers and the state file of the times at which hits were not counted or not saved.
//! spec: use-14

use std::ops::RangeInclusive;

use gabion_rule::Key;

use super::former::Tracked;
use super::pairs::{pair_of, Pairs, LAPSES};
use crate::internal::history::{History, Lapse, RuleNotes, SECOND_NS};

/// Takes the place of the start of a lapse that has lost nothing.
const VOID: u64 = u64::MAX;
/// A miss takes up to this long to reach the gossip thread.
const NOTICE_S: u64 = 2;

/// Copies the lapses of one kind to where every worker reads them.
fn publish(pairs: &Pairs<'_>, lapse: Lapse<'_>, notes: &RuleNotes) {
    let spans = all(pairs, lapse).map(|(until_s, from_s)| from_s..=until_s);
    notes.set_lapses(lapse, spans.collect());
}

/// The end and the start of each.
fn all<'p>(pairs: &'p Pairs<'_>, lapse: Lapse<'_>) -> impl Iterator<Item = (u64, u64)> + 'p {
    let subject = id_of(lapse, 0).a;
    let registers = pairs.node.former_keys();
    registers
        .filter(move |own| own.lookup == LAPSES && own.id.a == subject)
        .filter_map(pair_of)
        .filter(|(_, from_s)| *from_s != VOID)
}

fn id_of(lapse: Lapse<'_>, at_s: u64) -> Key {
    Key::new(lapse.id(), at_s)
}

/// The requests that have found no entry because this member lacked a lookup's whole list.
#[derive(Default)]
pub(super) struct Misses {
    first_s: Option<u64>,
    last_s: u64,
    /// The end of the lapse that the node has.
    told_s: u64,
}

impl Misses {
    /// Takes note of new ones. Returns whether the node should learn of them now.
    pub(super) fn collect(&mut self, tracked: &Tracked, notes: &RuleNotes, now_s: u64) -> bool {
        if notes.take_miss(&tracked.name) {
            self.first_s.get_or_insert(now_s.saturating_sub(NOTICE_S));
            self.last_s = now_s;
        }
        tracked.is_later(self.last_s, self.told_s)
    }

    pub(super) fn exchange(&mut self, pairs: &mut Pairs<'_>, tracked: &Tracked, notes: &RuleNotes) {
        let lapse = Lapse::WithoutList(&tracked.name);
        if let Some(first_s) = self.first_s {
            if tracked.is_later(self.last_s, self.told_s) {
                let span = (self.last_s, first_s);
                pairs.raise(tracked.kept_s, LAPSES, id_of(lapse, first_s), span);
                self.told_s = self.last_s;
            }
        }
        publish(pairs, lapse, notes);
    }
}

/// `found` is the time whose hits this member's state file lacks.
pub(super) fn exchange_unsaved(
    pairs: &mut Pairs<'_>,
    found: Option<&RangeInclusive<u64>>,
    kept_s: u64,
    history: &History,
) {
    let id = |until_s| id_of(Lapse::Unsaved, until_s);
    if let Some(span) = found {
        pairs.raise(
            kept_s,
            LAPSES,
            id(*span.end()),
            (*span.end(), *span.start()),
        );
    }
    for (until_s, _) in Vec::from_iter(all(pairs, Lapse::Unsaved)) {
        // A member that has run since then still has those hits.
        if history.started_ns() / SECOND_NS < until_s {
            pairs.raise(kept_s, LAPSES, id(until_s), (until_s, VOID));
        }
    }
    publish(pairs, Lapse::Unsaved, &history.rules);
}
