//! Notices that the addresses which a rule counts belong to proxies, from a sample of requests.
//!
//! A limit by address is meaningless if the log shows only load balancers. There are two signs:
//! most requests name another address in `X-Forwarded-For`, or many requests come from very few
//! addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::limits::{BALANCERS, SAMPLED_FIRST_REQUESTS, SAMPLED_ONE_IN};
use super::log::{is_address, last_hop, unpack};
use super::policy::Policy;
use super::show::count;

/// Fewer requests than this say nothing about a few private addresses.
const PRIVATE_REQUESTS: u64 = 100;
/// Public addresses are more often real clients, so they need more.
const PUBLIC_REQUESTS: u64 = 1_000;

/// The evidence so far.
pub(super) struct Balancers {
    /// The position in a record of the address that a rule counts, if any does.
    address_at: Option<usize>,
    /// The position in a record of `X-Forwarded-For`, if it is read.
    forwarded_at: Option<usize>,
    requests: u64,
    /// The sampled requests that have an address.
    sampled: u64,
    /// The sampled requests that were forwarded for other addresses.
    relayed: u64,
    /// The distinct addresses, up to one more than [`BALANCERS`].
    addresses: BTreeSet<IpAddr>,
}

fn parsed(text: &[u8]) -> Option<IpAddr> {
    let address: IpAddr = str::from_utf8(text).ok()?.parse().ok()?;
    Some(address.to_canonical())
}

fn is_private(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => {
            // 100.64.0.0/10, the shared address space of RFC 6598.
            let is_shared = matches!(v4.octets(), [100, 64..128, ..]);
            v4.is_private() || v4.is_loopback() || v4.is_link_local() || is_shared
        }
        IpAddr::V6(v6) => v6.is_loopback() || v6.is_unique_local() || v6.is_unicast_link_local(),
    }
}

impl Balancers {
    pub(super) fn new(policy: &Policy) -> Self {
        // Only rules that use the logged address directly are examined. A rule that reads the
        // forwarded header has its own list of trusted proxies.
        let inputs = policy.written.iter().map(|rule| policy.inputs(rule));
        let mut direct = inputs.filter(|of| !of.contains("forwarded")).flatten();
        let address = direct.find(|name| is_address(name));
        Self {
            address_at: address.and_then(|name| policy.position_of(&name)),
            forwarded_at: policy.position_of("forwarded"),
            requests: 0,
            sampled: 0,
            relayed: 0,
            addresses: BTreeSet::new(),
        }
    }

    /// Samples one request, given as its record of attributes. The first requests are all examined,
    /// so that a short log has enough evidence, and later ones at a fixed interval.
    pub(super) fn add(&mut self, record: &[u8]) {
        self.requests += 1;
        if self.requests > SAMPLED_FIRST_REQUESTS && self.requests % SAMPLED_ONE_IN != 0 {
            return;
        }
        let address = self.address_at.and_then(|at| unpack(record).nth(at));
        let Some(address) = address.and_then(parsed) else {
            return;
        };
        self.sampled += 1;
        if self.addresses.len() <= BALANCERS {
            self.addresses.insert(address);
        }
        // A server that has resolved the header logs one of the header's addresses, and that is no
        // sign of a proxy.
        let header = self.forwarded_at.and_then(|at| unpack(record).nth(at));
        let hops = header.unwrap_or_default().split(|byte| *byte == b',');
        let hops = Vec::from_iter(hops.filter_map(|hop| parsed(&last_hop(hop))));
        if !hops.is_empty() && !hops.contains(&address) {
            self.relayed += 1;
        }
    }

    /// A warning, if the addresses seem to be proxies. `keys` are the `--key` options, if the rule
    /// came from the command line. The advice then uses the operator's name for the address.
    pub(super) fn note(&self, policy: &Policy, keys: &[String]) -> Option<String> {
        let read = &policy.attributes[self.address_at?];
        let name = keys.iter().find(|key| is_address(key)).unwrap_or(read);
        if self.relayed * 2 > self.sampled {
            return Some(format!(
                "the counted addresses are proxies, since most requests name another in \
                 X-Forwarded-For; add --bind {name}=forwarded to count the clients"
            ));
        }
        let enough = if self.addresses.iter().all(is_private) {
            PRIVATE_REQUESTS
        } else {
            PUBLIC_REQUESTS
        };
        if self.addresses.len() > BALANCERS || self.sampled < enough {
            return None;
        }
        let first = self.addresses.first()?;
        Some(format!(
            "the requests come from only {}, such as {first}; if those are load balancers, \
             log the client's address and name its field with --bind {name}=FIELD",
            count(self.addresses.len() as u64, "host")
        ))
    }
}
