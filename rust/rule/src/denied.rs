//! The records that members keep and replicate about a key that was denied.
//!
//! [`Denials`] lets an operator list the keys that were denied lately. Under a rule with `ban`, a
//! denial is also a *strike*, and enough strikes start a ban. Denials and bans belong to a key in a
//! [`Scope`]. A ban is one [`Dated`] word, so members agree on the latest by taking the maximum.
//!
//! This module only defines the records. Other crates store and send them.

use crate::key::Key;

/// How long a key is listed after its last denial.
pub const RECENT_MS: u64 = 600_000;
/// The longest *sealed* text of a key, which is its descriptor encrypted under the *counter
/// secret*, the secret under which all members hash keys. A key is only a hash, so a listing needs
/// that text to show the client.
pub const SEALED_BYTES_MAX: usize = 127;
/// How far in the future a time may be, because of another member's clock.
const SKEW_MS: u64 = 60_000;
const VALUE_BITS: u32 = 22;
const VALUE_MAX: u32 = (1 << VALUE_BITS) - 1;

/// Names a rule's counters in one reset generation, as the owner of their denials and bans.
///
/// A reset of the limiter, or a change that restarts its counters, gives a new scope and so ends
/// its bans. Bit 0 is set for a rule that is not *shared*, which means that its records stay at
/// this member, and bit 1 for a dry run, so that a dry run's bans block nothing even at members
/// that enforce the rule.
// spec: ban-1
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope(pub u64);

impl Scope {
    const LOCAL: u64 = 1;
    const DRY_RUN: u64 = 2;

    /// The scope of an enforced, shared rule in this reset generation. `name` is the 64-bit hash by
    /// which all members identify the rule's counters.
    #[inline]
    pub fn new(name: u64, generation: u32) -> Scope {
        // The odd multiplier spreads the generation over the whole word, so that consecutive
        // generations still differ once `base` has cleared the two low bits.
        let mixed = (u64::from(generation) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Scope(name ^ mixed).base()
    }

    /// The same counters in a dry run, or in a rule that is not shared.
    #[inline]
    pub fn with(self, is_dry_run: bool, is_shared: bool) -> Scope {
        let dry_run = if is_dry_run { Self::DRY_RUN } else { 0 };
        let local = if is_shared { 0 } else { Self::LOCAL };
        Scope(self.base().0 | dry_run | local)
    }

    /// The scope with both of those bits cleared, which undoes [`Scope::with`].
    #[inline]
    pub fn base(self) -> Scope {
        Scope(self.0 & !(Self::LOCAL | Self::DRY_RUN))
    }

    /// Every result of [`Scope::with`].
    pub fn variants(self) -> [Scope; 4] {
        [0, Self::LOCAL, Self::DRY_RUN, Self::LOCAL | Self::DRY_RUN]
            .map(|flags| Scope(self.base().0 | flags))
    }

    /// Whether its denials and bans are only reported.
    pub fn is_dry_run(self) -> bool {
        self.0 & Self::DRY_RUN != 0
    }

    /// Whether its denials and bans are sent to peers.
    pub fn is_shared(self) -> bool {
        self.0 & Self::LOCAL == 0
    }
}

/// A number and a time, packed into one word. The time is in the upper bits, so the later of two
/// words is the greater.
///
/// The upper 42 bits are milliseconds of cluster time, and the lower 22 the number: 5 at 1 ms is
/// `0x40_0005`. The word has three uses:
///
/// | Use | Time | Number |
/// |---|---|---|
/// | A ban | Its start | Its length in seconds |
/// | A reset of a key, which ends its ban | The reset | 0 |
/// | Strikes | The first strike | How many there were |
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Dated(pub u64);

impl Dated {
    /// The value saturates at 22 bits.
    #[inline]
    pub fn new(at_ms: u64, value: u32) -> Dated {
        Dated((at_ms << VALUE_BITS) | u64::from(value.min(VALUE_MAX)))
    }

    /// Cluster time.
    #[inline]
    pub fn at_ms(self) -> u64 {
        self.0 >> VALUE_BITS
    }

    /// The number.
    #[inline]
    pub fn value(self) -> u32 {
        u32::try_from(self.0 & u64::from(VALUE_MAX)).unwrap_or(0)
    }

    /// This word, or an empty one if its time is so far ahead that only a wrong clock can have
    /// written it. It would otherwise win every merge.
    #[inline]
    pub fn credible(self, now_ms: u64) -> Dated {
        if self.at_ms() <= now_ms + SKEW_MS {
            self
        } else {
            Dated(0)
        }
    }

    /// For a ban, the time at which it ends; 0 if the word records a reset.
    #[inline]
    pub fn until_ms(self) -> u64 {
        match self.value() {
            0 => 0,
            seconds => self.at_ms() + u64::from(seconds) * 1_000,
        }
    }

    /// The time of the reset that this word records; 0 if it is a ban.
    pub fn reset_ms(self) -> u64 {
        if self.value() == 0 { self.at_ms() } else { 0 }
    }

    /// Whether the strikes in this word still count towards a ban that lasts `seconds`.
    ///
    /// Strikes count for the length of the ban, measured from the first strike. They stop counting
    /// if `ban`, which is the key's latest ban or reset, came after that strike.
    // spec: ban-3
    #[inline]
    pub fn counts(self, ban: Dated, seconds: u32, now_ms: u64) -> bool {
        let first_ms = self.credible(now_ms).at_ms();
        first_ms > ban.at_ms() && now_ms < first_ms + u64::from(seconds) * 1_000
    }
}

/// The denials of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denials {
    /// The rule and the reset generation that the key belongs to.
    pub scope: Scope,
    /// The key.
    pub key: Key,
    /// Cluster time of the latest denial.
    pub last_ms: u64,
    /// How many there were.
    pub count: u64,
    /// The limit that applied.
    pub limit: u32,
    /// How long the rule bans a key; 0 if it has no `ban`.
    pub ban_seconds: u32,
    /// The denials that count towards a ban, dated by the first.
    pub strikes: Dated,
    /// The key's text, encrypted under the counter secret; empty if it is unknown.
    pub sealed: Vec<u8>,
}
