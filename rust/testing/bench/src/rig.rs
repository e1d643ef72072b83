//! Rules, keys and tables that several measurements use.

use std::net::SocketAddr;
use std::sync::Arc;

use gabion_admit::Plan;
use gabion_discovery::{ListedPeers, PeerAddress};
use gabion_driver::{ClusterClock, DriverConfig, random_incarnation, random_node_id};
use gabion_node::LimiterSpec;
use gabion_rule::{Algorithm, CounterIdentity, Key, Sliding};
use gabion_sim::rng::mix;
use gabion_table::{RawMem, SubSpec, Table};

use crate::BenchError;

/// Nanoseconds of a second.
pub(crate) const SECOND_NS: u64 = 1_000_000_000;

/// A fixed-window rule as table and node see it.
pub(crate) fn fixed_rule(name: u8, limit: u32, window_ns: u64) -> (SubSpec, LimiterSpec) {
    let sliding = Sliding::Live;
    let algorithm = Algorithm::Window {
        limit,
        window_ns,
        bucket_ns: window_ns,
        sliding,
    };
    let plan = Plan::new(&algorithm);
    let identity = CounterIdentity([name; 16]);
    let limiter = LimiterSpec {
        short: identity.short(),
        digest: u64::from(limit),
        epoch_ns: plan.epoch_ns(),
        live_epochs: plan.live_epochs(),
        limit,
        error_budget_ppm: gabion_rule::limits::DEFAULT_ERROR_BUDGET_PPM,
    };
    (
        SubSpec {
            identity,
            plan,
            cardinality: None,
        },
        limiter,
    )
}

/// A gossip driver with default settings and fixed peers.
pub(crate) fn driver(bind: SocketAddr, peers: &[SocketAddr]) -> DriverConfig {
    let peers = Vec::from_iter(peers.iter().copied().map(PeerAddress::from));
    DriverConfig {
        bind,
        self_addr: Some(bind),
        node: random_node_id(),
        incarnation: random_incarnation(),
        session: 1,
        cluster: 1,
        keys: None,
        rule_names: Vec::new(),
        former_peers: Vec::new(),
        members_hint: peers.len().try_into().unwrap_or(2).max(2),
        discovery: Box::new(ListedPeers::new(peers)),
        node_tunables: Default::default(),
        pump_tunables: gabion_pump::Tunables::default(),
        rng_seed: None,
        clock: Arc::new(ClusterClock::from_wall_clock()),
        on_offset: None,
        control: Default::default(),
    }
}

/// The `n`th of a fixed sequence of distinct keys that look random, as hashed keys do.
pub(crate) fn key(n: u64) -> Key {
    // splitmix64's mixer: a bijection, so the 48 low bits of both halves never repeat as a pair.
    let x = mix(n.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    Key::new(x, x >> 48 | mix(!x) << 16)
}

/// The smallest private table with at least `rows` row slots for its one rule.
pub(crate) fn table_of(rule: &SubSpec, rows: u64) -> Result<Table<RawMem>, BenchError> {
    // Steps of 1 % of what a row of 64 bytes takes.
    let mut bytes_per_100_rows = 6_500;
    loop {
        let bytes = usize::try_from(rows * bytes_per_100_rows / 100 + 65_536).unwrap_or(usize::MAX);
        if let Ok(table) = Table::private(bytes, std::slice::from_ref(rule))
            && table.capacity(0) >= rows
        {
            return Ok(table);
        }
        bytes_per_100_rows += 65;
        if bytes_per_100_rows > 50_000 {
            return Err(BenchError::Void(format!(
                "no table of {rows} rows can be had"
            )));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_distinct() {
        let mut keys: Vec<Key> = (0..100_000).map(key).collect();
        keys.sort_unstable();
        keys.dedup();
        assert_eq!(keys.len(), 100_000);
    }
}
