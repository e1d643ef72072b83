//! Works out from a sampled request whether a ban of a network would hit the right callers.
//!
//! If the adapter takes the client's address from the wrong place, a ban misses its target. If the
//! client is really a proxy or a CDN, a ban shuts out everyone behind it. So the client is compared
//! with the hops in forwarded headers, and the admin API warns or asks for a confirmation.
//! spec: ban-21

use std::net::IpAddr;

use gabion_rule::network::{Network, address_in, hops_in, starts_with_address};
use gabion_rule::{RuleIdx, RuleTable};
use smallvec::SmallVec;

use super::clients::{counts_by_forwarded, each_address, is_forwarded, is_from_edge};
use crate::{Descriptor, Entry};

/// The most addresses that are kept of one list.
const HOPS_MAX: usize = 8;
/// The prefix lengths to which a configuration, such as an nginx `map`, may have cut an address by
/// replacing its end with zeros.
const MASKS_IPV4: [u8; 2] = [24, 16];
const MASKS_IPV6: [u8; 4] = [64, 56, 48, 32];

/// The last addresses of a forwarded list. Each proxy appends to the list, so a client can only
/// invent the first ones, and those are dropped if there are too many.
#[derive(Debug, Default)]
struct Hops(SmallVec<[Network; HOPS_MAX]>);

impl Hops {
    fn push(&mut self, hop: Network) {
        if self.0.len() == HOPS_MAX {
            self.0.remove(0);
        }
        self.0.push(hop);
    }
}

/// The addresses of one request.
///
/// To *follow* an address is to record that bans are looked up under it. First call the `follow`
/// methods with those addresses, and then the `compare` methods with the forwarded headers;
/// [`Caller::read`] does both. Addresses are [`Network`]s, because a configuration may have masked
/// their last bits.
#[derive(Debug, Default)]
pub struct Caller {
    /// This field and the next two are described at the methods of the same names.
    client: Option<Network>,
    hops: Hops,
    ignored: Hops,
    /// Whether a forwarded header has the client's address.
    is_named: bool,
    /// Whether the headers show another caller behind the client: earlier in a list, or in a header
    /// that a CDN has set.
    is_preceded: bool,
}

impl Caller {
    /// The first address that bans go by.
    pub fn client(&self) -> Option<Network> {
        self.client
    }

    /// The further addresses that bans go by. In a forwarded list, they are those of proxies.
    pub fn hops(&self) -> &[Network] {
        &self.hops.0
    }

    /// The forwarded addresses that bans do not go by.
    pub fn ignored(&self) -> &[Network] {
        &self.ignored.0
    }

    /// Whether the client has forwarded the request for someone else. That is so if the headers
    /// have another caller before the client, or have other addresses but not the client's.
    pub fn is_proxy(&self) -> bool {
        self.is_preceded || (!self.is_named && !self.ignored().is_empty())
    }

    /// Whether it has followed no address yet.
    pub fn is_unknown(&self) -> bool {
        self.client.is_none() && self.hops().is_empty()
    }

    /// Adds an address that bans go by.
    pub fn follow(&mut self, address: Network) {
        match self.client {
            None => self.client = Some(address),
            Some(client) if client != address => self.hops.push(address),
            Some(_) => {}
        }
    }

    /// Follows each address of a forwarded list. A list that starts with `unknown` names only
    /// proxies, so none of its addresses becomes the client.
    pub fn follow_list(&mut self, list: &[u8]) {
        let has_client = starts_with_address(list);
        for hop in hops_in(list) {
            if has_client {
                self.follow(hop);
            } else {
                self.hops.push(hop);
            }
        }
    }

    /// Follows the forwarded addresses in a rule's key, unless some address is followed already. If
    /// a rule counts by a header such as `X-Forwarded-For`, and the policy derives no client
    /// address, bans are looked up under those addresses.
    pub fn follow_key(&mut self, descriptor: Descriptor<'_>, table: &RuleTable, rule: RuleIdx) {
        if !self.is_unknown() || !counts_by_forwarded(table, rule) {
            return;
        }
        descriptor.with_key(table, rule, |key| {
            for (_, list) in key.iter().filter(|(name, _)| is_forwarded(name)) {
                self.follow_list(list);
            }
        });
    }

    /// As [`Caller::compare`], for a header with its name. A public address other than the client's
    /// in a header that a CDN sets shows that the client is a proxy.
    pub fn compare_header(&mut self, name: &[u8], list: &[u8]) {
        self.compare(list);
        if is_from_edge(name) {
            self.is_preceded |=
                hops_in(list).any(|hop| self.ignored().contains(&hop) && !hop.is_private());
        }
    }

