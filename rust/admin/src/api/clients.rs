//! Bans and exemptions of clients, by their address or network. spec: ban-17, ban-21

use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use gabion_rule::KeyHasher;
use gabion_rule::manual::{ACTIVE_MAX, Kind, Manual, Topic};
use gabion_rule::network::{Network, Prefixes, hops_in, network_in};
use gabion_table::denied::DeniedKeys;

use super::commands::Controller;
use super::concerns::Concerns;
use super::decree::{Decree, Noun, reason_of, too_many};
use super::effect::counts_while_exempt;
use super::error::ErrorCode;
use super::known::{Listed, id_text};
use super::query::Query;
use super::{Admin, Descriptor, Request, Response};
use crate::instance::Limit;
use crate::reader::Reader;
use crate::reply::{HeldClient, ListedClient, ManualChange};

const USAGE: &str = "POST /ban or /exempt?client=203.0.113.0/24&for=1h, with &reason=TEXT, and \
                     for=0 to lift it";
/// The widest networks that need no confirmation.
const WIDEST: Prefixes = Prefixes { ipv4: 16, ipv6: 32 };
/// The headers in which a proxy names the operator.
const FORWARDED: [&str; 6] = [
    "x-forwarded-for",
    "x-real-ip",
    "forwarded",
    "cf-connecting-ip",
    "true-client-ip",
    "x-envoy-external-address",
];
const HOPS_MAX: usize = 4;
/// Ends the error that asks for a confirmation.
pub const CONFIRM_HINT: &str = "; if that is meant, repeat the request with confirm=true";

impl Request {
    /// Whether it is a command about a client.
    pub(super) fn names_client(&self) -> bool {
        let mut pairs = self.query.split('&');
        pairs.any(|pair| pair.starts_with("client="))
    }

    /// Notes the addresses that proxies have forwarded. A forged one only costs a confirmation.
    pub(super) fn note_proxies<'h>(&mut self, header: impl Fn(&str) -> Option<&'h [u8]>) {
        for list in FORWARDED.into_iter().filter_map(header) {
            for hop in hops_in(list).take(HOPS_MAX) {
                self.note_operator(hop.first());
            }
        }
    }

    /// Says where it came from, so that the operator is asked before banning that address.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn note_operator(&mut self, address: IpAddr) {
        if self.is_write() && self.names_client() {
            self.query += &format!("&operator={address}");
        }
    }
}

/// A member's networks at one moment.
struct Clients<'a> {
    keys: &'a DeniedKeys,
    hasher: KeyHasher,
    now_ms: u64,
}

impl<'a> Clients<'a> {
    /// `None` without rules.
    fn of(admin: &'a impl Admin) -> Option<Self> {
        Limit::all(admin).find_map(|limit| {
            let (hasher, _) = admin.locate(limit.index)?;
            Some(Clients {
                keys: limit.denied_keys()?,
                hasher,
                now_ms: admin.now_ns() / 1_000_000,
            })
        })
    }

    /// Those that are active, newest first.
    fn active(&self) -> Vec<(Network, Manual)> {
        let all = self.keys.all_manual(Topic::Client, self.now_ms).into_iter();
        let mut all = Vec::from_iter(all.filter_map(|own| Some((own.network()?, own))));
        all.sort_by_key(|(network, manual)| (Reverse(manual.term.at_ms()), *network));
        all
    }

