//! Translates between this release's record of former customers and that of release 0.4. That keeps
//! usage exports (reports of each customer's hits) right in a rolling upgrade and after a rollback.
//! spec: use-12
//!
//! Customers are the entries of a *lookup*, which is a list of keys with values. Counters have only
//! hashes, so an export needs a record of the entries that have left the list. This release records
//! a *name* (the entry and a time) for each customer that it counts. Release 0.4 instead records a
//! *departure* when a key leaves a list, in a *register*, which is a small record that gossip
//! replicates.
//!
//! The gossip thread calls `exchange`, which reads each departure as a name, and writes a departure
//! for each named entry that the list lacks. A register's text is the encrypted entry, unless its
//! writer *withholds* the text because it may be a credential.

use std::collections::BTreeSet;

use gabion_driver::KnownKeys;
use gabion_node::Node;
use gabion_rule::{CounterIdentity, Key, KeyHasher, flag_name};
use gabion_wire::FormerKey;

use super::names::Entry;
use super::pairs::ARRIVALS;
use super::sealing::Sealer;
use super::store::{Id, Names, Text};
use super::tracked::Tracked;
use crate::seal::{decrypt, encrypt};

/// Separates the hashes that identify departures from counter keys.
const IDENTITY: CounterIdentity = CounterIdentity(*b"left its lookup ");
/// The first byte of the text of an entry that has come back to its list. An untagged text starts
/// with the length of its key, and no key in a register is that long.
const RETURNED: u8 = 253;
/// The first byte, or *tag*, of each kind of register that release 0.4 writes: none for a departure
/// that it saw, one for a return, and two for departures that it assumed. The tag is part of a
/// register's id.
const TAGS: [Option<u8>; 4] = [None, Some(RETURNED), Some(254), Some(255)];
/// What this release writes for a withheld text, where release 0.4 leaves the text empty. Release
/// 0.4 can decrypt neither. The difference tells this release that the register only repeats a
/// name, and so need not be read.
const WITHHELD: [u8; 1] = [0];
/// A new customer's name can reach the gossip thread this much sooner than the list that has it.
const LIST_LAG_S: u64 = 5;

/// What release 0.4 knows of an entry that has left.
pub struct Departure {
    /// The entry.
    pub entry: Entry,
    /// When it left, in seconds since 1970.
    pub left_s: u64,
    /// The first byte of its text, if that tells its kind. See `TAGS`.
    pub tag: Option<u8>,
}

impl Names {
    /// Records a departure as a name, unless the entry has a name that is at least as recent.
    pub fn import(&self, lookup: &Tracked, departure: &Departure) {
        let Departure { entry, left_s, tag } = departure;
        let text = (&*entry.key, &*entry.value);
        if *tag != Some(RETURNED) {
            // With an empty key, release 0.4 says that it had no room to record some departures.
            // That is stored like a withheld text, so exports report a gap.
            let known_text = (!entry.key.is_empty()).then_some(text);
            self.update(Id::of(lookup.id, text), known_text, |known| {
                let is_later = known.is_none_or(|known| known.time_s < *left_s);
                // `true` says that the time is when the entry left, not when it was counted.
                is_later.then(|| lookup.stamp(*left_s, true))
            });
        }
    }
}

/// The id of a departure's register, as release 0.4 computes it.
fn id_of(lookup: &Tracked, hasher: &KeyHasher, (key, value): Text<'_>, tag: Option<u8>) -> Key {
    let parts: [(&[u8], &[u8]); 4] = [
        (b"lookup", lookup.name.as_bytes()),
        (b"key", key),
        (b"value", value),
        (b"dating", tag.as_slice()),
    ];
    hasher.key(&IDENTITY, &parts, 0)
}

/// Encrypts the length of the key, the key and the value, if they fit a register.
fn seal(hasher: &KeyHasher, id: Key, entry: &Entry) -> Option<Vec<u8>> {
    let length = u8::try_from(entry.key.len()).ok()?;
    let plain = [&[length], &*entry.key, &*entry.value].concat();
    let sealed = encrypt(hasher, id, &plain)?;
    (sealed.len() <= FormerKey::SEALED_BYTES_MAX).then_some(sealed)
}

/// Decrypts a register: an optional tag, the length of the key, the key and the value.
fn open(hasher: &KeyHasher, register: &FormerKey) -> Option<Departure> {
    let text = decrypt(hasher, register.id, &register.sealed)?;
    let tag = text.first().copied().filter(|first| *first >= RETURNED);
    let (length, rest) = text.strip_prefix(tag.as_slice())?.split_first()?;
    let (key, value) = rest.split_at_checked((*length).into())?;
    let entry = Entry::new(key, value);
    let left_s = register.left_s;
    Some(Departure { entry, left_s, tag })
}

