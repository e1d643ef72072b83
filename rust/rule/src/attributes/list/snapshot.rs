//! One version of a lookup's entries, as a flat array of bytes that processes can map. spec: lkp-2
//!
//! ```text
//! header  magic, version, flags, secret, digest, keys, six section lengths
//! index   u32 per bucket, and one more: the first hash whose leading bits select that bucket
//! hashes  u64 keyed hash of a key, u32 offset of its value; sorted
//! ipv4    u32 first address of a range, u32 offset of its value or NO_VALUE; sorted
//! ipv6    the same with u128 addresses
//! values  u16 length, then the bytes
//! keys    the same; read only to list them
//! ```
//!
//! Numbers are little-endian. Every read is bounds-checked, so damage cannot crash a request.
//!
//! A text key is hashed, the hash selects a bucket of the index, and the few hashes of that bucket
//! are scanned. An address is found by a binary search for the last range that starts at or before
//! it.

use std::fmt;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use siphasher::sip::SipHasher13;

use crate::attributes::address::parse_hop;
use crate::network::Network;
use crate::price::Weight;

pub(super) const MAGIC: [u8; 8] = *b"gabionlk";
pub(super) const VERSION: u32 = 1;
pub(super) const HEADER_BYTES: usize = 96;
/// The flags.
pub(super) const HAS_NETWORKS: u32 = 1;
pub(super) const IS_PARTIAL: u32 = 2;
/// The sizes of the records of each section.
pub(super) const INDEX_RECORD_BYTES: usize = 4;
pub(super) const HASH_RECORD_BYTES: usize = 12;
pub(super) const IPV4_RECORD_BYTES: usize = 8;
pub(super) const IPV6_RECORD_BYTES: usize = 20;
/// The size of the length before a key or a value.
pub(super) const LENGTH_BYTES: usize = 2;
/// Marks the addresses between two networks.
pub(super) const NO_VALUE: u32 = u32::MAX;

/// The memory of a snapshot: a vector or a mapped file.
pub type Bytes =
    Box<dyn AsRef<[u8]> + Send + Sync + std::panic::RefUnwindSafe + std::panic::UnwindSafe>;

/// An immutable map from keys, or from networks, to values.
pub struct Snapshot {
    bytes: Bytes,
    /// Whether the keys are networks, in `ipv4` and `ipv6`, rather than texts in `hashes`.
    has_networks: bool,
    is_partial: bool,
    /// Keyed with the header's secret, so that a client cannot find a key that passes for another.
    hasher: SipHasher13,
    digest: u64,
    count: u64,
    /// This field and the next five are the positions of the sections in `bytes`.
    index: Range<usize>,
    hashes: Range<usize>,
    ipv4: Range<usize>,
    ipv6: Range<usize>,
    values: Range<usize>,
    keys: Range<usize>,
    /// Caches [`Snapshot::highest_weight`], plus one. 0 means that it has not been computed.
    highest: AtomicU64,
}

/// Keys can be credentials, so they are left out.
impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Snapshot({} keys, {:016x})", self.count, self.digest)
    }
}

/// Removes the first `N` bytes, and returns them.
fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

/// Reads the length of the section that starts at `end`, and moves `end` past it.
fn take_section(header: &mut &[u8], end: &mut usize) -> Option<Range<usize>> {
    let length = usize::try_from(u64::from_le_bytes(take(header)?)).ok()?;
    let start = *end;
    *end = start.checked_add(length)?;
    Some(start..*end)
}

/// The text at `position` in the section of keys or of values, and the position of the next.
fn key_at(keys: &[u8], position: usize) -> Option<(&[u8], usize)> {
    let key = text_at(keys.get(position..)?)?;
    Some((key, position + LENGTH_BYTES + key.len()))
}

/// The text at the start of `bytes`, after its length.
#[inline]
pub(super) fn text_at(mut bytes: &[u8]) -> Option<&[u8]> {
    let length = u16::from_le_bytes(take(&mut bytes)?);
    bytes.get(..length.into())
}

