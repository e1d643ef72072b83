//! Builds a [`Snapshot`] from keys and values. `snapshot` describes the layout.
//!
//! Networks can nest, so they are flattened into disjoint ranges in which the most specific network
//! wins. For example, `10.0.0.0/8` and `10.1.0.0/16` give three ranges, of which the middle one has
//! the value of the /16.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;
use std::net::IpAddr;

use siphasher::sip::SipHasher13;

use super::snapshot::{
    HAS_NETWORKS, HASH_RECORD_BYTES, HEADER_BYTES, INDEX_RECORD_BYTES, IPV4_RECORD_BYTES,
    IPV6_RECORD_BYTES, IS_PARTIAL, LENGTH_BYTES, MAGIC, NO_VALUE, Snapshot, VERSION, bucket_of,
    text_at,
};
use crate::attributes::networks::parse_network;
use crate::error::RuleError;

/// The value of a key that is listed without one.
pub const BARE_VALUE: &str = "1";

/// The hash key of the *digest*, by which members compare their lists. Unlike the secret, it is the
/// same on every member.
const DIGEST_KEY: &[u8; 16] = b"gabion lookup  1";
/// This many distinct values are stored once each. Further ones are stored for each key.
const SHARED_VALUES_MAX: usize = 4_096;
/// The average number of hashes in a *bucket*, which is the run of hashes that one entry of the
/// index points to, and that a lookup scans.
const KEYS_PER_BUCKET: usize = 3;

/// Why a line cannot be used. The text never has its key, which can be a credential.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {why}")]
pub struct BadLine {
    /// Its number, from 1.
    pub line: u32,
    /// What is wrong.
    pub why: String,
}

/// One key, as a hash or as a network, with its value.
#[derive(Clone, Copy)]
struct Entry<K> {
    key: K,
    /// An offset into the values.
    value: u32,
    /// The line of the source, for errors, and to keep the first of repeated keys.
    line: u32,
}

impl<K> Entry<K> {
    fn value_in<'v>(&self, values: &'v [u8]) -> Option<&'v [u8]> {
        text_at(&values[self.value as usize..])
    }
}

/// The first and the last address. In this order a network comes before those inside it.
type Network = (u128, Reverse<u128>);

/// Collects the entries of one snapshot.
pub struct Builder {
    /// Whether the keys are networks, which go into `ipv4` and `ipv6` instead of `hashed`.
    has_networks: bool,
    secret: [u8; 16],
    /// The sum of the hashes of all entries that were added, including any that are dropped later.
    digest: u64,
    hashed: Vec<Entry<u64>>,
    ipv4: Vec<Entry<Network>>,
    ipv6: Vec<Entry<Network>>,
    /// The numbers of the lines that give a range of addresses as several networks, in order.
    joined: Vec<u32>,
    /// The values, each after its length.
    values: Vec<u8>,
    /// Where each of the first [`SHARED_VALUES_MAX`] distinct values is in `values`.
    offsets: BTreeMap<Box<[u8]>, u32>,
    /// The keys as they were written, each after its length. They serve only to list the keys.
    keys: Vec<u8>,
}

/// Appends a text after its 16-bit length.
fn push_text(out: &mut Vec<u8>, text: &[u8]) -> Result<(), String> {
    let length = u16::try_from(text.len()).map_err(|_| "a field has more than 65,535 bytes")?;
    out.extend(length.to_le_bytes());
    out.extend_from_slice(text);
    Ok(())
}

impl Builder {
    /// Keys are hashed under `secret`, so that a client cannot find one that passes for another.
    pub fn new(has_networks: bool, secret: [u8; 16]) -> Builder {
        Builder {
            has_networks,
            secret,
            digest: 0,
            hashed: Vec::new(),
            ipv4: Vec::new(),
            ipv6: Vec::new(),
            joined: Vec::new(),
            values: Vec::new(),
            offsets: BTreeMap::new(),
            keys: Vec::new(),
        }
    }

