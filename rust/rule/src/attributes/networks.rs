//! Sets of IP networks, for `trusted_proxies` and for conditions.
//!
//! A list has addresses, `ADDR/len` networks and `preset:NAME` entries, with up to 10,000 networks
//! in total. A network with host bits set, such as `10.0.0.1/8`, is ambiguous and is rejected.
//! Adjacent and overlapping networks are merged into sorted ranges. An address or a network matches
//! if the list covers all of it, which takes one binary search and does not allocate.
// defines: attr-3

use std::net::IpAddr;
use std::sync::Arc;

use super::address::{network_of, parse_address};
use super::presets::{PRESETS, preset};
use crate::duration::shorten;
use crate::error::RuleError;
use crate::limits::MAX_NETWORKS;
use crate::network::Network;
use crate::scalar::nearest;

const HINT: &str = "an address (192.0.2.1, 2001:db8::1), a network (10.0.0.0/8) or preset:NAME";
/// Starts an entry of `trusted_proxies` that adds the networks of a lookup, as in `lookup:NAME`.
///
/// Until that lookup has entries, the client's address cannot be read, since all clients behind a
/// proxy would otherwise count as one. In the other direction, a lookup of networks that reads a
/// `client_address` takes the whole address, before any prefix is cut.
// defines: lkp-4
const LOOKUP: &str = "lookup:";
const PRESET_WORDS: &str = "preset:private, preset:loopback, preset:link-local, preset:cloudflare";

/// A set of networks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks {
    /// The entries as they were written, including presets and lookups.
    entries: Arc<[String]>,
    v4: Ranges<u32>,
    v6: Ranges<u128>,
}

impl Networks {
    /// Parses a list of entries. `setting` is the name to use in errors.
    ///
    /// # Errors
    /// Each invalid entry, with its index. More than [`MAX_NETWORKS`] networks are reported at
    /// index `entries.len()`.
    pub fn parse<T: AsRef<str>>(
        setting: &'static str,
        entries: &[T],
    ) -> Result<Networks, Vec<(usize, RuleError)>> {
        let mut v4 = Vec::new();
        let mut v6 = Vec::new();
        let mut errors = Vec::new();
        for (index, entry) in entries.iter().enumerate() {
            let ranges = match networks_of(setting, entry.as_ref()) {
                Ok(ranges) => ranges,
                Err(error) => {
                    errors.push((index, error));
                    continue;
                }
            };
            for range in ranges {
                match range {
                    (IpAddr::V4(a), IpAddr::V4(b)) => v4.push((a.to_bits(), b.to_bits())),
                    (IpAddr::V6(a), IpAddr::V6(b)) => v6.push((a.to_bits(), b.to_bits())),
                    _ => debug_assert!(false, "both ends are of one family"),
                }
            }
        }
        let count = v4.len() + v6.len();
        if count > MAX_NETWORKS || entries.len() > MAX_NETWORKS {
            let error = RuleError::OutOfRange {
                setting,
                text: format!("{count} networks"),
                why: format!("a list holds at most {MAX_NETWORKS}; write wider networks"),
            };
            errors.push((entries.len(), error));
        }
        if !errors.is_empty() {
            return Err(errors);
        }
        Ok(Networks {
            entries: entries.iter().map(|e| e.as_ref().to_owned()).collect(),
            v4: Ranges::new(v4),
            v6: Ranges::new(v6),
        })
    }

    /// The entries as they were written.
    pub fn entries(&self) -> &[String] {
        &self.entries
    }

    /// The names of the lookups in the list. [`Networks::contains`] leaves their networks out.
    pub(crate) fn lookups(&self) -> impl Iterator<Item = &str> {
        self.entries
            .iter()
            .filter_map(|entry| entry.strip_prefix(LOOKUP))
    }

