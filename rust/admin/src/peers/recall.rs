//! Searches one member's history, for its own `/history` page or for a peer's inquiry.
//!
//! [`Sought`] is the question and [`Recalled`] the answer. The text that an operator seeks may be a
//! credential, so peers get only its keyed hash, and compare that with the hashes of their keys,
//! entries and values. Addresses are sent as they are, so that overlapping networks match.
//! spec: his-4

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use gabion_observe::credential::may_be_credential;
use gabion_observe::history::{DAY_S, Row, rule_id};
use gabion_observe::key_id::{id, id_in};
use gabion_observe::masking::{MASK, masked_key};
use gabion_rule::network::Network;
use gabion_rule::{CounterIdentity, Key, KeyHasher, RuleIdx, secret};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::peers::json_len;
use crate::service::Admin;

/// The most spells, and the most events, of one member.
pub(crate) const ITEMS_MAX: usize = 1_000;
/// The most rules for which one answer reports lost spells.
const LOSSES_MAX: usize = 8;

/// An event, as the JSON object that its receiver gets.
pub(crate) type Fields = Map<String, Value>;

/// What an operator looks for. A text may be a credential, so only its hash travels.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Sought {
    /// The keyed hash of a key's text, or of one of its entries or values. `None` seeks all keys.
    pub(crate) hash: Option<u64>,
    /// The ids (counter hashes, in hexadecimal) of the keys that the text names under the asker's
    /// rules. To save space, peers get only the last digits of each.
    pub(crate) ids: Vec<String>,
    /// The hashes of the keys that the asker's policy derives from it.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) derived: BTreeSet<u64>,
    /// Set if it is an address or a network.
    pub(crate) network: Option<String>,
    /// The rule to search. `None`, here and in `domain`, matches any.
    pub(crate) rule: Option<String>,
    pub(crate) domain: Option<String>,
}

/// One member's part of the answer.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Recalled {
    /// When the member began its history.
    pub(crate) started_s: u64,
    /// Whether the member records the denials of all rules.
    pub(crate) records_denials: bool,
    /// By rule, the time up to which spells were overwritten for lack of room.
    pub(crate) lost: BTreeMap<String, u64>,
    /// The same for events.
    pub(crate) events_lost_s: u64,
    /// Whether the member has more matching spells or events than it has included.
    pub(crate) is_cut: bool,
    /// The matching spells.
    pub(crate) rows: Vec<Row>,
    pub(crate) events: Vec<Fields>,
}

/// The keyed hash under which a sought text travels and is compared.
pub(crate) fn hash_of(hasher: &KeyHasher, text: &[u8]) -> u64 {
    // This reuses the hash of counter keys, under a fixed identity in place of a rule's.
    let identity = CounterIdentity(*b"history: sought ");
    hasher.key(&identity, &[(&b"text"[..], text)], 0).a
}

pub(crate) fn text<'e>(event: &'e Fields, field: &str) -> Option<&'e str> {
    event.get(field)?.as_str()
}

pub(crate) fn time_s(event: &Fields) -> u64 {
    event.get("unix_s").and_then(Value::as_u64).unwrap_or(0)
}

/// The values of a key's text.
fn values(key: &str) -> impl Iterator<Item = &str> {
    let entries = key.split(',');
    entries.map(|entry| entry.split_once('=').map_or(entry, |(_, value)| value))
}

/// Whether two addresses or networks have an address in common.
fn overlap(one: &str, other: &str) -> bool {
    match (one.parse::<Network>(), other.parse()) {
        (Ok(one), Ok(other)) => one.overlaps(other),
        _ => false,
    }
}

impl Sought {
    /// Whether a rule is among those sought. A name that the search leaves out matches any.
    pub(crate) fn has_rule(&self, domain: Option<&str>, rule: Option<&str>) -> bool {
        let mut both = [(&self.domain, domain), (&self.rule, rule)].into_iter();
        both.all(|(sought, actual)| sought.is_none() || sought.as_deref() == actual)
    }

    /// Whether a stored key matches: by its id, as a derived key, by the hash of its text or of a
    /// part, or by an overlapping network.
    pub(crate) fn has_key(&self, hasher: &KeyHasher, key: &str, own_id: Option<&str>) -> bool {
        let Some(hash) = self.hash else {
            return true;
        };
        // For `a=1,b=2` the parts are the whole text, `1,b=2` (a value can hold commas), `a=1`,
        // `b=2`, `1` and `2`.
        let value = key.split_once('=').map(|(_, value)| value);
        let parts = [key].into_iter().chain(value).chain(key.split(','));
        let mut parts = parts.chain(values(key));
        let network = self.network.as_deref();
        own_id.is_some_and(|full_id| self.ids.iter().any(|id| full_id.ends_with(id)))
            || self.derived.contains(&hash_of(hasher, key.as_bytes()))
            || parts.any(|part| hash_of(hasher, part.as_bytes()) == hash)
            || network.is_some_and(|network| values(key).any(|value| overlap(network, value)))
    }

