//! Ranks the busiest client networks of the whole cluster, for `/keys` and the console.
//!
//! Each member samples its own requests by /24 or /48, and reports its busiest networks. A sampled
//! count is an upper bound with a known error, so the sums are ranked by their certain part: the
//! requests minus the error. spec: srv-6

use std::cmp::Reverse;
use std::collections::BTreeMap;

use gabion_driver::Gap;
use gabion_observe::history::Ranking;
use gabion_rule::network::Network;
use serde::{Deserialize, Serialize};

use crate::peers::{Replies, Report};
use crate::reader::Reader;
use crate::reply::Coverage;
use crate::service::Admin;

const SHOWN: usize = 10;
/// Each member reports more than are shown, because a network can lead the cluster without leading
/// any member.
const OF_EACH_MEMBER: usize = 3 * SHOWN;

/// `networks` of `/keys`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct NetworkList {
    /// The recent requests of all clients that have an address.
    pub requests: u64,
    pub busiest: Vec<BusyNetwork>,
    /// The number of members, and the peers whose rankings are missing.
    pub members: Coverage,
    /// Whether this member samples networks.
    pub samples_here: bool,
    /// Whether the list is empty only because its reader may see no addresses.
    pub is_hidden: bool,
}

/// A /24 or a /48.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct BusyNetwork {
    pub network: String,
    /// Its recent requests. Each counts once, however many rules apply to it.
    pub requests: u64,
    /// The most of those that may belong to other networks.
    pub requests_error: u64,
}

/// This member's busiest networks; `None` if it does not sample networks.
pub(crate) fn own(admin: &dyn Admin) -> Option<Ranking> {
    admin.samples().filter(|samples| samples.lists_networks())?;
    let networks = &admin.events()?.history().networks;
    Some(networks.ranking(OF_EACH_MEMBER, gabion_driver::monotonic_now()))
}

/// Adds the peers' rankings to this member's, and notes the peers whose rankings are missing.
pub(crate) fn of(admin: &dyn Admin, replies: &Replies<Report>, reader: Reader) -> NetworkList {
    let own = own(admin);
    let of_peers = replies.all.iter().flat_map(|(_, report)| &report.networks);
    let mut requests = 0_u64;
    let mut sums = BTreeMap::<&str, (u64, u64)>::new();
    for ranking in own.iter().chain(of_peers) {
        requests = requests.saturating_add(ranking.total);
        for (network, hits, error) in &ranking.busiest {
            let (all_hits, all_errors) = sums.entry(network).or_default();
            *all_hits = all_hits.saturating_add(*hits);
            *all_errors = all_errors.saturating_add(*error);
        }
    }
    let mut busiest = Vec::new();
    for (network, (requests, requests_error)) in sums {
        // The text comes from a peer and may be put into a ban command, so it must be a network.
        if let Ok(network) = network.parse::<Network>() {
            busiest.push(BusyNetwork {
                network: network.to_string(),
                requests,
                requests_error,
            });
        }
    }
    busiest.sort_by_key(|busy| Reverse(busy.requests.saturating_sub(busy.requests_error)));
    let is_hidden = reader == Reader::Anonymous && !busiest.is_empty();
    busiest.truncate(if is_hidden { 0 } else { SHOWN });
    let unsampled = replies
        .all
        .iter()
        .filter(|(_, report)| report.networks.is_none());
    NetworkList {
        requests,
        busiest,
        members: Coverage {
            count: (replies.all.len() + replies.gaps.len() + 1) as u64,
            no_answer: replies.lacking(Gap::NoAnswer),
            earlier_release: replies.lacking(Gap::EarlierRelease),
            no_samples: unsampled.map(|(peer, _)| peer.to_string()).collect(),
            other_secret: replies.lacking(Gap::OtherSecret),
        },
        samples_here: own.is_some(),
        is_hidden,
    }
}
