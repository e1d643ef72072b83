//! Bans and exemptions that an operator has given by hand. spec: ban-12 to ban-14

use crate::denied::{Dated, Scope};
use crate::key::Key;

/// The longest term.
pub const SECONDS_MAX: u32 = 30 * 86_400;
/// The most that can be active at one time.
pub const ACTIVE_MAX: usize = 4_096;

/// What an operator has decided about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Its rule denies it.
    Ban,
    /// Its rule neither counts nor denies it.
    Exemption,
}

impl Kind {
    /// Both kinds.
    pub const ALL: [Kind; 2] = [Kind::Ban, Kind::Exemption];
}

/// One ban or exemption, or its lifting. Of two of one kind and key, the greater term holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manual {
    /// Which of the two it is.
    pub kind: Kind,
    /// The key, which is specific to its rule.
    pub key: Key,
    /// Its rule, for listing.
    pub scope: Scope,
    /// When it was given, and for how many seconds. A lifting has 0.
    pub term: Dated,
    /// As [`crate::denied::Denials::sealed`].
    pub sealed: Vec<u8>,
}