    /// Compares a forwarded list with the client. It notes whether the list has the client, and
    /// whether someone else comes before it.
    pub fn compare(&mut self, list: &[u8]) {
        let Some(mut client) = self.client else {
            return;
        };
        // Most lists are the client's address alone.
        if address_in(list).is_some_and(|address| client == address.into()) {
            self.is_named = true;
            return;
        }
        // A list that starts with `unknown` has a caller before its first address.
        let mut is_after_ignored = !starts_with_address(list);
        for hop in hops_in(list) {
            // The client is this hop with its end zeroed, so it stands for a network.
            if let Some(masked) = as_mask_of(client, hop) {
                client = masked;
                self.client = Some(masked);
            }
            if hop == client || hop.overlaps(client) {
                self.is_named = true;
                self.is_preceded |= is_after_ignored;
            } else if !self.hops().contains(&hop) {
                self.ignored.push(hop);
                // A public client that forwards a private address is an office's own proxy. That is
                // the right address to ban, so the private hop does not make it count as a proxy.
                is_after_ignored = !hop.is_private() || client.is_private();
            }
        }
    }

    /// Follows the client among a request's entries, unless it has followed any address, and
    /// compares their forwarded headers.
    pub fn read<'e>(
        &mut self,
        table: &RuleTable,
        descriptors: impl Iterator<Item = impl AsRef<[Entry<'e>]>> + Clone,
    ) {
        if self.is_unknown() {
            each_address(table, descriptors.clone(), &mut |hop| self.follow(hop));
        }
        // The policy can name a forwarded header of its own, beside the well-known ones.
        let bound = table.attributes().forwarded_name().map(str::as_bytes);
        for entries in descriptors {
            for (name, list) in entries.as_ref() {
                if is_forwarded(name) || bound == Some(name) {
                    self.compare_header(name, list);
                }
            }
        }
    }
}

/// The network that `client` stands for, if it is `hop` with zeros at its end. For example, the
/// client 192.0.2.0 and the hop 192.0.2.77 give 192.0.2.0/24. `None` if the client is already a
/// network rather than one address.
fn as_mask_of(client: Network, hop: Network) -> Option<Network> {
    if hop == client || client != client.first().into() {
        return None;
    }
    let lengths: &[u8] = match client.first() {
        IpAddr::V4(_) => &MASKS_IPV4,
        IpAddr::V6(_) => &MASKS_IPV6,
    };
    let mut networks = lengths.iter().map(|bits| Network::of(hop.first(), *bits));
    networks.find(|network| network.first() == client.first())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(followed: &str, headers: &[&str]) -> Caller {
        let mut caller = Caller::default();
        caller.follow_list(followed.as_bytes());
        for header in headers {
            caller.compare(header.as_bytes());
        }
        caller
    }

    #[test]
    fn a_client_that_forwards_another_is_a_proxy() {
        for (headers, is_proxy) in [
            (&[][..], false),
            (&["192.0.2.1"], false),
            (&["192.0.2.1, 198.51.100.7", "198.51.100.7"], false),
            (&["10.0.0.9, 192.0.2.1"], false),
            (&["203.0.113.9"], true),
            (&["unknown, 192.0.2.1"], true),
            (&["192.0.2.1", "203.0.113.9, 192.0.2.1"], true),
        ] {
            let found = caller("192.0.2.1", headers).is_proxy();
            assert_eq!(found, is_proxy, "{headers:?}");
        }
    }

    #[test]
    fn zeros_in_place_of_a_forwarded_end_are_a_mask() {
        for (key, header, network) in [
            ("192.0.2.0", "192.0.2.77", "192.0.2.0/24"),
            ("192.0.2.0", "192.0.2.0", "192.0.2.0"),
            ("2001:db8:1::", "2001:db8:1:f00::7", "2001:db8:1::/48"),
        ] {
            let caller = caller(key, &[header]);
            assert_eq!(caller.client(), network.parse().ok());
            assert!(!caller.is_proxy(), "{key}");
        }
    }

    #[test]
    fn a_long_list_keeps_its_last_hops_without_allocating() {
        let list = Vec::from_iter((0..20).map(|n| format!("192.0.2.{n}"))).join(", ");
        for start in ["", "unknown, "] {
            let caller = caller(&format!("{start}{list}"), &[]);
            assert_eq!(caller.client().is_some(), start.is_empty());
            assert_eq!(caller.hops()[0].to_string(), "192.0.2.12");
            assert!(!caller.hops.0.spilled());
        }
    }
}
