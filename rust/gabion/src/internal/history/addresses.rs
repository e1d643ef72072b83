//! Notes how much of their client's address recent requests have had, since the ban of a network
//! misses those that lack it. spec: ban-22

use gabion_rule::internal::network::Network;
use gabion_table::Mem as _;

use super::{History, SECOND_NS};

// Words of the header. Each has the second until which it holds, then a prefix length in 8 bits.
const NO_ADDRESS: usize = 1;
const ANY_ADDRESS: usize = 2;
const MASKED_IPV4: usize = 3;
const MASKED_IPV6: usize = 4;

const RECENT_S: u64 = 600;

fn masked_at(network: Network) -> usize {
    if network.first().is_ipv4() {
        MASKED_IPV4
    } else {
        MASKED_IPV6
    }
}

impl History {
    pub(super) fn note_address(&self, client: Option<Network>, mono_ns: u64) {
        let until = (mono_ns / SECOND_NS + RECENT_S) << 8;
        let Some(client) = client else {
            return super::raise(&self.header, NO_ADDRESS, until);
        };
        super::raise(&self.header, ANY_ADDRESS, until);
        if client != client.first().into() {
            let word = until | u64::from(client.length());
            super::raise(&self.header, masked_at(client), word);
        }
    }

    /// The prefix length in a word that still holds.
    fn recent(&self, at: usize) -> Option<u8> {
        let word = self.header.load(at);
        let [length, ..] = word.to_le_bytes();
        (word >> 8 > gabion_driver::monotonic_ns() / SECOND_NS).then_some(length)
    }

    /// Whether there were recent requests, and none had an address.
    pub(crate) fn has_no_addresses(&self) -> bool {
        self.recent(NO_ADDRESS).is_some() && self.recent(ANY_ADDRESS).is_none()
    }

    /// Why a command about a network misses some of the recent requests, if it does.
    pub(crate) fn why_missed(&self, network: Network) -> Option<String> {
        match self.recent(masked_at(network)) {
            Some(length) if length < network.length() => Some(format!(
                "requests at this member name their client only as a /{length}, so name that"
            )),
            _ if self.has_no_addresses() => {
                Some("no recent request at this member has named its client's address".to_owned())
            }
            _ if self.recent(NO_ADDRESS).is_some() => Some(
                "some requests at this member name no client's address, and are not affected"
                    .to_owned(),
            ),
            _ => None,
        }
    }
}
