//! Puts the client that a proxy has logged in the place of its peer, as nginx's realip module does.
//! Behind a load balancer, a replay would otherwise count all clients as one.
//!
//! Caddy logs the client as `request.client_ip`. Traefik logs the `X-Forwarded-For` of a trusted
//! peer, as `ClientHost` or at the start of the common format.

use std::net::IpAddr;

use super::attributes::{Attributes, FieldIndex, last_hop, significant};

/// The fields that [`LoggedClient`] reads and writes. No log has `logged_hops`: it receives the
/// forwarded addresses that Traefik has logged.
pub(super) const FIELDS: [&str; 6] = [
    "remote_addr",
    "request.client_ip",
    "request.remote_ip",
    "client_host",
    "client_addr",
    "logged_hops",
];

/// Who finds the client behind proxies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::replay) enum ClientFrom {
    /// The proxy that wrote the log.
    Log,
    /// The policy, which has trusted proxies of its own and so needs the real peer.
    Policy,
}

pub(super) struct LoggedClient {
    from: ClientFrom,
    /// The index of each of the [`FIELDS`].
    indexes: [FieldIndex; FIELDS.len()],
    /// Whether any request has had its peer replaced by another address.
    has_replaced: bool,
}

/// The first address of a comma-separated list.
pub(super) fn first_address(list: &[u8]) -> Option<&[u8]> {
    let mut hops = list.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
    hops.find(|hop| str::from_utf8(&last_hop(hop)).is_ok_and(|text| text.parse::<IpAddr>().is_ok()))
}

impl LoggedClient {
    pub(super) fn new(from: ClientFrom, attributes: &Attributes) -> Self {
        let indexes = FIELDS.map(|name| {
            let index = attributes.index_of(&Vec::from_iter(significant(name)));
            index.expect("these fields are always wanted")
        });
        Self {
            from,
            indexes,
            has_replaced: false,
        }
    }

    /// Whether a peer was replaced, and an attribute reads that field first. The report then says
    /// so.
    pub(super) fn was_used(&self, attributes: &Attributes) -> bool {
        let [address, ..] = self.indexes;
        self.has_replaced && attributes.prefers(address)
    }

    /// Sets `remote_addr` and `logged_hops` from the other fields of a line.
    pub(super) fn apply(&mut self, fields: &mut [&[u8]]) {
        let [
            address,
            caddy_client,
            caddy_peer,
            traefik_hops,
            traefik_peer,
            hops,
        ] = self.indexes;
        // A list in the place of the address is Traefik's `X-Forwarded-For`.
        if fields[address].contains(&b',') {
            fields[hops] = fields[address];
            let last = fields[hops].rsplit(|byte| *byte == b',').next();
            fields[address] = last.unwrap_or_default().trim_ascii();
        } else if first_address(fields[traefik_hops]).is_some() {
            fields[hops] = fields[traefik_hops];
        }
        // The policy finds the client itself, from the peer and `logged_hops`.
        if self.from == ClientFrom::Policy {
            return;
        }
        let logged = first_address(fields[caddy_client]).or_else(|| first_address(fields[hops]));
        let Some(client) = logged else {
            return;
        };
        if !self.has_replaced {
            let peers = [address, caddy_peer, traefik_peer].map(|index| fields[index]);
            self.has_replaced = peers
                .into_iter()
                .any(|peer| !peer.is_empty() && last_hop(peer) != last_hop(client));
        }
        fields[address] = client;
    }
}