    /// The name and publication date of each preset in the list that can become outdated.
    // spec: attr-4
    pub(crate) fn dated_presets(&self) -> impl Iterator<Item = (&'static str, &'static str)> + '_ {
        self.entries
            .iter()
            .filter_map(|entry| preset(entry.strip_prefix("preset:")?))
            .filter(|preset| !preset.as_of.is_empty())
            .map(|preset| (preset.name, preset.as_of))
    }

    /// Whether the address is inside one of the networks. IPv4-mapped IPv6 counts as IPv4.
    #[inline]
    pub fn contains(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(address) => self.v4.contains(address.to_bits(), address.to_bits()),
            IpAddr::V6(_) => self.contains_range(address.to_canonical(), address.to_canonical()),
        }
    }

    /// Whether the text is an address or `ADDR/len` network that lies entirely within the set.
    /// False for any other text.
    pub fn contains_text(&self, text: &[u8]) -> bool {
        let Some(slash) = text.iter().position(|b| *b == b'/') else {
            return parse_address(text).is_some_and(|address| self.contains(address));
        };
        let Some((address, length)) = parse_block(&text[..slash], &text[slash + 1..]) else {
            return false;
        };
        let (first, last) = network_of(address, length);
        self.contains_range(first, last)
    }

    /// Whether any address of the set is in `network`.
    pub(crate) fn overlaps(&self, network: Network) -> bool {
        match (network.first(), network.last()) {
            (IpAddr::V4(a), IpAddr::V4(b)) => self.v4.overlaps(a.to_bits(), b.to_bits()),
            (IpAddr::V6(a), IpAddr::V6(b)) => self.v6.overlaps(a.to_bits(), b.to_bits()),
            _ => false,
        }
    }

    #[inline(never)]
    fn contains_range(&self, first: IpAddr, last: IpAddr) -> bool {
        match (first, last) {
            (IpAddr::V4(a), IpAddr::V4(b)) => self.v4.contains(a.to_bits(), b.to_bits()),
            (IpAddr::V6(a), IpAddr::V6(b)) => self.v6.contains(a.to_bits(), b.to_bits()),
            _ => false,
        }
    }
}

/// Sorted inclusive ranges that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Ranges<T>(Arc<[(T, T)]>);

impl<T: Copy + Ord + Into<u128>> Ranges<T> {
    fn new(mut ranges: Vec<(T, T)>) -> Self {
        ranges.sort_unstable();
        let mut merged: Vec<(T, T)> = Vec::with_capacity(ranges.len());
        for (first, last) in ranges {
            match merged.last_mut() {
                // Overlapping or adjacent. The sum is reached only if `end` is below `first`.
                Some((_, end)) if first <= *end || (*end).into() + 1 == first.into() => {
                    *end = last.max(*end);
                }
                _ => merged.push((first, last)),
            }
        }
        Ranges(merged.into())
    }

    /// Of the ranges that start at or before `last`, the last one ends highest, so it decides.
    fn overlaps(&self, first: T, last: T) -> bool {
        let after = self.0.partition_point(|(start, _)| *start <= last);
        self.0[..after].last().is_some_and(|(_, end)| first <= *end)
    }

    /// Ranges never touch, so `first..=last` is covered only if a single range covers it.
    #[inline]
    fn contains(&self, first: T, last: T) -> bool {
        let after = self.0.partition_point(|(start, _)| *start <= first);
        self.0[..after].last().is_some_and(|(_, end)| last <= *end)
    }
}

/// Parses an address and a prefix length. An IPv4-mapped network becomes an IPv4 network.
pub(crate) fn parse_block(address: &[u8], length: &[u8]) -> Option<(IpAddr, u8)> {
    let digits = (1..=3).contains(&length.len()) && length.iter().all(u8::is_ascii_digit);
    if !digits || (length.len() > 1 && length[0] == b'0') {
        return None;
    }
    let length = length
        .iter()
        .fold(0u16, |n, b| n * 10 + u16::from(b - b'0'));
    let length = u8::try_from(length).ok()?;
    // The length of an IPv4-mapped network counts all 128 bits, of which the first 96 are fixed. So
    // `::ffff:10.1.0.0/112` is `10.1.0.0/16`.
    let mapped = address.contains(&b':');
    match parse_address(address)? {
        IpAddr::V4(_) if mapped && !(96..=128).contains(&length) => None,
        address @ IpAddr::V4(_) if mapped => Some((address, length - 96)),
        IpAddr::V4(_) if length > 32 => None,
        IpAddr::V6(_) if length > 128 => None,
        address => Some((address, length)),
    }
}

