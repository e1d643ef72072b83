//! Reads the bans and exemptions of clients. A *client* is an address or a network, and its ban
//! holds under every rule, unlike the ban of a key.
//!
//! If several listed networks contain an address, the longest prefix decides. If a request's client
//! is banned by an operator and its key is exempt, or the other way round, the ban wins.
//! spec: ban-17

use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use gabion_observe::key_id::id_text;
use gabion_rule::KeyHasher;
use gabion_rule::manual::{Kind, Manual, Topic};
use gabion_rule::network::{Network, network_in};
use gabion_table::denied::DeniedKeys;

use crate::instance::Limit;
use crate::keys::known::reason_of;
use crate::reader::Reader;
use crate::reply::{HeldClient, ListedClient};
use crate::service::Admin;
use crate::service::query::Descriptor;

/// A member's banned and exempt networks at one moment. They are kept in the store of denied keys.
pub(crate) struct Clients<'a> {
    pub(crate) keys: &'a DeniedKeys,
    /// Has the counter secret, under which the operators' reasons are encrypted.
    pub(crate) hasher: KeyHasher,
    pub(crate) now_ms: u64,
}

impl<'a> Clients<'a> {
    /// `None` without rules, since the networks are reached through a rule's table.
    pub(crate) fn of(admin: &'a dyn Admin) -> Option<Self> {
        Limit::all(admin).find_map(|limit| {
            let (hasher, _) = admin.locate(limit.index)?;
            Some(Clients {
                keys: limit.denied_keys()?,
                hasher,
                now_ms: admin.now().as_millis(),
            })
        })
    }

    /// The active bans and exemptions of networks, newest first.
    pub(crate) fn active(&self) -> Vec<(Network, Manual)> {
        let all = self.keys.all_manual(Topic::Client, self.now_ms).into_iter();
        let mut all = Vec::from_iter(all.filter_map(|manual| Some((manual.network()?, manual))));
        all.sort_by_key(|(network, manual)| (Reverse(manual.term.at_ms()), *network));
        all
    }

    /// Builds a network's entry in a list. A reader without the token gets only a hash of the
    /// network, without the address or the reason.
    fn item(&self, network: Network, manual: &Manual, reader: Reader) -> ListedClient {
        let left_ms = manual.term.until_ms().saturating_sub(self.now_ms);
        let (client, reason) = match reader {
            Reader::Anonymous => (id_text(manual.key), None),
            Reader::Trusted => (
                network.to_string(),
                reason_of(self.keys, &self.hasher, manual),
            ),
        };
        ListedClient {
            client,
            left_s: left_ms.div_ceil(1_000),
            since_unix_s: manual.term.at_ms() / 1_000,
            reason,
        }
    }

    /// Rebuilds the sorted copy of the networks that requests search, and returns when requests see
    /// the change. It waits only for another writer. The time is advanced while it waits, because
    /// the lock of a writer that has stalled expires by that time.
    pub(crate) fn refresh(&self) {
        let start = Instant::now();
        let mut waited_ms = 0;
        while !self.keys.refresh_clients(self.now_ms + waited_ms) {
            std::thread::sleep(Duration::from_millis(1));
            waited_ms = start.elapsed().as_millis().try_into().unwrap_or(0);
        }
    }
}

/// The banned or the exempt networks, newest first.
pub(crate) fn listed(admin: &dyn Admin, kind: Kind, reader: Reader) -> Vec<ListedClient> {
    let Some(clients) = Clients::of(admin) else {
        return Vec::new();
    };
    let all = clients.active();
    let of_kind = all.iter().filter(|(_, manual)| manual.kind == kind);
    of_kind
        .map(|(network, manual)| clients.item(*network, manual, reader))
        .collect()
}

/// The ban or the exemption that holds for an address.
pub(crate) fn holding(admin: &dyn Admin, address: IpAddr, reader: Reader) -> Option<HeldClient> {
    let clients = Clients::of(admin)?;
    // This is the search that requests use. It gives only a kind and a prefix length, so the full
    // record is then looked up.
    let hold = clients.keys.client(address, clients.now_ms)?;
    let network = Network::of(address, hold.length);
    let mut all = clients.active().into_iter();
    let (_, manual) =
        all.find(|(listed, manual)| (*listed, manual.kind) == (network, hold.kind))?;
    let item = clients.item(network, &manual, reader);
    Some(HeldClient {
        address: address.to_canonical().to_string(),
        network: item.client,
        state: state_of(hold.kind).to_owned(),
        left_s: item.left_s,
        reason: item.reason,
    })
}

/// A banned network that covers or lies within the first address or network among a key's entries.
pub(crate) fn ban_around(admin: &dyn Admin, entries: &Descriptor) -> Option<String> {
    let network = entries.iter().find_map(|(_, value)| network_in(value))?;
    let held = holding(admin, network.first(), Reader::Trusted);
    if let Some(held) = held.filter(|held| held.state == state_of(Kind::Ban)) {
        return Some(held.network);
    }
    // A key can be a whole network, as an IPv6 client's /64 is. Its first address was checked
    // above, so this looks for a ban that starts further inside.
    let mut all = Clients::of(admin)?.active().into_iter();
    let (inside, _) = all.find(|(listed, manual)| {
        manual.kind == Kind::Ban && listed.overlaps(network) && listed.first() > network.first()
    })?;
    Some(inside.to_string())
}

/// Says that the client of a key whose own ban has ended is still denied, if it is.
pub(crate) fn remaining_ban(admin: &dyn Admin, entries: &Descriptor) -> Option<String> {
    let network = ban_around(admin, entries)?;
    Some(format!("; but the client {network} is still banned"))
}

pub(crate) fn state_of(kind: Kind) -> &'static str {
    match kind {
        Kind::Ban => "banned",
        Kind::Exemption => "exempt",
    }
}
