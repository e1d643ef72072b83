//! The value of `$gabion_client_network`: an IPv4 client's address, or an IPv6 client's /64
//! network. An IPv6 client can usually choose any address in its /64, so a single address is a poor
//! key.

use std::fmt::Write as _;
use std::net::Ipv6Addr;

use arrayvec::ArrayString;

/// The /64 of an IPv6 address, or the IPv4 address that it maps; `None` for any other text.
pub(crate) fn of_ipv6(address: &[u8]) -> Option<ArrayString<32>> {
    let address: Ipv6Addr = std::str::from_utf8(address).ok()?.parse().ok()?;
    let mut text = ArrayString::new();
    if let Some(ipv4) = address.to_ipv4_mapped() {
        write!(text, "{ipv4}").ok()?;
    } else {
        // The shifts clear the low 64 bits.
        let network = Ipv6Addr::from_bits(address.to_bits() >> 64 << 64);
        write!(text, "{network}/64").ok()?;
    }
    Some(text)
}
