//! Parses and formats IP addresses without allocating.
//!
//! An address is IPv4 as four decimal numbers without leading zeros, or IPv6 without a zone.
//! Ambiguous forms (octal, short forms) are invalid. An IPv4-mapped address such as
//! `::ffff:192.0.2.1` is always treated as IPv4.
//!
//! A *hop* is a peer or an element of a forwarded header. It may also have a port or brackets, as
//! in `192.0.2.1:8080`, `[2001:db8::1]` or `[2001:db8::1]:8080`, and surrounding spaces and tabs.
//! After an IPv6 address, a port of four or five digits needs no brackets, unless it could be the
//! address's last group.
// defines: attr-2

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::network::Prefixes;

/// The longest canonical output: an IPv6 address with a three-digit prefix length.
const MAX_TEXT_BYTES: usize = 43;

/// Parses dotted IPv4, or IPv6 without brackets. IPv4-mapped IPv6 becomes IPv4.
pub(crate) fn parse_address(text: &[u8]) -> Option<IpAddr> {
    if let Some(address) = parse_ipv4(text) {
        return Some(address.into());
    }
    Some(parse_ipv6(text)?.to_canonical())
}

/// Parses IPv6. It accepts the same texts as the standard library, in a fifth of the instructions.
fn parse_ipv6(text: &[u8]) -> Option<Ipv6Addr> {
    let mut bits = 0u128;
    let mut groups = 0;
    // The number of groups before `::`.
    let mut gap = None;
    let mut rest = text;
    if let [b':', b':', after @ ..] = text {
        gap = Some(0);
        rest = after;
    }
    while !rest.is_empty() && groups < 8 {
        let (mut group, mut digits) = (0, 0);
        while let Some(value) = rest
            .get(digits)
            .and_then(|byte| char::from(*byte).to_digit(16))
        {
            group = group << 4 | value;
            digits += 1;
        }
        if rest.get(digits) == Some(&b'.') {
            bits = bits << 32 | u128::from(parse_ipv4(rest)?.to_bits());
            groups += 2;
            rest = &[];
            break;
        }
        if !(1..=4).contains(&digits) {
            return None;
        }
        bits = bits << 16 | u128::from(group);
        groups += 1;
        rest = match &rest[digits..] {
            [] => &[],
            [b':', b':', after @ ..] if gap.is_none() => {
                gap = Some(groups);
                after
            }
            [b':', after @ ..] if !after.is_empty() => after,
            _ => return None,
        };
    }
    match gap {
        _ if !rest.is_empty() => None,
        None if groups == 8 => Some(Ipv6Addr::from_bits(bits)),
        // The gap stands for at least one group, so the groups before it move up.
        Some(before) if groups < 8 => {
            let after = bits & ((1 << (16 * (groups - before))) - 1);
            let moved = (bits ^ after).checked_shl(16 * (8 - groups));
            Some(Ipv6Addr::from_bits(moved.unwrap_or(0) | after))
        }
        _ => None,
    }
}

/// Parses dotted IPv4. It accepts the same texts as the standard library, which would first need a
/// pass to check UTF-8. Each address has only one such text, so callers can reuse the input as its
/// canonical form.
#[inline(never)]
pub(super) fn parse_ipv4(mut text: &[u8]) -> Option<Ipv4Addr> {
    // `bits` starts with a marker bit, which each octet shifts left by 8. After three octets the
    // marker is at bit 24, which ends the loop, and the fourth octet shifts it out.
    let mut bits = 1_u32;
    while bits >> 24 == 0 {
        let (value, rest) = match *text {
            [a, b'.', ref rest @ ..] => (digit(a)?, rest),
            [a, b, b'.', ref rest @ ..] => (two_digits(a, b)?, rest),
            [a, b, c, b'.', ref rest @ ..] => (three_digits(a, b, c)?, rest),
            _ => return None,
        };
        bits = bits << 8 | value;
        text = rest;
    }
    let last = match *text {
        [a] => digit(a)?,
        [a, b] => two_digits(a, b)?,
        [a, b, c] => three_digits(a, b, c)?,
        _ => return None,
    };
    Some(Ipv4Addr::from_bits(bits << 8 | last))
}

