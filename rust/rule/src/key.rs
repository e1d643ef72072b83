//! Counter keys: a 96-bit keyed hash of a counter identity and a descriptor's values.
//!
//! All members of a cluster hash under one secret, so they derive the same key for a client. The
//! rule's reset generation is hashed too, so raising it restarts the rule's counters.
//!
//! Entries are sorted by key, so their order matters only among duplicate keys. Values are
//! length-prefixed, so a client cannot construct a collision without the secret. Hashing does not
//! allocate, and the secret is never exposed or printed.

use std::fmt;
use std::hash::Hasher;

use siphasher::sip128::{Hasher128, SipHasher24};

use crate::address_keys::AddressForm;
use crate::canonical::Sorted;
use crate::control::Share;
use crate::identity::{CounterIdentity, flag_identity};
use crate::override_unit::OverrideUnit;

/// The 48 bits of one half of a key.
const HALF_MASK: u64 = (1 << 48) - 1;
/// What [`Key::refunds`] adds to the halves of a key. Members of different releases must derive the
/// same key, so the value cannot change.
const REFUNDS_OFFSET: Key = Key {
    a: 0x9e37_79b9_7f4b,
    b: 0xc2b2_ae3d_27d5,
};
/// The fixed key for deriving a secret from a cluster id. Anyone can compute that secret.
const CLUSTER_KEY: &[u8; 16] = b"gabion cluster 1";

/// A 96-bit counter key, stored as two 48-bit halves. It takes 12 bytes on the wire.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Key {
    /// First half; bits 48 to 63 are zero.
    pub a: u64,
    /// Second half; bits 48 to 63 are zero.
    pub b: u64,
}

impl Key {
    /// A key from two halves; bits above the 48th are dropped.
    pub fn new(a: u64, b: u64) -> Key {
        Key {
            a: a & HALF_MASK,
            b: b & HALF_MASK,
        }
    }

    /// A fixed key whose count shows that a rule has had a refund, which is a return of hits that
    /// were charged.
    ///
    /// The rule's first refund also increments this key. Members read refunds only for rules that
    /// have this key, so other rules need no second lookup. The key's second half spells `refund`
    /// in ASCII.
    // spec: bud-6
    pub const REFUND_MARK: Key = Key {
        a: 0,
        b: 0x7265_6675_6e64,
    };

    /// The key under which this key's refunds are counted. Replicated counts only grow, so a refund
    /// cannot be subtracted from the key's own count.
    // spec: bud-5
    pub fn refunds(self) -> Key {
        Key::new(self.a + REFUNDS_OFFSET.a, self.b + REFUNDS_OFFSET.b)
    }

    /// The inverse of [`Key::refunds`].
    pub fn refunded(self) -> Key {
        Key::new(
            self.a.wrapping_sub(REFUNDS_OFFSET.a),
            self.b.wrapping_sub(REFUNDS_OFFSET.b),
        )
    }

    /// The 64-bit id under which the key's requests in flight are counted.
    // spec: slt-2
    #[inline]
    pub fn slot_id(self) -> u64 {
        // `a` fills bits 0 to 47, and `b` bits 16 to 63: a = 0xff_00ff, b = 0x0f give 0xf0_00ff.
        self.a ^ (self.b << 16)
    }

    /// The wire form: both halves, little endian, six bytes each.
    pub fn to_bytes(self) -> [u8; 12] {
        let [a0, a1, a2, a3, a4, a5, _, _] = self.a.to_le_bytes();
        let [b0, b1, b2, b3, b4, b5, _, _] = self.b.to_le_bytes();
        [a0, a1, a2, a3, a4, a5, b0, b1, b2, b3, b4, b5]
    }

    /// Decodes the wire form. Any 12 bytes are valid.
    pub fn from_bytes(bytes: [u8; 12]) -> Key {
        let [a0, a1, a2, a3, a4, a5, b0, b1, b2, b3, b4, b5] = bytes;
        Key {
            a: u64::from_le_bytes([a0, a1, a2, a3, a4, a5, 0, 0]),
            b: u64::from_le_bytes([b0, b1, b2, b3, b4, b5, 0, 0]),
        }
    }
}

