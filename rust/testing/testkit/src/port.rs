//! Ports for programs that cannot bind port 0, or must know each other's ports before they start.
//!
//! A port that the kernel chose and the test released can go to any other socket before the program
//! binds it. These ports lie below the ephemeral range instead. A process claims a block by holding
//! its first port until it exits, and hands out each of the others once.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::{Mutex, PoisonError};

use crate::LocalError;

const BLOCK: u16 = 64;
const RANGE: std::ops::Range<u16> = 16_384..30_000;

/// A loopback address that is free for TCP and UDP and that no other caller gets, in any process.
pub fn reserve() -> Result<SocketAddr, LocalError> {
    static UNUSED: Mutex<Vec<SocketAddr>> = Mutex::new(Vec::new());
    let mut unused = UNUSED.lock().unwrap_or_else(PoisonError::into_inner);
    if unused.is_empty() {
        let blocks = RANGE.step_by(BLOCK.into());
        let count = blocks.len();
        let rotated = blocks.cycle().skip(std::process::id() as usize % count);
        *unused = rotated.take(count).find_map(claim).unwrap_or_default();
    }
    unused
        .pop()
        .ok_or_else(|| LocalError::answer("loopback", "no free port"))
}

fn claim(first: u16) -> Option<Vec<SocketAddr>> {
    let mut block =
        (first..first + BLOCK).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    std::mem::forget(UdpSocket::bind(block.next()?).ok()?);
    let is_free = |at: &SocketAddr| TcpListener::bind(at).is_ok() && UdpSocket::bind(at).is_ok();
    Some(block.filter(is_free).collect())
}

#[test]
fn a_port_is_handed_out_once_and_its_block_stays_claimed() {
    let ports = (0..200).map(|_| reserve().unwrap().port());
    let ports: std::collections::BTreeSet<_> = ports.collect();
    assert_eq!(ports.len(), 200);
    assert!(
        ports
            .iter()
            .all(|port| claim(port - port % BLOCK).is_none())
    );
}
