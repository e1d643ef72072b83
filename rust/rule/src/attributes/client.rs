//! Finds the client's address behind trusted proxies, for the derived attribute `client_address`.
//!
//! The inputs are the connection's address and an `X-Forwarded-For` header of any length, by
//! default the attributes `peer` and `forwarded`. If the peer is not an address (`unix:`), the
//! attribute is absent. A peer outside `trusted_proxies` is the client, and its header is ignored.
//!
//! Otherwise the header is scanned from the right, and only while each hop is trusted, so a client
//! outside the trusted networks cannot spoof its address. The client is the rightmost untrusted
//! address, or the leftmost if all are trusted. Empty elements are skipped. An invalid element
//! stops the scan, and the client is then the last valid address read, or the peer if there was
//! none. The scan takes linear time and does not allocate.
// defines: attr-6

use std::hint::cold_path;
use std::net::IpAddr;

use super::address::{is_private, parse_any_hop, parse_ipv4, trim};

/// A peer, or an element of a forwarded header.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hop<'t> {
    pub(crate) address: IpAddr,
    /// The request's own text if that is a plain IPv4 address, which is always canonical, and
    /// otherwise empty. It saves the caller from formatting the address.
    pub(crate) text: &'t [u8],
}

impl<'t> Hop<'t> {
    #[inline(always)]
    pub(crate) fn parse(text: &'t [u8]) -> Option<Hop<'t>> {
        Some(match parse_ipv4(text) {
            Some(address) => Hop {
                address: address.into(),
                text,
            },
            None => {
                cold_path();
                Hop {
                    address: parse_any_hop(trim(text))?,
                    text: &[],
                }
            }
        })
    }
}

/// The client of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Client<'t> {
    pub(crate) hop: Hop<'t>,
    /// Whether the client is an untrusted private peer (RFC 1918, loopback, unique local or
    /// link-local) that has sent a forwarded header. It is then probably a proxy that is missing
    /// from `trusted_proxies`, so the adapters count the request and log a throttled warning.
    // defines: attr-7
    pub(crate) is_private_peer: bool,
}

/// Finds the client behind the peer `hop`. Calls `forwarded` only if the peer is trusted or
/// private.
#[inline(always)]
pub(crate) fn client<'t, E>(
    mut hop: Hop<'t>,
    is_trusted: impl Fn(IpAddr) -> bool,
    forwarded: impl FnOnce() -> Result<&'t [u8], E>,
) -> Result<Client<'t>, E> {
    let mut is_private_peer = false;
    if is_trusted(hop.address) {
        hop = walk(hop, is_trusted, forwarded()?);
    } else if is_private(hop.address) {
        // The header only feeds a warning here, so an error in reading it is ignored.
        is_private_peer = forwarded().is_ok_and(|text| !trim(text).is_empty());
    }
    Ok(Client {
        hop,
        is_private_peer,
    })
}

