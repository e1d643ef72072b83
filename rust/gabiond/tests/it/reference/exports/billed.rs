//! A rule that an export lists is kept like a quota, even if it is short and has no tiers.

use super::*;

const DAILY: &str = "storage: {table_bytes: 256k}
attributes:
  plan: {lookup: {from: user, file: plans.csv, copy_dir: .}}
limits:
- {name: calls, domain: d, descriptors: [{key: user}], rate: 1000r/d}
- {name: address, domain: d, descriptors: [{key: ip}], rate: 1000r/d}
";

// spec: use-4
#[test]
fn a_daily_rule_is_exported_in_full_by_a_peer_whose_table_is_flooded() {
    let customers = Vec::from_iter((0..1_000).map(|n| format!("c{n}")));
    let addresses = Vec::from_iter((0..4_000).map(|n| format!("2001:db8::{n:x}")));
    let clock = &clock_at(MARCH_S + DAY_S + 60);
    let [called, peer] = &[(); 2].map(|()| {
        let home = directory(&[("plans.csv", &list(&customers))]);
        Pod::launch(home, clock, DAILY)
    });
    connect(&[called, peer]);
    charge_each(&peer.member, "ip", &addresses, 2);
    charge_each(&called.member, "user", &customers, 1);
    wait_for("every customer's call at the peer", || {
        let usage = used(&complete(&peer.member, "current"));
        customers.iter().all(|customer| usage[customer] == 1)
    });
}
