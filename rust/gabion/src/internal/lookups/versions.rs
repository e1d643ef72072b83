//! Notices that a lookup has changed without any member having had both versions, so that nobody
//! knows which keys have left it. spec: use-11

use std::collections::BTreeMap;

use gabion_rule::attributes::Attribute;
use gabion_rule::internal::lists::{
    entries_of, former_of, list_of, Departure, Departures, Snapshot, Source,
};
use gabion_rule::{flag_name, Key};

use super::former::Tracked;
use super::pairs::{pair_of, Pairs, VERSIONS};
use super::{returns, unix_ms};
use crate::internal::history::{Joined, Unseen, SECOND_NS};

/// The second number in the register of a version. The first is when it was last in use.
const UNSEEN: u64 = 0;
const COMPARED: u64 = 1;
/// Below these bits, a sequence number counts changes. Above them is its inverted start.
const CHANGE_BITS: u32 = 20;
/// How often, besides at the start of a period, a member that differs says so again.
const REMINDER_S: u64 = 60;
const MISSED_MAX: usize = 32;

/// The digests of the versions that this member has had.
#[derive(PartialEq, Eq)]
struct Digests {
    present: u64,
    /// Those whose departures it has recorded.
    compared: Vec<u64>,
    /// Whether the present one is a copy from before its start.
    is_old_copy: bool,
}

pub(super) struct Versions {
    attribute: Attribute,
    /// The digest of entries that are written in the policy.
    inline: Option<u64>,
    /// What it had at the last exchange.
    exchanged: Option<Digests>,
    /// Whether its version may have entries that the peers never learn.
    pub(super) has_untold_entries: bool,
    /// Where it stood at the last exchange.
    joined: Option<Joined>,
    /// The same before the last reload. Its node may lack the registers for a moment after that.
    before_reload: Option<Joined>,
    /// While it may differ from a peer, when it next says that its version is in use.
    reminder_s: Option<u64>,
    /// Before this time it does not insist on its version, or two members would never stop.
    silent_until_s: u64,
    /// While the latest version is one that it has not had, when it stops expecting to get that.
    diverges_s: Option<u64>,
    /// The versions that peers have polled from a URL since this member last did. It will compare
    /// one from before them with one from after, which finds all but the briefest entries.
    /// Each has the time by which that is due. One that outlasts it may be of another URL.
    missed: BTreeMap<u64, u64>,
}

/// `None` unless the lookup polls a URL.
pub(super) fn every_s(attribute: &Attribute) -> Option<u64> {
    let every_ns = list_of(attribute)?.source.as_ref()?.every_ns()?;
    Some(every_ns.div_ceil(SECOND_NS))
}

/// Stands for the entries of a version that no peer has been told of. Only a member that has had
/// the version accounts for those. spec: use-12
fn untold(digest: u64) -> u64 {
    !digest
}

impl Versions {
    pub(super) fn of(attribute: &Attribute, before_reload: Option<Joined>) -> Self {
        Versions {
            attribute: attribute.clone(),
            inline: match list_of(attribute) {
                Some(_) => None,
                None => entries_of(attribute).map(|entries| entries.digest()),
            },
            exchanged: None,
            has_untold_entries: false,
            joined: before_reload,
            before_reload,
            reminder_s: None,
            silent_until_s: 0,
            diverges_s: None,
            missed: BTreeMap::new(),
        }
    }

    /// `None` without a whole list.
    fn digests(&self) -> Option<Digests> {
        let former = former_of(&self.attribute)?;
        let is_old_copy = former.known_to_copy.load().is_some();
        let mut compared = former.compared();
        let present = match list_of(&self.attribute) {
            Some(list) => {
                compared.extend(&list.status().earlier);
                list.snapshot().filter(|own| !own.is_partial())?.digest()
            }
            None => self.inline?,
        };
        compared.retain(|digest| *digest != present);
        Some(Digests {
            present,
            compared,
            is_old_copy,
        })
    }

    pub(super) fn is_due(&self, now_s: u64) -> bool {
        let mut times = self.reminder_s.into_iter().chain(self.diverges_s);
        times.any(|due_s| due_s <= now_s) || self.digests() != self.exchanged
    }

    pub(super) fn joined(&self) -> Option<Joined> {
        self.joined
    }

    fn has_changed_to(&self, own: &Digests) -> bool {
        self.joined.map(|before| before.digest) != Some(own.present)
    }

    fn note_missed(&mut self, digest: u64, diverges_s: u64) {
        let Some(every_s) = every_s(&self.attribute) else {
            return;
        };
        if self.missed.len() < MISSED_MAX {
            // Well before any member can find that the difference lasts.
            let due_s = diverges_s - every_s - Source::GRACE_S / 2;
            self.missed.entry(digest).or_insert(due_s);
        }
    }

    /// Brings the departures into line with this member's entries.
    fn review_departures(&self, tracked: &Tracked, differs: bool, now_s: u64) {
        match entries_of(&self.attribute) {
            Some(entries) if differs => Self::postpone_departures(tracked, &entries, now_s),
            Some(entries) => returns::reconcile(tracked, &entries, now_s),
            None => {}
        }
    }

    /// An entry that other members have dropped is counted here until this one drops it too, which
    /// may be by a restart. So its departure moves to the present.
    fn postpone_departures(tracked: &Tracked, entries: &Snapshot, now_s: u64) {
        let mut kept = Departures::new();
        for (departure, &left_s) in &*tracked.former.all() {
            let is_present = entries.get(&departure.key) == Some(&departure.value);
            if is_present && tracked.is_later(now_s, left_s) {
                kept.insert(Departure::new(&departure.key, &departure.value), now_s);
            }
        }
        tracked.merge(&kept);
    }

