//! Recognises the ways in which lists write addresses, and converts them to networks.
//!
//! A snapshot stores only addresses and CIDR networks, so [`expand`] rewrites ranges
//! (`10.0.0.2-10.0.0.7`) and netmasks (`10.0.0.0 255.255.255.0`).

use std::net::IpAddr;

use gabion_rule::network::Prefixes;
use ipnet::{IpNet, IpSubnets, Ipv4Subnets, Ipv6Subnets};

/// Parses a field that is one bare address.
pub(super) fn address(text: &[u8]) -> Option<IpAddr> {
    std::str::from_utf8(text.trim_ascii()).ok()?.parse().ok()
}

/// Whether a field starts with an address, as an address, a network and a range all do.
pub(super) fn is_network(text: &[u8]) -> bool {
    let mut parts = text.split(|byte| b"/-".contains(byte));
    parts.next().and_then(address).is_some()
}

/// Whether a field is a network, or may be a mistyped one such as `10.0.0.300`.
pub(super) fn resembles_network(text: &[u8]) -> bool {
    let is_number = |part: &[u8]| part.len() <= 4 && part.iter().any(u8::is_ascii_digit);
    let first = text.split(|byte| b"/-".contains(byte)).next();
    let mut parts = first.unwrap_or_default().split(|byte| *byte == b'.');
    is_network(text) || parts.clone().count() >= 4 && parts.all(is_number)
}

/// The prefix length of a netmask: 20 for `255.255.240.0`. It must start with 255, so that an
/// ordinary address such as `192.0.0.0` is not taken for one.
pub(super) fn netmask_length(text: &[u8]) -> Option<u32> {
    let IpAddr::V4(mask) = address(text)? else {
        return None;
    };
    let length = mask.to_bits().leading_ones();
    (length >= 8 && length == mask.to_bits().count_ones()).then_some(length)
}

/// Whether a field is the netmask or the prefix length of a bare address.
pub(super) fn is_mask_of(key: &[u8], mask: &[u8]) -> bool {
    let is_length = !mask.is_empty() && mask.iter().all(u8::is_ascii_digit);
    address(key).is_some() && (is_length || netmask_length(mask).is_some())
}

/// Whether a field is a netmask or a network, or a number that the key has enough bits for.
///
/// It is looser than `is_mask_of`, which decides whether two fields are joined. This test only
/// keeps a column from being ruled out as the masks, so any address passes.
pub(super) fn can_be_mask(key: &[u8], field: &[u8]) -> bool {
    let bits = if key.contains(&b':') { 128 } else { 32 };
    let length = std::str::from_utf8(field).map(|text| text.trim_start_matches('/').parse::<u8>());
    is_network(field) || matches!(length, Ok(Ok(length)) if length <= bits)
}

/// The addresses from `first` to `last`, as numbers of `bits` bits.
#[derive(Clone, Copy)]
pub(super) struct Span {
    pub(super) first: u128,
    pub(super) last: u128,
    bits: u32,
}

impl Span {
    pub(super) fn new(first: IpAddr, last: IpAddr) -> Result<Span, &'static str> {
        let (first, last, bits) = match (first.to_canonical(), last.to_canonical()) {
            (IpAddr::V4(first), IpAddr::V4(last)) => {
                (first.to_bits().into(), last.to_bits().into(), 32)
            }
            (IpAddr::V6(first), IpAddr::V6(last)) => (first.to_bits(), last.to_bits(), 128),
            _ => return Err("its range has an IPv4 and an IPv6 address"),
        };
        if first > last {
            return Err("its range ends before it starts");
        }
        Ok(Span { first, last, bits })
    }

    /// The fewest networks that cover it. 10.0.0.2 to 10.0.0.7 gives 10.0.0.2/31 and 10.0.0.4/30.
    fn networks(self) -> Vec<IpNet> {
        match (u32::try_from(self.first), u32::try_from(self.last)) {
            (Ok(first), Ok(last)) if self.bits == 32 => {
                IpSubnets::from(Ipv4Subnets::new(first.into(), last.into(), 0)).collect()
            }
            _ => {
                IpSubnets::from(Ipv6Subnets::new(self.first.into(), self.last.into(), 0)).collect()
            }
        }
    }

    /// Whether it is larger than an IPv4 /8 or an IPv6 /32. Unless such a range is aligned, its
    /// ends are more likely two unrelated hosts, so `expand` refuses it.
    fn is_vast(self) -> bool {
        let host_bits = if self.bits == 32 { 24 } else { 96 };
        (self.last - self.first) >> host_bits > 0
    }

    /// Whether it is one network, or runs from the start of a block of 256 addresses to the end of
    /// one. Such ends are unlikely to be two separate hosts.
    pub(super) fn is_aligned(self) -> bool {
        self.first % 256 == 0 && self.last % 256 == 255 || self.networks().len() == 1
    }
}