/// Maps the range of hashes evenly onto `0..buckets`, keeping their order. The hash 2^63 is halfway
/// through that range, so it selects bucket 5 of 10.
#[inline]
pub(super) fn bucket_of(hash: u64, buckets: usize) -> usize {
    usize::try_from((u128::from(hash) * buckets as u128) >> 64).unwrap_or(0)
}

/// The offset of the value, which is at the end of a record; `None` for `NO_VALUE`.
#[inline]
fn offset_of(record: &[u8]) -> Option<u32> {
    let offset = u32::from_le_bytes(*record.last_chunk()?);
    (offset != NO_VALUE).then_some(offset)
}

impl Snapshot {
    /// Opens what [`super::Builder::build`] made; `None` for anything else.
    pub fn open(bytes: Bytes) -> Option<Snapshot> {
        let all = (*bytes).as_ref();
        let header = &mut all.get(..HEADER_BYTES)?;
        if take(header)? != MAGIC || u32::from_le_bytes(take(header)?) != VERSION {
            return None;
        }
        let flags = u32::from_le_bytes(take(header)?);
        let hasher = SipHasher13::new_with_key(&take(header)?);
        let digest = u64::from_le_bytes(take(header)?);
        let count = u64::from_le_bytes(take(header)?);
        let mut end = HEADER_BYTES;
        let index = take_section(header, &mut end)?;
        let hashes = take_section(header, &mut end)?;
        let ipv4 = take_section(header, &mut end)?;
        let ipv6 = take_section(header, &mut end)?;
        let values = take_section(header, &mut end)?;
        let keys = take_section(header, &mut end)?;
        if end != all.len() {
            return None;
        }
        Some(Snapshot {
            has_networks: flags & HAS_NETWORKS != 0,
            is_partial: flags & IS_PARTIAL != 0,
            hasher,
            digest,
            count,
            index,
            hashes,
            ipv4,
            ipv6,
            values,
            keys,
            highest: AtomicU64::new(0),
            bytes,
        })
    }