#[inline(always)]
fn digit(byte: u8) -> Option<u32> {
    let value = u32::from(byte).wrapping_sub(b'0'.into());
    (value < 10).then_some(value)
}

/// An octet of two digits. `a` needs no check of its own: a leading zero, or a byte that is no
/// digit, puts the value outside 10 to 99.
#[inline(always)]
fn two_digits(a: u8, b: u8) -> Option<u32> {
    let value = (u32::from(a) * 10 + digit(b)?).wrapping_sub(10 * u32::from(b'0'));
    (10..=99).contains(&value).then_some(value)
}

/// As [`two_digits`], up to the largest octet.
#[inline(always)]
fn three_digits(a: u8, b: u8, c: u8) -> Option<u32> {
    let value = (u32::from(a) * 10 + digit(b)?) * 10 + digit(c)?;
    let value = value.wrapping_sub(100 * u32::from(b'0'));
    (100..=255).contains(&value).then_some(value)
}

/// Parses a peer or an element of a forwarded header: an address, `ADDRESS:PORT`, `[IPV6]` or
/// `[IPV6]:PORT`, optionally surrounded by spaces and tabs.
#[inline]
pub(crate) fn parse_hop(text: &[u8]) -> Option<IpAddr> {
    match parse_ipv4(text) {
        Some(address) => Some(address.into()),
        None => parse_any_hop(trim(text)),
    }
}

/// The slow path of `parse_hop`, for a text that is already trimmed.
#[inline(never)]
pub(super) fn parse_any_hop(text: &[u8]) -> Option<IpAddr> {
    if let Some(rest) = text.strip_prefix(b"[") {
        let end = rest.iter().position(|b| *b == b']')?;
        let inner = &rest[..end];
        let port = &rest[end + 1..];
        let port_is_good = port.is_empty() || port.strip_prefix(b":").is_some_and(is_port);
        if !port_is_good || !inner.contains(&b':') {
            return None;
        }
        return parse_address(inner);
    }
    // The whole text is tried first, so `2001:db8::1:4430` is an address without a port.
    parse_address(text).or_else(|| {
        let colon = text.iter().rposition(|b| *b == b':')?;
        let host = &text[..colon];
        let port = &text[colon + 1..];
        // CloudFront puts no brackets around an IPv6 address. A client's port is at least 1024, so
        // a shorter number is taken for a surplus group of a malformed address.
        let is_ninth_group = port.len() < 4 && host.contains(&b':');
        if !is_port(port) || is_ninth_group {
            return None;
        }
        parse_address(host)
    })
}

fn is_port(text: &[u8]) -> bool {
    let digits = (1..=5).contains(&text.len()) && text.iter().all(u8::is_ascii_digit);
    digits && text.iter().fold(0u32, |n, b| n * 10 + u32::from(b - b'0')) <= 65_535
}

/// Removes leading and trailing spaces and tabs.
#[inline]
pub(crate) fn trim(mut text: &[u8]) -> &[u8] {
    while let [b' ' | b'\t', rest @ ..] | [rest @ .., b' ' | b'\t'] = text {
        text = rest;
    }
    text
}

/// Whether an address is RFC 1918, loopback, unique local or link-local.
// spec: attr-7
pub(crate) fn is_private(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(v4) => v4.is_private() || v4.is_loopback() || v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_loopback() || v6.is_unique_local() || v6.is_unicast_link_local(),
    }
}

/// The first and last address of the network with prefix `length` that contains `address`. `length`
/// must not exceed the address's width.
pub(crate) fn network_of(address: IpAddr, length: u8) -> (IpAddr, IpAddr) {
    match address {
        IpAddr::V4(v4) => {
            // For 10.1.2.3/24 the host bits are 0.0.0.255, which gives 10.1.2.0 to 10.1.2.255.
            let host = u32::MAX.checked_shr(length.into()).unwrap_or(0);
            let first = Ipv4Addr::from_bits(v4.to_bits() & !host);
            let last = Ipv4Addr::from_bits(v4.to_bits() | host);
            (IpAddr::V4(first), IpAddr::V4(last))
        }
        IpAddr::V6(v6) => {
            let host = u128::MAX.checked_shr(length.into()).unwrap_or(0);
            let first = Ipv6Addr::from_bits(v6.to_bits() & !host);
            let last = Ipv6Addr::from_bits(v6.to_bits() | host);
            (IpAddr::V6(first), IpAddr::V6(last))
        }
    }
}

