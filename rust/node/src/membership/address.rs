//! Normalises and hashes peer addresses.

use std::net::{IpAddr, SocketAddr};

/// Converts an IPv4-mapped IPv6 address to IPv4.
pub(super) fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// Identifies a peer by address when its node id is unknown. FNV-1a; never 0. spec: link-12
pub(crate) fn address_hash(addr: SocketAddr) -> u64 {
    let mut h = 0xcbf2_9ce4_8422_2325u64;
    let mut eat = |bytes: &[u8]| {
        for b in bytes {
            h = (h ^ u64::from(*b)).wrapping_mul(0x0100_0000_01b3);
        }
    };
    match addr.ip() {
        IpAddr::V4(ip) => eat(&ip.octets()),
        IpAddr::V6(ip) => eat(&ip.octets()),
    }
    eat(&addr.port().to_le_bytes());
    h.max(1)
}
