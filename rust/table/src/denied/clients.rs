//! The client networks that an operator has banned or exempted, in the form that requests search.
//!
//! Each network has a row in the table of denied keys, but a hash table cannot match a prefix.
//! Requests therefore search a sorted copy, without a lock. Whoever changes the rows rebuilds the
//! idle one of two buffers, and then publishes it in one header word. Writers hold a lock, which
//! can be taken over after a second in case its holder was killed. A command returns only when
//! requests see it.
//!
//! The header word is 0 while no network is active, so that requests then pay one load. The buffers
//! follow the rest of the table.
//!
//! A buffer has the IPv4 networks and then the IPv6 ones, each sorted by first address, length and
//! time. So the last network that starts at or before an address either contains it, or lies inside
//! any that does. Each entry names the network that encloses it, and a search walks outwards from
//! there. With 10.0.0.0/8 and 10.1.0.0/16, a search for 10.2.0.1 lands on the /16, and then finds
//! the /8.
// defines: ban-19

use std::net::IpAddr;
use std::sync::atomic::Ordering::Acquire;

use gabion_rule::manual::{ACTIVE_MAX, Kind, Manual, Topic};
use gabion_rule::network::Network;

use super::{AT_CLIENTS, AT_MANUAL_CHANGES, DeniedKeys, key_limits};
use crate::mem::Mem;
use crate::word::index;

/// The writers' lock: when its holder took it, in milliseconds, or 0.
const AT_LOCK: usize = key_limits::END;
/// Rises with each change of a network's row.
const AT_CHANGES: usize = AT_LOCK + 1;
/// The value of [`AT_CHANGES`] that the published buffer reflects.
const AT_BUILT: usize = AT_LOCK + 2;
/// The version of the buffer that was written last.
const AT_VERSION: usize = AT_LOCK + 3;
const AT_BUFFERS: usize = AT_LOCK + 8;
/// The two halves of the first address, and a [`Detail`].
const ENTRY_WORDS: usize = 3;
/// The latest end of any network, and then the entries.
const BUFFER_WORDS: usize = 1 + ACTIVE_MAX * ENTRY_WORDS;
const END: usize = AT_BUFFERS + 2 * BUFFER_WORDS;
/// The memory for a table that also has the cache of limits, and the networks.
pub const BYTES_WITH_CLIENTS: usize = 8 * END;

/// A writer that has held the lock for this long was killed.
const LOCK_MS: u64 = 1_000;
/// How often a reader starts again because a buffer was published meanwhile.
const ATTEMPTS: usize = 8;
/// Enough for a number from 0 to [`ACTIVE_MAX`].
const COUNT_BITS: u32 = 13;
const COUNT_MASK: u64 = (1 << COUNT_BITS) - 1;

/// What holds for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hold {
    /// Whether it is banned or exempt.
    ///
    /// If an exemption lies inside a banned network, the more specific of the two decides.
    pub kind: Kind,
    /// The prefix length of the network that is banned or exempt.
    pub length: u8,
    /// When the ban or exemption ends, in milliseconds.
    pub until_ms: u64,
}

/// The header's word: a version, and the numbers of IPv4 networks and of all, in 13 bits each.
/// Version 1 with one IPv4 network of three is `0x400_2003`.
#[derive(Clone, Copy)]
struct Published(u64);

impl Published {
    fn new(version: u64, ipv4: usize, all: usize) -> Published {
        Published((version << COUNT_BITS | ipv4 as u64) << COUNT_BITS | all as u64)
    }

    fn version(self) -> u64 {
        self.0 >> (2 * COUNT_BITS)
    }

    /// The first word of its buffer.
    fn buffer(self) -> usize {
        AT_BUFFERS + index(self.version() & 1) * BUFFER_WORDS
    }

    fn ipv4(self) -> usize {
        index(self.0 >> COUNT_BITS & COUNT_MASK)
    }

    fn all(self) -> usize {
        index(self.0 & COUNT_MASK)
    }
}

/// From the top: the end (42 bits), the number of the enclosing network from 1, or 0 (13), the
/// length (8), and 1 for an exemption. A /24 that is banned until 1 ms, inside network 2, is
/// `0x40_0430`.
#[derive(Clone, Copy)]
struct Detail(u64);

impl Detail {
    fn new(manual: &Manual, length: u8, parent: usize) -> Detail {
        let high = manual.term.until_ms() << COUNT_BITS | parent as u64;
        Detail((high << 8 | u64::from(length)) << 1 | u64::from(manual.kind == Kind::Exemption))
    }

