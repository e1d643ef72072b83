//! An IP network as an operator names it in a manual ban or exemption, such as `203.0.113.0/24`.
//!
//! The module also defines `Prefixes`, which says how many leading bits of an address identify one
//! client. With an IPv6 prefix of 64, all addresses of a /64 share a counter.
//!
//! The module also finds addresses in the values of a request, to test them against such networks.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use crate::CounterIdentity;
use crate::attributes::Derivation;
pub use crate::attributes::address::AddressText;
use crate::attributes::address::{is_private, network_of, parse_address, parse_hop};
use crate::attributes::networks::parse_block;
use crate::key::{Key, KeyHasher};

/// The addresses of one family that share a prefix. A single address is a network with the longest
/// prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network {
    first: IpAddr,
    length: u8,
}

fn bits_of(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(_) => 32,
        IpAddr::V6(_) => 128,
    }
}

impl Network {
    /// The network of this length around an address. A length beyond the address's bits, such as
    /// `u8::MAX`, gives the single address. An IPv4-mapped address counts as IPv4.
    pub fn of(address: IpAddr, length: u8) -> Network {
        let address = address.to_canonical();
        let length = length.min(bits_of(address));
        let (first, _) = network_of(address, length);
        Network { first, length }
    }

    /// Its lowest address.
    pub fn first(self) -> IpAddr {
        self.first
    }

    /// Its highest address.
    pub fn last(self) -> IpAddr {
        let (_, last) = network_of(self.first, self.length);
        last
    }

    /// The length of its prefix.
    pub fn length(self) -> u8 {
        self.length
    }

    /// Whether `address` is in this network.
    pub fn contains(self, address: IpAddr) -> bool {
        Network::of(address, self.length) == self
    }

    /// Whether it is RFC 1918, loopback, unique local or link-local, as a balancer's usually is.
    pub fn is_private(self) -> bool {
        is_private(self.first)
    }

    /// Whether the two have an address in common.
    pub fn overlaps(self, other: Network) -> bool {
        self.contains(other.first) || other.contains(self.first)
    }

    /// The length, and then the 4 or 16 bytes of the first address. spec: wire-102
    pub fn to_bytes(self) -> Vec<u8> {
        match self.first {
            IpAddr::V4(first) => [&[self.length][..], &first.octets()].concat(),
            IpAddr::V6(first) => [&[self.length][..], &first.octets()].concat(),
        }
    }

    /// The inverse of [`Network::to_bytes`]; `None` for anything else.
    pub fn from_bytes(bytes: &[u8]) -> Option<Network> {
        let (&length, octets) = bytes.split_first()?;
        let first = match <[u8; 4]>::try_from(octets) {
            Ok(octets) => IpAddr::from(octets),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?),
        };
        let network = Network { first, length };
        // Rejects host bits, too long a prefix and IPv4-mapped addresses, so that each network has
        // one encoding.
        (Network::of(first, length) == network).then_some(network)
    }

    /// The key under which its bans and exemptions are replicated. Unlike a counter's key, it is
    /// hashed under a fixed secret, so it does not depend on the cluster's.
    // spec: wire-102
    pub fn key(self) -> Key {
        let identity = CounterIdentity(*b"client network 1");
        KeyHasher::new([0; 16]).key(&identity, &[(b"network", &self.to_bytes())], 0)
    }
}

impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Network {
        let first = address.to_canonical();
        let length = bits_of(first);
        Network { first, length }
    }
}

impl FromStr for Network {
    type Err = String;

    /// Reads `ADDRESS` or `ADDRESS/LENGTH`. IPv6 may be in brackets, and host bits are dropped.
    fn from_str(text: &str) -> Result<Network, String> {
        let parsed = match text.split_once('/') {
            Some((address, length)) => parse_block(unbracketed(address), length.as_bytes()),
            None => parse_address(unbracketed(text)).map(|address| (address, u8::MAX)),
        };
        match parsed {
            Some((address, length)) => Ok(Network::of(address, length)),
            None => Err(format!(
                "{text:?} is not an address or a network, such as 203.0.113.0/24 or 2001:db8::/48"
            )),
        }
    }
}

fn unbracketed(text: &str) -> &[u8] {
    match text.as_bytes() {
        [b'[', inner @ .., b']'] if inner.contains(&b':') => inner,
        whole => whole,
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.length == bits_of(self.first) {
            write!(f, "{}", self.first)
        } else {
            write!(f, "{}/{}", self.first, self.length)
        }
    }
}

/// Parses a request's value as one address, with or without a port.
pub fn address_in(value: &[u8]) -> Option<IpAddr> {
    parse_hop(value)
}

/// Like [`address_in`], but also reads a masked address such as `10.1.2.0/24`. Does not allocate.
pub fn network_in(value: &[u8]) -> Option<Network> {
    let (address, length) = match value.iter().position(|byte| *byte == b'/') {
        Some(slash) => parse_block(&value[..slash], &value[slash + 1..])?,
        None => (parse_hop(value)?, u8::MAX),
    };
    Some(Network::of(address, length))
}