/// The canonical text of an address or network, stored inline.
#[derive(Clone, Copy)]
pub struct AddressText {
    bytes: [u8; MAX_TEXT_BYTES],
    len: u8,
    /// The whole address, even if the text is that of its network.
    pub(crate) address: IpAddr,
}

impl AddressText {
    /// Formats a whole address.
    pub fn of(address: IpAddr) -> Self {
        Self::new(address, Prefixes::WHOLE)
    }

    /// Formats the value of a `client_address`: the canonical address (RFC 5952), or `PREFIX/len`
    /// if the prefix is shorter than the address.
    ///
    /// `ipv6_prefix` is 1 to 128, and `ipv4_prefix` 1 to 32. Without them, the value is the whole
    /// address. `ipv4_prefix` enters a rule's digest only if it is below 32.
    // spec: attr-8
    pub(crate) fn new(address: IpAddr, prefixes: Prefixes) -> Self {
        let mut text = AddressText {
            bytes: [0; MAX_TEXT_BYTES],
            len: 0,
            address,
        };
        // `write!` would cost 1,000 to 2,500 instructions for each decision.
        let address = address.to_canonical();
        let (length, width) = match address {
            IpAddr::V4(_) => (prefixes.ipv4, 32),
            IpAddr::V6(_) => (prefixes.ipv6, 128),
        };
        let (first, _) = network_of(address, length.min(width));
        match first {
            IpAddr::V4(first) => text.set_octets(first.octets()),
            IpAddr::V6(first) => text.set_groups(first.segments()),
        }
        if length < width {
            text.push(b'/');
            for (least, digit) in [
                (100, length / 100),
                (10, length / 10 % 10),
                (0, length % 10),
            ] {
                if length >= least {
                    text.push(b'0' + digit);
                }
            }
        }
        text
    }

    /// The buffer fits the longest output.
    #[inline(always)]
    fn push(&mut self, byte: u8) {
        self.bytes[usize::from(self.len)] = byte;
        self.len += 1;
    }

    /// Starts the text with an IPv6 address. `::` replaces the first of its longest runs of zeros,
    /// if that has at least two groups.
    fn set_groups(&mut self, groups: [u16; 8]) {
        let (mut gap, mut start) = (0..0, 0);
        for (at, group) in groups.iter().enumerate() {
            if *group != 0 {
                start = at + 1;
            } else if at + 1 - start > gap.len().max(1) {
                gap = start..at + 1;
            }
        }
        self.push_groups(&groups[..gap.start]);
        if !gap.is_empty() {
            self.push(b':');
            self.push(b':');
        }
        self.push_groups(&groups[gap.end..]);
    }

    #[inline(always)]
    fn push_groups(&mut self, groups: &[u16]) {
        for (at, group) in groups.iter().enumerate() {
            if at > 0 {
                self.push(b':');
            }
            for shift in [12, 8, 4, 0] {
                if group >> shift != 0 || shift == 0 {
                    self.push(b"0123456789abcdef"[usize::from(group >> shift & 0xf)]);
                }
            }
        }
    }

    /// Starts the text with an IPv4 address in dotted decimal.
    fn set_octets(&mut self, octets: [u8; 4]) {
        let mut end = 0u8;
        for octet in octets {
            // The digits and a dot, padded to four bytes so that the copy has a fixed size. The
            // next octet overwrites the padding.
            let (text, len) = match octet {
                0..10 => ([b'0' + octet, b'.', 0, 0], 2),
                10..100 => ([b'0' + octet / 10, b'0' + octet % 10, b'.', 0], 3),
                _ => {
                    let tens = octet / 10;
                    (
                        [b'0' + tens / 10, b'0' + tens % 10, b'0' + octet % 10, b'.'],
                        4,
                    )
                }
            };
            self.bytes[usize::from(end)..][..4].copy_from_slice(&text);
            end += len;
        }
        self.len = end - 1; // without the last dot
    }