    fn parent(self) -> usize {
        index(self.0 >> 9 & COUNT_MASK)
    }

    fn hold(self) -> Hold {
        let [length, ..] = (self.0 >> 1).to_le_bytes();
        Hold {
            kind: match self.0 & 1 {
                0 => Kind::Ban,
                _ => Kind::Exemption,
            },
            length,
            until_ms: self.0 >> (9 + COUNT_BITS),
        }
    }
}

/// The upper and the lower half of an address. One of IPv4 is at the top of the upper.
#[inline(always)]
fn halves(address: IpAddr) -> (u64, u64) {
    match address {
        IpAddr::V4(address) => (u64::from(address.to_bits()) << 32, 0),
        IpAddr::V6(address) => {
            let bits = address.to_bits();
            let half = |bits: u128| u64::try_from(bits & u128::from(u64::MAX)).unwrap_or(0);
            (half(bits >> 64), half(bits))
        }
    }
}

/// The first word of the network with this number, from 1.
#[inline(always)]
fn entry_at(buffer: usize, number: usize) -> usize {
    buffer + 1 - ENTRY_WORDS + number * ENTRY_WORDS
}

impl DeniedKeys {
    /// Whether any network may be banned or exempt.
    #[inline(always)]
    pub fn has_clients(&self) -> bool {
        self.0.load(AT_CLIENTS) != 0
    }

    /// Whether its memory can hold networks.
    pub fn has_room_for_clients(&self) -> bool {
        self.0.len() >= END
    }

    /// The ban or exemption that applies to an address. The most specific network decides, and of
    /// two entries for one network, the later.
    #[inline(always)]
    pub fn client(&self, address: IpAddr, now_ms: u64) -> Option<Hold> {
        match address {
            // The search is compiled again for the common family.
            // `u8::MAX` says that all bits of the address are known.
            IpAddr::V4(_) => self.around(address, u8::MAX, now_ms),
            IpAddr::V6(_) => self.client_in(address.into(), now_ms),
        }
    }

    /// The same for a client of which only the network is known.
    pub fn client_in(&self, network: Network, now_ms: u64) -> Option<Hold> {
        self.around(network.first(), network.length(), now_ms)
    }

    /// Searches the published buffer for an address of which `known_bits` are known. It starts
    /// again if another buffer was published meanwhile, and fails open after [`ATTEMPTS`].
    #[inline(always)]
    fn around(&self, address: IpAddr, known_bits: u8, now_ms: u64) -> Option<Hold> {
        for _ in 0..ATTEMPTS {
            let published = Published(self.0.load(AT_CLIENTS));
            if published.0 == 0 {
                return None;
            }
            if self.0.load(published.buffer()) <= now_ms {
                // All have ended. This fails if the buffer is no longer the published one.
                let _ = self.0.cas(AT_CLIENTS, published.0, 0);
                continue;
            }
            let found = self.search(published, address, known_bits, now_ms);
            // Acquire: a load that saw a word of the next writer also sees the swap before that.
            if self.0.load(AT_CLIENTS) == published.0 {
                return found;
            }
        }
        None
    }

    /// Finds the most specific active network with the address. Each step goes to a lower number,
    /// so the search ends even if the buffer is being overwritten.
    #[inline(always)]
    fn search(
        &self,
        published: Published,
        address: IpAddr,
        known_bits: u8,
        now_ms: u64,
    ) -> Option<Hold> {
        let buffer = published.buffer();
        let (high, low) = halves(address);
        // The networks of the address's family have the numbers `before + 1` to `last`.
        let (before, last) = match address {
            IpAddr::V4(_) => (0, published.ipv4()),
            IpAddr::V6(_) => (published.ipv4(), published.all()),
        };
        let words = &self.0.words()[entry_at(buffer, before + 1)..entry_at(buffer, last + 1)];
        let (entries, _) = words.as_chunks::<ENTRY_WORDS>();
        // Acquire: as `Mem::load`.
        let begun = match address {
            IpAddr::V4(_) => entries.partition_point(|[first, ..]| first.load(Acquire) <= high),
            IpAddr::V6(_) => entries.partition_point(|[upper, lower, _]| {
                (upper.load(Acquire), lower.load(Acquire)) <= (high, low)
            }),
        };
        // The last network that starts at or before the address. From there the search walks
        // outwards.
        let mut number = before + begun;
        while number > before {
            let [network_high, network_low, detail] = self.0.load3(entry_at(buffer, number));
            // The address is in the network if they share at least `length` leading bits.
            let shared_bits = match network_high ^ high {
                0 => 64 + (network_low ^ low).leading_zeros(),
                different => different.leading_zeros(),
            };
            let hold = Detail(detail).hold();
            if shared_bits.min(known_bits.into()) >= hold.length.into() && hold.until_ms > now_ms {
                return Some(hold);
            }
            number = Detail(detail).parent().min(number - 1);
        }
        None
    }

