//! The ways in which lists write addresses: networks, netmasks and ranges.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use gabion_rule::network::Prefixes;

use gabion_rule::attributes::Networks;
use smallvec::SmallVec;

use super::collect::Collector;
use super::header::is_any;
use super::remarks::Remark;
use super::rows::Row;

/// What stands between the ends of a range, and between an address and its netmask.
const RANGE_WORDS: [&str; 5] = ["-", "\u{2013}", "\u{2014}", "..", "to"];
const MASK_WORDS: [&str; 3] = ["/", "mask", "netmask"];

fn address(text: &[u8]) -> Option<IpAddr> {
    std::str::from_utf8(text.trim_ascii()).ok()?.parse().ok()
}

/// Whether it starts like a network or a range.
pub(super) fn is_network(text: &[u8]) -> bool {
    let mut parts = text.split(|byte| b"/-".contains(byte));
    parts.next().and_then(address).is_some()
}

/// The prefix length of a netmask such as `255.255.240.0`.
fn netmask_length(text: &[u8]) -> Option<u32> {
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
pub(super) fn can_be_mask(key: &[u8], field: &[u8]) -> bool {
    let bits = if key.contains(&b':') { 128 } else { 32 };
    let length = std::str::from_utf8(field).map(|text| text.trim_start_matches('/').parse::<u8>());
    is_network(field) || matches!(length, Ok(Ok(length)) if length <= bits)
}

/// The addresses from `first` to `last`, as numbers of `bits` bits.
#[derive(Clone, Copy)]
struct Span {
    first: u128,
    last: u128,
    bits: u32,
}

impl Span {
    fn new(first: IpAddr, last: IpAddr) -> Result<Span, &'static str> {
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
    fn networks(self) -> Vec<String> {
        let mut all = Vec::new();
        let mut first = self.first;
        loop {
            let fitting = (self.last - first).checked_add(1).map_or(128, u128::ilog2);
            let host_bits = first.trailing_zeros().min(fitting);
            let length = self.bits - host_bits;
            all.push(match u32::try_from(first) {
                Ok(first) if self.bits == 32 => format!("{}/{length}", Ipv4Addr::from_bits(first)),
                _ => format!("{}/{length}", Ipv6Addr::from_bits(first)),
            });
            let last = first | u128::MAX.checked_shr(128 - host_bits).unwrap_or(0);
            if last == self.last {
                return all;
            }
            first = last + 1;
        }
    }

    /// Whether it is larger than an IPv4 /8 or an IPv6 /32.
    fn is_vast(self) -> bool {
        let host_bits = if self.bits == 32 { 24 } else { 96 };
        (self.last - self.first) >> host_bits > 0
    }

    /// Whether its ends are those of a network, so that they are no two hosts.
    fn is_aligned(self) -> bool {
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
        return Ok(Some(span.networks()));
    }
    Ok(netmask_length(rest).map(|length| vec![format!("{first}/{length}")]))
}

/// Reads the rows of a list without a header.
#[derive(Default)]
pub(super) struct Rows {
    /// The address after the latest range that took two fields.
    next: Option<u128>,
}

impl Rows {
    /// `has_spaces` if the row was split at those.
    pub(super) fn add(
        &mut self,
        line: u32,
        row: &Row,
        has_spaces: bool,
        collector: &mut Collector<'_>,
    ) -> Result<(), String> {
        let fields = SmallVec::<[&[u8]; 8]>::from_iter(row.iter().take(row.filled()));
        let is_only_tested = collector.format().is_only_tested;
        let networks = fields.iter().take_while(|field| is_network(field)).count();
        // In a table, text after two addresses shows that the second describes the first.
        let are_all_keys = is_only_tested && (has_spaces || networks == fields.len());
        let mut joined = Vec::new();
        // How many fields make the key.
        let used = match fields[..] {
            [first, word, last, ..] if is_any(word, &RANGE_WORDS) && is_network(last) => {
                joined = [first, last].join(&b'-');
                3
            }
            [first, word, mask, ..] if is_any(word, &MASK_WORDS) && is_mask_of(first, mask) => {
                joined = [first, mask].join(&b'/');
                3
            }
            [first, [b'/', length @ ..], ..] if is_mask_of(first, length) => {
                joined = [first, length].join(&b'/');
                2
            }
            [first, mask, ..] if address(first).is_some() && netmask_length(mask).is_some() => {
                joined = [first, mask].join(&b'/');
                2
            }
            [first, last, ..] if networks == 2 && self.is_range(&fields, is_only_tested)? => {
                joined = [first, last].join(&b'-');
                2
            }
            [first, second, ..] if networks > 1 && are_all_keys && !lies_in(first, second) => {
                for network in &fields[..networks] {
                    collector.add(line, network, None);
                }
                return Ok(());
            }
            [first, second, ..] => {
                let has_another = fields[1..].iter().any(|field| is_network(field));
                if has_another || is_network_with_length(first, second) {
                    collector.remark(Remark::NetworkAsValue, line);
                }
                1
            }
            _ => 1,
        };
        if has_spaces && fields.len() > used + 1 && !is_only_tested {
            return Err(format!(
                "it has {} fields; write `network value`, with quotes around one that has spaces",
                fields.len()
            ));
        }
        let value = match row.get(used) {
            [] if is_only_tested || row.len() == used => None,
            value => Some(value),
        };
        collector.add(line, if used == 1 { row.get(0) } else { &joined }, value);
        Ok(())
    }

    /// Whether the two addresses that start a row are the ends of a range: they are those of a
    /// network, or go on where the row before ended.
    ///
    /// # Errors
    /// They are all that a row of a block list has, and may as well be two hosts.
    fn is_range(&mut self, fields: &[&[u8]], is_only_tested: bool) -> Result<bool, String> {
        let (Some(first), Some(last)) = (address(fields[0]), address(fields[1])) else {
            return Ok(false);
        };
        if fields.len() == 2 && !is_only_tested {
            return Ok(false);
        }
        match Span::new(first, last) {
            Ok(span) if self.next == Some(span.first) || span.is_aligned() => {
                self.next = span.last.checked_add(1);
                Ok(true)
            }
            _ if fields.len() > 2 => Ok(false),
            _ => Err(
                "it has two addresses; write FIRST-LAST for a range, or else each in a \
                 line of its own"
                    .to_owned(),
            ),
        }
    }
}

/// Whether a row such as `192.0.2.7,192.0.2.0/24` has an address and the network that it is in.
fn lies_in(key: &[u8], network: &[u8]) -> bool {
    let is_wider = |network: Networks| network.contains_text(key);
    network.contains(&b'/')
        && Networks::parse("networks", &[String::from_utf8_lossy(network)]).is_ok_and(is_wider)
}

/// Whether a row such as `192.0.2.0,24` may mean a network.
fn is_network_with_length(key: &[u8], value: &[u8]) -> bool {
    let length = std::str::from_utf8(value)
        .ok()
        .and_then(|text| text.parse::<u32>().ok());
    match (length, address(key)) {
        (Some(length @ 8..=24), Some(IpAddr::V4(first))) => {
            first.to_bits().trailing_zeros() >= 32 - length
        }
        (Some(length @ 16..=64), Some(IpAddr::V6(first))) => {
            first.to_bits().trailing_zeros() >= 128 - length
        }
        _ => false,
    }
}

/// Whether a key of a lookup without `networks` is a network that no client's address is spelt
/// like, if clients are cut to these prefixes.
pub(super) fn is_never_a_client(key: &[u8], prefixes: Prefixes) -> bool {
    let mut parts = key.splitn(2, |byte| *byte == b'/');
    let spelt = match parts.next().and_then(address) {
        Some(IpAddr::V6(own)) if prefixes.ipv6 < 128 => format!("{own}/{}", prefixes.ipv6),
        Some(IpAddr::V6(own)) => own.to_string(),
        Some(IpAddr::V4(own)) if prefixes.ipv4 < 32 => format!("{own}/{}", prefixes.ipv4),
        Some(IpAddr::V4(_)) => return parts.next().is_some(),
        None => return false,
    };
    spelt.as_bytes() != key
}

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
