//! Asks the other members what only they know, on behalf of an operator. spec: srv-5
//!
//! An [`Inquiry`] and its reply are JSON, encrypted (*sealed*) under the counter secret. The driver
//! passes them on unread. Members of different releases exchange them, so the names of variants and
//! fields must not change.

pub(crate) mod concerns;
pub(crate) mod counterparts;
pub(crate) mod networks;
pub(crate) mod recall;
pub(crate) mod traffic;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use gabion_driver::Gap;
use gabion_observe::history::Ranking;
use gabion_observe::seal::{decrypt, encrypt};
use gabion_rule::{Key, KeyHasher};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::instance::Limit;
use crate::service::Admin;
use crate::survey::{Question, Survey};
use concerns::Proposal;
use counterparts::Subject;
use recall::Sought;

/// Asks for no keys, in a survey that is taken only to carry an inquiry.
pub(crate) const NO_KEYS: Question = Question {
    counters: None,
    per_rule: 0,
    most: 0,
};
/// The cipher is AES-GCM-SIV, which tolerates one nonce for many texts.
const NONCE: Key = Key { a: 0, b: 0 };

/// What a member asks its peers besides their busiest keys. Each variant names its reply.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Inquiry {
    /// For a [`Report`].
    State,
    /// For a [`Report`] without health.
    Networks,
    /// For a [`recall::Recalled`]: the matching denials, delays and events of the last day.
    History(Sought),
    /// For [`concerns::Concerns`]: the peer's objections to a ban or an exemption of a network.
    Concerns(Proposal),
    /// For [`concerns::Concerns`] about a command that names a rule: whether the peer's version of
    /// that rule gives the command another effect.
    Counterpart(Subject),
    /// For [`traffic::Traffic`]: the peer's part of the console's chart.
    Traffic(traffic::Span),
}

/// A peer's answer to [`Inquiry::State`] or [`Inquiry::Networks`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    pub(crate) health: Health,
    /// The peer's busiest networks of clients; `None` if it does not sample them.
    pub(crate) networks: Option<Ranking>,
}

/// What a member tells its peers of itself. spec: srv-7
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Health {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) errors: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
    /// Counters by name, for the health checks of the member that asks.
    pub(crate) totals: BTreeMap<String, u64>,
}

impl Health {
    /// Drops the last warning, or else the last error, so that a reply gets shorter. The only
    /// finding is never dropped. Returns whether one was.
    pub(crate) fn shorten(&mut self) -> bool {
        if self.errors.len() + self.warnings.len() < 2 {
            return false;
        }
        self.warnings.pop().or_else(|| self.errors.pop()).is_some()
    }
}

/// The decoded replies of the peers, and why the other peers have none.
pub(crate) struct Replies<T> {
    pub(crate) all: Vec<(SocketAddr, T)>,
    /// The peers without a usable reply, each with the reason.
    pub(crate) gaps: Vec<(SocketAddr, Gap)>,
}

/// The hasher of counter keys, which holds the secret. All rules have the same hasher, so this
/// takes that of the first. `None` for a member that counts nothing.
pub(crate) fn hasher(admin: &dyn Admin) -> Option<KeyHasher> {
    let (hasher, _) = admin.locate(Limit::at(admin, 0)?.index)?;
    Some(hasher)
}

pub(crate) fn json_len(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |bytes| bytes.len())
}

pub(crate) fn seal(hasher: &KeyHasher, value: &impl Serialize) -> Option<Vec<u8>> {
    encrypt(hasher, NONCE, &serde_json::to_vec(value).ok()?)
}

pub(crate) fn open<T: DeserializeOwned>(hasher: &KeyHasher, sealed: &[u8]) -> Option<T> {
    serde_json::from_slice(&decrypt(hasher, NONCE, sealed)?).ok()
}

impl Inquiry {
    /// The encrypted inquiry. It is empty, which means no inquiry, if this member has no hasher.
    pub(crate) fn sealed(&self, admin: &dyn Admin) -> Vec<u8> {
        let sealed = hasher(admin).and_then(|hasher| seal(&hasher, self));
        sealed.unwrap_or_default()
    }
}

impl<T: DeserializeOwned> Replies<T> {
    /// Decodes the replies of a survey. An empty or unreadable reply counts as no answer.
    pub(crate) fn of(admin: &dyn Admin, survey: &Survey) -> Self {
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
    /// The addresses of the peers whose reply is missing for this reason.
    pub(crate) fn lacking(&self, gap: Gap) -> Vec<String> {
        let peers = self.gaps.iter().filter(|(_, reason)| *reason == gap);
        peers.map(|(peer, _)| peer.to_string()).collect()
    }
}