    /// All its bytes, to be saved.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        (*self.bytes).as_ref()
    }

    /// Reads each page that lookups need, so that no request waits for the disk. Lookups never read
    /// the last section, which has the keys' texts.
    pub fn prefault(&self) {
        let pages = self.bytes()[..self.keys.start].iter().step_by(4_096);
        std::hint::black_box(pages.fold(0, |all, byte| all ^ byte));
    }

    /// A hash of the entries that does not depend on their order or format. Members gossip it to
    /// find out whether their lists differ.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Whether it has only the good rows of a faulty list.
    pub fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// Each value, at least once.
    pub fn values(&self) -> impl Iterator<Item = &[u8]> {
        let all = &self.bytes()[self.values.clone()];
        let values = std::iter::successors(key_at(all, 0), move |(_, next)| key_at(all, *next));
        values.map(|(value, _)| value)
    }

    /// The highest of its values that are numbers. A rule's price can look up a *weight*, such as
    /// the cost of a model, and a request whose key is not listed is charged by the highest weight.
    pub(crate) fn highest_weight(&self) -> Option<Weight> {
        // Relaxed: every thread would find the same number.
        if let Some(known) = self.highest.load(Ordering::Relaxed).checked_sub(1) {
            return Some(Weight(known));
        }
        let highest = self.values().filter_map(Weight::parse).max()?;
        self.highest
            .store(highest.0.wrapping_add(1), Ordering::Relaxed);
        Some(highest)
    }

    /// The number of distinct keys.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The value of a key.
    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        Some(self.value_at(self.find(key)?))
    }

    /// The keys from the position `from`, in the order of the source, each with the position of the
    /// next. The first is at 0.
    pub fn keys(&self, from: usize) -> impl Iterator<Item = (&[u8], usize)> {
        let all = &self.bytes()[self.keys.clone()];
        std::iter::successors(key_at(all, from), move |(_, next)| key_at(all, *next))
    }

    #[inline]
    pub(super) fn value_at(&self, offset: u32) -> &[u8] {
        let start = self.values.start.saturating_add(offset as usize);
        let rest = self.bytes().get(start..self.values.end);
        rest.and_then(text_at).unwrap_or_default()
    }

    /// The offset of a key's value. A key such as `2001:db8::/64` stands for its first address.
    #[inline]
    pub(super) fn find(&self, key: &[u8]) -> Option<u32> {
        if self.has_networks {
            let address = key.split(|byte| *byte == b'/').next()?;
            return self.find_address(parse_hop(address)?);
        }
        let hash = self.hasher.hash(key);
        let all = self.bytes();
        let (index, _) = all
            .get(self.index.clone())?
            .as_chunks::<INDEX_RECORD_BYTES>();
        let bucket = bucket_of(hash, index.len().checked_sub(1)?);
        let (hashes, _) = all
            .get(self.hashes.clone())?
            .as_chunks::<HASH_RECORD_BYTES>();
        let start = u32::from_le_bytes(*index.get(bucket)?) as usize;
        let end = u32::from_le_bytes(*index.get(bucket + 1)?) as usize;
        // Only the 64-bit hash is compared, and not the key's text.
        let record = hashes
            .get(start..end)?
            .iter()
            .find(|record| record[..8] == hash.to_le_bytes())?;
        offset_of(record)
    }

    /// The offset of the value of the range around an address. IPv4-mapped IPv6 counts as IPv4.
    pub(super) fn find_address(&self, address: IpAddr) -> Option<u32> {
        match address.to_canonical() {
            IpAddr::V4(address) => self.find_range::<IPV4_RECORD_BYTES>(&self.ipv4, |record| {
                record
                    .first_chunk()
                    .is_none_or(|first| u32::from_le_bytes(*first) <= address.to_bits())
            }),
            IpAddr::V6(address) => self.find_range::<IPV6_RECORD_BYTES>(&self.ipv6, |record| {
                record
                    .first_chunk()
                    .is_none_or(|first| u128::from_le_bytes(*first) <= address.to_bits())
            }),
        }
    }

    /// Whether any address of `network` has a value.
    pub(super) fn overlaps(&self, network: Network) -> bool {
        // Either a range with a value starts inside the network, or one covers its first address.
        self.range_starts().any(|first| network.contains(first))
            || self.find_address(network.first()).is_some()
    }

    /// The first address of each range that has a value.
    fn range_starts(&self) -> impl Iterator<Item = IpAddr> + '_ {
        let ipv4 = self.ranges::<IPV4_RECORD_BYTES>(&self.ipv4);
        let ipv4 = ipv4.filter_map(|record| Some(u32::from_le_bytes(*record.first_chunk()?)));
        let ipv6 = self.ranges::<IPV6_RECORD_BYTES>(&self.ipv6);
        let ipv6 = ipv6.filter_map(|record| Some(u128::from_le_bytes(*record.first_chunk()?)));
        let ipv4 = ipv4.map(|first| IpAddr::V4(first.into()));
        ipv4.chain(ipv6.map(|first| IpAddr::V6(first.into())))
    }

    /// The ranges of a section that have a value.
    fn ranges<const N: usize>(
        &self,
        section: &Range<usize>,
    ) -> impl Iterator<Item = &[u8; N]> + use<'_, N> {
        let bytes = self.bytes().get(section.clone()).unwrap_or_default();
        let (ranges, _) = bytes.as_chunks::<N>();
        ranges.iter().filter(|record| offset_of(*record).is_some())
    }

    /// The offset of the value of the last range that starts at or before an address. `has_begun`
    /// tests a record for that.
    fn find_range<const N: usize>(
        &self,
        section: &Range<usize>,
        has_begun: impl FnMut(&[u8; N]) -> bool,
    ) -> Option<u32> {
        let (ranges, _) = self.bytes().get(section.clone())?.as_chunks::<N>();
        offset_of(ranges[..ranges.partition_point(has_begun)].last()?)
    }
}