/// The first and last address of each network in an entry.
fn networks_of(setting: &'static str, entry: &str) -> Result<Vec<(IpAddr, IpAddr)>, RuleError> {
    // A lookup's networks change at run time, so `BoundAttributes` adds them separately.
    if setting == "trusted_proxies" && entry.starts_with(LOOKUP) {
        return Ok(Vec::new());
    }
    if let Some(name) = entry.strip_prefix("preset:") {
        let Some(preset) = preset(name) else {
            let near = nearest(name, PRESETS.iter().map(|preset| preset.name));
            return Err(RuleError::UnknownWord {
                setting,
                text: shorten(entry),
                suggestion: near.map(|name| format!("preset:{name}")),
                known: PRESET_WORDS,
            });
        };
        let networks = preset.networks.iter();
        return networks
            .map(|network| parse_network(setting, network))
            .collect();
    }
    Ok(vec![parse_network(setting, entry)?])
}

/// Parses an address or an `ADDR/len` network into its first and last address.
pub(super) fn parse_network(
    setting: &'static str,
    entry: &str,
) -> Result<(IpAddr, IpAddr), RuleError> {
    let malformed = |why: &str| RuleError::Malformed {
        setting,
        text: shorten(entry),
        why: why.to_owned(),
        hint: HINT,
    };
    let Some((address, length)) = entry.split_once('/') else {
        let Some(address) = parse_address(entry.as_bytes()) else {
            return Err(malformed("it is not an address"));
        };
        return Ok((address, address));
    };
    let Some((address, length)) = parse_block(address.as_bytes(), length.as_bytes()) else {
        return Err(malformed(
            "it is not a valid CIDR block (/0 to /32, or /128 for IPv6)",
        ));
    };
    let (first, last) = network_of(address, length);
    if first != address {
        return Err(RuleError::Malformed {
            setting,
            text: shorten(entry),
            why: format!("host bits are set: the network is {first}/{length}, the host {address}"),
            hint: "one of the two",
        });
    }
    Ok((first, last))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::net::{Ipv4Addr, Ipv6Addr};

    fn set(entries: &[&str]) -> Networks {
        Networks::parse("networks", entries).unwrap_or_else(|e| panic!("{e:?}"))
    }

    #[test]
    fn addresses_and_networks_of_both_families_are_found() {
        let set = set(&[
            "127.0.0.1",
            "10.0.0.0/8",
            "2001:db8::/32",
            "::1",
            "192.0.2.0/31",
        ]);
        for inside in [
            "127.0.0.1",
            "10.255.255.255",
            "::ffff:10.1.2.3",
            "2001:db8:ffff::",
            "::1",
            "192.0.2.1",
            "10.1.0.0/16",
            "2001:db8:1::/64",
            "::ffff:10.1.0.0/112",
        ] {
            assert!(set.contains_text(inside.as_bytes()), "{inside}");
        }
        for outside in [
            "127.0.0.2",
            "11.0.0.0",
            "9.255.255.255",
            "2001:db9::",
            "::2",
            "192.0.2.2",
            "8.0.0.0/7",
            "10.0.0.0/7",
            "2001:db8::/31",
            "::",
            "",
            "x",
            "10.0.0.1:80",
            "10.0.0.0/08",
            "10.0.0.0/33",
            "10.0.0.0/",
        ] {
            assert!(!set.contains_text(outside.as_bytes()), "{outside}");
        }
        assert_eq!(set.entries().len(), 5);
    }

    #[test]
    fn presets_are_lists_and_each_of_their_networks_loads() {
        let all: Vec<String> = PRESETS
            .iter()
            .map(|p| format!("preset:{}", p.name))
            .collect();
        assert_eq!(all.len(), PRESET_WORDS.split(", ").count());
        for (preset, name) in PRESETS.iter().zip(&all) {
            assert!(PRESET_WORDS.contains(name.as_str()), "{name}");
            let set = set(&[name]);
            for network in preset.networks {
                assert!(set.contains_text(network.as_bytes()), "{name}: {network}");
            }
            let fixed = ["private", "loopback", "link-local"].contains(&preset.name);
            assert_eq!(fixed, preset.as_of.is_empty(), "{name}: a list is dated");
        }
        assert!(set(&["preset:cloudflare"]).contains_text(b"104.16.0.9"));
        assert!(set(&["preset:cloudflare"]).contains_text(b"2606:4700::1"));
        assert!(!set(&["preset:private"]).contains_text(b"127.0.0.1"));
        let dated = set(&["preset:private", "::1", "preset:cloudflare"]);
        assert_eq!(dated.dated_presets().count(), 1);
    }

    #[test]
    fn invalid_entries_are_reported_with_advice() {
        let entries = [
            "10.0.0.1/8",
            "10.0.0.0/33",
            "010.0.0.1",
            "proxy.example",
            "preset:cloudfare",
            "2001:db8::1/64",
            "10.0.0.0/8 ",
            "",
            "10.0.0.0/8",
        ];
        let errors = Networks::parse("trusted_proxies", &entries).unwrap_err();
        let at: Vec<usize> = errors.iter().map(|(index, _)| *index).collect();
        assert_eq!(at, [0, 1, 2, 3, 4, 5, 6, 7]);
        let text = |at: usize| errors[at].1.to_string();
        assert!(
            text(0).starts_with("trusted_proxies=10.0.0.1/8: "),
            "{}",
            text(0)
        );
        assert!(text(0).contains("the network is 10.0.0.0/8, the host 10.0.0.1; write one of"));
        assert!(
            text(4).contains("did you mean preset:cloudflare?"),
            "{}",
            text(4)
        );
        assert!(text(5).contains("2001:db8::/64"), "{}", text(5));
    }

    #[test]
    fn too_many_are_refused() {
        let most: Vec<String> = (0..MAX_NETWORKS)
            .map(|n| Ipv4Addr::from_bits(u32::try_from(2 * n).unwrap()).to_string())
            .collect();
        let set = Networks::parse("networks", &most).unwrap();
        assert!(set.contains_text(b"0.0.0.2") && !set.contains_text(b"0.0.0.3"));
        let more = [most, vec!["::1".to_owned()]].concat();
        let errors = Networks::parse("networks", &more).unwrap_err();
        assert_eq!(errors[0].0, MAX_NETWORKS + 1);
    }

    /// Networks in a small range, so that they often overlap, touch and contain each other.
    fn near() -> impl Strategy<Value = (u32, u8)> {
        (0u32..64, 26u8..=32).prop_map(|(low, length)| {
            let address = 0x0a00_0000 | low;
            (address & (u32::MAX << (32 - length)), length)
        })
    }

    proptest! {
        #[test]
        fn the_search_agrees_with_a_linear_scan(
            blocks in proptest::collection::vec(near(), 0..12), low in 0u32..70, length in 26u8..=32
        ) {
            for v6 in [false, true] {
                let wide = |bits: u32| Ipv6Addr::from_bits(u128::from(bits) << 2 | 0x2001 << 112);
                let text: Vec<String> = blocks
                    .iter()
                    .map(|(bits, length)| match v6 {
                        false => format!("{}/{length}", Ipv4Addr::from_bits(*bits)),
                        true => format!("{}/{}", wide(*bits), length + 94),
                    })
                    .collect();
                let set = Networks::parse("networks", &text).unwrap();
                let address = 0x0a00_0000 | low;
                let found = match v6 {
                    false => set.contains(IpAddr::V4(Ipv4Addr::from_bits(address))),
                    true => set.contains(IpAddr::V6(wide(address))),
                };
                let inside = |bits: u32| {
                    blocks.iter().any(|(at, length)| bits & (u32::MAX << (32 - length)) == *at)
                };
                prop_assert_eq!(found, inside(address));
                // A network is inside when each of its addresses is.
                let block = address & (u32::MAX << (32 - length));
                let text = match v6 {
                    false => format!("{}/{length}", Ipv4Addr::from_bits(block)),
                    true => format!("{}/{}", wide(block), length + 94),
                };
                let all = (0..1u32 << (32 - length)).all(|n| inside(block + n));
                prop_assert_eq!(set.contains_text(text.as_bytes()), all, "{}", text);
            }
        }

        #[test]
        fn never_panics(
            text in "\\PC{0,24}", address in proptest::collection::vec(any::<u8>(), 0..50)
        ) {
            let _ = Networks::parse("networks", &[&text]);
            set(&["preset:private"]).contains_text(&address);
        }
    }
}
