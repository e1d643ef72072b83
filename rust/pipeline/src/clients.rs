//! Finds a request's client address, and whether an operator has banned or exempted its network.
//!
//! The client comes from the first of these sources that gives an address: the policy's first
//! `client_address` attribute, the entry `remote_address`, the entry `peer`, or any entry but
//! `host`. Without a `client_address`, the forwarded addresses in a rule's own key are looked up
//! too. spec: ban-18

use std::net::IpAddr;

use gabion_rule::manual::Kind;
use gabion_rule::network::{Network, hops_in, network_in};
use gabion_rule::{RuleIdx, RuleTable};
use gabion_table::Hold;
use gabion_table::denied::DeniedKeys;

use crate::{Descriptor, Entry};

/// The entries in which a proxy names its client, the better one first.
pub const ADDRESS_NAMES: [&str; 2] = ["remote_address", "peer"];

/// A client that is banned or exempt.
#[derive(Clone, Copy, Debug)]
pub struct Client {
    /// Its address.
    pub address: IpAddr,
    /// The ban or exemption, with its end and the prefix length of its network.
    pub hold: Hold,
    /// Whether the address is from an entry that the client itself may have chosen. Its exemption
    /// then lifts only the rules that count by an address.
    pub is_presumed: bool,
}

impl Client {
    /// The client with an address that the adapter is sure of.
    #[inline(always)]
    pub fn at(address: IpAddr, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        Some(Client {
            address,
            hold: keys.client(address, now_ms)?,
            is_presumed: false,
        })
    }

    /// The client of a request, if it is banned or exempt. A request with several addresses is
    /// banned if any one is, but exempt only if all are, so adding an address gains nothing.
    pub fn among<'e>(
        table: &RuleTable,
        descriptors: impl Iterator<Item = impl AsRef<[Entry<'e>]>> + Clone,
        keys: &DeniedKeys,
        now_ms: u64,
    ) -> Option<Client> {
        Client::of_any(keys, now_ms, |visit| {
            each_address(table, descriptors, visit)
        })
    }

    /// As [`Client::among`], for the addresses that proxies have forwarded.
    pub fn forwarded(
        hops: impl Iterator<Item = Network>,
        keys: &DeniedKeys,
        now_ms: u64,
    ) -> Option<Client> {
        Client::of_any(keys, now_ms, |visit| {
            hops.for_each(visit);
            false
        })
    }

    /// The network that is banned or exempt.
    pub fn network(self) -> Network {
        Network::of(self.address, self.hold.length)
    }

    /// The client among the addresses that `visit_all` visits, as in [`Client::among`]. `visit_all`
    /// returns whether they are presumed.
    fn of_any(
        keys: &DeniedKeys,
        now_ms: u64,
        visit_all: impl FnOnce(&mut dyn FnMut(Network)) -> bool,
    ) -> Option<Client> {
        let mut banned = None;
        let mut exempt = None;
        let mut is_any_ordinary = false;
        let is_presumed = visit_all(&mut |network| match keys.client_in(network, now_ms) {
            Some(hold) if hold.kind == Kind::Ban => banned = Some((network.first(), hold)),
            Some(hold) => exempt = Some((network.first(), hold)),
            None => is_any_ordinary = true,
        });
        // An *ordinary* address is neither banned nor exempt, and cancels any exemption.
        let (address, hold) = if is_any_ordinary {
            banned?
        } else {
            banned.or(exempt)?
        };
        Some(Client {
            address,
            hold,
            is_presumed,
        })
    }
}

/// Visits the addresses of the best source that has any. Returns whether they are only presumed.
pub(super) fn each_address<'e>(
    table: &RuleTable,
    descriptors: impl Iterator<Item = impl AsRef<[Entry<'e>]>> + Clone,
    visit: &mut dyn FnMut(Network),
) -> bool {
    let mut has_found = false;
    if table.attributes().client_name().is_some() {
        for entries in descriptors.clone() {
            let descriptor = Descriptor(entries.as_ref());
            if let Some(address) = descriptor.with_attributes(table, |all| all.client_address()) {
                has_found = true;
                visit(address.into());
            }
        }
    }
    for wanted in ADDRESS_NAMES.map(str::as_bytes) {
        // Once a source has given an address, the later sources are not visited.
        has_found = has_found || each_named(descriptors.clone(), |name| name == wanted, visit);
    }
    !has_found && each_named(descriptors, may_name_client, visit)
}