    /// Adds an entry. `check` validates a value. It sees each distinct value at least once, but is
    /// skipped for a value that is already stored and shared. An error adds no entry.
    ///
    /// # Errors
    /// A field is too long, the key is not a network, or `check` refuses the value.
    pub fn add(
        &mut self,
        line: u32,
        key: &[u8],
        value: &[u8],
        check: &dyn Fn(&[u8]) -> Result<(), String>,
    ) -> Result<(), BadLine> {
        let bad = |why| BadLine { line, why };
        let mut range = None;
        if self.has_networks {
            let parsed = parse_network("networks", &String::from_utf8_lossy(key));
            range = Some(parsed.map_err(|error| bad(reason(&error)))?);
        }
        let offset = self.offset_of(value, check).map_err(bad)?;
        push_text(&mut self.keys, key).map_err(bad)?;
        let mut digest = SipHasher13::new_with_key(DIGEST_KEY);
        digest.write(key);
        digest.write(&[0]);
        digest.write(value);
        // Members compare digests. A sum of hashes does not depend on the order of the entries.
        // spec: lkp-7
        self.digest = self.digest.wrapping_add(digest.finish());
        let value = offset;
        let Some((first, last)) = range else {
            let key = SipHasher13::new_with_key(&self.secret).hash(key);
            self.hashed.push(Entry { key, value, line });
            return Ok(());
        };
        let key = (to_bits(first), Reverse(to_bits(last)));
        match first {
            IpAddr::V4(_) => self.ipv4.push(Entry { key, value, line }),
            IpAddr::V6(_) => self.ipv6.push(Entry { key, value, line }),
        }
        Ok(())
    }

    /// Records that the networks of the latest line together make one range of addresses, as
    /// `10.0.0.1` and `10.0.0.2/31` do for the range from 10.0.0.1 to 10.0.0.3. An entry that is
    /// smaller than the whole range then wins over all of them.
    pub fn join_line(&mut self, line: u32) {
        self.joined.push(line);
    }

    /// Stores a value, unless it is shared and stored already, and returns its offset.
    fn offset_of(
        &mut self,
        value: &[u8],
        check: &dyn Fn(&[u8]) -> Result<(), String>,
    ) -> Result<u32, String> {
        if let Some(offset) = self.offsets.get(value) {
            return Ok(*offset);
        }
        check(value)?;
        let offset = match u32::try_from(self.values.len()) {
            Ok(offset) if offset != NO_VALUE => offset,
            _ => return Err("the values take more than 4 GB".to_owned()),
        };
        push_text(&mut self.values, value)?;
        if self.offsets.len() < SHARED_VALUES_MAX {
            self.offsets.insert(value.into(), offset);
        }
        Ok(offset)
    }

    /// Sorts the entries and lays them out.
    ///
    /// # Errors
    /// A key has two values.
    pub fn finish(mut self) -> Result<Snapshot, BadLine> {
        match self.remove_repeats().into_iter().next() {
            Some(conflict) => Err(conflict),
            None => Ok(self.build(false)),
        }
    }

    /// Sorts the entries, and keeps the first of each key. Returns the lines that give a key
    /// another value, in order.
    pub fn remove_repeats(&mut self) -> Vec<BadLine> {
        let added = self.hashed.len();
        let mut conflicts = sort_distinct(&mut self.hashed, &self.values);
        if self.hashed.len() < added {
            self.keys = without_repeats(&self.keys);
        }
        for networks in [&mut self.ipv4, &mut self.ipv6] {
            if !self.joined.is_empty() {
                remove_covered(networks, &self.joined);
            }
            conflicts.extend(sort_distinct(networks, &self.values));
        }
        conflicts.sort_unstable_by_key(|conflict| conflict.line);
        conflicts
    }

