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
const PROXY_ADDRESS: usize = 5;

const RECENT_S: u64 = 600;

const ADD_REALIP: &str = "behind a proxy, set set_real_ip_from and real_ip_header";

/// What a sampled request says about its client.
#[derive(Clone, Copy, Debug)]
pub enum Sender {
    /// It has no address.
    Unknown,
    /// The client's address, or its network if that is masked.
    Client(Network),
    /// The address that bans go by, although a header forwards others.
    Proxy(Network),
}

impl From<Option<Network>> for Sender {
    fn from(client: Option<Network>) -> Sender {
        client.map_or(Sender::Unknown, Sender::Client)
    }
}

fn masked_at(network: Network) -> usize {
    if network.first().is_ipv4() {
        MASKED_IPV4
    } else {
        MASKED_IPV6
    }
}

impl History {
    pub(super) fn note_address(&self, sender: Sender, mono_ns: u64) {
        let until = (mono_ns / SECOND_NS + RECENT_S) << 8;
        let client = match sender {
            Sender::Unknown => return super::raise(&self.header, NO_ADDRESS, until),
            Sender::Proxy(_) => return super::raise(&self.header, PROXY_ADDRESS, until),
            Sender::Client(client) => client,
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

    /// Why commands about networks miss all of the sampled requests, if they do.
    pub(crate) fn why_all_are_missed(&self) -> Option<String> {
        if self.recent(ANY_ADDRESS).is_some() {
            return None;
        }
        if self.recent(PROXY_ADDRESS).is_some() {
            return Some(format!(
                "the requests sampled lately forward an address that nginx ignores ({ADD_REALIP})"
            ));
        }
        self.recent(NO_ADDRESS)?;
        let why =
            "the requests sampled lately name no client's address (send it as remote_address)";
        Some(why.to_owned())
    }

    /// Why a command about a network misses some of the sampled requests, if it does.
    pub(crate) fn why_missed(&self, network: Network) -> Option<String> {
        let masked_length = self.recent(masked_at(network));
        if let Some(length) = masked_length.filter(|length| *length < network.length()) {
            return Some(format!(
                "requests at this member name their client only as a /{length}, so name that"
            ));
        }
        if let Some(why) = self.why_all_are_missed() {
            return Some(why);
        }
        if self.recent(PROXY_ADDRESS).is_some() {
            return Some(format!(
                "some requests at this member forward an address that nginx ignores ({ADD_REALIP})"
            ));
        }
        self.recent(NO_ADDRESS)?;
        let why = "some requests at this member name no client's address, and are not affected";
        Some(why.to_owned())
    }
}
