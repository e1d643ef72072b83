//! Shares each [`Lapse`] with the peers and the state file, as a register with its last and its
//! first second, so that a lapse that goes on grows. spec: use-14
//!
//! A lapse of misses concerns a rule if the lookup gives its price, or the key or conditions of
//! that rule or of a rule that replaces it.

use std::ops::RangeInclusive;

use gabion_rule::{Key, flag_name};

use super::pairs::{LAPSES, Pairs, pair_of};
use super::store::{Names, Word};
use super::tracked::{Tracked, longest_kept_s};
use crate::history::{History, Lapse, RuleNotes, SECOND_NS};

/// Takes the place of the first second of a lapse that has lost nothing. As the greatest number, it
/// wins every merge.
const VOID: u64 = u64::MAX;
/// A miss takes up to this long to reach the gossip thread.
const NOTICE_S: u64 = 2;

/// Copies the lapses of one kind to the memory from which exports read them.
fn publish(pairs: &Pairs<'_>, lapse: Lapse<'_>, notes: &RuleNotes) {
    let spans = all(pairs, lapse).map(|(until_s, from_s)| from_s..=until_s);
    notes.set_lapses(lapse, spans.collect());
}

/// The last and the first second of each lapse of one kind.
fn all<'p>(
    pairs: &'p Pairs<'_>,
    lapse: Lapse<'_>,
) -> impl Iterator<Item = (u64, u64)> + 'p + use<'p> {
    let subject = id_of(lapse, 0).a;
    let registers = pairs.node.former_keys();
    registers
        .filter(move |register| register.lookup == LAPSES && register.id.a == subject)
        .filter_map(pair_of)
        .filter(|(_, from_s)| *from_s != VOID)
}

/// The id of a lapse's register. Its first half (`a`) is the kind of lapse, and the other is the
/// second that stays fixed: the first for misses, and the last for unsaved hits.
fn id_of(lapse: Lapse<'_>, at_s: u64) -> Key {
    Key::new(lapse.id(), at_s)
}

/// The requests that have found no entry because this member lacked a lookup's whole list.
#[derive(Default)]
pub(super) struct Misses {
    lookup: String,
    /// The first and the last second of the current lapse; `None` before any miss.
    first_s: Option<u64>,
    last_s: u64,
    /// The last second of the lapse as it was last given to the node.
    shared_s: u64,
}

impl Misses {
    pub(super) fn of(lookup: &str) -> Self {
        Misses {
            lookup: lookup.to_owned(),
            ..Misses::default()
        }
    }

    /// Takes any miss that requests have noted since the last call.
    pub(super) fn collect(&mut self, notes: &RuleNotes, now_s: u64) {
        let Some(age_s) = notes.take_miss(&self.lookup) else {
            return;
        };
        // A miss has an age if a new list has keys that requests asked for while the old list was
        // out of date. The age is for how long it was. Each such time starts a new lapse, with a
        // register of its own. Other misses extend the current lapse.
        if age_s > 0 || self.first_s.is_none() {
            self.first_s = Some(now_s.saturating_sub(age_s + NOTICE_S));
            self.shared_s = 0;
        }
        self.last_s = now_s;
    }

    /// Whether the lapse has grown enough since it was last shared to change a lookup's exports.
    /// That is by more than a few seconds, or into another period.
    pub(super) fn is_due(&self, tracked: &Tracked) -> bool {
        tracked.is_later(self.last_s, self.shared_s)
    }

    /// Gives the node the current lapse if that is due, and publishes all lapses of the lookup.
    /// `all` has every exported lookup, since any of their rules may take a price from this list.
    pub(super) fn exchange(&mut self, pairs: &mut Pairs<'_>, all: &[Tracked], notes: &RuleNotes) {
        let lapse = Lapse::WithoutList(&self.lookup);
        let is_due = all.iter().any(|tracked| self.is_due(tracked));
        if is_due && let Some(first_s) = self.first_s {
            let id = id_of(lapse, first_s);
            pairs.raise(longest_kept_s(all), LAPSES, id, self.last_s, first_s);
            self.shared_s = self.last_s;
        }
        publish(pairs, lapse, notes);
    }
}

/// Records and publishes the lapses of unsaved hits. `found` is the time whose hits this member's
/// state file lacks.
pub(super) fn exchange_unsaved(
    pairs: &mut Pairs<'_>,
    found: Option<&RangeInclusive<u64>>,
    kept_s: u64,
    history: &History,
) {
    let id = |until_s| id_of(Lapse::Unsaved, until_s);
    if let Some(span) = found {
        let until_s = *span.end();
        pairs.raise(kept_s, LAPSES, id(until_s), until_s, *span.start());
    }
    for (until_s, _) in Vec::from_iter(all(pairs, Lapse::Unsaved)) {
        // This member has run since before the lapse ended, so it still has those hits from gossip,
        // and the lapse is void.
        if history.started_ns() / SECOND_NS < until_s {
            pairs.raise(kept_s, LAPSES, id(until_s), until_s, VOID);
        }
    }
    publish(pairs, Lapse::Unsaved, &history.rules);
}

/// Shares the time at which some member last had no memory to record a customer's name. If that
/// customer later leaves the list, exports cannot list it.
pub(super) fn exchange_lost_names(pairs: &mut Pairs<'_>, lookups: &[Tracked], names: &Names) {
    let id = Key::new(flag_name("lost names"), 0);
    let (known_s, _) = pairs.get(id).unwrap_or_default();
    let lost_s = names.lost_s();
    if lookups
        .iter()
        .any(|lookup| lookup.is_later(lost_s, known_s))
    {
        pairs.raise(longest_kept_s(lookups), LAPSES, id, lost_s, lost_s);
    } else if known_s > lost_s {
        // A peer has lost a name more recently, and this member's exports must say so too.
        names.set(Word::LostS, known_s);
    }
}
