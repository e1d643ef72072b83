//! Reads each departure from a list that release 0.4 has stored as a name, so that usage exports
//! stay complete. A register has no text if its entry may be a credential. spec: use-12

use std::collections::BTreeSet;

use gabion_driver::KnownKeys;
use gabion_node::Node;
use gabion_rule::{CounterIdentity, Key, KeyHasher, flag_name};
use gabion_wire::FormerKey;

use crate::billing::names::Entry;
use crate::billing::pairs::ARRIVALS;
use crate::billing::sealing::Sealer;
use crate::billing::store::{Id, Names, Text};
use crate::billing::tracked::Tracked;
use crate::seal::decrypt;

/// Separates the hashes that identify departures from counter keys.
const IDENTITY: CounterIdentity = CounterIdentity(*b"left its lookup ");
/// The first byte of the text of an entry that has come back to its list. An untagged text starts
/// with the length of its key, and no key in a register is that long.
const RETURNED: u8 = 253;
/// The first byte, or *tag*, of each kind of register that release 0.4 writes: none for a departure
/// that it saw, one for a return, and two for departures that it assumed. The tag is part of a
/// register's id.
const TAGS: [Option<u8>; 4] = [None, Some(RETURNED), Some(254), Some(255)];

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
fn id_of(lookup: &Tracked, hasher: &KeyHasher, text: Text<'_>, tag: Option<u8>) -> Key {
    let (key, value) = text;
    let parts: [(&[u8], &[u8]); 4] = [
        (b"lookup", lookup.name.as_bytes()),
        (b"key", key),
        (b"value", value),
        (b"dating", tag.as_slice()),
    ];
    hasher.key(&IDENTITY, &parts, 0)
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

/// Records the node's departures from a lookup as names, and returns what stays unknown.
pub(in crate::billing) fn import_departures(
    sealer: &Sealer,
    lookup: &Tracked,
    node: &Node,
) -> KnownKeys {
    KnownKeys {
        lookup: lookup.name.clone(),
        unnamed_s: read(sealer, lookup, node),
    }
}
