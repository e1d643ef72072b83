//! Exchanges the keys that have left a lookup with the gossip node, which replicates and saves
//! them. It runs on the gossip thread. spec: use-8

use std::collections::BTreeSet;
use std::sync::Arc;

use gabion_driver::internal::{FormerKeys, KnownKeys, StateLoss};
use gabion_node::Node;
use gabion_rule::internal::lists::{list_of, Departure, Departures};
use gabion_rule::internal::secret;
use gabion_rule::{flag_name, CounterIdentity, Key, KeyHasher, RuleTable};
use gabion_wire::internal::FormerKey;

use super::arrivals::Arrivals;
use super::coverage;
use super::former::{dating_of, set_clock, tag_of, Tracked};
use super::lapses::{exchange_unsaved, Misses};
use super::pairs::{Pairs, ARRIVALS};
use super::versions::Versions;
use crate::denied::credential::may_be_credential;
use crate::denied::{decrypt, encrypt};
use crate::internal::events::Events;
use crate::internal::history::SECOND_NS;

const IDENTITY: CounterIdentity = CounterIdentity(*b"left its lookup ");
/// How often the count of the keys that are still needed is renewed.
const RECOUNT_S: u64 = 60;

struct Lookup {
    tracked: Tracked,
    versions: Versions,
    arrivals: Arrivals,
    /// The set after the last exchange.
    exchanged: Arc<Departures>,
}

struct Exchange {
    hasher: KeyHasher,
    lookups: Vec<Lookup>,
    /// Of every list, since a price can come from one that is not exported.
    misses: Vec<Misses>,
    events: Option<Arc<Events>>,
    /// The node's revision after the last exchange.
    revision: u64,
    due_s: u64,
}

/// What a driver calls to share the former keys of these rules' lookups.
pub fn former_keys(
    rules: &RuleTable,
    hasher: &KeyHasher,
    events: Option<Arc<Events>>,
) -> Box<dyn FormerKeys> {
    let attributes = rules.attributes().attributes();
    let notes = events.as_ref().map(|own| &own.history().rules);
    let started_ns = events.as_ref().map_or(0, |own| own.history().started_ns());
    let lists = attributes.iter().filter(|own| list_of(own).is_some());
    let lookups = attributes.iter().filter_map(|attribute| {
        Some(Lookup {
            tracked: Tracked::of(rules, attribute)?,
            versions: Versions::of(attribute, notes.and_then(|own| own.joined(&attribute.name))),
            arrivals: Arrivals::of(attribute, started_ns / SECOND_NS),
            exchanged: Arc::default(),
        })
    });
    Box::new(Exchange {
        hasher: hasher.clone(),
        lookups: lookups.collect(),
        misses: lists.map(|own| Misses::of(&own.name)).collect(),
        events,
        revision: 0,
        due_s: 0,
    })
}

impl FormerKeys for Exchange {
    fn exchange(
        &mut self,
        node: &mut Node,
        now_ns: u64,
        loss: &StateLoss,
    ) -> Option<Vec<KnownKeys>> {
        let now_s = now_ns / 1_000_000_000;
        let mut is_due = false;
        for lookup in &mut self.lookups {
            set_clock(&lookup.tracked.former, now_ns);
            is_due |= lookup.is_due(now_s);
        }
        if let Some(events) = &self.events {
            for misses in &mut self.misses {
                misses.collect(&events.history().rules, now_s);
                is_due |= self.lookups.iter().any(|own| misses.is_due(&own.tracked));
            }
        }
        if !is_due && self.revision == node.former_keys_revision() && now_s < self.due_s {
            return None;
        }
        let mut known = Vec::new();
        let names = Vec::from_iter(self.lookups.iter().map(|own| flag_name(&own.tracked.name)));
        for lookup in &mut self.lookups {
            known.push(lookup.exchange(&self.hasher, &names, node, now_s));
            let Lookup {
                tracked, versions, ..
            } = lookup;
            let unseen = versions.exchange(&mut Pairs { node, now_s }, tracked);
            if let Some(events) = &self.events {
                let notes = &events.history().rules;
                notes.set_unseen(&tracked.name, unseen);
                notes.set_joined(&tracked.name, versions.joined());
            }
        }
        if let Some(events) = &self.events {
            if let Some(kept_s) = self.lookups.iter().map(|own| own.tracked.kept_s).max() {
                let pairs = &mut Pairs { node, now_s };
                exchange_unsaved(pairs, loss.unsaved_s.as_ref(), kept_s, events.history());
            }
            let lookups = &Vec::from_iter(self.lookups.iter().map(|own| &own.tracked));
            let notes = &events.history().rules;
            for misses in &mut self.misses {
                misses.exchange(&mut Pairs { node, now_s }, lookups, notes);
            }
            let round = coverage::Round {
                lookups,
                notes,
                pairs: Pairs { node, now_s },
                has_lost_state: loss.is_rejected,
            };
            round.run();
        }
        self.revision = node.former_keys_revision();
        // A member whose rule others have replaced says so in each period. spec: use-9
        let starts = self
            .lookups
            .iter()
            .map(|own| own.tracked.next_period_s(now_s));
        self.due_s = starts.fold(now_s + RECOUNT_S, u64::min);
        Some(known)
    }
}

