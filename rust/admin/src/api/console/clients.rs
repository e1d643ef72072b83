//! The banned and exempt networks, as the page shows them.

use gabion_rule::manual::Kind;
use gabion_rule::network::Network;
use serde_json::{Value, json};

use crate::api::Admin;
use crate::api::clients::listed;
use crate::reader::Reader;
use crate::reply::ListedClient;

const SHOWN: usize = 50;

/// Each with its state, newest first.
pub(super) struct Clients(Vec<(ListedClient, &'static str)>);

fn held((client, state): &(ListedClient, &str)) -> Value {
    json!({
        "network": client.client,
        "state": state,
        "left_s": client.left_s,
        "since_unix_s": client.since_unix_s,
        "reason": client.reason,
    })
}

impl Clients {
    pub(super) fn of(admin: &impl Admin, reader: Reader) -> Self {
        let mut all = Vec::new();
        for (kind, state) in [(Kind::Ban, "banned"), (Kind::Exemption, "exempt")] {
            all.extend(
                listed(admin, kind, reader)
                    .into_iter()
                    .map(|own| (own, state)),
            );
        }
        all.sort_by_key(|(client, _)| std::cmp::Reverse(client.since_unix_s));
        Self(all)
    }

    pub(super) fn total(&self) -> usize {
        self.0.len()
    }

    pub(super) fn rows(&self) -> Value {
        let first = self.0.iter().take(SHOWN);
        first
            .map(|own @ (client, _)| json!({"client": client.client, "held": held(own)}))
            .collect()
    }

    /// The narrowest that covers a whole network; null for none.
    pub(super) fn covering(&self, network: Network) -> Value {
        let all = self.0.iter().filter_map(|own @ (client, _)| {
            let wider = client.client.parse::<Network>().ok()?;
            let covers = wider.overlaps(network) && wider.length() <= network.length();
            covers.then_some((wider.length(), own))
        });
        let narrowest = all.min_by_key(|(length, _)| std::cmp::Reverse(*length));
        narrowest.map(|(_, own)| held(own)).into()
    }
}