    fn item(&self, network: Network, manual: &Manual, reader: Reader) -> ListedClient {
        let left_ms = manual.term.until_ms().saturating_sub(self.now_ms);
        let (client, reason) = match reader {
            Reader::Foreign => (id_text(manual.key), None),
            _ => (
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

    /// Returns when requests see the change. That waits only for another writer.
    fn refresh(&self) {
        let start = Instant::now();
        let mut waited_ms = 0;
        while !self.keys.refresh_clients(self.now_ms + waited_ms) {
            std::thread::sleep(Duration::from_millis(1));
            waited_ms = start.elapsed().as_millis().try_into().unwrap_or(0);
        }
    }
}

/// The banned or the exempt networks, newest first.
pub(super) fn listed(admin: &impl Admin, kind: Kind, reader: Reader) -> Vec<ListedClient> {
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
pub(super) fn holding(admin: &impl Admin, address: IpAddr, reader: Reader) -> Option<HeldClient> {
    let clients = Clients::of(admin)?;
    let hold = clients.keys.client(address, clients.now_ms)?;
    let network = Network::of(address, hold.length);
    let mut all = clients.active().into_iter();
    let (_, manual) = all.find(|(own, manual)| (*own, manual.kind) == (network, hold.kind))?;
    let item = clients.item(network, &manual, reader);
    Some(HeldClient {
        address: address.to_canonical().to_string(),
        network: item.client,
        state: state_of(hold.kind).to_owned(),
        left_s: item.left_s,
        reason: item.reason,
    })
}

/// The banned network that has the address in a key.
pub(super) fn ban_around(admin: &impl Admin, entries: &Descriptor) -> Option<String> {
    let network = entries.iter().find_map(|(_, value)| network_in(value))?;
    let held = holding(admin, network.first(), Reader::Trusted);
    if let Some(held) = held.filter(|held| held.state == state_of(Kind::Ban)) {
        return Some(held.network);
    }
    // A key can be a network, as an IPv6 client's is, with a banned address in it.
    let mut all = Clients::of(admin)?.active().into_iter();
    let (inside, _) = all.find(|(own, manual)| {
        manual.kind == Kind::Ban && own.overlaps(network) && own.first() > network.first()
    })?;
    Some(inside.to_string())
}

/// Says that the client of a key whose own ban has ended is still denied, if it is.
pub(super) fn remaining_ban(admin: &impl Admin, entries: &Descriptor) -> Option<String> {
    let network = ban_around(admin, entries)?;
    Some(format!("; but the client {network} is still banned"))
}

/// Names the keys with an address of `network` that are banned by hand.
fn banned_keys(admin: &impl Admin, network: Network) -> Option<String> {
    let listed = Listed::of(admin).seen_by(Reader::Anonymous.at(admin));
    let mut all = Vec::new();
    for limit in Limit::all(admin).filter(|limit| !limit.is_dry_run()) {
        if listed.manual(limit.scope()).next().is_none() {
            continue;
        }
        for known in listed.keys(admin, &limit) {
            let entries = known.stored_text().split(',');
            let mut inside = entries.filter_map(|e| network_in(e.split_once('=')?.1.as_bytes()));
            let is_banned = known.is_manual && known.banned_for_ms.is_some();
            if is_banned && inside.any(|own| own.overlaps(network)) {
                all.push(format!("{} under {}", known.text, limit.name));
            }
        }
    }
    let first = all.first()?;
    Some(match all.len() - 1 {
        0 => format!("; but the ban of the key {first} comes first"),
        more => format!("; but the bans of the key {first} and of {more} more come first"),
    })
}

fn state_of(kind: Kind) -> &'static str {
    match kind {
        Kind::Ban => "banned",
        Kind::Exemption => "exempt",
    }
}

/// Why the network that was typed may be a mistake, whatever the members have seen.
fn doubts(query: &Query, kind: Kind, network: Network) -> Vec<String> {
    let mut all = Vec::new();
    let widest = WIDEST.network(network.first()).length();
    if network.length() < widest {
        all.push(format!("is wider than a /{widest}"));
    }
    let operators = query.all("operator");
    let mut operators = operators.filter_map(|text| str::from_utf8(text).ok()?.parse().ok());
    if let (Some(own), Kind::Ban) = (operators.find(|own| network.contains(*own)), kind) {
        all.push(format!("covers your own address, {own}"));
    }
    all
}

/// Names the networks that go against a command for some or all of its addresses.
fn exceptions(decree: Decree<'_>, network: Network, before: &[(Network, Manual)]) -> String {
    let others = before.iter().filter(|(own, _)| *own != network);
    let others = others.filter(|(own, _)| own.overlaps(network));
    let mut against = others.filter(|(own, manual)| {
        if decree.is_lift() {
            manual.kind == decree.kind
        } else {
            manual.kind != decree.kind && own.length() > network.length()
        }
    });
    let Some((first, manual)) = against.next() else {
        return String::new();
    };
    let state = state_of(manual.kind);
    match against.count() {
        0 => format!("; but {first} is still {state}"),
        more => format!("; but {first} and {more} more are still {state}"),
    }
}

pub(super) async fn give(
    admin: &impl Admin,
    controller: Controller<'_>,
    kind: Kind,
    request: &Request,
) -> Result<Response, Response> {
    let known = ["client", "for", "reason", "confirm", "operator"];
    let query = Query::parse(request, &known, USAGE)?;
    let network = query.one("client")?.unwrap_or_default().parse::<Network>();
    let network = network.map_err(|error| query.error(&error))?;
    let decree = Decree::parse(kind, &query)?;
    let is_confirmed = match query.one("confirm")? {
        None | Some("false") => false,
        Some("true") => true,
        Some(_) => return Err(query.error("confirm is true or false")),
    };
    if decree.is_lift() {
        return Ok(Response::reply(carry_out(
            admin, controller, decree, network,
        )?));
    }
    let mut concerns = Concerns::own(admin, kind, network);
    if let (Some(events), true) = (admin.events(), concerns.doubts.is_empty()) {
        concerns.doubts.extend(events.history().futility());
    }
    let mut silent = concerns.ask_peers(admin, controller, kind, network).await;
    let doubts = [doubts(&query, kind, network), concerns.doubts].concat();
    if !doubts.is_empty() && !is_confirmed {
        let error = format!("{network} {}{CONFIRM_HINT}", doubts.join(" and "));
        return Err(Response::coded(409, ErrorCode::NeedsConfirmation, error));
    }
    let mut change = carry_out(admin, controller, decree, network)?;
    for caveat in concerns.caveats {
        change.message += &format!("; but {caveat}");
    }
    silent.retain(|peer| !change.unreachable.contains(peer));
    if let Some(peers) = gabion_support::prose::listed(silent) {
        change.message += &format!("; there is no word from {peers} on whether it works there");
    }
    if kind == Kind::Exemption {
        change.message.extend(banned_keys(admin, network));
        if admin.rules().rules().iter().any(counts_while_exempt) {
            change.message += "; a rule with a window goes on counting, so the client may be over \
                               its quota when the exemption ends";
        }
    } else if network.length() == 128 {
        let whole = Network::of(network.first(), 64);
        change.message += &format!("; an IPv6 client can usually move within {whole}");
    }
    Ok(Response::reply(change))
}

fn carry_out(
    admin: &impl Admin,
    controller: Controller<'_>,
    decree: Decree<'_>,
    network: Network,
) -> Result<ManualChange, Response> {
    let kind = decree.kind;
    let Some(clients) = Clients::of(admin).filter(|own| own.keys.has_room_for_clients()) else {
        let error = "this member has no rules, or no memory for networks, so nothing was changed";
        return Err(Response::coded(409, ErrorCode::NoEffect, error));
    };
    let before = clients.active();
    let earlier = before
        .iter()
        .find(|(own, manual)| (*own, manual.kind) == (network, kind));
    let was_active = earlier.is_some();
    let replacement = earlier.and_then(|(_, manual)| {
        decree.replacement(manual, clients.keys, &clients.hasher, clients.now_ms)
    });
    if !decree.is_lift() {
        let count = before.len() + clients.keys.all_manual(Topic::Key, clients.now_ms).len();
        if !was_active && count >= ACTIVE_MAX {
            return Err(too_many());
        }
    }
    let manual = Manual::of_client(kind, network, decree.term(clients.now_ms));
    let reason = decree.sealed_reason(&clients.hasher, manual.key);
    if !clients.keys.give(&manual, reason) {
        return Err(too_many());
    }
    clients.refresh();
    if was_active || !decree.is_lift() {
        let mut event = decree.event(Noun::Client, manual.key, false);
        event.client = Some(network.to_string());
        controller.emit(event);
    }
    let mut change = decree.announce(admin, controller, Noun::Client, was_active);
    change.client = Some(network.to_string());
    change.message.extend(replacement);
    change.message += &exceptions(decree, network, &before);
    Ok(change)
}
