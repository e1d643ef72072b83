//! Manual bans and exemptions, which an operator gives to one key or to the clients in a network.
//!
//! Each is replicated as a last-writer-wins *register*, which is identified by a [`Name`]. Its
//! *term* is one word with the time of the command and the length of the ban or exemption, and
//! every member keeps the value with the greatest term. A later command therefore overrides an
//! earlier one, in whichever order they arrive. Lifting a ban writes a later term of 0 seconds.
// spec: ban-12 to ban-14, ban-17

use super::network::Network;
use crate::denied::{Dated, Scope};
use crate::key::Key;

/// The longest that a ban or an exemption can last.
pub const SECONDS_MAX: u32 = 30 * 86_400;
/// The most bans and exemptions that can be active at one time.
pub const ACTIVE_MAX: usize = 4_096;

/// The unit of an adjustment's term.
pub const HOUR_MS: u64 = 3_600_000;

/// The longest reason.
pub const REASON_BYTES_MAX: usize = 100;

/// What an operator has decided about a key or a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The requests are denied, whatever their count.
    Ban,
    /// The requests are not denied, even over the limit.
    Exemption,
}

impl Kind {
    /// Both kinds.
    pub const ALL: [Kind; 2] = [Kind::Ban, Kind::Exemption];
}

/// What a [`Manual`] is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// A key of one rule.
    Key,
    /// The clients in a network, under every rule.
    Client,
    /// The operator's reason for the ban or exemption that has the same kind, key and term.
    Reason,
    /// A [grant or a correction](crate::adjustment).
    Adjustment,
    /// The operator's reason for the adjustment that has the same key.
    AdjustmentReason,
}

impl Topic {
    /// All topics.
    pub const ALL: [Topic; 5] = [
        Topic::Key,
        Topic::Client,
        Topic::Reason,
        Topic::Adjustment,
        Topic::AdjustmentReason,
    ];

    /// When a term ends. That of an adjustment counts hours, because it can last for two years.
    pub fn until_ms(self, term: Dated) -> u64 {
        match self {
            Topic::Key | Topic::Client | Topic::Reason => term.until_ms(),
            Topic::Adjustment | Topic::AdjustmentReason => {
                term.at_ms() + u64::from(term.value()) * HOUR_MS
            }
        }
    }
}

/// Identifies a register.
pub type Name = (Topic, Kind, Key);

/// One ban or exemption, or its lifting. If two have the same [`Name`], the one with the greater
/// term wins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manual {
    /// What it is about.
    pub topic: Topic,
    /// Whether it is a ban or an exemption.
    pub kind: Kind,
    /// The key, which is specific to its rule, or a [`Network::key`].
    pub key: Key,
    /// Identifies the key's rule, so that a listing can name the rule. It is 0 for a network.
    pub scope: Scope,
    /// When it was given, and for how many seconds. A lifting has 0.
    pub term: Dated,
    /// By topic: the key's encrypted text as in [`crate::denied::Denials::sealed`],
    /// [`Network::to_bytes`], or the encrypted reason.
    pub sealed: Vec<u8>,
}

impl Manual {
    /// A ban or an exemption of the clients in `network`.
    pub fn of_client(kind: Kind, network: Network, term: Dated) -> Manual {
        Manual {
            topic: Topic::Client,
            kind,
            key: network.key(),
            scope: Scope(0),
            term,
            sealed: network.to_bytes(),
        }
    }

    /// The name of its register.
    pub fn name(&self) -> Name {
        (self.topic, self.kind, self.key)
    }

    /// When it ends.
    pub fn until_ms(&self) -> u64 {
        self.topic.until_ms(self.term)
    }

    /// Its network, if it is about clients and well formed.
    pub fn network(&self) -> Option<Network> {
        if self.topic != Topic::Client {
            return None;
        }
        Network::from_bytes(&self.sealed).filter(|network| network.key() == self.key)
    }
}