    /// Whether any network's row has ever been written.
    pub(super) fn has_had_clients(&self) -> bool {
        self.has_room_for_clients() && self.0.load(AT_CHANGES) != 0
    }

    /// Records that a network's row has changed, so that `refresh_clients` rebuilds the buffer.
    pub(super) fn note_client_change(&self) {
        if self.has_room_for_clients() {
            self.0.fetch_add(AT_CHANGES, 1);
            // The fence is between the write of the row and the read of the lock. So either the
            // lock's holder sees this change, or this caller gets the lock and rebuilds.
            self.0.fence();
        }
    }

    /// Makes requests see the networks' rows. Returns false if another writer is doing so.
    pub fn refresh_clients(&self, now_ms: u64) -> bool {
        if !self.has_had_clients() {
            return true;
        }
        while self.0.load_seq(AT_BUILT) != self.0.load_seq(AT_CHANGES) {
            let since_ms = self.0.load_seq(AT_LOCK);
            let is_free = since_ms == 0 || since_ms.abs_diff(now_ms) >= LOCK_MS;
            if !is_free || self.0.cas(AT_LOCK, since_ms, now_ms).is_err() {
                return false;
            }
            let changes = self.0.load_seq(AT_CHANGES);
            self.publish(&self.sorted_clients(now_ms));
            self.0.swap(AT_BUILT, changes);
            // This counter tells other code that a manual ban or exemption has changed.
            self.0.fetch_add(AT_MANUAL_CHANGES, 1);
            if self.0.cas(AT_LOCK, now_ms, 0).is_err() {
                // This writer stalled and lost the lock. It may have overwritten the work of its
                // successor, so it builds again.
                self.note_client_change();
            }
        }
        true
    }

    /// The active networks in the order of a buffer. Members that take commands at the same time
    /// can exceed [`ACTIVE_MAX`], and then the latest networks stay.
    fn sorted_clients(&self, now_ms: u64) -> Vec<(Network, Manual)> {
        let all = self.all_manual(Topic::Client, now_ms).into_iter();
        let mut all = Vec::from_iter(all.filter_map(|manual| Some((manual.network()?, manual))));
        if all.len() > ACTIVE_MAX {
            all.sort_by_key(|(_, manual)| std::cmp::Reverse(manual.term));
            all.truncate(ACTIVE_MAX);
            self.count_dropped();
        }
        all.sort_by_key(|(network, manual)| (*network, manual.term.at_ms(), manual.kind));
        all
    }

    /// Writes the idle buffer, which the parity of the next version selects, and then publishes it.
    fn publish(&self, sorted: &[(Network, Manual)]) {
        // A writer that was killed may have raised the version without publishing it.
        let version = match self.0.load(AT_CLIENTS) {
            0 => self.0.load(AT_VERSION) + 1,
            word => Published(word).version() + 1,
        };
        self.0.swap(AT_VERSION, version);
        let ipv4 = sorted.partition_point(|(network, _)| network.first().is_ipv4());
        let published = Published::new(version, ipv4, sorted.len());
        let buffer = published.buffer();
        let mut enclosing: Vec<(usize, Network)> = Vec::new();
        let mut end_ms = 0;
        for (number, (network, manual)) in (1..).zip(sorted) {
            // What remains are the networks around this one, with the innermost last.
            enclosing.retain(|(_, outer)| outer.contains(network.first()));
            let parent = enclosing.last().map_or(0, |(parent, _)| *parent);
            let (high, low) = halves(network.first());
            let detail = Detail::new(manual, network.length(), parent);
            for (at, word) in (entry_at(buffer, number)..).zip([high, low, detail.0]) {
                self.0.swap(at, word);
            }
            enclosing.push((number, *network));
            end_ms = end_ms.max(manual.term.until_ms());
        }
        self.0.swap(buffer, end_ms);
        let word = if sorted.is_empty() { 0 } else { published.0 };
        self.0.swap(AT_CLIENTS, word);
    }
}

#[cfg(test)]
mod tests;
