//! Starts clusters for the tests.

use std::time::Duration;

use gabion::{Cluster, Limiter};
use gabion_testkit::wait::{PATIENCE, until};

/// Members on loopback, each listing the earlier ones. `least` is the shortest exact timeout.
pub(crate) fn start_members(policy: &str, members: usize, least: Duration) -> Vec<Limiter> {
    let mut all = Vec::<Limiter>::new();
    for _ in 0..members {
        let mut cluster = Cluster::new("127.0.0.1:0".parse().unwrap());
        for peer in &all {
            let address = until("an address", || peer.gossip_addr()).to_string();
            cluster.peers.listed.push(address.parse().unwrap());
        }
        let builder = Limiter::builder(policy).exact_timeout(least, PATIENCE);
        all.push(builder.cluster(cluster).build().unwrap());
    }
    all
}
