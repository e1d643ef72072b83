//! The `ban` and `exempt` routes for a client, which is an address or a network (spec: ban-17).
//!
//! A mistake here can lock out every user, so the commands in the following list need
//! `confirm=true`. A *lifting*, which ends a ban or an exemption, never needs it.
//!
//! - A command about a network that is wider than /16, or /32 in IPv6.
//! - A ban that covers the operator: the peer of the admin request, or an address in its
//!   `X-Forwarded-For`, `X-Real-IP`, `Forwarded`, `CF-Connecting-IP`, `True-Client-IP` or
//!   `X-Envoy-External-Address`.
//! - A ban that covers any address of `trusted_proxies` or `set_real_ip_from`, or one of the last
//!   eight hops. A *hop* is an address after the first in the forwarded list that bans go by.
//! - A command that covers a sampled proxy.
//! - Any command at a member whose sampled requests of the last ten minutes all lacked their
//!   client's address, or had only a proxy's.
//!
//! A client is taken for a *proxy* if its headers forward only other addresses, or have another
//! address in a name that ends in `Client-IP`, `ClientIP`, `Connecting-IP` or `Viewer-Address`, or
//! list anything before the client's address, other than a private address before a public one.
//! gabiond and the library see only the headers among their entries, to which forward auth adds up
//! to four short ones.
//!
//! [`gabion_observe::history`] keeps each kind of address in a hash table of 1,024 entries, where a
//! new address replaces the old. After a reload of nginx, the first sample discards the earlier
//! samples. The member asks its peers before it acts, so their trusted and sampled proxies count
//! too.
// defines: ban-21

use gabion_rule::manual::{ACTIVE_MAX, Kind, Manual, Topic};
use gabion_rule::network::{Network, Prefixes, network_in};

use crate::instance::Limit;
use crate::keys::clients::{Clients, state_of};
use crate::keys::effect::counts_while_exempt;
use crate::keys::known::Listed;
use crate::peers::concerns::Concerns;
use crate::reader::loggable_key;
use crate::reply::ManualChange;
use crate::service::error::ErrorCode;
use crate::service::query::Query;
use crate::service::{Admin, Request, Response};
use crate::writes::commands::Controller;
use crate::writes::decree::{Decree, Noun, too_many};

const USAGE: &str = "POST /ban or /exempt?client=203.0.113.0/24&for=1h, with &reason=TEXT, and \
                     for=0 to lift it";

/// The widest networks that need no confirmation.
const WIDEST: Prefixes = Prefixes { ipv4: 16, ipv6: 32 };

/// Ends the error that asks for a confirmation.
pub const CONFIRM_HINT: &str = "; if that is meant, repeat the request with confirm=true";

/// Checks a command, asks the peers for their concerns, and carries it out unless it needs a
/// confirmation. A *doubt* needs that confirmation, and a *caveat* is only added to the answer.
pub(crate) async fn give(
    admin: &dyn Admin,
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
    // If no sampled request has a client's address, the command would match nothing. That is
    // mentioned only if there is no other doubt.
    if let Some(events) = admin.events()
        && concerns.doubts.is_empty()
    {
        concerns.doubts.extend(events.history().futility());
    }
    let mut silent = concerns
        .ask_peers(admin, controller.driver, kind, network)
        .await;
    let doubts = [doubts(&query, kind, network), concerns.doubts].concat();
    if !doubts.is_empty() && !is_confirmed {
        let error = format!("{network} {}{CONFIRM_HINT}", doubts.join(" and "));
        return Err(Response::coded(409, ErrorCode::NeedsConfirmation, error));
    }
    let mut change = carry_out(admin, controller, decree, network)?;
    for caveat in concerns.caveats {
        change.message += &format!("; but {caveat}");
    }
    // The answer already names the peers that are down.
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

/// Stores the ban or exemption, emits its event, and words the answer.
fn carry_out(
    admin: &dyn Admin,
    controller: Controller<'_>,
    decree: Decree<'_>,
    network: Network,
) -> Result<ManualChange, Response> {
    let kind = decree.kind;
    let Some(clients) = Clients::of(admin).filter(|clients| clients.keys.has_room_for_clients())
    else {
        let error = "this member has no rules, or no memory for networks, so nothing was changed";
        return Err(Response::coded(409, ErrorCode::NoEffect, error));
    };
    let before = clients.active();
    // A `Manual` is the stored record of a ban or an exemption, and a `Decree` is the command.
    let earlier = before
        .iter()
        .find(|(listed, manual)| (*listed, manual.kind) == (network, kind));
    let was_active = earlier.is_some();
    let replacement = earlier.and_then(|(_, manual)| {
        decree.replacement(manual, clients.keys, &clients.hasher, clients.now_ms)
    });
    if !decree.is_lift() {
        // Keys and networks share one cap. Replacing an active ban or exemption does not add to it.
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
    // Requests search a sorted copy of the networks, which must be rebuilt.
    clients.refresh();
    // Lifting what this member does not know is still stored, for the peers, but is no event.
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

/// Names the keys with an address of `network` that an operator has banned. An exemption of the
/// network does not override those bans.
fn banned_keys(admin: &dyn Admin, network: Network) -> Option<String> {
    let listed = Listed::of(admin);
    let mut all = Vec::new();
    for limit in Limit::all(admin).filter(|limit| !limit.is_dry_run()) {
        if listed.manual(limit.scope()).next().is_none() {
            continue;
        }
        for known in listed.keys(admin, &limit) {
            let entries = known.stored_text().split(',');
            let mut inside = entries.filter_map(|e| network_in(e.split_once('=')?.1.as_bytes()));
            let is_banned = known.is_manual && known.banned_for_ms.is_some();
            if is_banned && inside.any(|address| address.overlaps(network)) {
                let key = loggable_key(admin, &limit, &known.text, known.key);
                all.push(format!("{key} under {}", limit.name));
            }
        }
    }
    let first = all.first()?;
    Some(match all.len() - 1 {
        0 => format!("; but the ban of the key {first} comes first"),
        more => format!("; but the bans of the key {first} and of {more} more come first"),
    })
}

/// Why the network that was typed may be a mistake, whatever the members have seen.
fn doubts(query: &Query, kind: Kind, network: Network) -> Vec<String> {
    let mut all = Vec::new();
    let widest = WIDEST.network(network.first()).length();
    if network.length() < widest {
        all.push(format!("is wider than a /{widest}"));
    }
    // The server adds an `operator` parameter for each address that the admin request came from.
    let operators = query.all("operator");
    let mut operators = operators.filter_map(|text| str::from_utf8(text).ok()?.parse().ok());
    if kind == Kind::Ban
        && let Some(operator) = operators.find(|operator| network.contains(*operator))
    {
        all.push(format!("covers your own address, {operator}"));
    }
    all
}

/// Names the networks that go against a command for some or all of its addresses. After a lifting,
/// those are the overlapping networks of the same kind. Otherwise they are the narrower networks of
/// the opposite kind, because the longest prefix decides.
fn exceptions(decree: Decree<'_>, network: Network, before: &[(Network, Manual)]) -> String {
    let others = before.iter().filter(|(other, _)| *other != network);
    let others = others.filter(|(other, _)| other.overlaps(network));
    let mut against = others.filter(|(other, manual)| {
        if decree.is_lift() {
            manual.kind == decree.kind
        } else {
            manual.kind != decree.kind && other.length() > network.length()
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