/// Records the node's departures as names. Returns the time of the latest withheld departure whose
/// entry is unknown here, or 0 if there is none.
fn read(sealer: &Sealer, lookup: &Tracked, node: &Node) -> u64 {
    let Sealer { names, hasher, .. } = sealer;
    // A register names its lookup by this hash.
    let name = flag_name(&lookup.name);
    // Registers of the policy's other lookups are skipped. A register under any unknown lookup is
    // read, since this lookup may have been renamed. `ARRIVALS` marks the registers in which
    // release 0.4 records new entries.
    let others = sealer.lookups.iter().map(|other| flag_name(&other.name));
    let others = Vec::from_iter(others.filter(|other| *other != name).chain([ARRIVALS]));
    let mut withheld = BTreeSet::new();
    // Registers with a `left_s` of 0 hold other facts of billing.
    for register in node.former_keys().filter(|register| register.left_s > 0) {
        if register.sealed.is_empty() && register.lookup == name {
            withheld.insert(register.id);
        } else if !others.contains(&register.lookup)
            && let Some(departure) = open(hasher, register)
        {
            names.import(lookup, &departure);
        }
    }
    if withheld.is_empty() {
        return 0;
    }
    // A withheld departure is recognised by computing the id of each entry that is known here.
    names.each(|name| {
        // `owns` also accepts names that were stored before the lookup was renamed.
        let Some(text) = name.text.filter(|_| lookup.owns(name.id.lookup)) else {
            return;
        };
        for tag in TAGS {
            let id = withheld.take(&id_of(lookup, hasher, text, tag));
            if let Some(&FormerKey { left_s, .. }) = id.and_then(|id| node.former_key(id)) {
                let entry = Entry::new(text.0, text.1);
                names.import(lookup, &Departure { entry, left_s, tag });
            }
        }
    });
    let unnamed = withheld.iter().filter_map(|id| node.former_key(*id));
    unnamed.map(|register| register.left_s).fold(0, u64::max)
}

/// Gives the node a departure for each named entry that the list lacks, and that was in use at
/// `since_s` or later. Returns the number of those entries, or `None` without a complete list.
fn write(sealer: &Sealer, lookup: &Tracked, node: &mut Node, since_s: u64) -> Option<usize> {
    let Sealer { names, hasher, .. } = sealer;
    let mut former = names.former_entries(lookup, &*lookup.whole_entries()?).all;
    former.retain(|_, former| former.last_s >= since_s);
    let now_s = names.now_s();
    let mut registers = Vec::new();
    for (entry, former) in &former {
        let id = id_of(lookup, hasher, (&entry.key, &entry.value), None);
        let left_s = former.time_s;
        // Unless a member saw the entry leave, it may be a new customer that this list still lacks.
        // The two times are equal if a member saw that. Otherwise `last_s` is the end of the span
        // for which the name stands.
        let is_certain = left_s == former.last_s || left_s + LIST_LAG_S < now_s;
        let known_s = node.former_key(id).map_or(0, |known| known.left_s);
        // `is_later` ignores a few seconds, so that members do not rewrite each other's registers.
        if is_certain && lookup.is_later(left_s, known_s) {
            let is_shown = !sealer.withholds(lookup.id, &entry.key);
            let sealed = is_shown.then(|| seal(hasher, id, entry)).flatten();
            registers.push(FormerKey {
                lookup: flag_name(&lookup.name),
                id,
                left_s,
                // `kept_s` is for how long an export can need the entry.
                until_s: left_s + lookup.kept_s,
                sealed: sealed.unwrap_or(WITHHELD.to_vec()),
            });
        }
    }
    node.merge_former_keys(registers);
    Some(former.len())
}

/// Brings the names of a lookup and the node's departures into line. Returns what this member knows
/// of the keys that have left. `sealer` has the names, the secret and the rules for withholding.
pub(super) fn exchange(sealer: &Sealer, lookup: &Tracked, node: &mut Node) -> KnownKeys {
    let since_s = sealer.names.now_s().saturating_sub(lookup.kept_s);
    KnownKeys {
        lookup: lookup.name.clone(),
        since_s,
        unnamed_s: read(sealer, lookup, node),
        count: write(sealer, lookup, node, since_s).unwrap_or(0),
    }
}
