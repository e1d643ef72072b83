//! Answers the inquiries of peers. That needs the handlers' view of this member, so it is filed
//! above them, apart from the asking side in `peers`. spec: srv-5

use std::collections::BTreeSet;

use gabion_rule::KeyHasher;

use crate::console::health;
use crate::peers::concerns::Concerns;
use crate::peers::recall::recall;
use crate::peers::traffic::Traffic;
use crate::peers::{Health, Inquiry, Report, json_len, networks, open, seal};
use crate::service::Admin;

/// The reply to a peer, in about `room` bytes; empty if the inquiry cannot be read. `private` has
/// the names of the rules that peers must not learn of.
///
/// Both messages are encrypted (*sealed*) under the secret of `hasher`. An inquiry cannot be read
/// if the peer has another secret, or if this release does not know that kind of inquiry.
pub fn respond(
    admin: &dyn Admin,
    hasher: &KeyHasher,
    private: &BTreeSet<String>,
    inquiry: &[u8],
    room: usize,
) -> Vec<u8> {
    let reply = match open(hasher, inquiry) {
        Some(Inquiry::State) => seal(hasher, &report(admin, health::own(admin), room)),
        Some(Inquiry::Networks) => seal(hasher, &report(admin, Health::default(), room)),
        // An operator searches the last day's denials, delays and events.
        Some(Inquiry::History(sought)) => {
            let mut recalled = recall(admin, hasher, &sought);
            recalled.prepare_for_peer(hasher, private, room);
            seal(hasher, &recalled)
        }
        // The peer is about to ban or exempt a network, and asks whether this member objects.
        Some(Inquiry::Concerns(proposal)) => seal(hasher, &Concerns::reply(admin, &proposal, room)),
        // The peer has a command about a key, and asks whether the command has another effect here,
        // for example because this member has the rule in another mode.
        Some(Inquiry::Counterpart(subject)) => {
            let concerns = Concerns {
                caveats: Vec::from_iter(subject.caveat(admin).map(str::to_owned)),
                ..Concerns::default()
            };
            seal(hasher, &concerns)
        }
        // The peer's console wants this member's part of its chart.
        Some(Inquiry::Traffic(span)) => {
            let mut traffic = Traffic::of(admin, &span, private);
            traffic.shorten(room);
            seal(hasher, &traffic)
        }
        None => None,
    };
    reply.unwrap_or_default()
}

/// This member's health and its busiest networks of clients, cut to about `room` bytes.
///
/// The list of networks is halved first, and then the warnings and errors are dropped one by one.
/// The worst of those and the busiest network are sent even if they exceed the room.
fn report(admin: &dyn Admin, health: Health, room: usize) -> Report {
    let mut report = Report {
        health,
        networks: networks::own(admin),
    };
    while json_len(&report) > room {
        match &mut report.networks {
            Some(own) if own.busiest.len() > 1 => own.busiest.truncate(own.busiest.len() / 2),
            _ if report.health.shorten() => {}
            _ => break,
        }
    }
    report
}
