//! Decides when a customer's name is written, and tells an export what the names say. spec: use-7

use std::collections::BTreeMap;

use gabion_rule::lists::Snapshot;

use super::store::{Id, Names, Stamp, Text, Word};
use super::tracked::Tracked;

/// A request this close to the end of a round may be charged in the next one.
pub(super) const EARLY_S: u64 = 1;
/// A name is kept this much longer than exports need its periods, because it stands for usage until
/// the end of its round. An hour is the shortest round.
const SLACK_S: u64 = 3_600;
/// Members load a new list within this time of each other. Within it, a member that sees an entry
/// leave later than its peers did moves the time of leaving forward.
const LAG_S: u64 = 60;
/// For how long the text of an entry that has left without a name is kept, in case a peer's name
/// for it is on its way. Such an entry is stored with a time of 0.
const UNCOUNTED_KEPT_S: u64 = 600;
/// How many such entries are kept from one change. A purge of dormant keys must not take memory.
const UNCOUNTED_MAX: usize = 1_024;
/// The same before the first sweep, which may find that an earlier release has counted these
/// entries.
const UNCOUNTED_MAX_AT_START: usize = 65_536;

/// A key of a lookup with a value that it has had.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// The key, such as an API key.
    pub key: Box<[u8]>,
    /// The value, such as a plan.
    pub value: Box<[u8]>,
}

impl Entry {
    /// Copies a key and its value.
    pub fn new(key: &[u8], value: &[u8]) -> Self {
        Entry {
            key: key.into(),
            value: value.into(),
        }
    }
}

/// When an entry that the list no longer has was in use, in seconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Former {
    /// The time of its name.
    pub time_s: u64,
    /// The last second in which it may have been counted.
    pub last_s: u64,
}

/// The named entries that a lookup no longer has.
#[derive(Default)]
pub struct FormerEntries {
    /// Those whose text this member has.
    pub all: BTreeMap<Entry, Former>,
    /// The last second in which one may have been counted whose text this member lacks, or 0.
    pub withheld_s: u64,
}

impl Tracked {
    /// The stamp for a name of this time, which lasts as long as an export can need it.
    pub(super) fn stamp(&self, time_s: u64, has_left: bool) -> Stamp {
        let until_s = time_s.saturating_add(self.kept_s + SLACK_S);
        Stamp {
            time_s,
            has_left,
            until_s,
        }
    }

    /// When an entry with this stamp was in use. A name stands for the rest of its round, unless a
    /// member saw the entry leave.
    pub(super) fn former(&self, stamp: Stamp) -> Former {
        let time_s = stamp.time_s;
        let last_s = if stamp.has_left {
            time_s
        } else {
            self.round_end_s(time_s) - 1
        };
        Former { time_s, last_s }
    }
}

impl Names {
    /// Names the entry with this key, if the lookup has one. It does not allocate.
    pub(super) fn note_count(&self, lookup: &Tracked, key: &[u8]) {
        let entries = lookup.entries();
        let Some(value) = entries.as_ref().and_then(|entries| entries.get(key)) else {
            return;
        };
        let now_s = self.now_s();
        // At the very end of a round, the name is dated in the next one, where the hit may count.
        let is_early = now_s + EARLY_S >= lookup.round_end_s(now_s);
        let time_s = if is_early { now_s + EARLY_S } else { now_s };
        let text = (key, value);
        self.update(Id::of(lookup.id, text), Some(text), |known| match known {
            // The key has returned, which may be within the second in which it left.
            Some(left) if left.has_left => Some(lookup.stamp(time_s.max(left.time_s + 1), false)),
            // It has a name for this round already.
            Some(named) if lookup.round_end_s(named.time_s) > time_s => None,
            _ => Some(lookup.stamp(time_s, false)),
        });
    }