/// A key without a comment that follows it directly.
pub(super) fn without_comment(key: &[u8]) -> &[u8] {
    let end = memchr::memchr2(b'#', b';', key).unwrap_or(key.len());
    key[..end].trim_ascii()
}

/// The networks of a range or of an address with a netmask. `None` for any other key.
pub(super) fn expand(key: &[u8]) -> Result<Option<Vec<String>>, &'static str> {
    let Some(at) = memchr::memchr(b'-', key).or_else(|| memchr::memchr2(b'/', b' ', key)) else {
        return Ok(None);
    };
    let rest = &key[at + 1..];
    // A prefix length needs no conversion; only a dotted netmask does.
    if key[at] != b'-' && !rest.contains(&b'.') {
        return Ok(None);
    }
    let Some(first) = address(&key[..at]) else {
        return Ok(None);
    };
    if key[at] == b'-' {
        let last = address(rest).ok_or("its range does not end in a whole address")?;
        let span = Span::new(first, last)?;
        if span.is_vast() && !span.is_aligned() {
            return Err("its range is so large that it may be two hosts; write it as networks");
        }
        return Ok(Some(span.networks().iter().map(IpNet::to_string).collect()));
    }
    Ok(netmask_length(rest).map(|length| vec![format!("{first}/{length}")]))
}

/// Whether a key is an address or a network that no client can match in a lookup without
/// `networks`. Such a lookup compares texts, and a client's text is its address cut to `prefixes`.
///
/// For example, with an IPv6 prefix of 64 a client is `2001:db8::/64`, which the key `2001:db8::1`
/// never equals.
pub(super) fn is_never_a_client(key: &[u8], prefixes: Prefixes) -> bool {
    let mut parts = key.splitn(2, |byte| *byte == b'/');
    let spelt = match parts.next().and_then(address) {
        Some(IpAddr::V6(ip)) if prefixes.ipv6 < 128 => format!("{ip}/{}", prefixes.ipv6),
        Some(IpAddr::V6(ip)) => ip.to_string(),
        Some(IpAddr::V4(ip)) if prefixes.ipv4 < 32 => format!("{ip}/{}", prefixes.ipv4),
        // A whole IPv4 address has only one spelling, so only a network cannot match.
        Some(IpAddr::V4(_)) => return parts.next().is_some(),
        None => return false,
    };
    spelt.as_bytes() != key
}

/// Whether a key is written like `10.0.0.0/8`.
pub(super) fn is_ipv4_network(key: &[u8]) -> bool {
    let first = memchr::memchr(b'/', key).and_then(|at| address(&key[..at]));
    first.is_some_and(|first| first.is_ipv4() && key.last().is_some_and(u8::is_ascii_digit))
}

/// Whether an attribute is named like one whose values are networks, as Envoy's
/// `masked_remote_address` is.
pub(super) fn has_networks(attribute: &str) -> bool {
    let words = ["mask", "net", "cidr", "prefix"];
    words.iter().any(|word| attribute.contains(word))
}