impl Share {
    /// Whether a flag that is set to this percentage of keys is on for `key`. Pass the key of reset
    /// generation 0, so that a reset does not change the outcome.
    // spec: ord-9
    pub fn admits(self, key: Key) -> bool {
        // Mix the bits, so that the outcome is independent of the key's position in the counter
        // table.
        let mixed = (key.a ^ key.b.rotate_left(16)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        // Scale the 32 bits to 0..100: 0x8000_0000 gives 50, so it is on from a share of 51%.
        let percentile = (mixed * 100) >> 32;
        percentile < u64::from(self.get())
    }
}

/// Hashes a value of a flag's `by` attribute, such as a tenant, for [`Share::admits`]. The result
/// is the same for every rule and on every member of a cluster.
// spec: ord-9
pub(crate) fn flag_key(hasher: &KeyHasher, flag: &str, value: &[u8]) -> Key {
    // All addresses of one subscriber fall on the same side of a percentage.
    let network = AddressForm::Text.counted(value);
    let value = network.as_deref().unwrap_or(value);
    hasher.key(&flag_identity(flag), &[(b"", value)], 0)
}

/// Computes counter keys with SipHash-2-4-128 under the cluster's secret.
// spec: rule-14
#[derive(Clone)]
pub struct KeyHasher {
    pub(crate) secret: [u8; 16],
    /// Whether the secret is derived from the cluster id, so that anyone can compute it.
    pub(crate) is_public: bool,
}

impl KeyHasher {
    /// Hashes under a configured secret. All members of a cluster need the same one.
    pub fn new(secret: [u8; 16]) -> Self {
        KeyHasher {
            secret,
            is_public: false,
        }
    }

    /// Hashes under a secret derived from the cluster id. Anyone who knows the id can then compute
    /// colliding keys, so the caller should log a warning.
    pub fn derived_from_cluster(cluster_id: &str) -> Self {
        let mut hasher = SipHasher24::new_with_key(CLUSTER_KEY);
        hasher.write(cluster_id.as_bytes());
        KeyHasher {
            secret: hasher.finish128().as_bytes(),
            is_public: true,
        }
    }

    /// The key of a descriptor for one counter identity and reset generation .
    ///
    /// Only values are hashed, each with its length, because the identity covers the entries' keys.
    /// The order of entries with distinct keys is ignored up to
    /// [`crate::limits::MAX_DESCRIPTOR_ENTRIES`]; a longer descriptor matches no rule. Does not
    /// allocate.
    // spec: rule-14, rule-15
    pub fn key(
        &self,
        identity: &CounterIdentity,
        entries: &[(&[u8], &[u8])],
        generation: u32,
    ) -> Key {
        self.key_sharing(identity, entries, generation, 0)
    }

    /// Like [`KeyHasher::key`], but hashes the values selected by `shared` as empty, so that they
    /// share one counter. Bit `i` selects position `i` in *canonical order*, which is sorted by
    /// key: with the keys `path` and `user`, `0b10` selects `user`.
    // spec: rule-22
    pub(crate) fn key_sharing(
        &self,
        identity: &CounterIdentity,
        entries: &[(&[u8], &[u8])],
        generation: u32,
        shared: u32,
    ) -> Key {
        let mut hasher = self.start(identity, generation, entries.len());
        match entries {
            // One value needs no sorting.
            [(_, value)] if shared == 0 => write_value(&mut hasher, value),
            _ => hasher = with_values(hasher, entries, shared),
        }
        let hash = hasher.finish128();
        Key::new(hash.h1, hash.h2)
    }

    /// Starts a key by hashing all that comes before the values: the identity, the reset generation
    /// and the number of values.
    #[inline(always)]
    pub(crate) fn start(
        &self,
        identity: &CounterIdentity,
        generation: u32,
        count: usize,
    ) -> SipHasher24 {
        let [k0, k1] = halves(self.secret).map(u64::from_le_bytes);
        let mut hasher = SipHasher24::new_with_keys(k0, k1);
        // Whole words at known offsets compile to bare rounds, without the hasher's buffering.
        // `write_u64` hashes a word's bytes in the machine's order, so `from_ne_bytes` and `to_le`
        // give the same input on every machine.
        let [first, second] = halves(identity.0);
        hasher.write_u64(u64::from_ne_bytes(first));
        hasher.write_u64(u64::from_ne_bytes(second));
        // Generation 3 with 2 values is 0x0000_0003_0000_0002.
        let word = (u64::from(generation) << 32) | (count as u64 & 0xFFFF_FFFF);
        hasher.write_u64(word.to_le());
        hasher
    }

    /// The key of a descriptor under a caller's limit override of `hits` per `unit`. The domain,
    /// keys, values and limit are all hashed, so each combination has its own counter. The order of
    /// entries is ignored. Does not allocate.
    // spec: rule-30
    pub fn override_key(
        &self,
        unit: OverrideUnit,
        hits: u32,
        domain: &[u8],
        entries: &[(&[u8], &[u8])],
    ) -> Key {
        self.key_of_override(unit, hits.into(), domain, entries)
    }