    /// Handles a new version of a list. Records the time at which named entries have left, and
    /// supplies their texts to the names that peers have withheld. Returns whether any entry has
    /// left.
    ///
    /// Call it before the list changes. Otherwise an export could find a key neither in the list
    /// nor among the former entries.
    pub fn note_change(&self, lookup: &Tracked, old: &Snapshot, new: &Snapshot) -> bool {
        // A partial list proves nothing about the entries that it lacks.
        if old.digest() == new.digest() || new.is_partial() {
            return false;
        }
        // A new customer may have called before the list had it, and may never call again. So the
        // counters are searched for the keys that arrive, and for those that leave without a name.
        let arrived = texts(new).filter(|(key, _)| old.get(key).is_none());
        let is_unnamed = |text: &Text<'_>| {
            self.stamp_of(Id::of(lookup.id, *text))
                .is_none_or(|known| known.time_s == 0)
        };
        let gone = texts(old).filter(|(key, _)| new.get(key).is_none());
        let to_sweep = Vec::from_iter(arrived.chain(gone.filter(is_unnamed)));
        self.sweep(lookup, &to_sweep);
        let now_s = self.now_s();
        let uncounted = Stamp {
            until_s: now_s + UNCOUNTED_KEPT_S,
            ..Stamp::default()
        };
        // `Swept` is 0 until the first sweep.
        let uncounted_max = match self.get(Word::Swept) {
            0 => UNCOUNTED_MAX_AT_START,
            _ => UNCOUNTED_MAX,
        };
        let mut left = 0;
        for text @ (key, value) in texts(old) {
            match new.get(key) {
                Some(present) if present == value => continue,
                Some(present) => self.carry_over(lookup, text, present),
                None => {}
            }
            // A key with a new value has left only if some rule counts by the value.
            if !lookup.lacks(new, key, value) {
                continue;
            }
            left += 1;
            self.update(Id::of(lookup.id, text), Some(text), |known| {
                match known.filter(|known| known.time_s > 0) {
                    // It has no name yet, but its text may explain a name that a peer withholds.
                    None => (left <= uncounted_max).then_some(uncounted),
                    // It left long ago, and this member has only started with an old copy of the
                    // list.
                    Some(known) if known.has_left && known.time_s + LAG_S < now_s => None,
                    Some(_) => Some(lookup.stamp(now_s, true)),
                }
            });
        }
        left > 0
    }

    /// Names the new value of a named entry, so that an export shows a customer's last plan.
    fn carry_over(&self, lookup: &Tracked, old: Text<'_>, value: &[u8]) {
        let named = self.stamp_of(Id::of(lookup.id, old));
        if let Some(named) = named.filter(|named| named.time_s > 0) {
            let text = (old.0, value);
            // The new name must be later than the old one, even within one second.
            let stamp = lookup.stamp(self.now_s().max(named.time_s + 1), false);
            self.update(Id::of(lookup.id, text), Some(text), |_| Some(stamp));
        }
    }

    /// The named entries of a lookup that are not among its present `entries`.
    pub fn former_entries(&self, lookup: &Tracked, entries: &Snapshot) -> FormerEntries {
        // Where values make no difference to counters, any entry with the key explains a name.
        let identity = |id: Id| (id.key, if lookup.counts_by_value { id.value } else { 0 });
        let mut withheld = BTreeMap::<_, Former>::new();
        let mut former = FormerEntries::default();
        self.each(|name| match name.text {
            // It was never counted, or it belongs to another lookup.
            _ if name.stamp.time_s == 0 || !lookup.owns(name.id.lookup) => {}
            None => {
                let known = withheld.entry(identity(name.id)).or_default();
                *known = lookup.former(name.stamp).max(*known);
            }
            Some((key, value)) if lookup.lacks(entries, key, value) => {
                let known = former.all.entry(Entry::new(key, value)).or_default();
                *known = lookup.former(name.stamp).max(*known);
            }
            Some(_) => {}
        });
        if !withheld.is_empty() {
            let identity_of = |text: Text<'_>| identity(Id::of(lookup.id, text));
            // Former and present entries with the same hashes explain withheld names.
            for (entry, known) in &mut former.all {
                let other = withheld.remove(&identity_of((&entry.key, &entry.value)));
                *known = other.unwrap_or_default().max(*known);
            }
            for text in texts(entries) {
                withheld.remove(&identity_of(text));
            }
        }
        former.withheld_s = withheld.values().map(|name| name.last_s).fold(0, u64::max);
        former
    }
}

/// Each key of a list, with its value.
pub(super) fn texts(entries: &Snapshot) -> impl Iterator<Item = Text<'_>> {
    let keys = entries.keys(0);
    keys.filter_map(|(key, _)| Some((key, entries.get(key)?)))
}