/// Returns the rightmost untrusted address. If the scan reaches an invalid element or the start of
/// the header first, returns the last valid address seen.
#[inline(always)]
fn walk<'t>(peer: Hop<'t>, is_trusted: impl Fn(IpAddr) -> bool, forwarded: &'t [u8]) -> Hop<'t> {
    // Most lists have one address, which is the client whether or not it is trusted.
    if forwarded.len() <= "255.255.255.255".len()
        && let Some(address) = parse_ipv4(forwarded)
    {
        return Hop {
            address: address.into(),
            text: forwarded,
        };
    }
    cold_path();
    let mut client = peer;
    for element in forwarded.rsplit(|b| *b == b',').map(trim) {
        // Empty list elements are ignored (RFC 9110, 5.6.1).
        if element.is_empty() {
            continue;
        }
        let Some(hop) = Hop::parse(element) else {
            break;
        };
        client = hop;
        if !is_trusted(hop.address) {
            break;
        }
    }
    client
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attributes::Networks;
    use crate::attributes::address::parse_hop;
    use proptest::prelude::*;

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Client {
        Address(IpAddr),
        PrivatePeer(IpAddr),
        Unknown,
    }

    /// Also checks that a text which is kept is the canonical one.
    fn client<'t, E>(
        peer: &'t [u8],
        is_trusted: fn(IpAddr) -> bool,
        forwarded: impl FnOnce() -> Result<&'t [u8], E>,
    ) -> Result<Client, E> {
        let Some(peer) = Hop::parse(peer) else {
            return Ok(Client::Unknown);
        };
        let found = super::client(peer, is_trusted, forwarded)?;
        let Hop { address, text } = found.hop;
        assert!(text.is_empty() || text == address.to_string().as_bytes());
        Ok(if found.is_private_peer {
            Client::PrivatePeer(address)
        } else {
            Client::Address(address)
        })
    }

    const TRUSTED: [&str; 4] = ["127.0.0.1", "::1", "10.0.0.0/8", "2001:db8:f::/48"];

    fn trusted() -> Networks {
        Networks::parse("trusted_proxies", &TRUSTED).unwrap()
    }

    fn is_trusted(address: IpAddr) -> bool {
        static ALL: std::sync::LazyLock<Networks> = std::sync::LazyLock::new(trusted);
        ALL.contains(address)
    }

    fn of(peer: &str, forwarded: &str) -> Client {
        let forwarded = forwarded.as_bytes();
        client(peer.as_bytes(), is_trusted, || Ok::<_, ()>(forwarded)).unwrap()
    }

    fn address(text: &str) -> Client {
        Client::Address(text.parse().unwrap())
    }

    #[test]
    fn only_trusted_proxies_can_name_the_client() {
        for (peer, forwarded, expected) in [
            // The proxy appends its peer. Anything left of that is supplied by the client.
            ("127.0.0.1", "203.0.113.50", "203.0.113.50"),
            ("127.0.0.1", "1.1.1.1, 203.0.113.50", "203.0.113.50"),
            (
                "127.0.0.1",
                "1.1.1.1, 203.0.113.50, 10.1.2.3",
                "203.0.113.50",
            ),
            ("::ffff:127.0.0.1", "203.0.113.50", "203.0.113.50"),
            ("[::1]:5000", "2001:db8::7", "2001:db8::7"),
            ("::1", "[2001:db8::7]:443", "2001:db8::7"),
            ("10.0.0.1", "203.0.113.50:8080,10.0.0.2:80", "203.0.113.50"),
            // All are trusted: the leftmost.
            ("127.0.0.1", "10.0.0.9, 10.0.0.8", "10.0.0.9"),
            ("127.0.0.1", "", "127.0.0.1"),
            // Garbage ends the walk: the last good hop is the client.
            ("127.0.0.1", "unknown", "127.0.0.1"),
            ("127.0.0.1", "203.0.113.50, unknown, 10.0.0.8", "10.0.0.8"),
            ("127.0.0.1", "203.0.113.50, 010.0.0.8", "127.0.0.1"),
            // Empty elements are ignored.
            ("127.0.0.1", "203.0.113.50, , 10.0.0.8,", "203.0.113.50"),
            // An untrusted public peer is the client, whatever it claims.
            ("203.0.113.9", "10.0.0.1, 127.0.0.1", "203.0.113.9"),
            ("2001:db8:e::1", "127.0.0.1", "2001:db8:e::1"),
        ] {
            assert_eq!(of(peer, forwarded), address(expected), "{peer} {forwarded}");
        }
    }

    #[test]
    fn an_untrusted_private_peer_is_flagged() {
        let private = |peer: &str| Client::PrivatePeer(peer.parse().unwrap());
        assert_eq!(of("192.168.1.1", "1.1.1.1"), private("192.168.1.1"));
        assert_eq!(of("fd00::1", "1.1.1.1"), private("fd00::1"));
        assert_eq!(of("192.168.1.1", " "), address("192.168.1.1"));
        assert_eq!(of("203.0.113.1", "1.1.1.1"), address("203.0.113.1"));
        assert_eq!(of("unix:", "1.1.1.1"), Client::Unknown);
        assert_eq!(of("", ""), Client::Unknown);
    }

    #[test]
    fn the_header_is_not_read_when_it_does_not_matter() {
        let found = client(b"203.0.113.1", is_trusted, || Err::<&[u8], _>("read"));
        assert_eq!(found, Ok(address("203.0.113.1")));
        let found = client(b"192.168.0.1", is_trusted, || Err::<&[u8], _>("read"));
        assert_eq!(found, Ok(address("192.168.0.1")));
        let found = client(b"10.0.0.1", is_trusted, || Err::<&[u8], _>("read"));
        assert_eq!(found, Err("read"));
    }

    #[test]
    fn padding_does_not_change_the_client() {
        for before in ["198.51.100.1, ", "unknown,", "1", "[", "\0"] {
            for after in ["", ",10.0.0.9", ",", " "] {
                let before = before.repeat(5_000);
                let after = after.repeat(5_000);
                let forwarded = format!("{before},203.0.113.50{after}");
                assert_eq!(of("10.0.0.1", &forwarded), address("203.0.113.50"));
            }
        }
    }

    /// A direct, unoptimized transcription of the specification.
    fn oracle(peer: &str, forwarded: &str) -> Client {
        let trusted = trusted();
        let Some(peer) = parse_hop(peer.as_bytes()) else {
            return Client::Unknown;
        };
        if !trusted.contains(peer) {
            let sent = !trim(forwarded.as_bytes()).is_empty();
            return match is_private(peer) && sent {
                true => Client::PrivatePeer(peer),
                false => Client::Address(peer),
            };
        }
        let mut chain: Vec<Option<IpAddr>> = forwarded
            .split(',')
            .filter(|element| !trim(element.as_bytes()).is_empty())
            .map(|element| parse_hop(element.as_bytes()))
            .collect();
        chain.push(Some(peer));
        let good: Vec<IpAddr> = chain.into_iter().rev().map_while(|hop| hop).collect();
        let first_untrusted = good.iter().find(|hop| !trusted.contains(**hop));
        Client::Address(*first_untrusted.or(good.last()).expect("the peer is good"))
    }

    fn hop() -> impl Strategy<Value = String> {
        const GOOD: [&str; 10] = [
            "127.0.0.1",
            "10.1.2.3",
            "10.1.2.3:80",
            "203.0.113.50",
            "198.51.100.1",
            "[2001:db8:f::1]:1",
            "2001:db8::1",
            "::1",
            "::ffff:10.0.0.1",
            "192.168.1.1",
        ];
        prop_oneof![
            6 => proptest::sample::select(&GOOD[..]).prop_map(str::to_owned),
            1 => "\\PC{0,12}",
            1 => "[0-9.:\\[\\] ]{0,20}",
        ]
    }

    proptest! {
        #[test]
        fn the_scan_agrees_with_the_specification(
            peer in hop(),
            hops in proptest::collection::vec(hop(), 0..8),
            comma in proptest::sample::select(&[",", ", ", " ,\t"][..])
        ) {
            let forwarded = hops.join(comma);
            prop_assert_eq!(of(&peer, &forwarded), oracle(&peer, &forwarded));
        }

        #[test]
        fn an_untrusted_peer_cannot_spoof_its_address(
            bits in any::<u128>(), low in any::<u32>(), v4 in any::<bool>(), forged in "\\PC{0,60}"
        ) {
            let peer = match v4 {
                true => IpAddr::V4(low.into()),
                false => IpAddr::V6(bits.into()),
            }
            .to_canonical();
            prop_assume!(!trusted().contains(peer));
            let text = peer.to_string();
            match of(&text, &forged) {
                Client::Address(found) | Client::PrivatePeer(found) => {
                    prop_assert_eq!(found, peer);
                }
                Client::Unknown => prop_assert!(false, "the peer is an address"),
            }
        }

        #[test]
        fn a_forged_prefix_is_ignored(
            forged in "\\PC{0,60}", seen in "203\\.0\\.113\\.[1-9]", proxies in 0usize..3
        ) {
            let behind = ", 10.0.0.9".repeat(proxies);
            let forwarded = format!("{forged}, {seen}{behind}");
            prop_assert_eq!(of("127.0.0.1", &forwarded), address(&seen));
        }

        #[test]
        fn arbitrary_bytes_never_panic(
            peer in proptest::collection::vec(any::<u8>(), 0..50),
            forwarded in proptest::collection::vec(any::<u8>(), 0..300)
        ) {
            let _ = client(&peer, is_trusted, || Ok::<_, ()>(&forwarded[..]));
            let _ = client(b"10.0.0.1", is_trusted, || Ok::<_, ()>(&forwarded[..]));
        }
    }
}