impl Lookup {
    fn is_due(&self, now_s: u64) -> bool {
        !Arc::ptr_eq(&self.exchanged, &self.tracked.former.all())
            || self.versions.is_due(now_s)
            || self.arrivals.is_due()
    }

    /// `names` has those of all lookups. Any other may be this one's former name.
    fn exchange(
        &mut self,
        hasher: &KeyHasher,
        names: &[u64],
        node: &mut Node,
        now_s: u64,
    ) -> KnownKeys {
        let tracked = &self.tracked;
        self.arrivals.review(tracked, hasher, node);
        self.versions.has_untold_entries |= !self.arrivals.publish(tracked, hasher, node);
        let since_s = now_s.saturating_sub(tracked.kept_s);
        self.exchanged = tracked.former.all();
        let mut current = BTreeSet::new();
        let mut own = Vec::new();
        for (departure, &left_s) in &*self.exchanged {
            let id = id_of(tracked, hasher, departure);
            let shared_s = node.former_key(id).map_or(0, |shared| shared.left_s);
            if tracked.is_later(left_s, shared_s) && left_s >= since_s {
                own.push(register(tracked, hasher, id, departure, left_s));
            }
            if !tracked.is_later(shared_s, left_s) {
                current.insert(id);
            }
            if let Some(witness) = departure.witness(left_s, &self.exchanged) {
                let shared = node.former_key(id_of(tracked, hasher, witness));
                own.extend(prolonged(shared, left_s.max(shared_s) + tracked.kept_s));
            }
        }
        node.merge_former_keys(own);
        let name = flag_name(&tracked.name);
        let mut unnamed_s = node.former_key_refused_s();
        let mut learnt = Departures::new();
        for shared in node.former_keys().filter(|own| own.lookup != ARRIVALS) {
            let is_own = shared.lookup == name;
            if current.contains(&shared.id) || !is_own && names.contains(&shared.lookup) {
                continue;
            }
            match open(hasher, shared) {
                Some(departure) if is_own => {
                    learnt.insert(departure, shared.left_s);
                }
                Some(departure) if !self.exchanged.contains_key(&departure) => {
                    learnt.entry(departure).or_insert(shared.left_s);
                }
                None if is_own => unnamed_s = unnamed_s.max(shared.left_s),
                _ => {}
            }
        }
        tracked.merge(&learnt);
        let all = tracked.former.all();
        KnownKeys {
            lookup: tracked.name.clone(),
            since_s,
            count: all.values().filter(|left_s| **left_s >= since_s).count(),
            unnamed_s,
        }
    }
}

/// A witness must last as long as the departure that it corrects. spec: use-13
fn prolonged(witness: Option<&FormerKey>, until_s: u64) -> Option<FormerKey> {
    let witness = witness.filter(|own| own.until_s < until_s)?;
    Some(FormerKey {
        until_s,
        ..witness.clone()
    })
}

pub(super) fn id_of(tracked: &Tracked, hasher: &KeyHasher, entry: &Departure) -> Key {
    let tag = tag_of(entry.dating);
    let parts: [(&[u8], &[u8]); 4] = [
        (b"lookup", tracked.name.as_bytes()),
        (b"key", &entry.key),
        (b"value", &entry.value),
        (b"dating", tag.as_slice()),
    ];
    hasher.key(&IDENTITY, &parts, 0)
}

pub(super) fn register(
    tracked: &Tracked,
    hasher: &KeyHasher,
    id: Key,
    own: &Departure,
    left_s: u64,
) -> FormerKey {
    let text = format!("{}={}", tracked.from, String::from_utf8_lossy(&own.key));
    // spec: ban-11
    let is_withheld = secret::is_public(hasher) && may_be_credential(&text);
    let sealed = if is_withheld || *own == Departure::unnamed() {
        None
    } else {
        seal(hasher, id, own)
    };
    FormerKey {
        lookup: flag_name(&tracked.name),
        id,
        left_s,
        until_s: left_s + tracked.kept_s,
        sealed: sealed.unwrap_or_default(),
    }
}

/// Encrypts any tag, the length of the key, the key and the value, if they fit a register.
fn seal(hasher: &KeyHasher, id: Key, own: &Departure) -> Option<Vec<u8>> {
    let length = u8::try_from(own.key.len()).ok()?;
    let text = [
        tag_of(own.dating).as_slice(),
        &[length],
        &own.key,
        &own.value,
    ]
    .concat();
    let sealed = encrypt(hasher, id, &text)?;
    (sealed.len() <= FormerKey::SEALED_BYTES_MAX).then_some(sealed)
}

pub(super) fn open(hasher: &KeyHasher, shared: &FormerKey) -> Option<Departure> {
    let text = decrypt(hasher, shared.id, &shared.sealed)?;
    let dating = dating_of(text.first().copied());
    let (length, rest) = text
        .strip_prefix(tag_of(dating).as_slice())?
        .split_first()?;
    let (key, value) = rest.split_at_checked((*length).into())?;
    Some(Departure {
        dating,
        ..Departure::new(key, value)
    })
}