    /// Lays the entries out, after [`Builder::remove_repeats`]. `is_partial` says that these are
    /// only the valid rows of a faulty list: see [`Snapshot::is_partial`].
    pub fn build(self, is_partial: bool) -> Snapshot {
        let count = self.hashed.len() + self.ipv4.len() + self.ipv6.len();
        let index = index_of(&self.hashed);
        let ipv4 = ranges_of(&self.ipv4, u32::MAX.into());
        let ipv6 = ranges_of(&self.ipv6, u128::MAX);
        let lengths = [
            INDEX_RECORD_BYTES * index.len(),
            HASH_RECORD_BYTES * self.hashed.len(),
            IPV4_RECORD_BYTES * ipv4.len(),
            IPV6_RECORD_BYTES * ipv6.len(),
            self.values.len(),
            self.keys.len(),
        ];
        let mut out = Vec::with_capacity(HEADER_BYTES + lengths.iter().sum::<usize>());
        out.extend(MAGIC);
        out.extend(VERSION.to_le_bytes());
        let flags =
            u32::from(self.has_networks) * HAS_NETWORKS + u32::from(is_partial) * IS_PARTIAL;
        out.extend(flags.to_le_bytes());
        out.extend(self.secret);
        out.extend(self.digest.to_le_bytes());
        for number in [count].into_iter().chain(lengths) {
            out.extend((number as u64).to_le_bytes());
        }
        out.extend(index.into_iter().flat_map(u32::to_le_bytes));
        for entry in self.hashed {
            out.extend(entry.key.to_le_bytes());
            out.extend(entry.value.to_le_bytes());
        }
        for (ranges, address_bytes) in [(ipv4, 4), (ipv6, 16)] {
            for (first, value) in ranges {
                out.extend_from_slice(&first.to_le_bytes()[..address_bytes]);
                out.extend(value.to_le_bytes());
            }
        }
        out.extend(self.values);
        out.extend(self.keys);
        Snapshot::open(Box::new(out)).expect("it was just written")
    }
}

fn to_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(address.to_bits()),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Keeps the first of equal texts, so that no key is listed twice.
fn without_repeats(mut texts: &[u8]) -> Vec<u8> {
    let mut seen = BTreeSet::new();
    let mut kept = Vec::new();
    while let Some(text) = text_at(texts) {
        let (whole, rest) = texts.split_at(LENGTH_BYTES + text.len());
        if seen.insert(text) {
            kept.extend_from_slice(whole);
        }
        texts = rest;
    }
    kept
}

/// An error in a network, without the setting and the text.
fn reason(error: &RuleError) -> String {
    match error {
        RuleError::Malformed { why, .. } => why.clone(),
        other => other.to_string(),
    }
}

/// Drops each network of a range that lies inside an entry which is smaller than that range. The
/// range was split into networks only for storage, so its small pieces must not count as more
/// specific than that entry. `networks` are in the order in which they were added.
fn remove_covered(networks: &mut Vec<Entry<Network>>, joined: &[u32]) {
    let size_of = |entry: &Entry<Network>| {
        let (first, Reverse(last)) = entry.key;
        (last - first).saturating_add(1)
    };
    // Each network with the size that it competes by: that of its whole range, if it is a piece.
    let mut sized = Vec::with_capacity(networks.len());
    for of_line in networks.chunk_by(|a, b| a.line == b.line) {
        let is_range = joined.binary_search(&of_line[0].line).is_ok();
        let whole = of_line.iter().map(size_of).fold(0, u128::saturating_add);
        for entry in of_line {
            sized.push((*entry, if is_range { whole } else { size_of(entry) }));
        }
    }
    sized.sort_unstable_by_key(|(entry, size)| (entry.key, *size));
    networks.clear();
    // The last address and the size of the entries around the current one, outermost first.
    let mut open: Vec<(u128, u128)> = Vec::new();
    for (entry, size) in sized {
        let (first, Reverse(last)) = entry.key;
        open.retain(|(end, _)| *end >= first);
        if open.last().is_none_or(|(_, around)| *around >= size) {
            open.push((last, size));
            networks.push(entry);
        }
    }
}

