//! The banned and exempt networks, as the page shows them.

use std::cmp::Reverse;

use gabion_rule::manual::Kind;
use gabion_rule::network::Network;
use serde::Serialize;
use serde_json::{Value, json};

use crate::keys::clients::{listed, state_of};
use crate::reader::Reader;
use crate::service::Admin;

const SHOWN: usize = 50;

/// The ban or the exemption of one network.
#[derive(Clone, Serialize)]
pub(super) struct Held {
    pub(super) network: String,
    state: &'static str,
    left_s: u64,
    since_unix_s: u64,
    pub(super) reason: Option<String>,
}

/// All banned and exempt networks, newest first.
pub(super) struct Clients(Vec<Held>);

impl Clients {
    pub(super) fn of(admin: &dyn Admin, reader: Reader) -> Self {
        let mut all = Vec::new();
        for kind in [Kind::Ban, Kind::Exemption] {
            for client in listed(admin, kind, reader) {
                all.push(Held {
                    network: client.client,
                    state: state_of(kind),
                    left_s: client.left_s,
                    since_unix_s: client.since_unix_s,
                    reason: client.reason,
                });
            }
        }
        all.sort_by_key(|held| Reverse(held.since_unix_s));
        Self(all)
    }

    pub(super) fn total(&self) -> usize {
        self.0.len()
    }

    pub(super) fn rows(&self) -> Value {
        let first = self.0.iter().take(SHOWN);
        first
            .map(|held| json!({"client": held.network, "held": held}))
            .collect()
    }

    /// The narrowest listed network that contains all of `network`.
    pub(super) fn covering(&self, network: Network) -> Option<Held> {
        let all = self.0.iter().filter_map(|held| {
            let wider = held.network.parse::<Network>().ok()?;
            let covers = wider.overlaps(network) && wider.length() <= network.length();
            covers.then_some((wider.length(), held))
        });
        let (_, narrowest) = all.min_by_key(|(length, _)| Reverse(*length))?;
        Some(narrowest.clone())
    }
}
