//! Asks the other members what only they know, on behalf of an operator.
//!
//! A *survey* asks every peer for its busiest keys (see [`crate::survey`]). It can also carry an
//! [`Inquiry`]: for the peers' health, their busiest networks, their history, their totals, or
//! their concerns about a command. Inquiry and reply are JSON, encrypted under the counter secret,
//! and the driver passes them on unread. Members of different releases exchange them, so the names
//! of variants and fields must not change.
//!
//! [`Replies`] decodes the answers, and keeps the reason for each answer that is missing.
//! [`crate::api::inquiry`] is the answering side. spec: srv-5

pub(crate) mod concerns;
pub(crate) mod counterparts;
pub(crate) mod networks;
pub(crate) mod recall;
pub(crate) mod traffic;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use gabion_driver::internal::Gap;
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

/// The question of a survey that is taken for its inquiry.
pub(crate) const NO_KEYS: Question = Question {
    counters: None,
    per_rule: 0,
    most: 0,
};
/// The cipher tolerates one nonce for many texts.
const NONCE: Key = Key { a: 0, b: 0 };

/// What a member asks its peers besides their busiest keys. Each variant names its reply.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Inquiry {
    /// For a [`Report`].
    State,
    /// For a [`Report`] without health.
    Networks,
    /// For a [`recall::Recalled`].
    History(Sought),
    /// For [`concerns::Concerns`].
    Concerns(Proposal),
    /// For [`concerns::Concerns`] about a command that names a rule.
    Counterpart(Subject),
    /// For [`traffic::Traffic`]. Release 0.4 sends an empty reply.
    Traffic(traffic::Span),
}

/// A peer's answer to [`Inquiry::State`] or [`Inquiry::Networks`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    pub(crate) health: Health,
    /// `None` if it samples none.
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
    pub(crate) totals: BTreeMap<String, u64>,
}

impl Health {
    /// Drops the least finding, unless it is the only one. Returns whether it has.
    pub(crate) fn shorten(&mut self) -> bool {
        if self.errors.len() + self.warnings.len() < 2 {
            return false;
        }
        self.warnings.pop().or_else(|| self.errors.pop()).is_some()
    }
}

/// The replies of the peers, and why the others have none.
pub(crate) struct Replies<T> {
    pub(crate) all: Vec<(SocketAddr, T)>,
    pub(crate) gaps: Vec<(SocketAddr, Gap)>,
}

/// `None` for a member that counts nothing.
pub(crate) fn hasher(admin: &impl Admin) -> Option<KeyHasher> {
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
    pub(crate) fn sealed(&self, admin: &impl Admin) -> Vec<u8> {
        let sealed = hasher(admin).and_then(|hasher| seal(&hasher, self));
        sealed.unwrap_or_default()
    }
}

impl<T: DeserializeOwned> Replies<T> {
    pub(crate) fn of(admin: &impl Admin, survey: &Survey) -> Self {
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
    pub(crate) fn lacking(&self, gap: Gap) -> Vec<String> {
        let peers = self.gaps.iter().filter(|(_, reason)| *reason == gap);
        peers.map(|(peer, _)| peer.to_string()).collect()
    }
}