    /// Returns `None` without a whole list.
    pub(super) fn exchange(&mut self, pairs: &mut Pairs<'_>, tracked: &Tracked) -> Option<Unseen> {
        let now_s = pairs.now_s;
        let diverges_s = self.diverges_s.take();
        let Some(own) = self.digests() else {
            self.reminder_s = None;
            return None;
        };
        let mut registers = Registers {
            pairs,
            name: flag_name(&self.attribute.name),
            kept_s: tracked.kept_s,
        };
        let mut compared = own.compared.clone();
        compared.extend(own.compared.iter().copied().map(untold));
        self.missed.retain(|_, due_s| now_s <= *due_s);
        if self.has_changed_to(&own) {
            compared.extend(std::mem::take(&mut self.missed).into_keys());
        }
        for digest in compared {
            if let Some(used_s) = registers.unseen_s(digest) {
                registers.record(digest, used_s, COMPARED);
            }
        }
        let own_unseen_s = registers.unseen_s(own.present);
        if own_unseen_s.is_some_and(|used_s| tracked.is_later(now_s, used_s)) {
            registers.record(own.present, now_s, UNSEEN);
        }
        let reminder_s = tracked.next_period_s(now_s).min(now_s + REMINDER_S);
        let differs = self.exchange_latest(&mut registers, &own, reminder_s, diverges_s);
        if std::mem::take(&mut self.has_untold_entries) {
            registers.record(untold(own.present), now_s, UNSEEN);
        }
        if !own.is_old_copy {
            self.review_departures(tracked, differs, now_s);
        }
        self.reminder_s = (differs || own_unseen_s.is_some()).then_some(reminder_s);
        let mut comparable = self.missed.keys().copied().chain([own.present]);
        let unseen = Unseen {
            can_compare: comparable.any(|digest| registers.unseen_s(digest).is_some()),
            other_s: registers.last_unseen_s_except(own.present),
        };
        self.exchanged = Some(own);
        Some(unseen)
    }

    /// Makes this member's version the latest, unless it only lags. Returns whether another was.
    fn exchange_latest(
        &mut self,
        registers: &mut Registers<'_, '_>,
        own: &Digests,
        reminder_s: u64,
        diverges_s: Option<u64>,
    ) -> bool {
        let now_s = registers.pairs.now_s;
        // The oldest sequence wins, so a member that has yet to hear its peers overwrites nothing.
        let first = (!unix_ms() << CHANGE_BITS, own.present);
        let (number, latest) = registers.latest().unwrap_or(first);
        let sequence = number >> CHANGE_BITS;
        let mut earlier = self.joined.iter().chain(&self.before_reload);
        let is_joining = earlier.all(|own| own.sequence != sequence);
        let has_changed = self.has_changed_to(own);
        self.joined = Some(Joined {
            sequence,
            digest: own.present,
        });
        if latest == own.present {
            registers.set_latest(number, latest);
            return false;
        }
        let is_accounted = own.compared.contains(&latest) || registers.unseen_s(latest).is_some();
        if is_joining || has_changed {
            self.has_untold_entries |= is_joining && every_s(&self.attribute).is_some();
            if is_joining && !is_accounted {
                registers.record(latest, now_s, UNSEEN);
            }
        } else if is_accounted {
            // The member with the latest version may have gone.
            if now_s < self.silent_until_s {
                return true;
            }
            self.silent_until_s = reminder_s;
        } else {
            let diverges_s = diverges_s
                .unwrap_or(now_s + Source::GRACE_S + 2 * every_s(&self.attribute).unwrap_or(0));
            if now_s < diverges_s {
                self.diverges_s = Some(diverges_s);
                self.note_missed(latest, diverges_s);
                return true;
            }
            // One of the two members may be a canary, which can go with its version.
            registers.record(latest, now_s, UNSEEN);
            registers.record(own.present, now_s, UNSEEN);
        }
        registers.set_latest(number.saturating_add(1), own.present);
        true
    }
}

/// The registers of one lookup.
struct Registers<'a, 'n> {
    pairs: &'a mut Pairs<'n>,
    name: u64,
    kept_s: u64,
}

impl Registers<'_, '_> {
    fn latest_id(&self) -> Key {
        Key::new(!self.name, self.name)
    }

    /// A sequence number, and the digest of the latest version.
    fn latest(&self) -> Option<(u64, u64)> {
        self.pairs.get(self.latest_id())
    }

    fn set_latest(&mut self, number: u64, digest: u64) {
        let id = self.latest_id();
        self.pairs
            .raise(self.kept_s, VERSIONS, id, (number, digest));
    }

    fn record(&mut self, digest: u64, used_s: u64, state: u64) {
        let id = Key::new(self.name, digest);
        self.pairs.raise(self.kept_s, VERSIONS, id, (used_s, state));
    }

    /// When a version was last in use, if it awaits a comparison.
    fn unseen_s(&self, digest: u64) -> Option<u64> {
        match self.pairs.get(Key::new(self.name, digest)) {
            Some((used_s, UNSEEN)) => Some(used_s),
            _ => None,
        }
    }

    fn last_unseen_s_except(&self, digest: u64) -> u64 {
        let except = [digest, untold(digest)].map(|own| Key::new(self.name, own));
        let mut last_s = 0;
        for register in self.pairs.node.former_keys() {
            if register.id.a == except[0].a && !except.contains(&register.id) {
                if let Some((used_s, UNSEEN)) = pair_of(register) {
                    last_s = last_s.max(used_s);
                }
            }
        }
        last_s
    }
}