/// Visits the addresses in the entries whose name `is_wanted`. Returns whether there are any.
fn each_named<'e>(
    descriptors: impl Iterator<Item = impl AsRef<[Entry<'e>]>>,
    is_wanted: impl Fn(&[u8]) -> bool,
    visit: &mut dyn FnMut(Network),
) -> bool {
    let mut has_found = false;
    for entries in descriptors {
        let wanted = entries.as_ref().iter().filter(|(name, _)| is_wanted(name));
        for (name, value) in wanted {
            if let Some(address) = network_in(value) {
                has_found = true;
                visit(address);
            } else if is_forwarded(name) {
                for hop in hops_in(value) {
                    has_found = true;
                    visit(hop);
                }
            }
        }
    }
    has_found
}

/// Whether an address in an entry of this name may be the client's. One in `host` is the server's.
fn may_name_client(name: &[u8]) -> bool {
    name != b"host"
}

/// Whether proxies name their client in a header or entry of this name.
#[inline]
pub fn is_forwarded(name: &[u8]) -> bool {
    // This runs for many names, and their last two letters rule out nearly all of them.
    let [.., before_last, last] = *name else {
        return false;
    };
    match &[before_last.to_ascii_lowercase(), last.to_ascii_lowercase()] {
        b"ed" => ends_in(name, &[b"forwarded"]),
        b"or" => ends_in(name, &[b"forwarded_for"]),
        b"ip" => ends_in(name, &[b"real_ip"]) || is_from_edge(name),
        b"ss" => is_from_edge(name),
        _ => false,
    }
}

/// Whether the name is that of a header which a CDN sets, and which later proxies leave alone.
#[inline]
pub(super) fn is_from_edge(name: &[u8]) -> bool {
    ends_in(
        name,
        &[
            b"client_ip",
            b"clientip",
            b"connecting_ip",
            b"viewer_address",
        ],
    )
}

/// Whether a name has one of these endings. Ignores case, and takes `-` for `_`.
#[inline]
fn ends_in(name: &[u8], ends: &[&[u8]]) -> bool {
    let plain = |byte: &u8| {
        if *byte == b'-' {
            b'_'
        } else {
            byte.to_ascii_lowercase()
        }
    };
    ends.iter().any(|end| {
        let tail = &name[name.len().saturating_sub(end.len())..];
        // Most names differ in their last letter.
        tail.last().map(plain).as_ref() == end.last()
            && tail.iter().map(plain).eq(end.iter().copied())
    })
}

/// Whether a rule's key has a forwarded header, in a policy without a `client_address` attribute.
pub fn counts_by_forwarded(table: &RuleTable, rule: RuleIdx) -> bool {
    let mut parts = table
        .rule(rule)
        .into_iter()
        .flat_map(|rule| &rule.descriptors);
    table.attributes().client_name().is_none() && parts.any(|part| is_forwarded(&part.key))
}

/// Implements [`crate::Store::client_in_key`] for a rule for which `counts_by_forwarded` holds:
/// looks up the forwarded addresses in the rule's key.
pub fn forwarded_in_key(
    descriptor: Descriptor<'_>,
    table: &RuleTable,
    rule: RuleIdx,
    keys: &DeniedKeys,
    now_ms: u64,
) -> Option<Client> {
    descriptor.with_key(table, rule, |key| {
        let lists = key.iter().filter(|(name, _)| is_forwarded(name));
        Client::forwarded(lists.flat_map(|(_, list)| hops_in(list)), keys, now_ms)
    })
}

/// Implements [`crate::Store::counts_by_address`]: whether the rule's key has an address.
pub fn counts_by_address(descriptor: Descriptor<'_>, table: &RuleTable, rule: RuleIdx) -> bool {
    descriptor.with_key(table, rule, |key| {
        each_named(std::iter::once(key), may_name_client, &mut |_| {})
    })
}
