//! Finds the busiest networks of clients, so that an operator can see which one to ban.
//!
//! A sampled request to which a rule applies counts once for its client's /24, or /48 in IPv6. The
//! client is the address that a ban of a network is compared with. The networks have a sketch of
//! their own ([`KeySketches`]) with 128 entries, whose counts halve every minute. A member that
//! samples no keys, or hashes values, samples no networks.
//!
//! For the whole cluster, each member sends its 30 busiest networks. They are ranked by the sum of
//! their certain counts, which exclude what an entry has inherited from the network that it
//! evicted.
// defines: srv-6

use std::fmt::Write as _;
use std::net::IpAddr;

use gabion_rule::network::{Network, Prefixes};
use gabion_rule::{CounterIdentity, Key, Monotonic};
use gabion_table::RawMem;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::sampling::text::Text;
use crate::sampling::{KEYS_PER_RULE, KeySample, KeySketches};

/// The sketches are kept by rule, so the networks pose as one rule with this identity.
const IDENTITY: CounterIdentity = CounterIdentity(*b"client networks ");
/// The prefix lengths by which clients are grouped.
const GROUPS: Prefixes = Prefixes { ipv4: 24, ipv6: 48 };

/// The sketch of one member.
pub struct Networks(KeySketches);

/// The recent requests of one member, estimated from samples.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Ranking {
    /// The requests of all clients that have an address.
    pub total: u64,
    /// Each network with its requests, and with the most of those requests that may belong to other
    /// networks. The busiest comes first.
    pub busiest: Vec<(String, u64, u64)>,
}

impl Networks {
    pub(super) const BYTES: usize = KeySketches::BYTES_OF_ONE;

    pub(super) fn new(memory: RawMem) -> Self {
        Self(KeySketches::new(memory))
    }

    /// Counts a sample that stands for `weight` requests.
    pub(super) fn record(&self, client: Network, weight: u32, now: Monotonic) {
        let network = GROUPS.network(client.first());
        // A client that is known only by a wider network keeps that length.
        let network = Network::of(client.first(), client.length().min(network.length()));
        // Neighbouring networks must spread over the sets, which the second half of a key chooses.
        let hash = match network.first() {
            IpAddr::V4(v4) => SipHasher13::new().hash(&v4.octets()),
            IpAddr::V6(v6) => SipHasher13::new().hash(&v6.octets()),
        };
        let sample = KeySample {
            identity: &IDENTITY,
            key: Key::new(hash >> 1, hash >> 32),
            // Networks have no resets and no limit, so only the hits and the weight matter.
            generation: 0,
            hits: 1,
            limit: 0,
            over: false,
            weight,
        };
        self.0.record(&sample, now, || {
            let mut text = Text::new();
            let _ = write!(text, "{network}"); // it fits
            text
        });
    }

    /// The `most` busiest networks. A new entry inherits the count of the entry that it evicts, so
    /// the counts of the sketch add up to the total.
    pub fn ranking(&self, most: usize, now: Monotonic) -> Ranking {
        let all = self.0.top(&IDENTITY, 0, KEYS_PER_RULE, now).keys;
        let total = all.iter().map(|used| used.hits).sum();
        let mut busiest = Vec::from_iter(
            all.into_iter()
                .map(|key| (key.text, key.hits, key.hits_error)),
        );
        busiest.sort_by_key(|(_, hits, error)| std::cmp::Reverse(hits.saturating_sub(*error)));
        busiest.truncate(most);
        Ranking { total, busiest }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbouring_networks_are_counted_exactly() {
        let networks = Networks::new(RawMem::private(Networks::BYTES).unwrap());
        let now = Monotonic::from_nanos(1);
        for third in (0..48).cycle().take(480) {
            networks.record(Network::of([198, 18, third, 7].into(), 32), 1, now);
        }
        let all = networks.ranking(100, now).busiest.into_iter();
        assert_eq!(
            Vec::from_iter(all.map(|(_, hits, error)| (hits, error))),
            [(10, 0); 48]
        );
    }
}
