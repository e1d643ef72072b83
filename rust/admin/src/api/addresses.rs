//! The forms in which a proxy may have counted an address that an operator types.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::Descriptor;

pub(super) fn with_binary_addresses(entries: &Descriptor) -> Descriptor {
    let mut entries = entries.clone();
    for (_, value) in &mut entries {
        match String::from_utf8_lossy(value).parse() {
            Ok(IpAddr::V4(address)) => *value = address.octets().into(),
            Ok(IpAddr::V6(address)) => *value = address.octets().into(),
            Err(_) => {}
        }
    }
    entries
}

/// An IPv6 client is counted by its address, or by its network of one of these lengths.
pub(super) const IPV6_PREFIXES: [u32; 4] = [128, 64, 56, 48];

/// Writes IPv6 addresses, or their networks, as proxies do: in lower case, and as short as can be.
pub(super) fn respelt_ipv6(entries: &Descriptor, length: u32) -> Descriptor {
    let mut entries = entries.clone();
    for (_, value) in &mut entries {
        let Ok(address) = String::from_utf8_lossy(value).parse::<Ipv6Addr>() else {
            continue;
        };
        let network = Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << (128 - length)));
        *value = match length {
            128 => address.to_string().into_bytes(),
            _ => format!("{network}/{length}").into_bytes(),
        };
    }
    entries
}

/// Writes IPv4 addresses as a listener for both families has them.
pub(super) fn mapped_ipv4(entries: &Descriptor) -> Descriptor {
    let mut entries = entries.clone();
    for (_, value) in &mut entries {
        if let Ok(address) = String::from_utf8_lossy(value).parse::<Ipv4Addr>() {
            *value = address.to_ipv6_mapped().to_string().into_bytes();
        }
    }
    entries
}
