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

use std::fmt::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::network::Prefixes;

/// The longest valid input: an uncompressed IPv6 address that ends in dotted IPv4.
const MAX_ADDRESS_BYTES: usize = 45;
/// The longest canonical output: an IPv6 address with a three-digit prefix length.
const MAX_TEXT_BYTES: usize = 43;

/// Parses dotted IPv4, or IPv6 without brackets. IPv4-mapped IPv6 becomes IPv4.
pub(crate) fn parse_address(text: &[u8]) -> Option<IpAddr> {
    if let Some(address) = parse_ipv4(text) {
        return Some(address.into());
    }
    if text.len() > MAX_ADDRESS_BYTES {
        return None;
    }
    let address: Ipv6Addr = std::str::from_utf8(text).ok()?.parse().ok()?;
    Some(address.to_canonical())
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
        // Writing cannot fail, because the buffer fits the longest output.
        let written = match address.to_canonical() {
            address @ IpAddr::V6(_) if prefixes.ipv6 < 128 => {
                let (first, _) = network_of(address, prefixes.ipv6);
                write!(text, "{first}/{}", prefixes.ipv6)
            }
            IpAddr::V4(address) if prefixes.ipv4 < 32 => text.write_block(address, prefixes.ipv4),
            // The common case, where `write!` would cost about 1,000 instructions per decision.
            IpAddr::V4(address) => {
                text.set_octets(address.octets());
                Ok(())
            }
            address => write!(text, "{address}"),
        };
        debug_assert!(written.is_ok());
        text
    }

    /// Writes the network of this length, below 32, around an IPv4 address.
    fn write_block(&mut self, address: Ipv4Addr, length: u8) -> fmt::Result {
        let first = address.to_bits() & !(u32::MAX >> length);
        self.set_octets(first.to_be_bytes());
        write!(self, "/{length}")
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

impl fmt::Write for AddressText {
    fn write_str(&mut self, piece: &str) -> fmt::Result {
        let start = usize::from(self.len);
        let free = self.bytes.get_mut(start..start + piece.len());
        free.ok_or(fmt::Error)?.copy_from_slice(piece.as_bytes());
        self.len = u8::try_from(start + piece.len()).map_err(|_| fmt::Error)?;
        Ok(())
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
