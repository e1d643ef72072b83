//! Encodes and encrypts the names of customers, for peers and for the state file. Under a public
//! secret, peers get only the hashes of a key that may be a credential. spec: wire-103

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use gabion_node::NameSource;
use gabion_rule::{CounterIdentity, Key, KeyHasher, secret};

use super::store::{Id, Name, Names, Stamp};
use super::tracked::Tracked;
use crate::credential::may_be_credential;
use crate::seal::{decrypt, encrypt};

/// Separates the hashes that make nonces from those that make counter keys.
const NONCE_IDENTITY: CounterIdentity = CounterIdentity(*b"names: the nonce");
/// What encryption adds to a batch: the nonce and the authentication tag.
const SEAL_BYTES: usize = 12 + 16;
/// The fixed part of an encoded name: its lookup's id, its times, and the lengths of its key and
/// its value.
const HEAD_BYTES: usize = 8 + 8 + 2 + 2;

/// A member's names, with the rules for what its peers may learn.
pub(super) struct Sealer {
    pub(super) names: Arc<Names>,
    /// Has the secret.
    pub(super) hasher: KeyHasher,
    /// The policy's lookups that are billed. `NameSource` requires unwind safety.
    pub(super) lookups: AssertUnwindSafe<Vec<Tracked>>,
    /// Set under `observe.values: hashed`, which withholds every key.
    pub(super) hides_values: bool,
}

impl std::fmt::Debug for Sealer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.names.fmt(f)
    }
}

/// Appends one name. For a withheld name both lengths are 0, and the hashes of the key and the
/// value follow instead of their bytes.
fn encode(name: Name<'_>, bytes: &mut Vec<u8>) {
    let (key, value) = name.text.unwrap_or_default();
    bytes.extend(name.id.lookup.to_le_bytes());
    bytes.extend(name.stamp.to_word().to_le_bytes());
    for part in [key, value] {
        // No list has a longer key or value.
        bytes.extend(u16::try_from(part.len()).unwrap_or(0).to_le_bytes());
    }
    bytes.extend(key.iter().chain(value));
    if name.text.is_none() {
        bytes.extend(name.id.key.to_le_bytes());
        bytes.extend(name.id.value.to_le_bytes());
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

/// Takes one name off the front of `bytes`; `None` at their end, or if they are cut short.
fn decode<'b>(bytes: &mut &'b [u8]) -> Option<Name<'b>> {
    let lookup = u64::from_le_bytes(take(bytes)?);
    let stamp = Stamp::from_word(u64::from_le_bytes(take(bytes)?));
    let key_bytes = usize::from(u16::from_le_bytes(take(bytes)?));
    let value_bytes = usize::from(u16::from_le_bytes(take(bytes)?));
    let (id, text) = if key_bytes == 0 {
        let key = u64::from_le_bytes(take(bytes)?);
        let value = u32::from_le_bytes(take(bytes)?);
        (Id { lookup, key, value }, None)
    } else {
        let key = bytes.split_off(..key_bytes)?;
        let value = bytes.split_off(..value_bytes)?;
        (Id::of(lookup, (key, value)), Some((key, value)))
    };
    Some(Name { id, stamp, text })
}

impl Sealer {
    /// Whether peers must not learn this key of a lookup. spec: ban-11
    pub(super) fn withholds(&self, lookup: u64, key: &[u8]) -> bool {
        // Under a configured secret, only members can decrypt a key, so it need not be judged.
        if self.hides_values || !secret::is_public(&self.hasher) {
            return self.hides_values;
        }
        // The judgement needs the name of the attribute that has the keys (`from`), such as
        // `api_key`. Any lookup with the same attribute gives that.
        let Some(tracked) = self.lookups.iter().find(|known| known.has_keys_of(lookup)) else {
            // Without the attribute's name, there is no telling what its values are.
            return true;
        };
        let key = String::from_utf8_lossy(key);
        may_be_credential(&format!("{}={key}", tracked.from))
    }

    /// Encrypts a batch, and puts the nonce before it. The nonce is a keyed hash of the batch, so
    /// different batches get different nonces without any state that members share.
    fn seal(&self, plain: &[u8]) -> Vec<u8> {
        if plain.is_empty() {
            return Vec::new();
        }
        let nonce = self.hasher.key(&NONCE_IDENTITY, &[(b"names", plain)], 0);
        let sealed = encrypt(&self.hasher, nonce, plain).unwrap_or_default();
        [&nonce.to_bytes()[..], &sealed].concat()
    }

    /// Stores a batch of names that any member has sealed. A batch under another secret cannot be
    /// decrypted and is ignored, like the counts of such a member.
    pub(super) fn merge(&self, sealed: &[u8]) -> Option<()> {
        let (nonce, sealed) = sealed.split_first_chunk()?;
        let plain = decrypt(&self.hasher, Key::from_bytes(*nonce), sealed)?;
        let mut rest = &plain[..];
        while let Some(name) = decode(&mut rest) {
            // `update` keeps the later of the known times and the received ones.
            self.names.update(name.id, name.text, |_| Some(name.stamp));
        }
        Some(())
    }
}

impl NameSource for Sealer {
    /// Seals as many of the names at `places`, which are positions in the store, as fit in `room`
    /// bytes. Also returns how many places it has dealt with.
    fn for_peers(&self, places: &mut dyn Iterator<Item = u32>, room: usize) -> (Vec<u8>, usize) {
        let room = room - SEAL_BYTES;
        let mut plain = Vec::new();
        let mut buffer = Vec::new();
        let mut used = 0;
        for place in places {
            // A name that has expired since it changed is skipped, and its place counts as used.
            if let Some(mut name) = self.names.at(place, &mut buffer) {
                // A text that could never fit is withheld too, so that the name is still sent.
                name.text = name.text.filter(|(key, value)| {
                    let fits = HEAD_BYTES + key.len() + value.len() <= room;
                    fits && !self.withholds(name.id.lookup, key)
                });
                let before = plain.len();
                encode(name, &mut plain);
                if plain.len() > room {
                    plain.truncate(before);
                    break;
                }
            }
            used += 1;
        }
        (self.seal(&plain), used)
    }

    fn for_state_file(&self) -> Vec<u8> {
        let mut plain = Vec::new();
        self.names.each(|name| {
            // A time of 0 marks an entry that is not known to have been counted.
            if name.stamp.time_s > 0 {
                encode(name, &mut plain);
            }
        });
        self.seal(&plain)
    }
}
