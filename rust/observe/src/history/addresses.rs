//! Notes what samples have shown about clients' addresses, to warn an operator whose ban or
//! exemption of a network would miss its target or hit a proxy. spec: ban-21, ban-22
//!
//! A *fact* is one atomic word, with the monotonic second at which it expires above a prefix
//! length: `700 << 8 | 24` means "until second 700, a /24". The greater word thus renews a fact.

use std::net::{IpAddr, Ipv6Addr};
use std::ops::Range;

use gabion_pipeline::caller::Caller;
use gabion_rule::Monotonic;
use gabion_rule::manual::Kind;
use gabion_rule::network::Network;
use gabion_table::Mem as _;

use super::History;
use crate::sampling::text::{FNV_START, fnv1a};
use crate::words::{raise, store_bytes};

// The facts about any recent request.
/// A request named no client.
const NO_ADDRESS: usize = 1;
/// A request named its client only as a network, whose prefix length the word has.
const MASKED_IPV4: usize = 2;
const MASKED_IPV6: usize = 3;
/// A request's client was a proxy. The next two facts are for private and public clients.
const PROXY_ADDRESS: usize = 4;
const PRIVATE_ADDRESS: usize = 5;
const PUBLIC_ADDRESS: usize = 6;
/// A request named a list of addresses.
const SEVERAL_ADDRESSES: usize = 7;
// Pairs of words with the address that last raised `PROXY_ADDRESS` or `PRIVATE_ADDRESS`.
const LATEST_PROXY: usize = 8;
const LATEST_PRIVATE: usize = 10;
/// Set from a reload until the next sample.
const IS_OUTDATED: usize = 12;
// Hash tables of a fact and its address. An address replaces the one in its entry. Their order
// matters, since searches and the reset after a reload go over ranges of them.
/// Clients whose requests met no enforced rule.
const UNENFORCED: usize = 16;
/// Addresses that were forwarded, but not taken as the client.
const IGNORED: usize = UNENFORCED + ENTRIES * ENTRY_WORDS;
/// Proxies that were taken as the client.
const PROXIES: usize = IGNORED + ENTRIES * ENTRY_WORDS;
/// *Hops*: the addresses after the first, in a forwarded list that bans are compared with.
const HOPS: usize = PROXIES + ENTRIES * ENTRY_WORDS;
pub(super) const HEADER_WORDS: usize = HOPS + ENTRIES * ENTRY_WORDS;

/// The entries of each hash table.
const ENTRIES: usize = 1_024;
/// An entry has a fact, and then its address in two words.
const ENTRY_WORDS: usize = 3;

/// How long a fact holds.
const RECENT_S: u64 = 600;

const TRUST_PROXIES: &str = "if that is your proxy, put it in the trusted_proxies of a \
                             client_address, or in nginx check set_real_ip_from, real_ip_header \
                             and real_ip_recursive";

/// The word of the fact about masked clients in this network's address family.
fn masked_at(network: Network) -> usize {
    if network.first().is_ipv4() {
        MASKED_IPV4
    } else {
        MASKED_IPV6
    }
}

fn octets_of(address: Network) -> [u8; 16] {
    match address.first() {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    }
}

impl History {
    /// Returns the word for a fact that is seen now. The first sample after a reload clears the old
    /// facts, except for proxies and hops, which a reload does not change.
    fn begin_sample(&self, now: Monotonic) -> u64 {
        if self.is_outdated() {
            // This range includes `IS_OUTDATED` itself.
            for at in (NO_ADDRESS..PROXIES).filter(|at| self.header.load(*at) != 0) {
                self.header.swap(at, 0);
            }
        }
        (now.as_secs() + RECENT_S) << 8
    }

    fn is_outdated(&self) -> bool {
        self.header.load(IS_OUTDATED) != 0
    }

    /// Notes a request that has met no rule, or only dry runs.
    pub(super) fn note_unenforced(&self, caller: &Caller, now: Monotonic) {
        if let Some(client) = caller.client() {
            self.note_in(UNENFORCED, client, self.begin_sample(now));
        }
    }

