//! What a member asks its peers besides their busiest keys, and how it answers them. Both are JSON
//! under the counter secret. spec: srv-5

use std::collections::BTreeSet;
use std::net::SocketAddr;

use gabion_driver::internal::Gap;
use gabion_observe::history::Ranking;
use gabion_observe::seal::{decrypt, encrypt};
use gabion_rule::{Key, KeyHasher};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::concerns::{Concerns, Proposal};
use super::console::health::{self, Health};
use super::counterparts::Subject;
use super::history::{Sought, recall};
use super::{Admin, networks};
use crate::instance::Limit;
use crate::survey::{Question, Survey};

/// The question of a survey that is taken for its inquiry.
pub(super) const NO_KEYS: Question = Question {
    counters: None,
    per_rule: 0,
    most: 0,
};
/// The cipher tolerates one nonce for many texts.
const NONCE: Key = Key { a: 0, b: 0 };

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Inquiry {
    /// For a [`Report`].
    State,
    /// For a [`Report`] without health.
    Networks,
    /// For a [`super::history::Recalled`].
    History(Sought),
    /// For [`Concerns`].
    Concerns(Proposal),
    /// For [`Concerns`] about a command that names a rule.
    Counterpart(Subject),
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    pub(super) health: Health,
    /// `None` if it samples none.
    pub(super) networks: Option<Ranking>,
}

/// The replies of the peers, and why the others have none.
pub(super) struct Replies<T> {
    pub(super) all: Vec<(SocketAddr, T)>,
    pub(super) gaps: Vec<(SocketAddr, Gap)>,
}

/// `None` for a member that counts nothing.
pub(super) fn hasher(admin: &impl Admin) -> Option<KeyHasher> {
    let (hasher, _) = admin.locate(Limit::at(admin, 0)?.index)?;
    Some(hasher)
}

pub(super) fn json_len(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |bytes| bytes.len())
}

fn seal(hasher: &KeyHasher, value: &impl Serialize) -> Option<Vec<u8>> {
    encrypt(hasher, NONCE, &serde_json::to_vec(value).ok()?)
}

fn open<T: DeserializeOwned>(hasher: &KeyHasher, sealed: &[u8]) -> Option<T> {
    serde_json::from_slice(&decrypt(hasher, NONCE, sealed)?).ok()
}

impl Inquiry {
    pub(super) fn sealed(&self, admin: &impl Admin) -> Vec<u8> {
        let sealed = hasher(admin).and_then(|hasher| seal(&hasher, self));
        sealed.unwrap_or_default()
    }
}

impl<T: DeserializeOwned> Replies<T> {
    pub(super) fn of(admin: &impl Admin, survey: &Survey) -> Self {
        let hasher = hasher(admin);
        let mut all = Vec::new();
        let mut gaps = Vec::new();
        for (peer, reply) in &survey.replies {
            let reply = reply.as_ref().map_err(|gap| *gap).and_then(|sealed| {
                let opened = hasher.as_ref().and_then(|hasher| open(hasher, sealed));
                opened.ok_or(Gap::NoAnswer)
            });
            match reply {
                Ok(reply) => all.push((*peer, reply)),
                Err(gap) => gaps.push((*peer, gap)),
            }
        }
        Self { all, gaps }
    }
}

impl<T> Replies<T> {
    pub(super) fn lacking(&self, gap: Gap) -> Vec<String> {
        let peers = self.gaps.iter().filter(|(_, own)| *own == gap);
        peers.map(|(peer, _)| peer.to_string()).collect()
    }
}

/// The reply to a peer, in about `room` bytes; empty if the inquiry cannot be read. `private` has
/// the names of the rules that peers must not learn of.
pub fn respond(
    admin: &impl Admin,
    hasher: &KeyHasher,
    private: &BTreeSet<String>,
    inquiry: &[u8],
    room: usize,
) -> Vec<u8> {
    let reply = match open(hasher, inquiry) {
        Some(Inquiry::State) => seal(hasher, &report(admin, health::own(admin), room)),
        Some(Inquiry::Networks) => seal(hasher, &report(admin, Health::default(), room)),
        Some(Inquiry::History(sought)) => {
            let mut recalled = recall(admin, hasher, &sought);
            recalled.prepare_for_peer(hasher, private, room);
            seal(hasher, &recalled)
        }
        Some(Inquiry::Concerns(proposal)) => seal(hasher, &Concerns::reply(admin, &proposal, room)),
        Some(Inquiry::Counterpart(subject)) => {
            let concerns = Concerns {
                caveats: Vec::from_iter(subject.caveat(admin).map(str::to_owned)),
                ..Concerns::default()
            };
            seal(hasher, &concerns)
        }
        None => None,
    };
    reply.unwrap_or_default()
}

/// The worst finding and the busiest network are sent whatever the room.
fn report(admin: &impl Admin, health: Health, room: usize) -> Report {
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