/// The addresses, whole or masked, in a list such as `X-Forwarded-For` or `Forwarded`.
pub fn hops_in(value: &[u8]) -> impl Iterator<Item = Network> + '_ {
    let parts = value.split(|byte| matches!(byte, b',' | b';'));
    parts.filter_map(|part| network_in(node_of(part.trim_ascii())))
}

/// Whether the first element of such a list has an address, rather than a word such as `unknown`.
pub fn starts_with_address(list: &[u8]) -> bool {
    let first = list.split(|byte| *byte == b',').next();
    hops_in(first.unwrap_or_default()).next().is_some()
}

/// The value of RFC 7239's parameter `for`, or else the whole text.
fn node_of(part: &[u8]) -> &[u8] {
    match part.split_at_checked(4) {
        Some((name, value)) if name.eq_ignore_ascii_case(b"for=") => match value {
            [b'"', quoted @ .., b'"'] => quoted,
            token => token,
        },
        _ => part,
    }
}

/// The lengths of the networks that count as one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prefixes {
    /// For IPv4.
    pub ipv4: u8,
    /// For IPv6.
    pub ipv6: u8,
}

impl Prefixes {
    /// Each address is a client of its own.
    pub const WHOLE: Prefixes = Prefixes {
        ipv4: 32,
        ipv6: 128,
    };

    /// The prefixes to which a `client_address` cuts its value. `None` for any other kind of
    /// attribute.
    pub fn of(derivation: &Derivation) -> Option<Prefixes> {
        match derivation {
            Derivation::ClientAddress {
                ipv4_prefix,
                ipv6_prefix,
                ..
            } => Some(Prefixes {
                ipv4: *ipv4_prefix,
                ipv6: ipv6_prefix.unwrap_or(Prefixes::WHOLE.ipv6),
            }),
            _ => None,
        }
    }

    /// The network that an address is counted by.
    pub fn network(self, address: IpAddr) -> Network {
        match address.to_canonical() {
            IpAddr::V4(_) => Network::of(address, self.ipv4),
            IpAddr::V6(_) => Network::of(address, self.ipv6),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_ordinary_spelling_has_one_form() {
        for (text, shown) in [
            ("203.0.113.7", "203.0.113.7"),
            ("203.0.113.7/32", "203.0.113.7"),
            ("203.0.113.77/24", "203.0.113.0/24"),
            ("0.0.0.0/0", "0.0.0.0/0"),
            ("::ffff:203.0.113.7", "203.0.113.7"),
            ("[::FFFF:cb00:7107]/120", "203.0.113.0/24"),
            ("2001:0DB8:0:0::0007", "2001:db8::7"),
            ("[2001:db8::7]", "2001:db8::7"),
            ("2001:db8:6:0::5/48", "2001:db8:6::/48"),
            ("::/0", "::/0"),
        ] {
            let network: Network = text.parse().unwrap();
            assert_eq!(network.to_string(), shown);
            assert_eq!(Network::from_bytes(&network.to_bytes()), Some(network));
        }
    }

    #[test]
    fn what_could_mean_two_things_is_refused() {
        for text in [
            "",
            "host",
            "10.1",
            "010.0.0.1",
            "10.0.0.1:80",
            "10.0.0.0/",
            "10.0.0.0/33",
            "10.0.0.0/8/8",
            "::/129",
            "::ffff:10.0.0.0/8",
            "fe80::1%eth0",
        ] {
            assert!(text.parse::<Network>().is_err(), "{text}");
        }
        for bytes in [&[][..], &[24, 10, 0, 0, 1], &[33, 10, 0, 0, 1], &[8, 10]] {
            assert_eq!(Network::from_bytes(bytes), None);
        }
    }

    #[test]
    fn hops_are_read_from_every_form_of_a_forwarded_header() {
        for (header, hops) in [
            ("203.0.113.7", "203.0.113.7"),
            ("203.0.113.7:80 ,unknown,\t::1", "203.0.113.7 ::1"),
            ("203.0.113.0/24, 10.0.0.1", "203.0.113.0/24 10.0.0.1"),
            ("for=192.0.2.60;proto=http;by=203.0.113.43", "192.0.2.60"),
            ("For=\"[2001:db8:cafe::17]:4711\"", "2001:db8:cafe::17"),
            ("for=_hidden, by=10.0.0.1; for=192.0.2.43", "192.0.2.43"),
            ("for=, for=\", host=192.0.2.1", ""),
        ] {
            let found = hops_in(header.as_bytes()).map(|hop| hop.to_string());
            assert_eq!(Vec::from_iter(found).join(" "), hops, "{header}");
        }
    }

    #[test]
    fn a_network_has_only_addresses_of_its_family() {
        let has = |network: &str, address: &str| {
            let network: Network = network.parse().unwrap();
            network.contains(address.parse().unwrap())
        };
        assert!(has("10.0.0.0/8", "10.255.255.255") && has("10.0.0.0/8", "::ffff:10.0.0.1"));
        assert!(!has("10.0.0.0/8", "11.0.0.0") && !has("0.0.0.0/0", "::1"));
        assert!(has("::/0", "2001:db8::1") && !has("::/0", "10.0.0.1"));
    }
}
