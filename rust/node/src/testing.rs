//! Fixtures for testing one component without a node.

use std::net::SocketAddr;

use gabion_rule::{Key, Monotonic};
use gabion_wire::{Header, Hello, MAX_FRAME_BYTES};

use crate::api::{Config, LimiterSpec};
use crate::context::Context;
use crate::limits::{SECOND, Tunables};
use crate::membership::Membership;

/// A member whose links 0, 1, ... have completed their handshakes. Its events have not been polled.
pub(crate) fn connected(peers: u16) -> (Membership, Context) {
    let limiter = LimiterSpec {
        short: 1,
        digest: 1,
        epoch_ns: 3_600 * SECOND,
        live_epochs: 1,
        limit: 10,
        error_budget_ppm: 0,
    };
    let config = Config {
        node: 1,
        incarnation: 1,
        session: 1,
        cluster: 1,
        keys: None,
        limiters: vec![limiter],
        tunables: Tunables::default(),
    };
    let now = Monotonic::from_nanos(SECOND);
    let mut membership = Membership::new(&config, now);
    let mut cx = Context::new(config, now);
    let addrs: Vec<_> = (1..=peers)
        .map(|port| SocketAddr::from(([127, 0, 0, 1], port)))
        .collect();
    membership.on_peers(&addrs, &mut cx);
    for (at, node) in (0..addrs.len()).zip(2..) {
        membership.write_hello(at, &mut [0; MAX_FRAME_BYTES], &mut || node, &mut cx);
        let hello = Hello {
            nonce: 1,
            echo: Some(node),
            wants_digests: false,
        };
        membership.on_hello(at, &Header::new(1, node, node, 1), &hello, 80, &mut cx);
    }
    (membership, cx)
}

/// Stores an unpublished own count, and returns its epoch group and cell.
pub(crate) fn own_count(count: u32, cx: &mut Context) -> (u32, u32) {
    let group = cx.cells.group_or_new(0, 0).unwrap();
    let id = cx
        .cells
        .find_or_insert(group, Key::new(1, 1), None, count)
        .unwrap();
    cx.cells.raise_own(id, count);
    (group, id)
}