/// Sorts by key, and drops repeated entries. Returns those that have another value than the first.
fn sort_distinct<K: Copy + Ord>(entries: &mut Vec<Entry<K>>, values: &[u8]) -> Vec<BadLine> {
    entries.sort_unstable_by_key(|entry| (entry.key, entry.line));
    let mut conflicts = Vec::new();
    for same in entries.chunk_by(|a, b| a.key == b.key) {
        let first = &same[0];
        for later in &same[1..] {
            if later.value_in(values) != first.value_in(values) {
                conflicts.push(BadLine {
                    line: later.line,
                    why: format!("line {} gives the same key another value", first.line),
                });
            }
        }
    }
    entries.dedup_by_key(|entry| entry.key);
    conflicts
}

/// Builds the index: for each bucket the position of its first hash, and at the end the number of
/// hashes. Buckets with 2, 0 and 1 hashes give `[0, 2, 2, 3]`.
fn index_of(hashed: &[Entry<u64>]) -> Vec<u32> {
    let buckets = hashed.len() / KEYS_PER_BUCKET + 1;
    let mut index = vec![0; buckets + 1];
    for entry in hashed {
        index[bucket_of(entry.key, buckets) + 1] += 1;
    }
    for bucket in 1..=buckets {
        index[bucket] += index[bucket - 1];
    }
    index
}

/// Divides the addresses up to `highest` into ranges that each have the value of the longest
/// network around them. Returns where each range begins, with that value.
fn ranges_of(networks: &[Entry<Network>], highest: u128) -> Vec<(u128, u32)> {
    let mut ranges = Vec::new();
    // The last address and the value of the networks around the current one, outermost first.
    let mut open: Vec<(u128, u32)> = Vec::new();
    for network in networks {
        let (first, Reverse(last)) = network.key;
        // After each network that ends before this one, the network around it applies again.
        while let Some((end, _)) = open.pop_if(|(end, _)| *end < first) {
            begin_range(&mut ranges, end + 1, last_value(&open));
        }
        begin_range(&mut ranges, first, network.value);
        open.push((last, network.value));
    }
    while let Some((end, _)) = open.pop() {
        // No address follows a network that reaches the highest one.
        if end < highest {
            begin_range(&mut ranges, end + 1, last_value(&open));
        }
    }
    ranges
}

/// Begins a range at `first`. If the previous range also begins there, that range is empty and is
/// replaced. If the previous range has the same value, it simply goes on.
fn begin_range(ranges: &mut Vec<(u128, u32)>, first: u128, value: u32) {
    ranges.pop_if(|(start, _)| *start == first);
    if last_value(ranges) != value {
        ranges.push((first, value));
    }
}