    /// The text.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }
}

impl fmt::Debug for AddressText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(self.bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn hop(text: &str) -> Option<String> {
        parse_hop(text.as_bytes()).map(|a| a.to_string())
    }

    #[test]
    fn every_form_of_a_hop_is_read() {
        for (text, address) in [
            ("203.0.113.50", "203.0.113.50"),
            (" \t203.0.113.50 ", "203.0.113.50"),
            ("203.0.113.50:65535", "203.0.113.50"),
            ("2001:DB8:0:0::1", "2001:db8::1"),
            ("[2001:db8::1]", "2001:db8::1"),
            ("2001:db8::1:46532", "2001:db8::1"),
            ("2001:db8:0:0:0:0:0:1:4430", "2001:db8::1"),
            ("[2001:db8::1]:443", "2001:db8::1"),
            ("::ffff:203.0.113.50", "203.0.113.50"),
            ("::FFFF:cb00:7132", "203.0.113.50"),
            ("[::ffff:203.0.113.50]:80", "203.0.113.50"),
            ("::1", "::1"),
            ("0000:0000:0000:0000:0000:ffff:203.000.113.50", ""),
            ("0000:0000:0000:0000:0000:ffff:203.0.113.50", "203.0.113.50"),
        ] {
            let address = (!address.is_empty()).then(|| address.to_owned());
            assert_eq!(hop(text), address, "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20_000))]

        #[test]
        fn ipv6_is_read_as_the_standard_library_reads_it(
            text in "(::)?((0|1|fF|0db8|abcde|g|)(:|:|:|:|:|:|::)){0,9}(7|1\\.2\\.3\\.4|1\\.2|)",
        ) {
            prop_assert_eq!(parse_ipv6(text.as_bytes()), text.parse().ok());
        }

        #[test]
        fn ipv6_is_written_as_the_standard_library_writes_it(
            groups in prop::array::uniform8(prop_oneof![Just(0), 0..300_u16, any::<u16>()]),
            ipv6 in 1..=128_u8,
        ) {
            let address = IpAddr::from(groups);
            prop_assume!(address.to_canonical().is_ipv6());
            prop_assert_eq!(parse_address(address.to_string().as_bytes()), Some(address));
            let expected = match ipv6 {
                128 => address.to_string(),
                _ => format!("{}/{ipv6}", network_of(address, ipv6).0),
            };
            let text = AddressText::new(address, Prefixes { ipv6, ..Prefixes::WHOLE });
            prop_assert_eq!(text.bytes(), expected.as_bytes());
        }
    }

    #[test]
    fn ambiguous_and_malformed_hops_are_rejected() {
        for text in [
            "",
            " ",
            "unknown",
            "_hidden",
            "010.0.0.1",
            "10.1",
            "0x0a000001",
            "167772161",
            "1.2.3.4.5",
            "1.2.3.256",
            "1.2.3.4:",
            "1.2.3.4:65536",
            "1.2.3.4:http",
            "1.2.3.4:123456",
            "[1.2.3.4]",
            "[1.2.3.4]:80",
            "[::1",
            "[::1]x",
            "[::1]:",
            "::1]",
            "fe80::1%eth0",
            "1:2:3:4:5:6:7:8:9",
            "12345::",
            "\"1.2.3.4\"",
            "for=1.2.3.4",
            "1.2.3.4 5.6.7.8",
            "１.2.3.4",
        ] {
            assert_eq!(hop(text), None, "{text:?}");
        }
    }

    #[test]
    fn private_ranges_are_recognized() {
        for (text, private) in [
            ("10.0.0.1", true),
            ("172.16.0.1", true),
            ("172.32.0.1", false),
            ("192.168.1.1", true),
            ("127.9.9.9", true),
            ("169.254.1.1", true),
            ("100.64.0.1", false),
            ("203.0.113.1", false),
            ("::1", true),
            ("fd00::1", true),
            ("fe80::1", true),
            ("2001:db8::1", false),
            ("::ffff:10.0.0.1", true),
        ] {
            assert_eq!(is_private(text.parse().unwrap()), private, "{text}");
        }
    }

    #[test]
    fn a_network_is_named_by_its_first_address() {
        let text = |address: &str, ipv6| {
            let prefixes = Prefixes { ipv4: 32, ipv6 };
            let text = AddressText::new(address.parse().unwrap(), prefixes);
            String::from_utf8(text.bytes().to_vec()).unwrap()
        };
        assert_eq!(text("2001:db8:1:2:3:4:5:6", 64), "2001:db8:1:2::/64");
        assert_eq!(text("2001:db8:1:2:3:4:5:6", 0), "::/0");
        assert_eq!(text("2001:db8:1:2:3:4:5:6", 128), "2001:db8:1:2:3:4:5:6");
        assert_eq!(text("203.0.113.50", 64), "203.0.113.50");
        assert_eq!(text("::ffff:203.0.113.50", 64), "203.0.113.50");
        let longest = "1111:2222:3333:4444:5555:6666:7777:8888";
        assert_eq!(text(longest, 127), format!("{longest}/127"));
    }

    #[test]
    fn an_ipv4_prefix_cuts_only_ipv4() {
        for (address, ipv4, expected) in [
            ("203.0.113.50", 24, "203.0.113.0/24"),
            ("::ffff:203.0.113.51", 31, "203.0.113.50/31"),
            ("203.0.113.50", 1, "128.0.0.0/1"),
            ("2001:db8::1", 24, "2001:db8::1"),
        ] {
            let text = AddressText::new(address.parse().unwrap(), Prefixes { ipv4, ipv6: 128 });
            assert_eq!(text.bytes(), expected.as_bytes());
        }
    }

    #[test]
    fn ipv4_is_read_as_the_standard_library_reads_it() {
        let numbers = (0..1_100).flat_map(|n| [format!("{n}"), format!("0{n}")]);
        let others = [
            "",
            " 1",
            "1 ",
            "+1",
            "1.",
            "1.1",
            "0x1",
            "1/",
            "1:",
            "/1",
            ":1",
            "/11",
            "1/1",
            "1:1",
            "4294967297",
        ];
        for octet in numbers.chain(others.map(String::from)) {
            for pattern in ["#.2.3.4", "255.#.3.4", "1.2.#.4", "255.2.3.#", "1.2.#", "#"] {
                let text = pattern.replace('#', &octet);
                assert_eq!(parse_ipv4(text.as_bytes()), text.parse().ok(), "{text}");
            }
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_an_address_or_nothing(
            text in proptest::collection::vec(any::<u8>(), 0..60)
        ) {
            if let Some(address) = parse_hop(&text) {
                prop_assert_eq!(address.to_canonical(), address);
            }
        }

        #[test]
        fn a_formatted_address_parses_back(
            bits in any::<u128>(), low in any::<u32>(), v4 in any::<bool>()
        ) {
            let address = match v4 {
                true => IpAddr::V4(Ipv4Addr::from_bits(low)),
                false => IpAddr::V6(Ipv6Addr::from_bits(bits)),
            }
            .to_canonical();
            let text = AddressText::new(address, Prefixes::WHOLE);
            prop_assert_eq!(parse_hop(text.bytes()), Some(address));
            let shown = address.to_string();
            prop_assert_eq!(text.bytes(), shown.as_bytes());
        }

        #[test]
        fn an_address_is_inside_its_network(
            bits in any::<u128>(), low in any::<u32>(), length in 0u8..=128
        ) {
            let address = IpAddr::V6(Ipv6Addr::from_bits(bits));
            let (first, last) = network_of(address, length);
            prop_assert!(first <= address && address <= last);
            let v4 = IpAddr::V4(Ipv4Addr::from_bits(low));
            let (first, last) = network_of(v4, length.min(32));
            prop_assert!(first <= v4 && v4 <= last);
        }
    }
}