    /// Notes a request to which a rule applies.
    pub(super) fn note_address(&self, caller: &Caller, now: Monotonic) {
        let until = self.begin_sample(now);
        for hop in caller.hops() {
            raise(&self.header, SEVERAL_ADDRESSES, until);
            self.note_in(HOPS, *hop, until);
        }
        for address in caller.ignored() {
            self.note_in(IGNORED, *address, until);
        }
        let Some(client) = caller.client() else {
            return raise(&self.header, NO_ADDRESS, until);
        };
        if caller.is_proxy() {
            self.note_in(PROXIES, client, until);
            return self.note_latest(PROXY_ADDRESS, LATEST_PROXY, client, until);
        }
        if client.is_private() {
            self.note_latest(PRIVATE_ADDRESS, LATEST_PRIVATE, client, until);
        } else {
            raise(&self.header, PUBLIC_ADDRESS, until);
        }
        // The client is a network, not a single address.
        if client != client.first().into() {
            let word = until | u64::from(client.length());
            raise(&self.header, masked_at(client), word);
        }
    }

    /// Puts an address into the hash table that starts at the word `table`.
    fn note_in(&self, table: usize, address: Network, until: u64) {
        let [low, high, ..] = fnv1a(FNV_START, &octets_of(address)).to_le_bytes();
        let at = table + usize::from(u16::from_le_bytes([low, high])) % ENTRIES * ENTRY_WORDS;
        self.note_latest(at, at + 1, address, until);
    }

    /// Renews the fact in the word `at`, and stores its address in the two words from `address_at`.
    /// Only the first sample of each second writes, since later samples have the same `until`.
    fn note_latest(&self, at: usize, address_at: usize, address: Network, until: u64) {
        if self.header.load(at) >= until {
            return;
        }
        store_bytes(&self.header, address_at, 2, &octets_of(address));
        raise(&self.header, at, until);
    }

    /// The address in the words from `address_at`, if the fact in the word `at` still holds.
    fn latest(&self, at: usize, address_at: usize) -> Option<Network> {
        self.recent(at)?;
        let halves = [address_at, address_at + 1].map(|at| self.header.load(at).to_le_bytes());
        let octets: [u8; 16] = halves.concat().try_into().ok()?;
        Some(IpAddr::from(Ipv6Addr::from(octets)).into())
    }

    /// A recent address that overlaps `network`, from the hash tables in this range of words.
    fn find_in(&self, tables: Range<usize>, network: Network) -> Option<Network> {
        let entries = tables.step_by(ENTRY_WORDS);
        let mut all = entries.filter_map(|at| self.latest(at, at + 1));
        all.find(|address| address.overlaps(network))
    }

    /// Has the next sample clear the facts, since a new configuration may determine the client's
    /// address differently.
    pub fn forget_addresses(&self) {
        self.header.swap(IS_OUTDATED, 1);
    }

    /// The prefix length in the fact at the word `at`, or `None` if that fact has expired.
    fn recent(&self, at: usize) -> Option<u8> {
        let word = self.header.load(at);
        let [length, ..] = word.to_le_bytes();
        (word >> 8 > gabion_driver::monotonic_now().as_secs()).then_some(length)
    }

    /// Says why no ban or exemption of a client's address would affect any sampled request, if that
    /// is so.
    pub fn why_all_are_missed(&self) -> Option<String> {
        let client = self.recent(PRIVATE_ADDRESS).or(self.recent(PUBLIC_ADDRESS));
        // One client that is no proxy shows that bans can work. Facts from before a reload prove
        // nothing about the new configuration.
        if client.is_some() || self.is_outdated() {
            return None;
        }
        if let Some(proxy) = self.latest(PROXY_ADDRESS, LATEST_PROXY) {
            return Some(format!(
                "the requests sampled lately forward an address that is ignored, and count as \
                 those of {proxy} or the like ({TRUST_PROXIES})"
            ));
        }
        self.recent(NO_ADDRESS)?;
        let why = "the requests sampled lately name no client's address (use remote_address)";
        Some(why.to_owned())
    }

