//! The hash functions behind [digests](crate::Digest). They are part of the wire format, and must
//! be the same in every release.

use std::hash::Hasher;

use gabion_rule::Key;
use siphasher::sip::SipHasher13;

use crate::body::Origin;
use crate::limits::MAX_PARTITIONS_LOG2;

/// The 48 bits of one half of a key.
const HALF_MASK: u64 = (1 << 48) - 1;

/// One row's contribution to a digest. A digest is the wrapping sum over its rows, so it can be
/// updated incrementally: subtract a row's old contribution and add the new one. spec: wire-41
///
/// The hash key is public. Digests detect loss; the MAC detects forgery.
pub fn row_digest(key: Key, count: u32) -> u64 {
    // The hash key is "gabion.digest.v1" in ASCII.
    let mut h = SipHasher13::new_with_keys(0x6761_6269_6f6e_2e64, 0x6967_6573_742e_7631);
    // The key's 12 bytes and then the count's 4, as whole words, which need no buffering.
    // With a = 0x0605_0403_0201, b = 0x0c0b_0a09_0807 and a count of 0x0d, the words are
    // 0x0807_0605_0403_0201 and 0x0000_000d_0c0b_0a09.
    let a = key.a & HALF_MASK;
    let b = key.b & HALF_MASK;
    h.write_u64((a | (b << 48)).to_le());
    h.write_u64(((b >> 16) | (u64::from(count) << 32)).to_le());
    h.finish()
}

/// The factor by which an origin's digest is multiplied in a whole digest, which covers all
/// origins. spec: wire-82, wire-83
///
/// A whole digest is the sum of those products. Without the weights, the sum would stay the same if
/// two origins exchanged their counts.
pub fn origin_weight(origin: Origin) -> u64 {
    // The hash key is "gabion.origin.v1" in ASCII.
    let mut h = SipHasher13::new_with_keys(0x6761_6269_6f6e_2e6f, 0x7269_6769_6e2e_7631);
    h.write(&origin.node.to_le_bytes());
    h.write(&origin.incarnation.to_le_bytes());
    // Multiplying by an odd weight loses no bits of a digest.
    h.finish() | 1
}

/// Which of `2^parts_log2` partitions a key is in: the top bits of its first half. `parts_log2` is
/// capped at [`MAX_PARTITIONS_LOG2`]. spec: wire-42
pub fn partition_of(key: Key, parts_log2: u8) -> u32 {
    let bits = u32::from(parts_log2.min(MAX_PARTITIONS_LOG2));
    // `a` holds 48 bits: 0xc000_0000_0000 starts with 0b11, and is in partition 3 of 4.
    let part = (key.a & HALF_MASK) >> (48 - bits);
    u32::try_from(part).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_does_not_depend_on_the_order_of_its_rows_but_on_each_of_them() {
        let rows: Vec<(Key, u32)> = (1..50u64)
            .map(|i| {
                (
                    Key {
                        a: i << 30,
                        b: i * 7,
                    },
                    u32::try_from(i * i).unwrap(),
                )
            })
            .collect();
        let sum = |it: &mut dyn Iterator<Item = &(Key, u32)>| {
            it.fold(0u64, |s, (k, c)| s.wrapping_add(row_digest(*k, *c)))
        };
        assert_eq!(sum(&mut rows.iter()), sum(&mut rows.iter().rev()));
        for skip in 0..rows.len() {
            let mut others = rows
                .iter()
                .enumerate()
                .filter(|(i, _)| *i != skip)
                .map(|(_, r)| r);
            assert_ne!(sum(&mut others), sum(&mut rows.iter()));
        }
    }

    #[test]
    fn a_digest_is_the_same_in_every_release() {
        // Changing this value would make members of different releases repair each other forever.
        assert_eq!(row_digest(Key { a: 1, b: 2 }, 3), PINNED);
    }

    #[test]
    fn weights_are_odd_and_the_same_in_every_release() {
        let origin = |node, incarnation| Origin { node, incarnation };
        assert_eq!(origin_weight(origin(1, 2)), WEIGHT);
        assert_ne!(origin_weight(origin(2, 1)), WEIGHT);
        assert!((1..100).all(|n| origin_weight(origin(n, 7)) & 1 == 1));
    }
    const WEIGHT: u64 = 14_270_775_482_939_142_249;
    const PINNED: u64 = 9_400_573_721_522_006_532;

    #[test]
    fn partitions_cover_the_keys_evenly_and_stay_in_range() {
        let top = (1u64 << 48) - 1;
        assert_eq!(partition_of(Key { a: top, b: 0 }, 0), 0);
        assert_eq!(partition_of(Key { a: top, b: 0 }, 8), 255);
        assert_eq!(partition_of(Key { a: top, b: 0 }, 20), (1 << 20) - 1);
        assert_eq!(partition_of(Key { a: top, b: 0 }, 200), (1 << 20) - 1);
        assert_eq!(partition_of(Key { a: 0, b: top }, 8), 0);
        assert_eq!(partition_of(Key { a: 1 << 47, b: 0 }, 1), 1);
    }
}