    /// Computes `override_key`. `overrides` also calls this with `u64::MAX` as `hits`, for a key
    /// that stays the same when the caller changes the limit.
    pub(crate) fn key_of_override(
        &self,
        unit: OverrideUnit,
        hits: u64,
        domain: &[u8],
        entries: &[(&[u8], &[u8])],
    ) -> Key {
        let mut hasher = SipHasher24::new_with_key(&self.secret);
        hasher.write(&unit.identity().0);
        hasher.write(&hits.to_le_bytes());
        hasher.write(&(entries.len() as u64).to_le_bytes());
        write_text(&mut hasher, domain);
        for_each_in_order(entries, |key, value| {
            write_text(&mut hasher, key);
            write_text(&mut hasher, value);
        });
        let hash = hasher.finish128();
        Key::new(hash.h1, hash.h2)
    }
}

#[inline(always)]
fn halves(bytes: [u8; 16]) -> [[u8; 8]; 2] {
    let [a, b, c, d, e, f, g, h, rest @ ..] = bytes;
    [[a, b, c, d, e, f, g, h], rest]
}

/// Visits the entries in canonical order, or as given if there are too many to sort.
#[inline(always)]
fn for_each_in_order(entries: &[(&[u8], &[u8])], mut visit: impl FnMut(&[u8], &[u8])) {
    match Sorted::new(entries) {
        Some(sorted) => sorted.iter().for_each(|(key, value)| visit(key, value)),
        None => entries.iter().for_each(|(key, value)| visit(key, value)),
    }
}

/// Hashes a text after its length.
fn write_text(hasher: &mut SipHasher24, text: &[u8]) {
    hasher.write(&(text.len() as u64).to_le_bytes());
    hasher.write(text);
}

#[inline(always)]
fn write_value(hasher: &mut SipHasher24, value: &[u8]) {
    hasher.write_u64((value.len() as u64).to_le());
    match *value {
        // A binary IPv4 address, the most common key. This hashes the same bytes as `write`, but
        // faster.
        [a, b, c, d] => hasher.write_u32(u32::from_ne_bytes([a, b, c, d])),
        _ => hasher.write(value),
    }
}

/// Hashes the values in canonical order, with an empty text for each whose bit is set in `shared`.
#[inline(never)]
fn with_values(
    mut hasher: SipHasher24,
    entries: &[(&[u8], &[u8])],
    mut shared: u32,
) -> SipHasher24 {
    for_each_in_order(entries, |_, value| {
        let is_shared = shared & 1 == 1;
        write_value(&mut hasher, if is_shared { &[] } else { value });
        shared >>= 1;
    });
    hasher
}

impl fmt::Debug for KeyHasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyHasher(secret hidden)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_any_length_hashes_as_in_one_piece() {
        let secret = [7; 16];
        let hasher = KeyHasher::new(secret);
        let identity = CounterIdentity([9; 16]);
        let mut seen = std::collections::BTreeSet::new();
        for (length, count) in (0..400).flat_map(|length| [(length, 1), (length, 2)]) {
            let value: Vec<u8> = (0..length).map(|i| (i % 251) as u8).collect();
            let entries: [(&[u8], &[u8]); 2] = [(b"a", &value), (b"b", b"x")];
            let mut whole = [9; 16].to_vec();
            whole.extend((3u64 << 32 | count as u64).to_le_bytes());
            whole.extend((value.len() as u64).to_le_bytes());
            whole.extend(&value);
            if count == 2 {
                whole.extend(1u64.to_le_bytes());
                whole.push(b'x');
            }
            let mut plain = SipHasher24::new_with_key(&secret);
            plain.write(&whole);
            let hash = plain.finish128();
            let key = hasher.key(&identity, &entries[..count], 3);
            assert_eq!(key, Key::new(hash.h1, hash.h2), "{length}");
            assert!(seen.insert(key));
        }
    }
    use crate::override_unit::OverrideUnit::{Hour, Minute};

    #[test]
    fn every_part_of_a_limit_override_is_in_its_key() {
        let hasher = KeyHasher::new([7; 16]);
        let one: [(&[u8], &[u8]); 2] = [(b"a", b"x"), (b"b", b"y")];
        let key = hasher.override_key(Minute, 10, b"d", &one);
        let reversed = [one[1], one[0]];
        assert_eq!(hasher.override_key(Minute, 10, b"d", &reversed), key);
        let others = [
            hasher.override_key(Hour, 10, b"d", &one),
            hasher.override_key(Minute, 11, b"d", &one),
            hasher.override_key(Minute, 10, b"e", &one),
            hasher.override_key(Minute, 10, b"d", &one[..1]),
            hasher.override_key(Minute, 10, b"d", &[(b"a", b"x"), (b"c", b"y")]),
            hasher.override_key(Minute, 10, b"d", &[(b"a", b"x"), (b"b", b"z")]),
            hasher.override_key(Minute, 10, b"da", &[(b"", b"x"), (b"b", b"y")]),
            KeyHasher::new([8; 16]).override_key(Minute, 10, b"d", &one),
        ];
        assert!(!others.contains(&key));
    }
}