/// The value of the last entry, or `NO_VALUE` if there is none.
fn last_value(entries: &[(u128, u32)]) -> u32 {
    entries.last().map_or(NO_VALUE, |(_, value)| *value)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;

    fn build(has_networks: bool, entries: &[(String, String)]) -> Result<Snapshot, BadLine> {
        let mut builder = Builder::new(has_networks, [7; 16]);
        for ((key, value), line) in entries.iter().zip(1..) {
            builder.add(line, key.as_bytes(), value.as_bytes(), &|_| Ok(()))?;
        }
        builder.finish()
    }

    fn pairs(all: &[(&str, &str)]) -> Vec<(String, String)> {
        all.iter()
            .map(|(k, v)| ((*k).into(), (*v).into()))
            .collect()
    }

    #[test]
    fn a_key_may_repeat_only_with_the_same_value() {
        let same = build(false, &pairs(&[("a", "x"), ("b", "y"), ("a", "x")])).unwrap();
        assert_eq!((same.count(), same.get(b"a")), (2, Some(&b"x"[..])));
        for (has_networks, key, again) in [(false, "a", "a"), (true, "10.0.0.1", "10.0.0.1/32")] {
            let error = build(has_networks, &pairs(&[(key, "x"), (again, "y")])).unwrap_err();
            assert_eq!(
                error.to_string(),
                "line 2: line 1 gives the same key another value"
            );
        }
    }

    #[test]
    fn every_key_can_have_a_value_of_its_own() {
        let entries = Vec::from_iter((0..10_000).map(|n| (format!("k{n}"), format!("{n}r/s"))));
        let snapshot = build(false, &entries).unwrap();
        for (key, value) in &entries {
            assert_eq!(snapshot.get(key.as_bytes()), Some(value.as_bytes()));
        }
    }

    #[test]
    fn the_digest_ignores_the_order_and_the_secret() {
        let digest = |all: &[(&str, &str)]| build(false, &pairs(all)).unwrap().digest();
        let mut other = Builder::new(false, [8; 16]);
        other.add(1, b"b", b"y", &|_| Ok(())).unwrap();
        other.add(2, b"a", b"x", &|_| Ok(())).unwrap();
        let expected = digest(&[("a", "x"), ("b", "y")]);
        assert_eq!(other.finish().unwrap().digest(), expected);
        assert_ne!(digest(&[("a", "y"), ("b", "x")]), expected);
    }

    proptest! {
        #[test]
        fn a_snapshot_agrees_with_a_map(
            map in prop::collection::btree_map("[a-c]{1,4}", "[x-z]{1,2}", 0..60),
            key in "[a-c]{0,4}",
        ) {
            let snapshot = build(false, &Vec::from_iter(map.clone())).unwrap();
            prop_assert_eq!(snapshot.get(key.as_bytes()), map.get(&key).map(String::as_bytes));
            let listed = snapshot.keys(0).map(|(key, _)| key);
            prop_assert!(listed.eq(map.keys().map(String::as_bytes)));
        }

        /// Networks and addresses differ only in their first five bits, so that many nest.
        #[test]
        fn the_longest_network_wins(
            all in prop::collection::vec((0..32u8, 0..=5u32, "[x-z]"), 0..12),
            is_ipv6 in any::<bool>(),
        ) {
            let address = |top: u8, rest: u128| match is_ipv6 {
                true => Ipv6Addr::from(u128::from(top) << 123 | rest >> 5).to_string(),
                false => Ipv4Addr::from(u32::from(top) << 27 | (rest >> 101) as u32).to_string(),
            };
            let masked = |top: u8, length: u32| top >> (5 - length) << (5 - length);
            let map = BTreeMap::from_iter(
                all.into_iter().map(|(top, length, value)| ((length, masked(top, length)), value)),
            );
            let entry = |((length, top), value): (&(u32, u8), &String)| {
                (format!("{}/{length}", address(*top, 0)), value.clone())
            };
            let snapshot = build(true, &Vec::from_iter(map.iter().map(entry))).unwrap();
            for top in 0..32 {
                let listed = |length| map.get(&(length, masked(top, length)));
                let longest = (0..=5).rev().find_map(listed);
                for rest in [0, u128::MAX] {
                    let found = snapshot.get(address(top, rest).as_bytes());
                    prop_assert_eq!(found, longest.map(String::as_bytes));
                }
            }
        }

        #[test]
        fn damage_never_panics(at in 0..200usize, byte: u8, has_networks: bool) {
            let whole = build(has_networks, &pairs(&[("10.0.0.1", "x"), ("::1", "y")])).unwrap();
            let mut bytes = whole.bytes().to_vec();
            let at = at % bytes.len();
            prop_assert!(Snapshot::open(Box::new(bytes[..at].to_vec())).is_none());
            bytes[at] = byte;
            if let Some(damaged) = Snapshot::open(Box::new(bytes)) {
                damaged.keys(0).for_each(|(key, _)| _ = damaged.get(key));
            }
        }
    }
}
