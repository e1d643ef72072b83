//! Finds a request's client among its entries, and what an operator has decided about it.
//! spec: ban-18

use std::net::IpAddr;

use gabion_rule::internal::manual::Kind;
use gabion_rule::internal::network::address_in;
use gabion_rule::{RuleIdx, RuleTable};
use gabion_table::denied::DeniedKeys;
use gabion_table::internal::Hold;

use crate::{Descriptor, Entry};

/// The entries in which a proxy names its client, the better one first.
pub const ADDRESS_NAMES: [&str; 2] = ["remote_address", "peer"];

/// A client that is banned or exempt.
#[derive(Clone, Copy, Debug)]
pub struct Client {
    /// Its address.
    pub address: IpAddr,
    /// What holds for it.
    pub hold: Hold,
    /// Whether the address is from an entry that the client itself may have chosen.
    pub is_presumed: bool,
}

impl Client {
    /// The client with an address that the adapter is sure of.
    #[inline]
    pub fn at(address: IpAddr, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        Some(Client {
            address,
            hold: keys.client(address, now_ms)?,
            is_presumed: false,
        })
    }

    /// The client of a request. If that has several addresses, a ban of any one holds, and an
    /// exemption only if all have one.
    pub fn among<'e>(
        table: &RuleTable,
        descriptors: impl Iterator<Item = impl AsRef<[Entry<'e>]>> + Clone,
        keys: &DeniedKeys,
        now_ms: u64,
    ) -> Option<Client> {
        let mut banned = None;
        let mut exempt = None;
        let mut is_any_ordinary = false;
        let is_presumed = each_address(table, descriptors, &mut |address| match Client::at(
            address, keys, now_ms,
        ) {
            Some(client) if client.hold.kind == Kind::Ban => banned = Some(client),
            Some(client) => exempt = Some(client),
            None => is_any_ordinary = true,
        });
        let client = if is_any_ordinary {
            banned?
        } else {
            banned.or(exempt)?
        };
        Some(Client {
            is_presumed,
            ..client
        })
    }
}

/// The first address of a request's client.
pub fn address_of<'e>(
    table: &RuleTable,
    descriptors: impl Iterator<Item = impl AsRef<[Entry<'e>]>> + Clone,
) -> Option<IpAddr> {
    let mut first = None;
    each_address(table, descriptors, &mut |address| {
        first.get_or_insert(address);
    });
    first
}

/// Visits the addresses of the best source that has any. Returns whether they are only presumed.
fn each_address<'e>(
    table: &RuleTable,
    descriptors: impl Iterator<Item = impl AsRef<[Entry<'e>]>> + Clone,
    visit: &mut dyn FnMut(IpAddr),
) -> bool {
    let mut has_found = false;
    if table.attributes().client_name().is_some() {
        for entries in descriptors.clone() {
            let descriptor = Descriptor(entries.as_ref());
            if let Some(address) = descriptor.with_attributes(table, |all| all.client_address()) {
                has_found = true;
                visit(address);
            }
        }
    }
    for wanted in ADDRESS_NAMES.map(str::as_bytes) {
        has_found = has_found || each_named(descriptors.clone(), |name| name == wanted, visit);
    }
    !has_found && each_named(descriptors, may_name_client, visit)
}

/// Visits the addresses in the entries whose name `is_wanted`. Returns whether there are any.
fn each_named<'e>(
    descriptors: impl Iterator<Item = impl AsRef<[Entry<'e>]>>,
    is_wanted: impl Fn(&[u8]) -> bool,
    visit: &mut dyn FnMut(IpAddr),
) -> bool {
    let mut has_found = false;
    for entries in descriptors {
        let wanted = entries.as_ref().iter().filter(|(name, _)| is_wanted(name));
        for address in wanted.filter_map(|(_, value)| address_in(value)) {
            has_found = true;
            visit(address);
        }
    }
    has_found
}

/// An address in `host` is the server's.
fn may_name_client(name: &[u8]) -> bool {
    name != b"host"
}

/// Implements [`crate::Store::counts_by_address`].
pub fn counts_by_address(descriptor: Descriptor<'_>, table: &RuleTable, rule: RuleIdx) -> bool {
    descriptor.with_key(table, rule, |key| {
        each_named(std::iter::once(key), may_name_client, &mut |_| {})
    })
}
