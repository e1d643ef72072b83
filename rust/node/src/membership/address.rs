//! Normalises and hashes peer addresses.

use std::net::{IpAddr, SocketAddr};

/// Converts an IPv4-mapped address, as a dual-stack socket reports it, to plain IPv4.
pub fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// Identifies a peer by address when its node id is unknown. All members and releases must compute
/// the same value, so it is FNV-1a without a seed. It is never 0. spec: link-12
pub(crate) fn address_hash(addr: SocketAddr) -> u64 {
    let hash = match addr.ip() {
        IpAddr::V4(ip) => fnv1a(FNV_OFFSET_BASIS, &ip.octets()),
        IpAddr::V6(ip) => fnv1a(FNV_OFFSET_BASIS, &ip.octets()),
    };
    fnv1a(hash, &addr.port().to_le_bytes()).max(1)
}

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

fn fnv1a(mut hash: u64, bytes: &[u8]) -> u64 {
    for byte in bytes {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME);
    }
    hash
}