    /// Says that a network covers a proxy, as a phrase that follows the name of the network.
    ///
    /// The admin API asks the operator to confirm a command that has such a *doubt*, whereas a
    /// *caveat* is only a warning.
    pub fn doubt(&self, kind: Kind, network: Network) -> Option<String> {
        // A ban of a hop denies all clients behind it, but its exemption frees none of them. So
        // only a ban searches the hops.
        let tables = match kind {
            Kind::Ban => PROXIES..HEADER_WORDS,
            Kind::Exemption => PROXIES..HOPS,
        };
        let proxy = self.find_in(tables, network)?;
        Some(format!(
            "covers {proxy}, which forwards other addresses (if that is a proxy, this affects all \
             clients behind it)"
        ))
    }

    /// Says that no network can match the sampled requests, as a phrase like that of
    /// [`History::doubt`].
    pub fn futility(&self) -> Option<String> {
        let why = self.why_all_are_missed()?;
        Some(format!(
            "matches nothing at this member, or only a proxy, since {why}"
        ))
    }

    /// Why a command about a network may not do what it is meant to for the sampled requests.
    pub fn caveat(&self, kind: Kind, network: Network) -> Option<String> {
        let caveat = self.sampled_caveat(kind, network)?;
        if self.is_outdated() {
            return Some(format!("unless the last reload has changed that, {caveat}"));
        }
        Some(caveat)
    }

    /// The first warning that applies.
    fn sampled_caveat(&self, kind: Kind, network: Network) -> Option<String> {
        // Clients that are known only as a /24 cannot be told apart by a command about a /32.
        let masked_length = self.recent(masked_at(network));
        if let Some(length) = masked_length.filter(|length| *length < network.length()) {
            return Some(format!(
                "requests at this member name their client only as a /{length}, so name that"
            ));
        }
        if let Some(doubt) = self.doubt(kind, network).or_else(|| self.futility()) {
            return Some(format!("it {doubt}"));
        }
        // A ban denies only through an enforced rule, so it misses requests that meet none.
        if kind == Kind::Ban
            && let Some(client) = self.find_in(UNENFORCED..IGNORED, network)
        {
            return Some(format!(
                "some requests of {client} at this member may meet no enforced rule, as in a dry \
                 run or without a key, and those still pass"
            ));
        }
        if let Some(proxy) = self.latest(PROXY_ADDRESS, LATEST_PROXY) {
            return Some(format!(
                "some requests at this member, as those of {proxy}, forward an address that is \
                 ignored ({TRUST_PROXIES})"
            ));
        }
        if let Some(ignored) = self.find_in(IGNORED..PROXIES, network) {
            return Some(format!(
                "some requests at this member have {ignored} only in a forwarded header, and count \
                 as those of another address"
            ));
        }
        if self.recent(NO_ADDRESS).is_some() {
            let why = "some requests at this member name no client's address, and are not affected";
            return Some(why.to_owned());
        }
        if kind == Kind::Exemption && self.recent(SEVERAL_ADDRESSES).is_some() {
            let why = "some requests at this member name several addresses, and are exempt only \
                       if all of those are";
            return Some(why.to_owned());
        }
        // If every client is private, they may all be a proxy that forwards no address.
        let private = self.latest(PRIVATE_ADDRESS, LATEST_PRIVATE)?;
        let is_covered = network.overlaps(private);
        // A public client speaks against that. A command about some other private network does not
        // concern the suspected proxy.
        if self.recent(PUBLIC_ADDRESS).is_some() || (network.is_private() && !is_covered) {
            return None;
        }
        let effect = if is_covered {
            "this affects all clients behind it"
        } else {
            "this holds only under rules that count by a forwarded address"
        };
        Some(format!(
            "all requests sampled lately have a private address, such as {private}; if that is a \
             proxy, {effect}"
        ))
    }
}