    fn has_event(&self, hasher: &KeyHasher, event: &Fields) -> bool {
        let Some(key) = text(event, "client").or(text(event, "key")) else {
            // An event without a key, such as a limiter's reset, matches only a search for all
            // keys.
            return self.hash.is_none() && self.has_rule(None, text(event, "limiter"));
        };
        let own_id = id_in(key.as_bytes()).map(|(_, key)| id(key));
        // The ban of a client holds under every rule.
        let is_of_rule = event.contains_key("client")
            || self.has_rule(text(event, "domain"), text(event, "rule"));
        is_of_rule && self.has_key(hasher, key, own_id.as_deref())
    }

    /// The order of spells: the latest first in a search for a key, and otherwise those with the
    /// most requests.
    pub(crate) fn rank(&self, row: &Row) -> impl Ord + use<> {
        Reverse(match self.hash {
            Some(_) => (row.last_s, row.count),
            None => (row.count, row.last_s),
        })
    }
}

/// The first [`ITEMS_MAX`] items by `rank`, and whether there are more. It never holds more than
/// twice as many, since a full history would take megabytes.
fn first_items<T, R: Ord>(all: impl Iterator<Item = T>, rank: impl Fn(&T) -> R) -> (Vec<T>, bool) {
    let mut all = all.peekable();
    let mut first = Vec::new();
    let mut has_more = false;
    while all.peek().is_some() {
        first.extend(all.by_ref().take(ITEMS_MAX));
        first.sort_by_key(&rank);
        has_more |= first.len() > ITEMS_MAX;
        first.truncate(ITEMS_MAX);
    }
    (first, has_more)
}

/// Searches this member's history.
pub(crate) fn recall(admin: &dyn Admin, hasher: &KeyHasher, sought: &Sought) -> Recalled {
    let Some(history) = admin.events().map(|events| events.history()) else {
        return Recalled::default();
    };
    let now_s = admin.now().as_secs();
    // The ledger has the spells, and the journal has the events.
    let rows = history.ledger.rows(now_s).filter(|row| {
        sought.has_rule(Some(&row.domain), Some(&row.rule))
            && sought.has_key(hasher, &row.text, Some(&row.id))
    });
    let (rows, has_more_rows) = first_items(rows, |row| sought.rank(row));
    let events = history.journal.events(now_s);
    let events = events.filter(|event| sought.has_event(hasher, event));
    let (events, has_more_events) = first_items(events, |event| Reverse(time_s(event)));
    let mut lost = BTreeMap::new();
    for (rule, index) in admin.rules().rules().iter().zip(0..=RuleIdx::MAX) {
        let lost_s = history.rules.lost_s(rule_id(admin.rules(), index));
        let is_sought = sought.has_rule(Some(&rule.domain), Some(&rule.name));
        if is_sought && lost_s + DAY_S >= now_s && lost.len() < LOSSES_MAX {
            lost.insert(rule.name.clone(), lost_s);
        }
    }
    Recalled {
        started_s: history.started_ns() / 1_000_000_000,
        records_denials: admin.records_denials(),
        lost,
        events_lost_s: history.journal.lost_s(),
        is_cut: has_more_rows || has_more_events,
        rows,
        events,
    }
}

impl Recalled {
    /// Leaves out what must not leave the member (spec: ban-11), and what exceeds `room` bytes.
    /// `private` has the names of the rules that peers must not learn of.
    pub(crate) fn prepare_for_peer(
        &mut self,
        hasher: &KeyHasher,
        private: &BTreeSet<String>,
        room: usize,
    ) {
        self.rows.retain(|row| !private.contains(&row.rule));
        self.lost.retain(|rule, _| !private.contains(rule));
        self.events
            .retain(|event| text(event, "rule").is_none_or(|rule| !private.contains(rule)));
        // The reply is encrypted under the counter secret. If none is configured, anyone can derive
        // that secret from the cluster's id, so credentials are withheld.
        if secret::is_public(hasher) {
            for row in &mut self.rows {
                if row.is_secret || may_be_credential(&row.text) {
                    row.text.clear();
                }
            }
            for event in &mut self.events {
                mask_key(event);
            }
        }
        // Both lists have their most important items first, so the longer loses its last quarter.
        while json_len(self) > room && self.rows.len() + self.events.len() > 0 {
            self.is_cut = true;
            if self.rows.len() > self.events.len() {
                self.rows.truncate(self.rows.len() * 3 / 4);
            } else {
                self.events.truncate(self.events.len() * 3 / 4);
            }
        }
    }
}

/// Masks any credential in an event's key. The member that wrote the event may be set to show
/// credentials, and has then left the key whole.
fn mask_key(event: &mut Fields) {
    let Some(key) = text(event, "key").filter(|key| !key.contains(MASK)) else {
        return;
    };
    // `masked_key` appends the id of the key that it is given. That is a dummy, so it is removed.
    let masked = masked_key(key, Key::new(0, 0), None, false);
    if let Some((masked, _)) = masked.and_then(|masked| id_in(masked.as_bytes())) {
        event.insert("key".to_owned(), masked.into());
    }
}
